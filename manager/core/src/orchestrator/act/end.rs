//! Handles a terminated task: counts an attempt if the task was at fault, and applies the restart policy.

use std::sync::Arc;

use shoal_proto::reason::Reason;
use shoal_proto::task::{DesiredState, Fault, Task};

use super::super::crash_loop;
use super::super::restart::{self, Verdict};
use super::super::slot::Facts;
use super::super::update;
use super::{Actor, Start};

impl<'a> Actor<'_, '_, 'a> {
    pub(super) fn ended(&mut self, facts: &Facts<'a>, main: &'a Arc<Task>) {
        if self.must_wait_out(main) {
            return;
        }
        if self.plan.begin.contains(&facts.key) {
            return self.replace_now_with(main, Reason::Updated, self.scope.wanted.id);
        }
        let reason = restart::end_reason(main);
        if let Verdict::Refuse(refusal) = self.judge_end(main) {
            self.draft.stop(main.id, DesiredState::Shutdown, refusal);
            return;
        }
        self.draft.stop(main.id, DesiredState::Shutdown, reason.clone());
        let policy = &self.scope.service.settings.restart;
        let slot = self.draft.slot(main.plan.service, main.plan.slot);
        let delayed = slot.filter(|_| main.status.fault == Fault::Own);
        let start_after = restart::hold_back(policy, delayed, self.draft.now);
        let before = Some((main.id, reason));
        self.create(
            facts.key,
            self.revision_for(main),
            before,
            Start::when(false, start_after),
        );
    }

    /// Returns whether `task` failed before its own restart delay ended, and if so schedules a wake-up for
    /// the end of the delay. This keeps restarts from looping faster than the policy allows.
    pub(super) fn must_wait_out(&mut self, task: &Task) -> bool {
        let own = task.status.fault == Fault::Own;
        let until = restart::held_until(task, self.draft.now).filter(|_| own);
        if let Some(until) = until {
            self.draft.wake_by(until);
        }
        until.is_some()
    }

    /// Counts an attempt if the task was at fault, and returns the restart policy's decision. Marks the slot
    /// as exhausted if the task is not restarted.
    pub(super) fn judge_end(&mut self, ended: &Task) -> Verdict {
        let (service, key, revision) = (ended.plan.service, ended.plan.slot, ended.plan.revision);
        let now = self.draft.now;
        if ended.status.fault == Fault::Own {
            let counts = update::counts_as_failure(self.scope, ended);
            let slot = self.draft.slot_mut(service, key, revision);
            restart::record(slot, revision, now);
            crash_loop::note(slot, ended, now);
            if counts {
                slot.update_failed_at = Some(now);
            }
        }
        let policy = &self.scope.service.settings.restart;
        let verdict = restart::verdict(policy, self.draft.slot(service, key), ended, now);
        if let Verdict::Refuse(refusal) = &verdict {
            let slot = self.draft.slot_mut(service, key, revision);
            if slot.revision != revision {
                // Attempts of another revision do not count against this one.
                restart::forget(slot, revision);
            }
            slot.spent = Some(refusal.clone());
        }
        verdict
    }
}
