//! Pauses a rolling update for operator approval, after its first batch or after every batch, as the policy's
//! `pause_after` specifies.
//!
//! A *slot* is one replica of the service. A batch is the group of slots that are replaced together, and the
//! *outdated* slots are those that still wait for their turn.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::update::{Approval, PauseAfter, Rollout, RolloutState};

use super::super::slot::SlotTasks;
use super::{RolloutProgress, is_update_replacement};
use crate::draft::Draft;

impl RolloutProgress<'_, '_> {
    /// Returns whether the approved batch has started and further slots are outdated, so that the next batch
    /// needs approval.
    pub(super) fn needs_approval(&self, draft: &Draft<'_>) -> bool {
        let Some(rollout) = self.scope.running_rollout().filter(|_| !self.outdated.is_empty()) else {
            return false;
        };
        // The approved batch is the one that began at the last approval, or else at the start of the rollout.
        let since = match (self.scope.policy().pause_after, rollout.approval) {
            (PauseAfter::Never, _) | (PauseAfter::FirstBatch, Approval::Approved(_)) => return false,
            (_, Approval::Approved(at)) => at.max(rollout.started_at),
            (_, Approval::NotRequested | Approval::Pending) => rollout.started_at,
        };
        let has_begun = |slot_tasks: &SlotTasks<'_>| {
            let slot = draft.slot(self.scope.service.id, slot_tasks.key);
            let mut new_tasks = slot_tasks.all.iter().filter(|task| task.meta.created_at >= since);
            slot.and_then(|slot| slot.update_failed_at) >= Some(since)
                || new_tasks.any(|task| is_update_replacement(task) && self.scope.is_up_to_date(task))
        };
        self.slots.values().any(has_begun)
    }

    /// Pauses the rollout once the batch is running and has passed the monitoring period. Until then, its
    /// failures count as usual.
    pub(super) fn pause_for_approval(&self, draft: &mut Draft<'_>, rollout: &mut Rollout) {
        if self.in_progress > 0 {
            return;
        }
        if let Some(until) = self.monitored_until.filter(|until| *until > draft.now) {
            return draft.wake_by(until);
        }
        let remaining = self.outdated.len();
        let total = self.slots.len();
        let name = &self.scope.service.name;
        let message = format!(
            "{remaining} of {total} tasks are waiting for approval: run `shoal service update --resume \
                 {name}`, or use --abort"
        );
        rollout.reason_before_pause = rollout.reason.replace(Reason::Operator(message));
        rollout.state = RolloutState::Paused;
        rollout.approval = Approval::Pending;
        rollout.ended_at = Some(draft.now);
        // The delay between batches runs during the pause.
        rollout.batch_done_at = Some(draft.now);
    }
}
