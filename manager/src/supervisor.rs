//! Handles panics of background tasks, which would otherwise end unnoticed.
//!
//! | task | wrapper | after a panic |
//! | --- | --- | --- |
//! | a loop that derives its work from the state | `keep_running` | it starts again, and the manager is `degraded` |
//! | a job that its controller starts again | `run_once` | it ends, and the manager is `degraded` |
//! | the owner of a socket, a queue or a part of Raft | `essential` | the process exits, and systemd restarts it |

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use shoal_proto::object::health::{Health, HealthState};
use shoal_proto::time::Timestamp;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

const RESTART_DELAY_MIN: Duration = Duration::from_secs(1);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);
/// The time for which a failure is reported. It outlasts the delay of a notification.
const REPORT_TIME: Duration = Duration::from_secs(300);

static ESSENTIAL_PANIC: Notify = Notify::const_new();

/// Runs a task that cannot start again by itself.
pub(crate) async fn essential(task: impl Future) {
    if AssertUnwindSafe(task).catch_unwind().await.is_err() {
        ESSENTIAL_PANIC.notify_one();
    }
}

/// Waits for a panic after which the process must exit.
pub async fn essential_task_panicked() {
    ESSENTIAL_PANIC.notified().await;
}

/// The recent failures of one manager's background tasks, by description. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Supervisor(Arc<Mutex<BTreeMap<String, FailureSpan>>>);

#[derive(Debug)]
struct FailureSpan {
    first: Instant,
    last: Instant,
}

impl Supervisor {
    /// Runs the task that `start` creates from `input`, and again after each panic.
    pub(crate) fn keep_running<I, F, S>(
        &self,
        name: &'static str,
        input: I,
        start: S,
    ) -> impl Future<Output = ()> + use<I, F, S>
    where
        I: Clone,
        F: Future<Output = ()>,
        S: Fn(I) -> F,
    {
        let supervisor = self.clone();
        async move {
            loop {
                let task = start(input.clone());
                if !supervisor.panics(name, task).await {
                    return;
                }
            }
        }
    }

    /// Runs a task. After a panic, it returns once the task may start again.
    pub(crate) fn run_once<F: Future<Output = ()>>(
        &self,
        name: &'static str,
        task: F,
    ) -> impl Future<Output = ()> + use<F> {
        let (supervisor, task) = (self.clone(), Box::pin(task));
        async move {
            supervisor.panics(name, task).await;
        }
    }

    async fn panics(&self, name: &str, task: impl Future<Output = ()>) -> bool {
        let has_panicked = AssertUnwindSafe(task).catch_unwind().await.is_err();
        if has_panicked {
            tracing::error!("{name} panicked; restarting it");
            let failing_for = self.record(format!("{name} panicked and was restarted"));
            sleep(failing_for.clamp(RESTART_DELAY_MIN, RESTART_DELAY_MAX)).await;
        }
        has_panicked
    }

    /// Records a failure, and returns for how long it has recurred. Notifications quote the description.
    pub(crate) fn record(&self, description: String) -> Duration {
        let (mut failures, now) = (self.recent(), Instant::now());
        let span = failures.entry(description).or_insert(FailureSpan {
            first: now,
            last: now,
        });
        span.last = now;
        now - span.first
    }

    /// Returns the manager's health if a task has failed recently.
    pub(crate) fn problem(&self, now: Timestamp) -> Option<Health> {
        let failures = self.recent();
        let age = failures.values().map(|span| span.first.elapsed()).max()?;
        let descriptions = Vec::from_iter(failures.keys().map(String::as_str)).join("; ");
        Some(HealthState::Degraded.with_reason(
            format!("{descriptions}: see `journalctl -u shoal-manager` on its host"),
            Timestamp::from_ms(now.as_ms().saturating_sub(age.as_millis() as u64)),
        ))
    }

    fn recent(&self) -> MutexGuard<'_, BTreeMap<String, FailureSpan>> {
        let mut failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        failures.retain(|_, span| span.last.elapsed() < REPORT_TIME);
        failures
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_that_panics_is_reported_and_restarted_with_a_backoff() {
        let (supervisor, starts, begun) = (Supervisor::default(), &Cell::new(0), Instant::now());
        let task = |()| async move { assert_eq!(starts.replace(starts.get() + 1), 4) };
        supervisor.keep_running("the task", (), task).await;
        assert_eq!((starts.get(), begun.elapsed().as_secs()), (5, 1 + 1 + 2 + 4));
        assert!(
            supervisor
                .problem(Timestamp::ZERO)
                .unwrap()
                .reason
                .starts_with("the task panicked")
        );
        sleep(REPORT_TIME).await;
        assert_eq!(supervisor.problem(Timestamp::ZERO), None);
    }

    #[tokio::test]
    async fn panic_of_an_essential_task_is_signalled() {
        essential(async { panic!("a bug") }).await;
        assert!(essential_task_panicked().now_or_never().is_some());
    }
}
