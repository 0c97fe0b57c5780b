//! Compares the states before and after a simulation to find the outcome of each affected task.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{Task, TaskState};

use super::{SlotResult, TaskOutcome};
use crate::state::State;
use crate::state::predicates::{is_reachable, is_unfinished};
use crate::text;

/// Returns the outcome for each slot that lost its task, sorted by task name.
pub(super) fn task_outcomes(before: &State, after: &State, touched: &BTreeSet<NodeId>) -> Vec<TaskOutcome> {
    let mut slots: BTreeSet<(ServiceId, SlotKey)> = after
        .tasks_since(before)
        .filter_map(|(old, new)| old.or(new))
        .map(|task| (task.plan.service, task.plan.slot))
        .collect();
    let affected = touched.iter().flat_map(|node| before.tasks_on_node(*node));
    slots.extend(affected.map(|task| (task.plan.service, task.plan.slot)));
    // A concurrent rollout also replaces tasks. Leave out replacements that the events did not cause.
    let caused_by_events = |outcome: &TaskOutcome| {
        outcome.result.is_loss()
            || displacement(after, outcome.task).is_some()
            || outcome.from.is_some_and(|node| touched.contains(&node))
    };
    let mut outcomes: Vec<TaskOutcome> = slots
        .into_iter()
        .filter_map(|slot| slot_outcome(before, after, slot, touched))
        .filter(caused_by_events)
        .collect();
    outcomes.sort_by(|a, b| (&a.name, a.task).cmp(&(&b.name, b.task)));
    outcomes
}

/// Returns the outcome for a slot, or `None` if it had no serving task or still has the same one.
fn slot_outcome(
    before: &State,
    after: &State,
    (service, slot): (ServiceId, SlotKey),
    touched: &BTreeSet<NodeId>,
) -> Option<TaskOutcome> {
    // An earlier drain may have left the task on its node.
    let is_left = |task: &&Arc<Task>| {
        task.plan.desired.wants_to_run()
            && is_unfinished(task)
            && is_reachable(before, task)
            && task.plan.node.is_some_and(|node| touched.contains(&node))
    };
    let old =
        serving_task(before, service, slot).or_else(|| before.tasks_of_slot(service, slot).find(is_left))?;
    let result = match serving_task(after, service, slot) {
        Some(new) if new.id == old.id => return None,
        Some(new) => SlotResult::Moved(new.plan.node?),
        None => match (unreplaced_result(after, old), displacement(after, old.id)) {
            (SlotResult::Pending(reason), Some(cause)) => SlotResult::Pending(format!("{cause}; {reason}")),
            (result, _) => result,
        },
    };
    Some(TaskOutcome {
        name: text::task_name(after, old),
        task: old.id,
        from: old.plan.node,
        result,
    })
}

/// Returns a task's stop reason if it was displaced.
pub(super) fn displacement(state: &State, task: TaskId) -> Option<&Reason> {
    state.task(task)?.plan.displaced_reason()
}

/// Returns the slot's active task on a node that is ready and not drained, preferring a running task.
fn serving_task(state: &State, service: ServiceId, slot: SlotKey) -> Option<&Arc<Task>> {
    let may_stay = |node: &Node| {
        let drained = node.plan.availability == Availability::Drain;
        node.status.state == NodeState::Ready && !drained && node.plan.removing_since.is_none()
    };
    let is_serving = |task: &&Arc<Task>| {
        let node = task.plan.node.and_then(|node| state.node(node));
        task.plan.desired.wants_to_run()
            && is_unfinished(task)
            && node.is_some_and(|node| may_stay(node))
            && !waits_for_writer(task)
    };
    let serving = state.tasks_of_slot(service, slot).filter(is_serving);
    serving.max_by_key(|task| (task.status.state == TaskState::Running, task.id))
}

fn waits_for_writer(task: &Task) -> bool {
    task.plan.pending.as_deref().is_some_and(Reason::is_writer_wait)
}

/// Returns the result for a slot that has no serving task after the simulation. `old` is its previous task.
fn unreplaced_result(state: &State, old: &Task) -> SlotResult {
    let (service, slot) = (old.plan.service, old.plan.slot);
    let is_active = |task: &&Arc<Task>| task.plan.desired.wants_to_run() && is_unfinished(task);
    let active: Vec<&Arc<Task>> = state.tasks_of_slot(service, slot).filter(is_active).collect();
    let waiting = active
        .iter()
        .find(|task| task.plan.node.is_none() || waits_for_writer(task));
    if let Some(task) = active.iter().find(|task| task.id == old.id) {
        let pending = waiting
            .and_then(|task| task.plan.pending.as_deref())
            .or(task.plan.pending.as_deref());
        let node = task.plan.node.and_then(|node| state.node(node));
        let is_down = node.is_some_and(|node| node.status.state != NodeState::Ready);
        return match (pending, is_down) {
            (Some(reason), false) => SlotResult::Stuck(text::reason(state, reason)),
            (Some(reason), true) => SlotResult::Pending(text::reason(state, reason)),
            (None, true) => SlotResult::Pending("waiting for its node to return".to_owned()),
            (None, false) => SlotResult::Stuck("not replaced yet".to_owned()),
        };
    }
    if let Some(task) = waiting.or(active.first()) {
        let reason = task
            .plan
            .pending
            .as_deref()
            .map(|reason| text::reason(state, reason));
        return SlotResult::Pending(
            reason.unwrap_or_else(|| format!("its replacement is still {}", task.status.state)),
        );
    }
    let stop_reason = state
        .task(old.id)
        .and_then(|task| task.plan.stop_reason.as_deref());
    SlotResult::Stopped(text::reason(state, stop_reason.unwrap_or(&Reason::ScaledDown)))
}
