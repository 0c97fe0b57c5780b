//! Invariants 16, 18, 23, 29 and 30, which hold in a settled cluster. Every desired task runs or has a stored
//! reason, each slot has one task left, drained nodes are empty, and the task history is bounded.
//!
//! A cluster is settled once faults have stopped and the leader has no more changes to propose.
//!
//! A slot is one replica's position in a service, which successive tasks fill. A stored reason is one that
//! the leader has written to a task, slot or rollout to explain why it waits.

use std::collections::BTreeMap;

use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, Service, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::object::update::RolloutState;

use super::job::is_completion_record;
use super::rules::{digest, is_available, is_live, may_return, meets_constraints, replaces, running_rollout};
use crate::state::State;
use crate::state::predicates::{accepts_connections, rollout_state};

/// A slot may keep its latest task, the last one that ran, and one for a rollback.
const ANCHORS_MAX: usize = 3;

/// Invariants 16 and 23: each desired slot runs or has a stored reason.
pub(super) fn check_converged(state: &State, violations: &mut Vec<String>) {
    for service in state.services() {
        if service.removed_at.is_some() {
            violations.push(format!("service {} was removed but still exists", service.id));
            continue;
        }
        if service.settings.mode.is_job() {
            super::job::check_converged(state, service, violations);
            continue;
        }
        let is_rolling = running_rollout(service).is_some();
        if is_rolling && is_blocked_with_reason(state, service) {
            // The rollout is blocked with a reason, so its slots need not have converged.
            continue;
        }
        if is_rolling {
            violations.push(format!(
                "the rollout of service {} is still in progress",
                service.id
            ));
        }
        let (actual, desired) = (filled_slots(state, service), desired_slots(state, service));
        if actual != desired {
            violations.push(format!(
                "service {} has {actual} slots that are running or have a reason not to, expected {desired}",
                service.name
            ));
        }
    }
    for id in state.services_with_tasks() {
        if state.service(id).is_none() {
            violations.push(format!("tasks of deleted service {id} still exist"));
        }
    }
}

/// Returns whether the rollout, or a task that should run, has a stored reason for waiting.
fn is_blocked_with_reason(state: &State, service: &Service) -> bool {
    let has_reason =
        |task: &std::sync::Arc<Task>| task.plan.desired.wants_to_run() && task.plan.pending.is_some();
    service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.reason.is_some())
        || state.tasks_of_service(service.id).any(has_reason)
}

/// Returns the number of slots that a replicated or global service should have.
fn desired_slots(state: &State, service: &Service) -> usize {
    match service.settings.mode {
        SchedulingMode::Replicated { replicas } => usize::try_from(replicas).unwrap_or(usize::MAX),
        _ if service.is_stopped() => 0,
        _ => state
            .nodes()
            .filter(|node| needs_global_task(state, service, node))
            .count(),
    }
}

/// Returns whether a global service should have a task on `node`. A paused or down node keeps its existing
/// task.
fn needs_global_task(state: &State, service: &Service, node: &Node) -> bool {
    let has_task = state
        .tasks_of_slot(service.id, SlotKey::Node(node.id))
        .any(|task| task.plan.desired.wants_to_run());
    let revision = state.revision(service.revision);
    has_task
        || (is_available(node) && revision.is_some_and(|stored| meets_constraints(&stored.template, node)))
}

/// Counts the slots that run, that wait with a reason, or that the restart policy leaves empty.
fn filled_slots(state: &State, service: &Service) -> usize {
    let mut slots = BTreeMap::<SlotKey, bool>::new();
    for task in state
        .tasks_of_service(service.id)
        .filter(|task| task.plan.desired.wants_to_run() && is_live(state, task))
    {
        *slots.entry(task.plan.slot).or_default() |= is_running_or_explained(state, task);
    }
    // An exhausted slot of a global service counts only if the service should have a task on that node.
    let is_desired = |key: SlotKey| match key {
        SlotKey::Number(_) => true,
        SlotKey::Node(id) => state
            .node(id)
            .is_some_and(|node| needs_global_task(state, service, node)),
    };
    let exhausted = state.slots_of(service.id).filter(|slot| slot.exhausted.is_some());
    for slot in exhausted.filter(|slot| is_desired(slot.key)) {
        slots.insert(slot.key, true);
    }
    slots.values().filter(|is_filled| **is_filled).count()
}

