//! Shows the wait for a task that may still write to shared storage, and keeps a stop from succeeding meanwhile.

use shoal_client::api::TaskRow;
use shoal_text::escape;

use super::{Progress, ProgressState};

/// Adds the wait to the progress of a service. `must_stop` is whether the service should have no task.
pub(super) fn qualify(mut progress: Progress, tasks: &[TaskRow], must_stop: bool) -> Progress {
    let own = tasks.iter().find_map(|row| row.writer_wait.clone());
    if must_stop && own.is_some() {
        progress.state = ProgressState::InProgress;
        progress.hold.clone_from(&own);
    }
    // The writer may belong to a removed service.
    let stored = || {
        let mut reasons = tasks.iter().filter_map(|row| row.task.plan.pending.as_deref());
        reasons
            .find(|reason| reason.is_writer_wait())
            .map(ToString::to_string)
    };
    if let Some(wait) = own.or_else(stored) {
        progress.decision = Some(escape::line(&wait));
    }
    progress
}
