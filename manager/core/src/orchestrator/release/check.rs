//! Runs the *check* of a canary or blue-green release: a one-shot task that tests the new replica set. It
//! must succeed in each step of the release, and is repeated at an interval.
//!
//! A check that passes is deleted, and only its time is recorded. One that fails aborts the release, and
//! stays in the task history so that its log can be read. One that loses its node is run again.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{CHECK_SLOT, ReleasePhase, TaskRole};
use shoal_proto::object::task::{DesiredState, Fault, Task, TaskState};

use super::super::context::ServiceContext;
use super::super::restart;
use super::{Evaluation, ReleaseFailure, ReleaseProgress};
use crate::draft::{Draft, NewTask};
use crate::state::predicates::is_unfinished;
use crate::text;

impl ReleaseProgress<'_, '_, '_> {
    /// Records the result of a check that has ended. Fails if the check failed or timed out.
    pub(super) fn collect_check(&mut self) -> Evaluation<()> {
        let (Some(task), Some(check)) = (self.active(TaskRole::Check).next(), &self.release.policy.check)
        else {
            return Ok(());
        };
        if !self.scope.task_node_state(task).is_valid() {
            return Ok(());
        }
        let name = text::task_name(self.scope.state, task);
        match (task.status.state, task.status.running_since) {
            (TaskState::Complete, _) => {
                self.release.check_passed_at = Some(self.draft.now);
                let reason = restart::end_reason(task);
                self.draft.stop(task.id, DesiredState::Remove, reason);
                Ok(())
            }
            _ if !is_unfinished(task) && task.status.fault == Fault::Own => {
                Err(ReleaseFailure(format!("{name}: {}", restart::end_reason(task))))
            }
            // The check ended for an external reason. `reconcile` runs it again.
            _ if !is_unfinished(task) => Ok(()),
            (_, Some(since)) if self.draft.is_due(since + check.timeout_ms) => Err(ReleaseFailure(format!(
                "{name} timed out after {}",
                text::duration(check.timeout_ms)
            ))),
            (_, Some(_)) => Ok(()),
            (_, None) => self.check_deadline(task),
        }
    }

    /// Returns whether the check has passed in this step and is not running again. True without a check.
    pub(super) fn has_passed_check(&self) -> bool {
        let is_running = self.active(TaskRole::Check).any(is_unfinished);
        self.release.check_revision.is_none() || (self.release.check_passed_at.is_some() && !is_running)
    }
}

/// Starts the check when it is due. `active` is the check task that should run, if there is one.
pub(super) fn reconcile(draft: &mut Draft<'_>, scope: &ServiceContext<'_>, active: Option<&Task>) {
    let Some(release) = scope.service.unpromoted_release() else {
        return;
    };
    let is_needed = release.phase != ReleasePhase::Starting;
    if let Some(task) = active {
        // `collect_check` has handled a check that ended through its own fault.
        if !(is_needed && is_unfinished(task) && scope.task_node_state(task).is_valid()) {
            let reason = Reason::Other("the check was interrupted".to_owned());
            draft.stop(task.id, DesiredState::Remove, reason);
        }
        return;
    }
    let (Some(check), Some(revision)) = (&release.policy.check, release.check_revision) else {
        return;
    };
    let due_at = release.check_passed_at.map(|at| at + check.interval_ms);
    if is_needed && due_at.is_none_or(|at| draft.is_due(at)) {
        draft.create(NewTask {
            service: scope.service.id,
            replica_set: release.other_set,
            slot: CHECK_SLOT,
            revision,
            desired: DesiredState::Complete,
            replaces: None,
            start_after: None,
        });
    }
}