/// Returns whether a task runs, has a pending reason, or is on a node that is not ready.
pub(super) fn is_running_or_explained(state: &State, task: &Task) -> bool {
    let node = task.plan.node.and_then(|node| state.node(node));
    let lost = node.is_some_and(|node| node.status.state != NodeState::Ready);
    task.status.state == TaskState::Running || task.plan.pending.is_some() || lost
}

/// The number of tasks that a slot may keep as evidence: five failures and four others. All may be older than its history.
const EVIDENCE_MAX: usize = 9;

/// Invariant 18: no slot keeps more terminal tasks than the cluster's history limit, apart from those
/// that mark a place to which it may return. A slot that is down, in a rollout or has failed keeps a few as evidence.
pub(super) fn check_history_limit(state: &State, violations: &mut Vec<String>) {
    let limit = state.cluster_spec().task_history_limit as usize;
    let mut ended = BTreeMap::<_, usize>::new();
    for task in state.tasks() {
        if task.status.state.is_terminal()
            && !task.plan.desired.wants_to_run()
            && !is_completion_record(state, task)
        {
            *ended.entry((task.plan.service, task.plan.slot)).or_default() += 1;
        }
        if task.plan.desired == DesiredState::Remove && is_node_ready(state, task) {
            violations.push(format!("task {} is marked for removal but still exists", task.id));
        }
    }
    for ((service, slot), count) in ended {
        let anchors = state
            .tasks_of_slot(service, slot)
            .filter(|task| may_return(state, task));
        let mut tasks = state.tasks_of_slot(service, slot);
        let failed = (state.slot(service, slot)).filter(|it| it.attempts_total > 0 || it.crashes.is_some());
        let newest = state.tasks_of_slot(service, slot).max_by_key(|task| task.id);
        let is_at_rest = tasks.any(|task| {
            // An update has completed although it failed in this slot.
            let is_left_behind = newest.zip(state.service(service)).is_some_and(|(newest, it)| {
                newest.plan.revision == it.revision
                    && task.plan.revision != it.revision
                    && newest.status.state.is_terminal()
            });
            accepts_connections(task)
                && !is_left_behind
                && failed.is_none_or(|it| it.revision != task.plan.revision)
        }) && (state.service(service))
            .is_none_or(|it| rollout_state(it) == RolloutState::Completed);
        let allowed = if is_at_rest { limit } else { limit + EVIDENCE_MAX };
        if count > allowed + anchors.take(ANCHORS_MAX).count() {
            violations.push(format!(
                "slot {slot} of service {service} retains {count} tasks, above the history limit of {limit}"
            ));
        }
    }
}

/// Invariant 29: superseded tasks are gone from ready nodes, which leaves one task per slot.
///
/// An unassigned replacement does not count. Neither does a prepared replacement that waits for a paused
/// update, or for a predecessor that has a stored reason to stay.
pub(super) fn check_one_task_per_slot(state: &State, violations: &mut Vec<String>) {
    let mut tasks_by_slot = BTreeMap::<_, Vec<_>>::new();
    let occupies_slot = |task: &&std::sync::Arc<Task>| {
        let prepared = task.plan.desired == DesiredState::Ready && has_to_wait(state, task);
        task.plan.node.is_some()
            && !task.status.state.is_terminal()
            && is_node_ready(state, task)
            && !prepared
    };
    for task in state.tasks().filter(occupies_slot) {
        tasks_by_slot
            .entry((task.plan.service, task.plan.slot, task.plan.replica_set))
            .or_default()
            .push(task.id);
    }
    for ((service, slot, _), tasks) in tasks_by_slot {
        if tasks.len() > 1 {
            violations.push(format!(
                "slot {slot} of service {service} has more than one active task: {tasks:?}"
            ));
        }
    }
}

/// Returns whether a replacement waits for a paused rollout, or for a predecessor with a pending reason.
fn has_to_wait(state: &State, task: &Task) -> bool {
    let service = state.service(task.plan.service);
    let rollout = service.and_then(|service| service.rollout.as_ref());
    let older = task.plan.replaces().and_then(|(older, _)| state.task(older));
    rollout.is_some_and(|rollout| rollout.state == RolloutState::Paused)
        || older.is_some_and(|older| older.plan.pending.is_some())
}

