//! Handles a slot (one replica of a service) with both a current task (`main`) and a replacement (`next`).
//! Decides when the replacement starts, when the old task stops, and how to proceed if either one ends.
//!
//! The replacement's `cause` is the reason why it was created: an update, a rebalance, or a node that is
//! down, drained or unsuitable. It usually begins *prepared*, with the desired state `Ready`, and is
//! *promoted* when it may start. Each *step* (reconcile pass) advances the handover by one action.

use std::sync::Arc;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Task, TaskState};

use super::super::restart::{self, RestartDecision};
use super::super::slot::{blocking_predecessor, stop_timeout_ms};
use super::super::surge;
use super::super::update::pace;
use super::SlotReconciler;
use crate::orchestrator::context::TaskNodeState;
use crate::orchestrator::presence::Presence;
use crate::state::predicates::{is_serving, is_unfinished};

impl<'a> SlotReconciler<'_, '_, 'a> {
    /// Abandons the replacement if it has ended or is no longer usable, and otherwise advances the handover.
    pub(super) fn reconcile_pair(&mut self, main: &'a Arc<Task>, next: &'a Arc<Task>) {
        let cause = next
            .plan
            .replaces()
            .map_or(Reason::Updated, |(_, cause)| cause.clone());
        let is_rebalance = matches!(cause, Reason::Rebalanced(_));
        let is_update = cause == Reason::Updated || self.plan.begin.contains(&main.plan.slot);
        // The update needs another template than the replacement has.
        let is_obsolete = is_update && !self.scope.is_up_to_date(next);
        // The replacement has ended.
        if !is_unfinished(next) && is_rebalance {
            // A failed rebalance move does not count as an attempt, because the slot was healthy.
            return self.abandon_replacement(main, next, restart::end_reason(next));
        }
        if !is_unfinished(next) {
            if is_obsolete || !self.defer_until_delay_ends(next) {
                self.handle_ended_replacement(next);
            }
            return;
        }
        // A replacement that serves alone takes over, even if it is obsolete or must leave its node.
        if is_serving(self.scope.state, next) && !is_serving(self.scope.state, main) {
            return self.choose_active_task(main, next, cause);
        }
        // So may one whose start is unreported.
        if self.draft.presence(next) == Presence::MaybeStarted {
            return self.draft.await_report();
        }
        if self.plan.withdrawn.contains(&main.plan.slot) {
            return self.abandon_replacement(main, next, Reason::Superseded(main.id));
        }
        // The scheduler could not place the task on the target of the rebalance.
        if is_rebalance && next.plan.node.is_none() {
            let pending_reason = next.plan.pending.as_deref().cloned();
            return self.abandon_replacement(main, next, pending_reason.unwrap_or(cause));
        }
        if is_obsolete {
            if let TaskNodeState::Lost(lost_reason) = self.scope.task_node_state(main) {
                // No task of the slot is known to be running, so switch to the desired revision immediately.
                self.draft.stop(main.id, DesiredState::Shutdown, lost_reason);
                return self.replace_now_with(next, Reason::Updated, self.scope.desired.id);
            }
            self.abandon_replacement(main, next, Reason::Updated);
            // The turn must be used now. In the next step the update delay would start again, and so would the move.
            if self.plan.begin.contains(&main.plan.slot) && is_serving(self.scope.state, main) {
                self.begin_update(main);
            }
            return;
        }
        // The replacement must be able to stay on its node.
        match self.scope.task_node_state(next) {
            TaskNodeState::Valid => {}
            TaskNodeState::Lost(reason)
            | TaskNodeState::MustLeave(reason)
            | TaskNodeState::NodeRemoved(reason) => {
                return self.abandon_replacement(main, next, reason);
            }
        }
        // The remaining cases depend on the old task.
        if self.must_fall_back(main, next, &cause) {
            let pending_reason = next.plan.pending.as_deref().cloned();
            return self.abandon_replacement(
                main,
                next,
                pending_reason.unwrap_or(Reason::Superseded(main.id)),
            );
        }
        self.choose_active_task(main, next, cause);
    }

