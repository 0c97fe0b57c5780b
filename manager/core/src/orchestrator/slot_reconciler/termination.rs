//! Handles a terminated task: counts an attempt if the task was at fault, and applies the restart policy.
//!
//! The slot (one replica of a service) stores the attempts. `main` is its current task, and `plan.begin`
//! holds the slots that a rolling update replaces now.

use std::sync::Arc;

use shoal_proto::level;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Task};

use super::super::blame::{self, Blame};
use super::super::crash_loop;
use super::super::restart::{self, RestartDecision};
use super::super::{run_once, update};
use super::{SlotReconciler, StartMode};
use crate::state::predicates::has_started;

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
        let slot_at_fault = slot.filter(|_| blame::classify(self.scope, main) == Blame::Task);
        let start_after = restart::restart_delay(policy, slot_at_fault, self.draft.now);
        let replaces = Some((main.id, reason));
        let start = StartMode::Now.or_delayed(start_after);
        self.create(main.plan.slot, self.revision_for(main), replaces, start);
    }

    /// Returns whether the ended `task` must stay in its slot for the rest of its own restart delay or of a backoff,
    /// and if so schedules a wake-up. This keeps restarts from looping.
    pub(super) fn defer_until_delay_ends(&mut self, task: &Task) -> bool {
        let until = match blame::classify(self.scope, task) {
            Blame::Task => restart::delayed_until(task, self.draft.now),
            Blame::Outside => Some(crash_loop::outside_retry_at(self.scope.state, task)),
            Blame::Interruption => None,
        };
        until.is_some_and(|until| !self.draft.is_due(until))
    }

    /// Ends the slot's streak of outside failures once a retry has started.
    pub(super) fn end_outside_streak(&mut self, main: &Task) {
        if has_started(main) && crash_loop::outside_streak_of(self.scope.state, main).is_some() {
            let plan = &main.plan;
            let slot = self.draft.slot_mut(plan.service, plan.slot, plan.revision);
            crash_loop::end_outside(self.scope.state, slot);
        }
    }

    /// Counts an attempt if the task was at fault, and returns the restart policy's decision. Marks the slot
    /// as exhausted if the task is not restarted.
    pub(super) fn decide_restart(&mut self, task: &Task) -> RestartDecision {
        let (service, key, revision) = (task.plan.service, task.plan.slot, task.plan.revision);
        let now = self.draft.now;
        let blame = blame::classify(self.scope, task);
        if blame == Blame::Interruption {
            return RestartDecision::Restart;
        }
        let fails_update = update::counts_as_failure(self.scope, task);
        let slot = self.draft.slot_mut(service, key, revision);
        if fails_update {
            slot.update_failed_at = Some(now);
        }
        if blame == Blame::Outside {
            crash_loop::record_outside(slot, task, now);
            return RestartDecision::Restart;
        }
        if has_started(task) {
            restart::refund_failed_starts(slot);
        }
        restart::record_attempt(slot, revision, now);
        let is_refundable = self.scope.service.settings.restart.max_attempts > 0
            && self.scope.state.level() >= level::FIFTH
            && slot.attempts_total == slot.failed_starts + 1;
        slot.failed_starts += u64::from(is_refundable && !has_started(task));
        crash_loop::record(slot, task, now);
        if run_once::completes(self.scope, task) {
            slot.exhausted = Some(restart::completion());
            return RestartDecision::DoNotRestart(Reason::RestartNotRequired);
        }
        let policy = &self.scope.service.settings.effective_restart();
        let decision = restart::decide(policy, Some(slot), task, now);
        if let RestartDecision::DoNotRestart(stop_reason) = &decision {
            slot.exhausted = Some(stop_reason.clone());
        }
        decision
    }
}