/// Invariant 30: no task should run on a drained node, unless a stored reason explains it, such as a local
/// volume or a replacement that cannot be placed.
pub(super) fn check_drained_nodes(state: &State, violations: &mut Vec<String>) {
    let is_drained = |node: &&std::sync::Arc<Node>| {
        node.plan.availability == Availability::Drain && node.status.state == NodeState::Ready
    };
    for node in state.nodes().filter(is_drained) {
        for task in state.tasks_on_node(node.id) {
            let explained = task.plan.pending.is_some()
                || has_pending_replacement(state, task)
                || waits_for_rollout(state, task);
            let stays = task.plan.desired.wants_to_run() && !explained;
            if stays && !task.status.state.is_terminal() {
                violations.push(format!("task {} is still on drained node {}", task.id, node.id));
            }
        }
    }
}

/// Returns whether `task` is outdated and its rollout is blocked on placement. The rollout's reason then
/// covers all the tasks that it has yet to replace.
fn waits_for_rollout(state: &State, task: &Task) -> bool {
    let service = state.service(task.plan.service);
    service.is_some_and(|service| {
        let reason = running_rollout(service).and_then(|rollout| rollout.reason.as_ref());
        let waits = matches!(
            reason,
            Some(Reason::NoSuitableNode(_) | Reason::NetworkFull { .. })
        );
        waits && digest(state, task.plan.revision) != digest(state, service.revision)
    })
}

fn has_pending_replacement(state: &State, task: &Task) -> bool {
    let mut others = state.tasks_of_slot(task.plan.service, task.plan.slot);
    others.any(|next| replaces(next, task) && next.plan.desired.wants_to_run() && next.plan.pending.is_some())
}

/// Returns whether the task's node is ready. Also true if the task has no node or its node was removed.
fn is_node_ready(state: &State, task: &Task) -> bool {
    let node = task.plan.node.and_then(|node| state.node(node));
    node.is_none_or(|node| node.status.state == NodeState::Ready)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::node::Availability;
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::task::{DesiredState, TaskState};

    use super::super::check_settled;
    use crate::fixture::Fixture;

    /// Returns the numbers of the invariants that the state violates.
    fn violated_invariants(fixture: &Fixture) -> Vec<u8> {
        check_settled(&fixture.state)
            .iter()
            .map(|violation| violation.number)
            .collect()
    }

    #[test]
    fn detects_an_idle_slot_without_a_reason() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
        assert_eq!(violated_invariants(&fixture), [16]);
        fixture.report(task, node, TaskState::Running, 1);
        assert!(violated_invariants(&fixture).is_empty());
    }

    #[test]
    fn detects_an_exceeded_history_limit() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.task(web, 1, Some(node), TaskState::Running);
        // The default history limit is 5.
        for count in 1..=6 {
            fixture.task_with(web, 1, Some(node), |task| {
                task.plan.desired = DesiredState::Shutdown;
                task.status.state = TaskState::Failed;
            });
            assert_eq!(violated_invariants(&fixture).is_empty(), count <= 5);
        }
        assert_eq!(violated_invariants(&fixture), [18]);
    }

    #[test]
    fn detects_a_second_task_left_in_a_slot() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.task(web, 1, Some(node), TaskState::Running);
        let old = fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.edit_task(old, |task| task.plan.desired = DesiredState::Shutdown);
        assert_eq!(violated_invariants(&fixture), [29]);
    }

    #[test]
    fn ready_task_may_wait_for_a_predecessor_only_with_a_reason() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let old = fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.task_with(web, 1, Some(node), |next| {
            next.plan.replaces = Some(Box::new((old, Reason::Updated)));
            (next.plan.desired, next.status.state) = (DesiredState::Ready, TaskState::Ready);
        });
        assert_eq!(violated_invariants(&fixture), [29]);
        let reason = Reason::MinAvailable {
            running: 0,
            required: 1,
        };
        fixture.edit_task(old, |old| old.plan.pending = Some(Box::new(reason)));
        assert!(violated_invariants(&fixture).is_empty());
    }

    #[test]
    fn detects_a_task_left_on_a_drained_node() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.edit_node(node, |node| node.plan.availability = Availability::Drain);
        assert_eq!(violated_invariants(&fixture), [30]);
    }
}
