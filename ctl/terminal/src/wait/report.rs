//! Reports failed tasks during a wait, and converts the outcome of the wait into an exit code.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use shoal_client::api::{ClusterClient, LogOptions};
use shoal_client::exit::{Exit, ExitError};
use shoal_text::escape;
use shoal_text::values::format_duration;
use shoal_text::words::short_digests;

use super::{WaitOutcome, WaitState, WaitSummary};
use crate::wait::display::ProgressDisplay;
use crate::wait::progress::{Progress, ProgressState, TaskFailure};

/// Number of log lines printed for a failed task.
const LOG_LINES: u64 = 20;
/// Timeout for fetching those log lines.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of services for which one command prints failures.
const MAX_FAILED_SERVICES: usize = 5;
/// Maximum number of different failures printed per service.
const MAX_CAUSES: usize = 3;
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

/// The failures and decisions that a command has printed, in all of its waits.
#[derive(Debug, Default)]
pub(super) struct Reported {
    /// The causes of the failures, by service id.
    causes: BTreeMap<String, BTreeSet<String>>,
    /// For each service id, the failed task from which it had already recovered at the first poll.
    earlier_failures: BTreeMap<String, Option<String>>,
    decisions: BTreeSet<String>,
}

impl Reported {
    /// Returns the service's latest failure, unless the service is done or had recovered from it before the wait.
    fn current_failure<'p>(&mut self, progress: &'p Progress) -> Option<&'p TaskFailure> {
        let failure = progress.failed.as_ref();
        let recovered = || failure.filter(|it| it.is_recovered).map(|it| it.task.clone());
        let earlier = self
            .earlier_failures
            .entry(progress.id.clone())
            .or_insert_with(recovered);
        let is_open = progress.state.is_pending() || matches!(progress.state, ProgressState::Paused(_));
        failure.filter(|failure| is_open && earlier.as_ref() != Some(&failure.task))
    }

    /// Records a failure, and returns whether to print it.
    fn record(&mut self, service: &str, failure: &TaskFailure) -> bool {
        if self.causes.len() >= MAX_FAILED_SERVICES && !self.causes.contains_key(service) {
            return false;
        }
        let causes = self.causes.entry(service.to_owned()).or_default();
        causes.len() < MAX_CAUSES && causes.insert(failure.cause.clone())
    }
}

/// Prints each failure with a new cause, and any rollback or pause that the cluster has started.
pub(super) async fn print_new_failures(
    cluster: &mut ClusterClient,
    display: &ProgressDisplay,
    reported: &mut Reported,
    snapshots: &[Progress],
) {
    if display.is_text() {
        let failures = snapshots
            .iter()
            .filter_map(|progress| Some((progress, reported.current_failure(progress)?)))
            .collect();
        report(cluster, display, reported, failures, snapshots).await;
    }
}

/// Prints the failures and the rollback or pause messages that have not been printed yet.
async fn report(
    cluster: &mut ClusterClient,
    display: &ProgressDisplay,
    reported: &mut Reported,
    failures: Vec<(&Progress, &TaskFailure)>,
    snapshots: &[Progress],
) {
    for (progress, failure) in failures {
        if reported.record(&progress.id, failure) {
            print_failure(cluster, display, failure).await;
        }
    }
    for decision in snapshots.iter().flat_map(|progress| &progress.decision) {
        if reported.decisions.insert(decision.clone()) {
            display.print(&short_digests(decision));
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

async fn report_last_failures(cluster: &mut ClusterClient, waiting: &WaitState, summary: &mut WaitSummary) {
    let (failures, reported) = (waiting.failed_services().collect(), &mut summary.reported);
    report(cluster, &waiting.display, reported, failures, &waiting.snapshots).await;
    if summary.next_step.is_none() {
        summary.next_step = next_step(waiting);
    }
}

/// Returns the commands that explain the first failed service.
pub(super) fn next_step(waiting: &WaitState) -> Option<String> {
    let mut snapshots = waiting.snapshots.iter();
    let failed = (snapshots.clone().find(|progress| waiting.has_failed(progress)))
        .or_else(|| snapshots.find(|progress| progress.is_impaired))?;
    let name = &failed.name;
    Some(match &failed.failed {
        Some(failure) if failure.has_log => format!("`shoal why {name}`, or `shoal service logs {name}`"),
        _ => format!("`shoal why {name}`"),
    })
}

/// Stops the display, prints any remaining failures, and converts the outcome into the result of the command.
pub(super) async fn finish(
    cluster: &mut ClusterClient,
    waiting: &WaitState,
    outcome: WaitOutcome,
    summary: &mut WaitSummary,
) -> anyhow::Result<Exit> {
    waiting.display.finish();
    if matches!(
        outcome,
        WaitOutcome::RolledBack(_)
            | WaitOutcome::Failed(_)
            | WaitOutcome::Crashing(_)
            | WaitOutcome::CannotStart(_)
            | WaitOutcome::Impaired(_)
    ) {
        report_last_failures(cluster, waiting, summary).await;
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

#[cfg(test)]
mod tests {
    use super::{MAX_CAUSES, MAX_FAILED_SERVICES, Progress, ProgressState, Reported, TaskFailure};

    /// Returns whether a poll prints the failure of `task`.
    fn prints(
        reported: &mut Reported,
        state: ProgressState,
        task: &str,
        cause: &str,
        is_recovered: bool,
    ) -> bool {
        let progress = Progress {
            state,
            failed: Some(TaskFailure {
                task: task.to_owned(),
                cause: cause.to_owned(),
                is_recovered,
                ..TaskFailure::default()
            }),
            ..Progress::default()
        };
        let failure = reported.current_failure(&progress);
        failure.is_some_and(|failure| reported.record(&progress.id, failure))
    }

    #[test]
    fn each_cause_is_printed_once_also_while_the_update_is_held_or_paused() {
        for state in [ProgressState::InProgress, ProgressState::Paused(String::new())] {
            let mut reported = Reported::default();
            let crashes = [
                ("a", "exit"),
                ("b", "exit"),
                ("c", "memory"),
                ("d", "memory"),
                ("e", "exit"),
            ];
            let printed =
                crashes.map(|(task, cause)| prints(&mut reported, state.clone(), task, cause, false));
            assert_eq!(printed, [true, false, true, false, false]);
        }
    }

    #[test]
    fn printed_services_and_causes_are_limited() {
        let mut reported = Reported::default();
        let mut record = |service: usize, cause: usize| {
            let failure = TaskFailure {
                cause: cause.to_string(),
                ..TaskFailure::default()
            };
            reported.record(&service.to_string(), &failure)
        };
        for service in 0..=MAX_FAILED_SERVICES {
            assert_eq!(record(service, 0), service < MAX_FAILED_SERVICES);
        }
        for cause in 1..=MAX_CAUSES {
            assert_eq!(record(0, cause), cause < MAX_CAUSES);
        }
    }

    #[test]
    fn recovered_failure_is_printed_only_if_it_happened_during_the_wait() {
        let mut reported = Reported::default();
        let printed =
            ["a", "a", "b"].map(|task| prints(&mut reported, ProgressState::InProgress, task, "exit", true));
        assert_eq!(printed, [false, false, true]);
    }
}
