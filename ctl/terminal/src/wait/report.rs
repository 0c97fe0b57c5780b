//! Reports failed tasks during a wait, and converts the outcome of the wait into an exit code.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use shoal_client::api::{ClusterClient, LogOptions};
use shoal_client::exit::{Exit, ExitError};
use shoal_text::escape;
use shoal_text::values::format_duration;
use shoal_text::words::short_digests;

use super::{WaitOutcome, WaitState};
use crate::wait::display::ProgressDisplay;
use crate::wait::progress::{Progress, ProgressState, TaskFailure};

/// Number of log lines printed for a failed task.
const LOG_LINES: u64 = 20;
/// Timeout for fetching those log lines.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of services for which one wait prints a failure.
const MAX_FAILURES: usize = 5;
const CONTINUES: &str = "the operation continues in the background";

/// Error context that marks a wait as ended by the crash timeout, before the managers have decided an outcome.
#[derive(Debug, thiserror::Error)]
pub enum LastingFault {
    #[error("tasks keep crashing, and the cluster keeps restarting them")]
    CrashLoop,
    #[error("tasks cannot start, and the cluster keeps trying")]
    CannotStart,
    #[error("not every service runs as requested")]
    Impaired,
}

/// Reduces the error of a wait to its cause, for a caller that ends the operation.
pub fn without_advice(error: &anyhow::Error) -> anyhow::Error {
    let message = error.root_cause().to_string();
    let cause = message.split(CONTINUES).next().unwrap_or_default();
    ExitError::with(
        shoal_client::exit::from_error(error),
        cause.trim_end_matches("; "),
    )
}

/// Prints the first failed task of each service, and any rollback or pause that the cluster has started.
pub(super) async fn print_new_failures(cluster: &mut ClusterClient, waiting: &mut WaitState) {
    if !waiting.display.is_text() {
        return;
    }
    let pending = waiting
        .snapshots
        .iter()
        .filter(|progress| progress.state.is_pending());
    let failures = pending.filter_map(|progress| Some((progress, progress.failed.as_ref()?)));
    let failures = clone_failures(failures.filter(|(_, failure)| !failure.is_recovered));
    report(cluster, waiting, failures).await;
}

/// Copies each failure with its service id, so that the caller can then borrow the wait state mutably.
fn clone_failures<'a>(
    failures: impl Iterator<Item = (&'a Progress, &'a TaskFailure)>,
) -> Vec<(String, TaskFailure)> {
    failures
        .map(|(progress, failure)| (progress.id.clone(), failure.clone()))
        .collect()
}

/// Prints the failures and the rollback or pause messages that have not been printed yet.
async fn report(cluster: &mut ClusterClient, waiting: &mut WaitState, failures: Vec<(String, TaskFailure)>) {
    for (service, failure) in failures {
        if waiting.printed_failures.len() < MAX_FAILURES && waiting.printed_failures.insert(service) {
            print_failure(cluster, &waiting.display, &failure).await;
        }
    }
    for decision in waiting.snapshots.iter().flat_map(|progress| &progress.decision) {
        if waiting.printed_decisions.insert(decision.clone()) {
            waiting.display.print(&short_digests(decision));
        }
    }
}

/// Prints a failure and the end of the task's log. The log is skipped if it cannot be fetched in time.
async fn print_failure(cluster: &mut ClusterClient, display: &ProgressDisplay, failure: &TaskFailure) {
    display.print(&short_digests(&failure.message));
    let options = LogOptions {
        tail: Some(LOG_LINES),
        ..LogOptions::default()
    };
    let read = async {
        let lines = cluster.logs(std::slice::from_ref(&failure.task), options).await?;
        anyhow::Ok(lines.take(LOG_LINES as usize).collect::<Vec<_>>().await)
    };
    if let Ok(Ok(lines)) = tokio::time::timeout(LOG_TIMEOUT, read).await {
        for line in lines.into_iter().flatten() {
            let text = escape::line(&String::from_utf8_lossy(&line.line));
            display.print(&format!("{} | {text}", failure.name));
        }
    }
}

