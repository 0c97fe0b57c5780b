//! Compares the states before and after a simulation to find the outcome of each affected task.

use std::collections::{BTreeMap, BTreeSet};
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

/// Returns the outcome of each task that loses its place, sorted by name. `current` is the real state, and `before`
/// the state after the work in progress has settled.
pub(super) fn task_outcomes(
    current: &State,
    before: &State,
    after: &State,
    touched: &BTreeSet<NodeId>,
) -> Vec<TaskOutcome> {
    let changed = after.tasks_since(before).filter_map(|(old, new)| old.or(new));
    let slots: BTreeSet<(ServiceId, SlotKey)> =
        changed.map(|task| (task.plan.service, task.plan.slot)).collect();
    let serving = slots
        .into_iter()
        .filter_map(|(service, slot)| serving_task(before, before.tasks_of_slot(service, slot)));
    // A slot can have several tasks on these nodes: during a release, an update or an earlier drain.
    let running = touched
        .iter()
        .flat_map(|node| current.tasks_on_node(*node))
        .filter(|task| task.status.state == TaskState::Running && is_reachable(current, task));
    let active = touched
        .iter()
        .flat_map(|node| before.tasks_on_node(*node))
        .filter(|task| is_active(task) && is_reachable(before, task));
    let affected: BTreeMap<TaskId, &Arc<Task>> = (running.chain(active).chain(serving))
        .map(|task| (task.id, task))
        .collect();
    // A concurrent rollout also replaces tasks. Leave out replacements that the events did not cause.
    let caused_by_events = |outcome: &TaskOutcome| {
        outcome.result.is_loss()
            || displacement(after, outcome.task).is_some()
            || outcome.from.is_some_and(|node| touched.contains(&node))
    };
    let mut outcomes: Vec<TaskOutcome> = affected
        .into_values()
        .filter_map(|old| task_outcome(current, after, old))
        .filter(caused_by_events)
        .collect();
    outcomes.sort_by(|a, b| (&a.name, a.task).cmp(&(&b.name, b.task)));
    outcomes
}

/// Returns the outcome for a task, or `None` if it still serves.
fn task_outcome(current: &State, after: &State, old: &Task) -> Option<TaskOutcome> {
    // A canary is no replacement for a stable task, nor the reverse, even if the release then ends.
    let is_in_other_set = |task: &Task| {
        let has_it_in_release = |state: &State| {
            let service = state.service(old.plan.service);
            service.is_some_and(|service| service.release.is_some()) && state.task(task.id).is_some()
        };
        task.plan.revision != old.plan.revision && (has_it_in_release(current) || has_it_in_release(after))
    };
    let heirs: Vec<&Arc<Task>> = after
        .tasks_of_slot(old.plan.service, old.plan.slot)
        .filter(|task| is_active(task) && !is_in_other_set(task))
        .collect();
    let result = match serving_task(after, heirs.iter().copied()) {
        Some(new) if new.id == old.id => return None,
        Some(new) => SlotResult::Moved(new.plan.node?),
        None => match (unreplaced_result(after, old, &heirs), displacement(after, old.id)) {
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

fn is_active(task: &Task) -> bool {
    task.plan.desired.wants_to_run() && is_unfinished(task)
}

/// Returns a task's stop reason if it was displaced.
pub(super) fn displacement(state: &State, task: TaskId) -> Option<&Reason> {
    state.task(task)?.plan.displaced_reason()
}

/// Returns an active task on a node that is ready and not drained, preferring a running task.
fn serving_task<'s>(state: &State, tasks: impl Iterator<Item = &'s Arc<Task>>) -> Option<&'s Arc<Task>> {
    let may_stay = |node: &Node| {
        let drained = node.plan.availability == Availability::Drain;
        node.status.state == NodeState::Ready && !drained && node.plan.removing_since.is_none()
    };
    let is_serving = |task: &&Arc<Task>| {
        let node = task.plan.node.and_then(|node| state.node(node));
        is_active(task) && node.is_some_and(|node| may_stay(node)) && !waits_for_writer(task)
    };
    let serving = tasks.filter(is_serving);
    serving.max_by_key(|task| (task.status.state == TaskState::Running, task.id))
}

fn waits_for_writer(task: &Task) -> bool {
    task.plan.pending.as_deref().is_some_and(Reason::is_writer_wait)
}

/// Returns the result for `old` if none of the `active` tasks that could take its place serves.
fn unreplaced_result(state: &State, old: &Task, active: &[&Arc<Task>]) -> SlotResult {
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
