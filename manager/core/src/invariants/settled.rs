//! Invariants 16, 18, 23, 29 and 30, which hold in a settled cluster. Every desired task runs or has a stored
//! reason, each slot has one task left, drained nodes are empty, and the task history is bounded.

use std::collections::BTreeMap;

use shoal_proto::node::{Availability, Node, NodeState};
use shoal_proto::reason::Reason;
use shoal_proto::service::{Mode, Service, SlotKey};
use shoal_proto::task::{DesiredState, Task, TaskState};
use shoal_proto::update::RolloutState;

use super::job::is_record;
use crate::state::State;

/// Invariants 16 and 23: each desired slot runs or has a stored reason.
pub(super) fn converged(state: &State, found: &mut Vec<String>) {
    for service in state.services() {
        if service.removed_at.is_some() {
            found.push(format!("service {} was removed and is still there", service.id));
            continue;
        }
        if service.settings.mode.is_job() {
            super::job::converged(state, service, found);
            continue;
        }
        let rolls = service
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.state == RolloutState::Running);
        if rolls && waits_for_place(state, service) {
            // The rollout is blocked with a reason, so its slots need not have converged.
            continue;
        }
        if rolls {
            found.push(format!("the rollout of service {} goes on", service.id));
        }
        let (has, wants) = (filled(state, service), asked(state, service));
        if has != wants {
            found.push(format!(
                "service {} has {has} slots that run or say why not, not {wants}",
                service.name
            ));
        }
    }
    for id in state.services_with_tasks() {
        if state.service(id).is_none() {
            found.push(format!("tasks of service {id} are left, which is gone"));
        }
    }
}

/// Returns whether the rollout, or a task that should run, has a stored reason for waiting.
fn waits_for_place(state: &State, service: &Service) -> bool {
    let says = |task: &std::sync::Arc<Task>| task.plan.desired.wants_to_run() && task.plan.pending.is_some();
    service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.reason.is_some())
        || state.tasks_of_service(service.id).any(says)
}

fn asked(state: &State, service: &Service) -> usize {
    match service.settings.mode {
        Mode::Replicated { replicas } => usize::try_from(replicas).unwrap_or(usize::MAX),
        _ => state
            .nodes()
            .filter(|node| carries_global(state, service, node))
            .count(),
    }
}

/// Returns whether a global service should have a task on `node`. A paused or down node keeps its existing
/// task.
fn carries_global(state: &State, service: &Service, node: &Node) -> bool {
    let has = state
        .tasks_of_slot(service.id, SlotKey::Node(node.id))
        .any(|task| task.plan.desired.wants_to_run());
    has || (node.status.state == NodeState::Ready
        && node.plan.availability == Availability::Active
        && node.plan.removing_since.is_none()
        && suits(state, service, node))
}

fn suits(state: &State, service: &Service, node: &Node) -> bool {
    use shoal_proto::constraint::parse;
    let Some(revision) = state.revision(service.revision) else {
        return false;
    };
    let holds = |text: &String| parse(text).is_ok_and(|constraint| constraint.holds(node));
    revision.template.placement.constraints.iter().all(holds)
}

/// Counts the slots that run, that wait with a reason, or that the restart policy leaves empty.
fn filled(state: &State, service: &Service) -> usize {
    let mut slots = BTreeMap::<SlotKey, bool>::new();
    for task in state
        .tasks_of_service(service.id)
        .filter(|task| task.plan.desired.wants_to_run())
    {
        *slots.entry(task.plan.slot).or_default() |= is_fine(state, task);
    }
    // An exhausted slot of a global service counts only if the service should have a task on that node.
    let belongs = |key: SlotKey| match key {
        SlotKey::Number(_) => true,
        SlotKey::Node(id) => state
            .node(id)
            .is_some_and(|node| carries_global(state, service, node)),
    };
    let spent = state.slots_of(service.id).filter(|slot| slot.spent.is_some());
    for slot in spent.filter(|slot| belongs(slot.key)) {
        slots.insert(slot.key, true);
    }
    slots.values().filter(|fine| **fine).count()
}

pub(super) fn is_fine(state: &State, task: &Task) -> bool {
    let node = task.plan.node.and_then(|node| state.node(node));
    let lost = node.is_some_and(|node| node.status.state != NodeState::Ready);
    task.status.state == TaskState::Running || task.plan.pending.is_some() || lost
}

/// Invariant 18: no slot keeps more terminal tasks than the cluster's history limit.
pub(super) fn history_bounded(state: &State, found: &mut Vec<String>) {
    let limit = state.cluster_spec().task_history_limit as usize;
    let mut ended = BTreeMap::<_, usize>::new();
    for task in state.tasks() {
        if task.status.state.is_terminal() && !task.plan.desired.wants_to_run() && !is_record(state, task) {
            *ended.entry((task.plan.service, task.plan.slot)).or_default() += 1;
        }
        if task.plan.desired == DesiredState::Remove && answers(state, task) {
            found.push(format!("task {} was to be forgotten and is still there", task.id));
        }
    }
    for ((service, slot), count) in ended {
        if count > limit {
            found.push(format!(
                "slot {slot} of service {service} remembers {count} tasks of at most {limit}"
            ));
        }
    }
}

