//! The phase of a slot in a rollout. Each step derives it from the slot's tasks, so it is never stored.
//!
//! ```text
//!  Skipped ◄──► Outdated ──► Replacing ──► Draining ──► Confirming ──► Settled
//!                              │    ▲                                   ▲
//!                              ▼    │                                   │
//!                             Retrying       Unplaced, Starting, Paired ┘
//! ```

use std::sync::Arc;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Slot;
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::time::Timestamp;

use super::{RolloutProgress, counts_as_failure, is_rollout_task, is_update_replacement};
use crate::draft::Draft;
use crate::orchestrator::slot::SlotTasks;
use crate::orchestrator::{blame, restart};
use crate::state::State;
use crate::state::predicates::{awaits_confirmation, is_starting, is_unfinished};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotPhase {
    /// The slot waits for its turn.
    Outdated,
    /// The slot is outdated, but must first recover with its old template.
    Skipped,
    /// The new task is on its way, or the old one is stopping. Only this phase counts against the parallelism.
    Replacing,
    /// The new task has taken over, and the next slot need not wait for the old one to stop.
    Draining,
    /// The new task has failed, and the restart policy tries again.
    Retrying,
    /// The new task has no node, and the slot had no running task to protect.
    Unplaced,
    /// An up-to-date task has yet to start, after a crash or in a new slot.
    Starting,
    /// The slot is in another handover, such as a move, or has lost its new task with a node.
    Paired,
    /// The new task runs, and its agent has yet to confirm it.
    Confirming,
    /// The rollout has nothing left to do in the slot.
    Settled,
}

/// What the rollout's template has shown in a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotVerdict {
    NoFailure,
    /// The template has used up its attempts in an earlier rollout. It gets new ones, because the operator may have
    /// removed the cause.
    Revived,
    Failed,
    /// The new task has missed the progress deadline.
    Overdue,
}

impl SlotVerdict {
    pub(super) const fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::Overdue)
    }
}