/// Prints the releases that wait for promotion, and the commands that end the wait. Also prints in quiet mode,
/// because the exit code does not show that the change is unfinished.
fn print_manual_pause(snapshots: &[Progress], instructions: &BTreeSet<String>) {
    for progress in snapshots {
        match (&progress.release, &progress.state) {
            (Some(release), ProgressState::AwaitingPromotion(_)) => {
                anstream::eprintln!("{}: {}", progress.name, release.text);
            }
            (_, ProgressState::Blocked(blocker)) => anstream::eprintln!("{} is {blocker}", progress.name),
            _ => {}
        }
    }
    for text in instructions {
        anstream::eprintln!("{text}");
    }
}

async fn report_last_failures(cluster: &mut ClusterClient, waiting: &mut WaitState) {
    let failures = clone_failures(waiting.failed_services());
    report(cluster, waiting, failures).await;
    if let Some((progress, failure)) = waiting.failed_services().next() {
        let log_hint = format!(
            ", or `shoal service logs {}` for the failed task's full log",
            failure.task
        );
        let log_hint = if failure.has_log { log_hint.as_str() } else { "" };
        waiting
            .display
            .print(&format!("next: `shoal why {}`{log_hint}", progress.name));
    }
}

/// Stops the display, prints any remaining failures, and converts the outcome into the result of the command.
pub(super) async fn finish(
    cluster: &mut ClusterClient,
    waiting: &mut WaitState,
    outcome: WaitOutcome,
) -> anyhow::Result<Exit> {
    waiting.display.finish();
    if matches!(
        outcome,
        WaitOutcome::RolledBack(_)
            | WaitOutcome::Failed(_)
            | WaitOutcome::Crashing(_)
            | WaitOutcome::CannotStart(_)
    ) {
        report_last_failures(cluster, waiting).await;
    }
    let unfinished = waiting.first_unfinished();
    let hint = unfinished.map_or(String::new(), |progress| {
        format!(
            "; check progress with `shoal {} ps {}`",
            progress.kind(),
            progress.name
        )
    });
    let continues = format!("{CONTINUES}{hint}");
    let lasting = |fault: LastingFault, reason: &str| {
        ExitError::with(Exit::RolloutFailed, escape::line(reason)).context(fault)
    };
    let (exit, message) = match outcome {
        WaitOutcome::Done => return Ok(Exit::Success),
        WaitOutcome::AwaitingPromotion(instructions) => {
            print_manual_pause(&waiting.snapshots, &instructions);
            return Ok(Exit::AwaitingPromotion);
        }
        WaitOutcome::Crashing(reason) => return Err(lasting(LastingFault::CrashLoop, &reason)),
        WaitOutcome::CannotStart(reason) => return Err(lasting(LastingFault::CannotStart, &reason)),
        WaitOutcome::Impaired(reason) => return Err(lasting(LastingFault::Impaired, &reason)),
        WaitOutcome::RolledBack(reason) => (Exit::RolledBack, reason),
        WaitOutcome::Failed(reason) => (Exit::RolloutFailed, reason),
        WaitOutcome::Deleted(subject) => (
            Exit::Failure,
            format!("{subject} was removed by another client while waiting"),
        ),
        WaitOutcome::TimedOut => {
            let timeout_text = format_duration(waiting.timeout.as_millis() as u64);
            let awaited = unfinished.map_or("the cluster".to_owned(), Progress::awaited);
            let why = unfinished.map_or(String::new(), |progress| {
                format!(" or `shoal why {}`", progress.name)
            });
            let message = format!(
                "timed out waiting for {awaited} after no progress for {timeout_text}; {continues}{why}"
            );
            (Exit::TimedOut, message)
        }
        WaitOutcome::Disconnected(cause) => (
            Exit::NoManager,
            format!("{cause}. The change is saved, and continues whenever the managers have a quorum{hint}"),
        ),
        WaitOutcome::Interrupted => {
            let undo = unfinished
                .and_then(Progress::undo_command)
                .map(|command| format!(", or undo it with `{command}`"));
            (
                Exit::Interrupted,
                format!("interrupted; {continues}{}", undo.unwrap_or_default()),
            )
        }
    };
    Err(ExitError::with(exit, escape::line(&message)))
}
