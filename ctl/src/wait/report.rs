//! Reports failed tasks during a wait, and converts the outcome of the wait into an exit code.

use std::time::Duration;

use futures::StreamExt as _;

use super::{End, Waiting};
use crate::client::{Cluster, LogOptions};
use crate::exit::{Ends, Exit};
use crate::progress::{Failure, Progress};
use crate::render::escape;
use crate::render::progress::Display;
use crate::values::show_duration;

/// Number of log lines printed for a failed task.
const LOG_LINES: u64 = 20;
/// Timeout for fetching those log lines.
const LOG_WITHIN: Duration = Duration::from_secs(5);
/// Maximum number of services for which one wait prints a failure.
const FAILURES_MAX: usize = 5;

/// Error context that marks a wait as ended by a crash loop.
#[derive(Debug, thiserror::Error)]
#[error("tasks keep crashing, and the cluster keeps restarting them")]
pub struct CrashLoop;

/// Prints the first failed task of each service, and any rollback or pause that the cluster has started.
pub(super) async fn news(cluster: &mut Cluster, waiting: &mut Waiting) {
    if !waiting.display.is_text() {
        return;
    }
    let open = waiting.last.iter().filter(|progress| progress.verdict.is_open());
    let failures = open.filter_map(|progress| Some((progress, progress.failed.as_ref()?)));
    let failures = owned(failures.filter(|(_, failure)| !failure.is_overcome));
    report(cluster, waiting, failures).await;
}

fn owned<'a>(failures: impl Iterator<Item = (&'a Progress, &'a Failure)>) -> Vec<(String, Failure)> {
    failures
        .map(|(progress, failure)| (progress.id.clone(), failure.clone()))
        .collect()
}

async fn report(cluster: &mut Cluster, waiting: &mut Waiting, failures: Vec<(String, Failure)>) {
    for (service, failure) in failures {
        if waiting.failures.len() < FAILURES_MAX && waiting.failures.insert(service) {
            print_failure(cluster, &waiting.display, &failure).await;
        }
    }
    for decision in waiting
        .last
        .iter()
        .filter_map(|progress| progress.decision.as_ref())
    {
        if waiting.decisions.insert(decision.clone()) {
            waiting.display.print(decision);
        }
    }
}

async fn print_failure(cluster: &mut Cluster, display: &Display, failure: &Failure) {
    display.print(&failure.message);
    let options = LogOptions {
        tail: Some(LOG_LINES),
        ..LogOptions::default()
    };
    let read = async {
        let lines = cluster.logs(std::slice::from_ref(&failure.task), options).await?;
        anyhow::Ok(lines.take(LOG_LINES as usize).collect::<Vec<_>>().await)
    };
    if let Ok(Ok(lines)) = tokio::time::timeout(LOG_WITHIN, read).await {
        for line in lines.into_iter().flatten() {
            display.print(&format!(
                "{} | {}",
                failure.name,
                escape::line(&String::from_utf8_lossy(&line.line))
            ));
        }
    }
}

pub(super) async fn finish(cluster: &mut Cluster, waiting: &mut Waiting, end: End) -> anyhow::Result<Exit> {
    waiting.display.finish();
    if matches!(end, End::RolledBack(_) | End::Failed(_) | End::Crashing(_)) {
        let failures = owned(waiting.blamed());
        report(cluster, waiting, failures).await;
        if let Some((progress, failure)) = waiting.blamed().next() {
            let log = format!(
                ", or `shoal service logs {}` for the failed task's whole log",
                failure.task
            );
            let log = if failure.has_log { log.as_str() } else { "" };
            waiting
                .display
                .print(&format!("next: `shoal why {}`{log}", progress.service));
        }
    }
    let see = waiting
        .unfinished()
        .map_or(String::new(), |command| format!("; `{command}` shows it"));
    let (exit, message) = match end {
        End::Done => return Ok(Exit::Done),
        End::Crashing(why) => return Err(Ends::with(Exit::Failed, why).context(CrashLoop)),
        End::RolledBack(why) => (Exit::RolledBack, why),
        End::Failed(why) => (Exit::Failed, why),
        End::Gone(what) => (
            Exit::Refused,
            format!("{what} was removed by somebody else meanwhile"),
        ),
        End::NoProgress => {
            let waited = show_duration(waiting.give_up_after.as_millis() as u64);
            (
                Exit::TimedOut,
                format!("no progress for {waited}, it goes on in the cluster{see}"),
            )
        }
        End::Interrupted => (
            Exit::Interrupted,
            format!("interrupted, it goes on in the cluster{see}"),
        ),
    };
    Err(Ends::with(exit, escape::line(&message)))
}