    /// Returns whether the old task needs a replacement that the update cannot provide, because the new task
    /// is unassigned or the update is paused. The slot then falls back to its old revision, as if there were
    /// no update.
    fn must_fall_back(&self, main: &Task, next: &Task, cause: &Reason) -> bool {
        let paused = self.scope.is_paused();
        let needs_replacement = !is_unfinished(main)
            || match self.scope.task_node_state(main) {
                TaskNodeState::Valid => false,
                TaskNodeState::Lost(_) | TaskNodeState::NodeRemoved(_) => true,
                // The new task may still be placed if the scheduler has not tried it yet.
                TaskNodeState::MustLeave(_) => {
                    paused || matches!(next.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_)))
                }
            };
        let update_is_blocked = next.plan.node.is_none() || paused;
        *cause == Reason::Updated
            && next.status.state < TaskState::Running
            && needs_replacement
            && update_is_blocked
    }

    /// Decides which task should run when the replacement is usable.
    fn choose_active_task(&mut self, main: &'a Arc<Task>, next: &'a Arc<Task>, cause: Reason) {
        if !is_unfinished(main) {
            return self.handle_ended_main(main, next);
        }
        let is_update = cause == Reason::Updated;
        let next_is_running = is_running(next);
        let is_rebalance = matches!(cause, Reason::Rebalanced(_)) && self.scope.move_target(main).is_some();
        match self.scope.task_node_state(main) {
            TaskNodeState::NodeRemoved(reason) => {
                self.draft.orphan(main.id, reason.clone());
                self.draft.stop(main.id, DesiredState::Shutdown, reason);
                self.promote_after_delay(next);
            }
            // The old task's node may recover before the replacement runs.
            TaskNodeState::Lost(_) if !next_is_running => {
                // A replacement created for the node failure or a move has already counted against its limit.
                let is_new_eviction = is_update && next.plan.desired == DesiredState::Ready;
                if !is_new_eviction || self.try_acquire_eviction() {
                    self.promote_after_delay(next);
                }
            }
            TaskNodeState::Lost(reason) => {
                self.draft.stop(main.id, DesiredState::Shutdown, reason);
                self.promote_after_delay(next);
            }
            TaskNodeState::Valid if is_rebalance => self.hand_over(main, next, cause),
            // The old task can stay after all, and the replacement is not running yet.
            TaskNodeState::Valid
                if !next_is_running && (!is_update || self.was_promoted_early(main, next, &cause)) =>
            {
                self.abandon_replacement(main, next, Reason::Superseded(main.id));
            }
            // The node is suitable again, but the replacement is already running. Keep only the replacement.
            TaskNodeState::Valid if !is_update => {
                self.draft
                    .stop(main.id, DesiredState::Shutdown, Reason::Superseded(next.id));
            }
            // The task must leave its node, but the reason may have changed since the replacement was created.
            TaskNodeState::MustLeave(reason)
                if matches!(
                    cause,
                    Reason::NodeDown(_) | Reason::NodeDrained(_) | Reason::NodeUnsuitable(..)
                ) =>
            {
                self.hand_over(main, next, reason);
            }
            TaskNodeState::Valid | TaskNodeState::MustLeave(_) => self.hand_over(main, next, cause),
        }
    }

    /// Returns whether `next` was promoted although it must not overlap with the old task. This happens when
    /// the old task's node was down and has recovered.
    fn was_promoted_early(&self, main: &Task, next: &Task, cause: &Reason) -> bool {
        let promoted = next.plan.desired != DesiredState::Ready && next.plan.inherits_from.is_none();
        promoted && !surge::may_start_first(self.scope.state, self.scope.service, (main, next), cause)
    }

    /// Stops the replacement and keeps the old task, cancelling any move or connection drain.
    fn abandon_replacement(&mut self, main: &Task, next: &Task, reason: Reason) {
        self.cancel_move(main);
        self.pin_volumes(main);
        self.draft.cancel_drain(main.id);
        self.draft.stop(next.id, DesiredState::Shutdown, reason);
    }

    /// Counts the attempt of a replacement that has ended, and retires it. The old task stays in the slot.
    fn handle_ended_replacement(&mut self, next: &'a Arc<Task>) {
        let reason = match self.decide_restart(next) {
            RestartDecision::Restart => restart::end_reason(next),
            RestartDecision::DoNotRestart(stop_reason) => stop_reason,
        };
        self.draft.stop(next.id, DesiredState::Shutdown, reason);
    }

    /// Retires an old task that has ended, and lets its replacement start.
    fn handle_ended_main(&mut self, main: &'a Arc<Task>, next: &'a Arc<Task>) {
        self.draft
            .stop(main.id, DesiredState::Shutdown, restart::end_reason(main));
        self.promote_after_delay(next);
    }

    /// Advances the handover. With start-first, promotes `next` and stops `main` once `next` serves. With
    /// stop-first, stops `main` once `next` is prepared; `next` is normally promoted in a later step.
    fn hand_over(&mut self, main: &'a Arc<Task>, next: &'a Arc<Task>, cause: Reason) {
        let next_is_running = is_running(next);
        let paused = cause == Reason::Updated && self.scope.is_paused() && !next_is_running;
        let delayed_until = restart::delayed_until(next, self.draft.now);
        if let Some(until) = delayed_until {
            self.draft.wake_by(until);
        }
        if paused || delayed_until.is_some() || next.plan.node.is_none() {
            return self.keep_serving(main);
        }
        if surge::may_start_first(self.scope.state, self.scope.service, (main, next), &cause) {
            self.draft.promote(next.id);
            let serves = is_serving(self.scope.state, self.draft.latest_task(next));
            if serves
                && !(cause == Reason::Updated && pace::keeps_old_task(self.draft, self.scope, main, next))
            {
                self.draft.stop(main.id, DesiredState::Shutdown, cause);
            } else {
                self.keep_serving(main);
            }
            return;
        }
        if next.status.state < TaskState::Ready {
            return self.keep_serving(main);
        }
        self.draft.stop(main.id, DesiredState::Shutdown, cause);
        // The stop gate may have deferred the stop.
        if self
            .draft
            .task(main.id)
            .is_some_and(|main| main.plan.desired.wants_to_run())
        {
            return;
        }
        // No need to wait: the agent orders tasks that share a reservation, and an unassigned task never ran.
        let is_ordered = next.plan.inherits_from == Some(main.id)
            && blocking_predecessor(self.draft, next).is_none_or(|old| old.id != main.id);
        if is_ordered || main.plan.node.is_none() {
            self.draft.promote(next.id);
        }
    }

    /// Keeps the old task in service until the new one is prepared. If the old task is itself waiting to
    /// restart, promotes it when it is due.
    fn keep_serving(&mut self, main: &'a Arc<Task>) {
        if main.status.state == TaskState::Running {
            // The task may have waited at the stop gate.
            self.draft.set_pending(main.id, None);
        }
        if main.plan.desired == DesiredState::Ready && !self.is_being_undone(main) {
            self.promote_when_due(main);
        }
    }

    fn promote_after_delay(&mut self, task: &Task) {
        match restart::delayed_until(task, self.draft.now) {
            Some(until) => self.draft.wake_by(until),
            None => self.draft.promote(task.id),
        }
    }

    /// Promotes a prepared task once its restart delay has ended and its predecessor has stopped or timed
    /// out.
    pub(super) fn promote_when_due(&mut self, task: &'a Arc<Task>) {
        if let Some(until) = restart::delayed_until(task, self.draft.now) {
            return self.draft.wake_by(until);
        }
        let until = blocking_predecessor(self.draft, task).and_then(|predecessor| {
            Some(predecessor.plan.stop_since? + stop_timeout_ms(self.scope.state, predecessor))
        });
        match until.filter(|until| *until > self.draft.now) {
            Some(until) => self.draft.wake_by(until),
            None => self.draft.promote(task.id),
        }
    }
}

/// Returns whether the replacement is running and can take over.
fn is_running(next: &Task) -> bool {
    next.status.state == TaskState::Running
}
