//! Handles a terminated task: counts an attempt if the task was at fault, and applies the restart policy.
//!
//! The slot (one replica of a service) stores the attempts. `main` is its current task, and `plan.begin`
//! holds the slots that a rolling update replaces now.

use std::sync::Arc;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Fault, Task};

use super::super::crash_loop;
use super::super::restart::{self, RestartDecision};
use super::super::update;
use super::{SlotReconciler, StartMode};

impl<'a> SlotReconciler<'_, '_, 'a> {
    /// Retires the slot's ended task, and creates a replacement if the rollout or the restart policy calls
    /// for one.
    pub(super) fn handle_termination(&mut self, main: &'a Arc<Task>) {
        if self.plan.begin.contains(&main.plan.slot) {
            return self.replace_now_with(main, Reason::Updated, self.scope.desired.id);
        }
        if self.defer_until_delay_ends(main) {
            return;
        }
        let reason = restart::end_reason(main);
        if let RestartDecision::DoNotRestart(stop_reason) = self.decide_restart(main) {
            self.draft.stop(main.id, DesiredState::Shutdown, stop_reason);
            return;
        }
        self.draft.stop(main.id, DesiredState::Shutdown, reason.clone());
        let policy = &self.scope.service.settings.restart;
        let slot = self.draft.slot(main.plan.service, main.plan.slot);
        // Only a task that ended by its own fault delays its replacement.
        let slot_at_fault = slot.filter(|_| main.status.fault == Fault::Own);
        let start_after = restart::restart_delay(policy, slot_at_fault, self.draft.now);
        let replaces = Some((main.id, reason));
        let start = StartMode::Now.or_delayed(start_after);
        self.create(main.plan.slot, self.revision_for(main), replaces, start);
    }

    /// Returns whether `task` failed before its own restart delay ended, and if so schedules a wake-up for
    /// the end of the delay. This keeps restarts from looping faster than the policy allows.
    pub(super) fn defer_until_delay_ends(&mut self, task: &Task) -> bool {
        let own_fault = task.status.fault == Fault::Own;
        let until = restart::delayed_until(task, self.draft.now).filter(|_| own_fault);
        if let Some(until) = until {
            self.draft.wake_by(until);
        }
        until.is_some()
    }

    /// Counts an attempt if the task was at fault, and returns the restart policy's decision. Marks the slot
    /// as exhausted if the task is not restarted.
    pub(super) fn decide_restart(&mut self, task: &Task) -> RestartDecision {
        let (service, key, revision) = (task.plan.service, task.plan.slot, task.plan.revision);
        let now = self.draft.now;
        if task.status.fault == Fault::Own {
            let fails_update = update::counts_as_failure(self.scope, task);
            let slot = self.draft.slot_mut(service, key, revision);
            restart::record_attempt(slot, revision, now);
            crash_loop::record(slot, task, now);
            if fails_update {
                slot.update_failed_at = Some(now);
            }
        }
        let policy = &self.scope.service.settings.effective_restart();
        let decision = restart::decide(policy, self.draft.slot(service, key), task, now);
        if let RestartDecision::DoNotRestart(stop_reason) = &decision {
            let slot = self.draft.slot_mut(service, key, revision);
            if slot.revision != revision {
                // Attempts of another revision do not count against this one.
                restart::reset_attempts(slot, revision);
            }
            slot.exhausted = Some(stop_reason.clone());
        }
        decision
    }
}