/// Invariant 29: superseded tasks are gone from ready nodes, which leaves one task per slot.
///
/// An unassigned replacement does not count. Neither does a prepared replacement that waits for a paused
/// update, or for a predecessor that has a stored reason to stay.
pub(super) fn one_survivor(state: &State, found: &mut Vec<String>) {
    let mut survivors = BTreeMap::<_, Vec<_>>::new();
    let placed = |task: &&std::sync::Arc<Task>| {
        let prepared = task.plan.desired == DesiredState::Ready && has_to_wait(state, task);
        task.plan.node.is_some() && !task.status.state.is_terminal() && answers(state, task) && !prepared
    };
    for task in state.tasks().filter(placed) {
        survivors
            .entry((task.plan.service, task.plan.slot))
            .or_default()
            .push(task.id);
    }
    for ((service, slot), tasks) in survivors {
        if tasks.len() > 1 {
            found.push(format!("slot {slot} of service {service} is left with {tasks:?}"));
        }
    }
}

fn has_to_wait(state: &State, task: &Task) -> bool {
    let service = state.service(task.plan.service);
    let rollout = service.and_then(|service| service.rollout.as_ref());
    let older = task.plan.replaces().and_then(|(older, _)| state.task(older));
    rollout.is_some_and(|rollout| rollout.state == RolloutState::Paused)
        || older.is_some_and(|older| older.plan.pending.is_some())
}

/// Invariant 30: no task should run on a drained node, unless a stored reason explains it, such as a local
/// volume or a replacement that cannot be placed.
pub(super) fn drained_empty(state: &State, found: &mut Vec<String>) {
    let drained = |node: &&std::sync::Arc<Node>| {
        node.plan.availability == Availability::Drain && node.status.state == NodeState::Ready
    };
    for node in state.nodes().filter(drained) {
        for task in state.tasks_on_node(node.id) {
            let explained =
                task.plan.pending.is_some() || waiting_heir(state, task) || waits_its_turn(state, task);
            let stays = task.plan.desired.wants_to_run() && !explained;
            if stays && !task.status.state.is_terminal() {
                found.push(format!(
                    "task {} stays on node {}, which is drained",
                    task.id, node.id
                ));
            }
        }
    }
}

/// Returns whether `task` is outdated and its rollout is blocked on placement. The rollout's reason then
/// covers all the tasks that it has yet to replace.
fn waits_its_turn(state: &State, task: &Task) -> bool {
    let digest = |revision| state.revision(revision).map(|revision| revision.digest);
    let service = state.service(task.plan.service);
    service.is_some_and(|service| {
        let waits = service.rollout.as_ref().is_some_and(|rollout| {
            rollout.state == RolloutState::Running
                && matches!(
                    rollout.reason,
                    Some(Reason::NoSuitableNode(_) | Reason::NetworkFull { .. })
                )
        });
        waits && digest(task.plan.revision) != digest(service.revision)
    })
}

fn waiting_heir(state: &State, task: &Task) -> bool {
    state
        .tasks_of_slot(task.plan.service, task.plan.slot)
        .any(|heir| {
            let replaces = heir.plan.replaces().is_some_and(|(old, _)| old == task.id);
            replaces && heir.plan.desired.wants_to_run() && heir.plan.pending.is_some()
        })
}

fn answers(state: &State, task: &Task) -> bool {
    let node = task.plan.node.and_then(|node| state.node(node));
    node.is_none_or(|node| node.status.state == NodeState::Ready)
}

#[cfg(test)]
mod tests {
    use shoal_proto::node::Availability;
    use shoal_proto::reason::Reason;
    use shoal_proto::task::{DesiredState, TaskState};

    use super::super::check_settled;
    use crate::fixture::Fixture;

    fn numbers(fixture: &Fixture) -> Vec<u8> {
        check_settled(&fixture.state)
            .iter()
            .map(|violation| violation.number)
            .collect()
    }

    #[test]
    fn a_slot_that_does_not_run_and_does_not_say_why_is_found() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
        assert_eq!(numbers(&fixture), [16]);
        fixture.report(task, node, TaskState::Running, 1);
        assert!(numbers(&fixture).is_empty());
    }

    #[test]
    fn a_history_beyond_the_limit_is_found() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.task(web, 1, Some(node), TaskState::Running);
        for count in 1..=6 {
            fixture.task_with(web, 1, Some(node), |task| {
                task.plan.desired = DesiredState::Shutdown;
                task.status.state = TaskState::Failed;
            });
            assert_eq!(numbers(&fixture).is_empty(), count <= 5);
        }
        assert_eq!(numbers(&fixture), [18]);
    }

    #[test]
    fn a_second_survivor_of_a_slot_is_found() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.task(web, 1, Some(node), TaskState::Running);
        let old = fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.edit_task(old, |task| task.plan.desired = DesiredState::Shutdown);
        assert_eq!(numbers(&fixture), [29]);
    }

    #[test]
    fn a_prepared_task_may_wait_for_one_that_says_why_it_stays() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let old = fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.task_with(web, 1, Some(node), |next| {
            next.plan.replaces = Some(Box::new((old, Reason::Updated)));
            (next.plan.desired, next.status.state) = (DesiredState::Ready, TaskState::Ready);
        });
        assert_eq!(numbers(&fixture), [29]);
        let needed = Reason::MinAvailable {
            running: 0,
            wanted: 1,
        };
        fixture.edit_task(old, |old| old.plan.pending = Some(Box::new(needed)));
        assert!(numbers(&fixture).is_empty());
    }

    #[test]
    fn a_task_that_stays_on_a_drained_node_is_found() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.edit_node(node, |node| node.plan.availability = Availability::Drain);
        assert_eq!(numbers(&fixture), [30]);
    }
}