impl<'a> RolloutProgress<'_, 'a> {
    pub(super) fn verdict(&mut self, slot_tasks: &SlotTasks<'a>, draft: &Draft<'_>) -> SlotVerdict {
        if self.check_deadline(slot_tasks, draft) {
            return SlotVerdict::Overdue;
        }
        let slot = draft.slot(self.scope.service.id, slot_tasks.key);
        let started_at = self.scope.running_rollout().map(|rollout| rollout.started_at);
        let failed_earlier =
            started_at.is_some() && slot.and_then(|slot| slot.update_failed_at) >= started_at;
        let has_failed = |task: &Arc<Task>| !is_unfinished(task) && counts_as_failure(self.scope, task);
        let given_up = self.given_up_slot(slot_tasks);
        let gave_up_now = given_up.is_some_and(|slot| slot.attempts.last().copied() >= started_at);
        if failed_earlier || gave_up_now || slot_tasks.live().any(has_failed) {
            SlotVerdict::Failed
        } else if given_up.is_some() {
            SlotVerdict::Revived
        } else {
            SlotVerdict::NoFailure
        }
    }

    pub(super) fn phase(
        &mut self,
        slot_tasks: &SlotTasks<'a>,
        verdict: SlotVerdict,
        draft: &Draft<'_>,
    ) -> SlotPhase {
        let (scope, failed) = (self.scope, verdict.is_failure());
        if verdict == SlotVerdict::Revived && slot_tasks.main.is_none() {
            return SlotPhase::Retrying;
        }
        if !failed && self.is_in_progress(slot_tasks, draft.now) {
            return match self.has_handed_over(slot_tasks) {
                true => SlotPhase::Draining,
                false => SlotPhase::Replacing,
            };
        }
        let slot = draft.slot(scope.service.id, slot_tasks.key);
        if self.is_outdated(slot_tasks, slot.filter(|_| verdict != SlotVerdict::Revived)) {
            return match failed {
                true => SlotPhase::Retrying,
                false if self.should_skip(slot_tasks, draft) => SlotPhase::Skipped,
                false => SlotPhase::Outdated,
            };
        }
        let is_new_task = |task: &Arc<Task>| is_update_replacement(task) && scope.is_up_to_date(task);
        let is_unreplaced = |main: &Arc<Task>| !scope.is_up_to_date(main) && !self.on_lost_node(main);
        if slot_tasks.live().any(is_new_task) && is_only_pending(scope.state, slot_tasks) {
            SlotPhase::Unplaced
        } else if (verdict != SlotVerdict::Overdue && self.is_restarting(slot_tasks))
            || self.gets_first_task(slot_tasks)
        {
            SlotPhase::Starting
        } else if (slot_tasks.next.is_some() && (failed || slot_tasks.main.is_some_and(is_unreplaced)))
            || self.is_outdated_pair(slot_tasks)
            || self.has_lost_replacement(slot_tasks)
        {
            SlotPhase::Paired
        } else if !failed
            && self
                .monitored_tasks(slot_tasks)
                .any(|task| awaits_confirmation(scope.state, task))
        {
            SlotPhase::Confirming
        } else {
            SlotPhase::Settled
        }
    }

    /// Returns whether the slot gets its first task in this step, and the rollout relies on that task. On a global service's
    /// new node, it may replace the task of another node.
    fn gets_first_task(&self, slot_tasks: &SlotTasks<'a>) -> bool {
        (self.scope.is_global() || self.scope.began_empty())
            && slot_tasks.main.is_none()
            && self.scope.exhausted_slot(slot_tasks.key).is_none()
    }

    /// Returns whether a slot is being replaced: from the creation of the new task until it runs and the old
    /// task has stopped.
    fn is_in_progress(&self, slot_tasks: &SlotTasks<'a>, now: Timestamp) -> bool {
        let scope = self.scope;
        // A replacement for another reason, such as a node drain, is not part of the rollout.
        let has_update_replacement = slot_tasks.next.is_some_and(|next| is_update_replacement(next));
        let mut live = slot_tasks.live();
        let is_replacing = live.any(|task| {
            let is_new_task = is_update_replacement(task)
                && scope.is_up_to_date(task)
                && is_unfinished(task)
                && !is_only_pending(self.scope.state, slot_tasks);
            is_new_task
                && (task.status.running_since.is_none() || has_update_replacement)
                && !self.on_lost_node(task)
        });
        is_replacing
            || blame::holds_rollout(scope, slot_tasks)
            || self
                .old_task_deadline(slot_tasks)
                .is_some_and(|until| until > now)
    }

    /// Returns whether the slot has an up-to-date task that has yet to start, such as the restart of a new
    /// task. The earlier exit need not have counted as a failure.
    fn is_restarting(&self, slot_tasks: &SlotTasks<'a>) -> bool {
        let main = slot_tasks.main.filter(|_| slot_tasks.next.is_none());
        // If `main` is on a lost node, its replacement stands in for it.
        let substitute = slot_tasks
            .next
            .filter(|_| slot_tasks.main.is_some_and(|main| self.on_lost_node(main)));
        main.or(substitute).is_some_and(|task| {
            is_starting(task) && self.scope.is_up_to_date(task) && !self.on_lost_node(task)
        })
    }

    /// Returns whether the rollout has yet to replace the slot and can do so. An empty slot is outdated if it
    /// exhausted its restarts with another template. One that exhausted them with the desired template is
    /// not.
    fn is_outdated(&self, slot_tasks: &SlotTasks<'a>, slot: Option<&Slot>) -> bool {
        let policy = &self.scope.service.settings.restart;
        let exhausted = slot.filter(|slot| restart::is_exhausted(policy, slot));
        let desired_is_exhausted =
            exhausted.is_some_and(|slot| self.scope.has_desired_template(slot.revision));
        match (slot_tasks.main, slot_tasks.next) {
            (None, _) => exhausted.is_some() && !desired_is_exhausted,
            (Some(main), None) => {
                !self.scope.is_up_to_date(main) && !desired_is_exhausted && self.can_replace(main)
            }
            // An outdated replacement created by a node drain is itself replaced when the slot's turn comes.
            (Some(_), Some(next)) => {
                self.is_outdated_pair(slot_tasks)
                    && !is_update_replacement(next)
                    && !desired_is_exhausted
                    && next.status.state < TaskState::Running
            }
        }
    }

    /// Returns whether both a task and its replacement are outdated. The replacement is then from a move to another
    /// node, or from an earlier rollout.
    pub(super) fn is_outdated_pair(&self, slot_tasks: &SlotTasks<'a>) -> bool {
        let pair = slot_tasks.main.zip(slot_tasks.next);
        pair.is_some_and(|(main, next)| !self.scope.is_up_to_date(main) && !self.scope.is_up_to_date(next))
    }

    /// Returns whether the slot's new task was lost with its node before it took over, and can be replaced.
    fn has_lost_replacement(&self, slot_tasks: &SlotTasks<'a>) -> bool {
        let Some(main) = slot_tasks.main else {
            return false;
        };
        let is_lost = match slot_tasks.next {
            Some(next) => self.on_lost_node(next) && !self.scope.is_up_to_date(main),
            None => {
                main.status.running_since.is_none()
                    && is_rollout_task(self.scope, main)
                    && self.on_lost_node(main)
            }
        };
        is_lost && self.can_replace(main)
    }
}

/// Returns whether a slot holds only a pending task and had no running task when the update reached it. Such
/// a slot holds no resources, so the rollout can proceed without it.
fn is_only_pending(state: &State, slot_tasks: &SlotTasks<'_>) -> bool {
    let main = slot_tasks
        .main
        .filter(|main| main.plan.node.is_none() && is_unfinished(main));
    let predecessor = main
        .and_then(|main| main.plan.replaces())
        .and_then(|(predecessor, _)| state.task(predecessor));
    let had_run = predecessor.is_some_and(|predecessor| {
        predecessor.status.running_since.is_some() && !was_final_attempt(predecessor)
    });
    main.is_some() && !had_run && slot_tasks.next.is_none() && slot_tasks.stopping_task().is_none()
}

/// Returns whether the restart policy left the slot empty after this task.
fn was_final_attempt(task: &Task) -> bool {
    task.plan.stop_reason.as_deref().is_some_and(Reason::is_final)
}
