//! The failure budget, which guarantees that a bad version replaces no more replicas than the policy allows.
//!
//! The budget counts the slots that have the new template and do not serve, whichever rollout gave it to them. A retry
//! resets the count of failed slots, but these slots then count as *unproven*:
//!
//! ```text
//!                                web.1                  web.2
//! update to v2                   v2 crashes: failed     v1        the update pauses
//! the same deploy again          v2 starts: unproven    v1        the update is held
//!   either v2 crashes again      failed                 v1        the update pauses
//!   or v2 passes its probation   serves                 v2
//! ```
//!
//! A *held* rollout starts no slot, and withdraws the replacements of tasks that still serve.

use std::collections::BTreeSet;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Slot, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::object::update::{FailureAction, RolloutDirection, UpdatePolicy};

use super::{RolloutProgress, is_update_replacement};
use crate::draft::Draft;
use crate::orchestrator::blame::{self, Blame};
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::crash_loop::CRASH_LOOP_THRESHOLD;
use crate::orchestrator::crash_record;
use crate::orchestrator::presence::Presence;
use crate::orchestrator::probation;
use crate::orchestrator::slot::{SlotMap, SlotTasks};
use crate::state::predicates::{has_crashed, is_between_runs, is_running, is_serving, is_starting};
use crate::text;

/// 100% in parts per million, the unit of `max_failure_ratio_ppm`.
const WHOLE_PPM: u64 = 1_000_000;

/// Returns whether a rollout proceeds although `down` of its `total` slots do not serve.
pub(in crate::orchestrator) fn tolerates(policy: &UpdatePolicy, down: usize, total: usize) -> bool {
    policy.failure_action == FailureAction::Continue
        || down as u64 * WHOLE_PPM <= u64::from(policy.max_failure_ratio_ppm) * total as u64
}

/// Returns whether the budget applies: during a rollout, and afterwards to the slots that it skipped on unavailable nodes.
pub(super) fn applies(scope: &ServiceContext<'_>, slots: &SlotMap<'_>) -> bool {
    let mut tasks = slots.values().filter_map(|slot| slot.main);
    scope.running_rollout().is_some()
        || (scope.has_new_template() && tasks.any(|task| !scope.is_up_to_date(task)))
}

/// Returns whether an ended task has a new template that has now crashed too often in its slot, however long it ran.
pub(super) fn keeps_crashing(scope: &ServiceContext<'_>, task: &Task) -> bool {
    let slot = scope.state.slot(task.plan.service, task.plan.slot);
    let slot = slot.filter(|slot| slot.revision == task.plan.revision);
    has_crashed(task)
        && scope.has_desired_template(task.plan.revision)
        && scope.has_new_template()
        && slot.is_some_and(|slot| slot.attempts_total + 1 >= CRASH_LOOP_THRESHOLD)
        && blame::classify(scope, task) == Blame::Task
}

/// Returns whether the running update's template has crashed in a slot during this update, and has yet to recover there.
pub(in crate::orchestrator) fn is_on_probation(
    draft: &mut Draft<'_>,
    scope: &ServiceContext<'_>,
    slot: &SlotTasks<'_>,
) -> bool {
    let Some(update) = scope.unfinished_update().filter(|_| scope.has_new_template()) else {
        return false;
    };
    let since = update.resumed_at.unwrap_or(update.started_at);
    slot.live().any(|task| {
        let recorded_at = crash_record::of(scope.state, task).map(|record| record.at);
        scope.has_desired_template(task.plan.revision)
            && has_crashed(task).then_some(task.status.since).or(recorded_at) >= Some(since)
            && !probation::has_passed(draft, scope.service, task)
    })
}

/// Returns the slots in which a failed rollout has started a task beside one that still serves.
pub(super) fn withdrawn_after_failure(scope: &ServiceContext<'_>, slots: &SlotMap<'_>) -> BTreeSet<SlotKey> {
    if !scope.has_failed_rollout() {
        return BTreeSet::new();
    }
    let started = handovers(scope, slots).filter(|(_, next)| next.plan.desired != DesiredState::Ready);
    started.map(|(main, _)| main.plan.slot).collect()
}

/// Returns each serving task that the rollout is replacing, with its replacement.
fn handovers<'a>(
    scope: &ServiceContext<'_>,
    slots: &SlotMap<'a>,
) -> impl Iterator<Item = (&'a Task, &'a Task)> {
    let pairs = slots
        .values()
        .filter_map(|slot| Some((&**slot.main?, &**slot.next?)));
    pairs.filter(|(main, next)| is_serving(scope.state, main) && is_update_replacement(next))
}

