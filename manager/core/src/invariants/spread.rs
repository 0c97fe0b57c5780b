//! Invariants 20 and 21: the leader spreads tasks evenly. Zones differ by at most `max_skew`, and a placement
//! never leaves a node or zone two or more tasks ahead of another feasible one. Each slot counts once, on the
//! node of its newest task.
//!
//! A slot is one replica's position in a service, which successive tasks fill. Only the tasks of one replica
//! set are compared; a canary or blue-green release has a second one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SlotKey, TaskTemplate};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::spec::constraint;

use super::feasible::{is_eligible, is_feasible, may_be_claimed};
use super::rules::{digest, has_reservation, is_active, may_return, replica_set};
use super::{Transition, newly_placed};
use crate::scheduler::spread::label_value;
use crate::state::State;
use crate::state::predicates::is_engine_silent;

/// Invariant 20: a zone that received a task is at most `max_skew` tasks ahead of every other eligible zone.
/// A zone is one value of the label in the first spread preference.
pub(super) fn check_skew(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (template, tasks) in placed_by_service(transition) {
        let placement = &template.placement;
        let spread_key = placement.spread.first().filter(|_| placement.max_skew > 0);
        let Some(spread_key) = spread_key.and_then(|text| constraint::parse_spread(text).ok()) else {
            continue;
        };
        let zone_of = |node: NodeId| Some(label_value(&spread_key, transition.before.node(node)?));
        // The pairs of slot and zone, before and after the step.
        let [before, after] = [transition.before, transition.after].map(|state| {
            let slots = slot_nodes(state, tasks[0]).into_iter();
            let slot_zones = slots.filter_map(|(slot, node)| Some((slot, zone_of(node)?)));
            slot_zones.collect::<BTreeSet<_>>()
        });
        // A task that counted when the last task was placed may have moved later in the step.
        let combined = &before | &after;
        let count = |slot_zones: &BTreeSet<(SlotKey, &str)>, zone: &str| {
            slot_zones.iter().filter(|(_, value)| *value == zone).count() as u64
        };
        let nodes = transition.before.nodes();
        let eligible = nodes.filter(|node| is_eligible(template, node));
        let eligible: BTreeSet<&str> = eligible.map(|node| label_value(&spread_key, node)).collect();
        for zone in tasks.iter().filter_map(|task| zone_of(task.plan.node?)) {
            let others = eligible.iter().copied().filter(|other| *other != zone);
            let least = others.map(|other| count(&combined, other)).min();
            let ahead = least.map_or(0, |least| count(&after, zone).saturating_sub(least));
            if ahead > placement.max_skew {
                violations.push(format!(
                    "service {} has {ahead} more tasks in {zone:?} than in another zone; the limit is {}",
                    tasks[0].plan.service, placement.max_skew
                ));
            }
        }
    }
}

/// Invariant 21: no task was placed in a domain with two or more tasks more than that of another feasible
/// node. A domain is a zone if the service has a spread preference, and otherwise a node.
pub(super) fn check_even(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let (before, after) = (transition.before, transition.after);
    for (template, tasks) in placed_by_service(transition) {
        if !tasks.iter().all(|task| is_placed_by_spread(before, task)) {
            continue;
        }
        let service = tasks[0].plan.service;
        let spread_key = template.placement.spread.first();
        let spread_key = spread_key.and_then(|text| constraint::parse_spread(text).ok());
        let domain = |node: &Node| match &spread_key {
            Some(spread_key) => label_value(spread_key, node).to_owned(),
            None => node.id.to_string(),
        };
        // Count the tasks in each domain after the step.
        let unreplaced_counts = unreplaced_counts(after, tasks[0]);
        let mut counts = BTreeMap::<String, u64>::new();
        for node in before.nodes() {
            *counts.entry(domain(node)).or_default() +=
                unreplaced_counts.get(&node.id).copied().unwrap_or_default();
        }
        let count = |node: &Node| counts.get(&domain(node)).copied().unwrap_or_default();
        // Look for a feasible node in a domain that is at least two tasks behind.
        for task in tasks {
            let Some(node) = task.plan.node.and_then(|node| before.node(node)) else {
                continue;
            };
            let is_better = |other: &&Arc<Node>| {
                count(other) + 2 <= count(node)
                    && !has_failed(before, service, other.id)
                    && !is_engine_silent(other)
                    && is_feasible(after, task, other)
                    && !may_be_claimed(before, task, other.id)
            };
            if let Some(other) = before.nodes().find(is_better) {
                violations.push(format!(
                    "task {} was placed on node {}, which has more replicas than node {}",
                    task.id, node.id, other.id
                ));
            }
        }
    }
}

/// Returns the tasks that the entry assigned, grouped by service. Skips a service with tasks of several
/// revisions, because they may fit on different nodes.
fn placed_by_service<'a>(transition: &Transition<'a>) -> Vec<(&'a TaskTemplate, Vec<&'a Task>)> {
    let mut services = BTreeMap::<ServiceId, Vec<&'a Task>>::new();
    for task in newly_placed(transition) {
        services.entry(task.plan.service).or_default().push(task);
    }
    let groups = services.into_values().filter_map(|tasks| {
        let first = *tasks.first()?;
        let template: &'a TaskTemplate = transition.after.template_of(first)?;
        let same_revision = tasks.iter().all(|task| task.plan.revision == first.plan.revision);
        same_revision.then_some((template, tasks))
    });
    groups.collect()
}

/// Returns whether the scheduler placed `task` by spreading, rather than on a predetermined node such as its
/// predecessor's, one that its slot claims, or the next one after a rejection.
fn is_placed_by_spread(before: &State, task: &Task) -> bool {
    let follows_history = before
        .tasks_of_slot(task.plan.service, task.plan.slot)
        .any(|old| {
            let is_claimed =
                old.plan.node == task.plan.node && has_reservation(before, old) && may_return(before, old);
            is_claimed
                || (matches!(old.status.state, TaskState::Rejected | TaskState::Failed)
                    && super::rules::never_started(old)
                    && digest(before, old.plan.revision) == digest(before, task.plan.revision))
        });
    let pinned = task.plan.replaces().is_some_and(|(_, reason)| {
        matches!(
            reason,
            Reason::Rebalanced(_) | Reason::HostRebooted | Reason::EngineRestarted | Reason::ContainerGone
        )
    });
    matches!(task.plan.slot, SlotKey::Number(_))
        && !pinned
        && !follows_history
        && task.plan.inherits_from.is_none()
}

/// Returns the active tasks in the replica set of the task `member`.
fn active_tasks<'a>(state: &'a State, member: &'a Task) -> impl Iterator<Item = &'a Arc<Task>> {
    let tasks = state.tasks_of_service(member.plan.service);
    tasks.filter(|task| is_active(task) && replica_set(task) == replica_set(member))
}

/// Returns the node of the newest assigned task in each slot of the replica set of `member`.
fn slot_nodes(state: &State, member: &Task) -> BTreeMap<SlotKey, NodeId> {
    let placed = || active_tasks(state, member).filter(|task| task.plan.node.is_some());
    let replaced: BTreeSet<TaskId> = placed().filter_map(|task| predecessor(task)).collect();
    let newest = placed().filter(|task| !replaced.contains(&task.id));
    newest
        .filter_map(|task| Some((task.plan.slot, task.plan.node?)))
        .collect()
}

/// Counts, per node, the tasks that have no replacement, assigned or not.
fn unreplaced_counts(state: &State, member: &Task) -> BTreeMap<NodeId, u64> {
    let replaced: BTreeSet<TaskId> = active_tasks(state, member)
        .filter_map(|task| predecessor(task))
        .collect();
    let mut counts = BTreeMap::new();
    for task in active_tasks(state, member).filter(|task| !replaced.contains(&task.id)) {
        if let Some(node) = task.plan.node {
            *counts.entry(node).or_default() += 1;
        }
    }
    counts
}

fn predecessor(task: &Task) -> Option<TaskId> {
    task.plan.replaces().map(|(old, _)| old)
}

/// Returns whether a task of `service` failed on `node`. The scheduler prefers other nodes.
fn has_failed(state: &State, service: ServiceId, node: NodeId) -> bool {
    let failed = |task: &Arc<Task>| matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
    let mut tasks = state.tasks_on_node(node);
    tasks.any(|task| task.plan.service == service && failed(task))
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
    use shoal_proto::object::task::TaskState;

    use crate::fixture::Fixture;

    #[test]
    fn detects_an_uneven_placement() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        fixture.node();
        let web = fixture.service("web", 2);
        fixture.task(web, 1, Some(node), TaskState::Assigned);
        assert!(fixture.decision_violations().is_empty());
        fixture.task(web, 2, Some(node), TaskState::Assigned);
        assert_eq!(fixture.decision_violations(), ["even"]);
    }

    #[test]
    fn detects_an_exceeded_max_skew() {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node()];
        for (node, zone) in nodes.into_iter().zip(["a", "b"]) {
            fixture.edit_node(node, |node| {
                node.plan.labels.insert("zone".to_owned(), zone.to_owned());
            });
        }
        let mut template = TaskTemplate::default();
        template.placement.spread.push("node.labels.zone".to_owned());
        template.placement.max_skew = 1;
        let web = fixture.service_with("web", SchedulingMode::Replicated { replicas: 2 }, template);
        fixture.task(web, 1, Some(nodes[0]), TaskState::Assigned);
        assert!(fixture.decision_violations().is_empty());
        fixture.task(web, 2, Some(nodes[0]), TaskState::Assigned);
        assert_eq!(fixture.decision_violations(), ["skew"]);
    }
}