impl<'a> RolloutProgress<'_, 'a> {
    /// Returns whether a slot can count against the budget. A return to the good template must not wait for a slot that
    /// is down for another reason, so there a slot counts only if it has failed in that return.
    fn is_on_trial(&self, slot: Option<&Slot>) -> bool {
        let has_failed =
            slot.and_then(|slot| slot.update_failed_at) > Some(self.scope.desired.meta.created_at);
        self.scope.has_new_template() || has_failed
    }

    /// Returns the slot's record if the rollout's template has crashed there, and the restart policy has given up.
    pub(super) fn given_up_slot(&self, slot_tasks: &SlotTasks<'a>) -> Option<&'a Slot> {
        if !self.has_budget {
            return None;
        }
        let slot: &Slot = self.scope.exhausted_slot(slot_tasks.key)?;
        let has_crashed =
            slot.crashes.is_some() || slot_tasks.all.last().is_some_and(|task| has_crashed(task));
        let is_updated = slot_tasks.live().any(|task| self.scope.is_up_to_date(task));
        let counts = self.scope.has_desired_template(slot.revision) && self.is_on_trial(Some(slot));
        (counts && has_crashed && !is_updated).then_some(slot)
    }

    /// Returns whether a slot has the rollout's template, and is on probation or has stopped serving.
    pub(super) fn is_unproven(&self, slot_tasks: &SlotTasks<'a>, draft: &mut Draft<'_>) -> bool {
        let scope = self.scope;
        let Some(main) = slot_tasks
            .main
            .filter(|main| scope.has_desired_template(main.plan.revision))
        else {
            return false;
        };
        let serving = slot_tasks.live().find(|task| is_serving(scope.state, task));
        let task = serving.or(slot_tasks.next).unwrap_or(main);
        let has_finished = task.status.state == TaskState::Complete || is_between_runs(scope.state, task);
        if has_finished || !self.is_on_trial(draft.slot(scope.service.id, slot_tasks.key)) {
            return false;
        }
        // The parallelism covers a slot's first task. A slot without a usable node is no evidence against the template.
        let is_first = is_starting(task) && (task.plan.replaces.is_none() || is_update_replacement(task));
        let has_node = task.plan.node.is_some() && (!self.on_lost_node(task) || self.can_replace(task));
        !probation::has_passed(draft, scope.service, task)
            || (serving.is_none() && !is_first && (has_node || self.is_spent_untested(slot_tasks)))
    }

    /// Returns whether the update has stopped the slot's old task for a template that has yet to serve anywhere.
    fn is_spent_untested(&self, slot_tasks: &SlotTasks<'a>) -> bool {
        let last = slot_tasks
            .all
            .iter()
            .rfind(|task| task.status.running_since.is_some());
        let mut tasks = self.slots.values().flat_map(|slot| &slot.all);
        last.is_some_and(|last| last.plan.stop_reason.as_deref() == Some(&Reason::Updated))
            && !tasks.any(|task| task.status.running_since.is_some() && self.scope.is_up_to_date(task))
    }

    /// Returns whether a task with an unproven template may have crashed unnoticed, because its node has no session, as
    /// after an election. The wait ends when the node reports or is marked down.
    pub(super) fn awaits_report(&self, draft: &mut Draft<'_>) -> bool {
        let scope = self.scope;
        let mut tasks = self.slots.values().flat_map(SlotTasks::live);
        let is_waiting = scope.has_new_template()
            && scope.policy().failure_action != FailureAction::Continue
            && tasks.any(|task| {
                scope.has_desired_template(task.plan.revision)
                    && matches!(draft.presence(task), Presence::Silent | Presence::Ending)
            });
        if is_waiting {
            draft.await_report();
        }
        is_waiting
    }

    /// Returns the reason to hold the rollout, if the slots that do not serve exceed the budget.
    pub(super) fn hold_reason(&self) -> Option<Reason> {
        let (scope, slot) = (self.scope, self.unproven.first().or(self.failed.first())?);
        if tolerates(
            scope.policy(),
            self.failed.len() + self.unproven.len(),
            self.slots.len(),
        ) {
            return None;
        }
        let (slot, name) = (
            text::slot_name(scope.state, scope.service.id, *slot),
            &scope.service.name,
        );
        let direction = scope.service.rollout.as_ref()?.direction;
        let kind = text::rollout_kind(direction);
        let undo = match direction {
            RolloutDirection::Rollback => String::new(),
            RolloutDirection::Update => format!(" roll back with `shoal service update --abort {name}`,"),
        };
        Some(Reason::Other(format!(
            "waiting for {slot} to stay up;{undo} or risk an outage with `shoal service update \
             --{kind}-failure-action continue {name}`"
        )))
    }

    /// Returns the failed slots that get another task. During a hold, an old task that serves stays instead.
    pub(super) fn retried(&self, is_held: bool) -> BTreeSet<SlotKey> {
        let main = |key: &SlotKey| self.slots.get(key)?.main;
        let stays =
            |key: &SlotKey| is_held && main(key).is_some_and(|main| is_serving(self.scope.state, main));
        self.retry.iter().copied().filter(|key| !stays(key)).collect()
    }

    /// Returns the slots whose replacements a running rollout withdraws.
    ///
    /// Apart from a hold, a task that waits at the stop gate gives its turn to an outdated slot that is down. That slot
    /// may need the new template before it can serve, so the two would wait for each other. For the same reason, its
    /// replacement gives up another node to an updated slot that has none.
    pub(super) fn withdrawn(&self, is_held: bool) -> BTreeSet<SlotKey> {
        let first = self.outdated.first().and_then(|key| self.slots.get(key));
        let is_first_down =
            first.is_some_and(|slot| slot.main.is_none_or(|main| !is_running(self.scope.state, main)));
        let needs_node = self.slots.values().filter_map(|slot| slot.main).any(|main| {
            matches!(main.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_)))
                && self.scope.is_up_to_date(main)
        });
        let withdrawn = handovers(self.scope, self.slots).filter(|(main, next)| {
            let is_gated = main.plan.pending.is_some();
            let holds_other_node = next.plan.desired == DesiredState::Ready
                && next.plan.node.is_some_and(|node| Some(node) != main.plan.node);
            let gives_turn = is_first_down && !self.failed.contains(&main.plan.slot);
            is_held || (is_gated && (gives_turn || (needs_node && holds_other_node)))
        });
        // A global task on a lost node takes a new turn when that returns.
        let prepared = self.slots.values().filter_map(|slot| slot.next);
        let stranded = prepared.filter(|next| {
            self.scope.is_global()
                && next.plan.desired == DesiredState::Ready
                && is_update_replacement(next)
                && self.on_lost_node(next)
        });
        (withdrawn.map(|(main, _)| main.plan.slot))
            .chain(stranded.map(|next| next.plan.slot))
            .collect()
    }
}
