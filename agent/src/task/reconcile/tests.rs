//! Tests of unknown and leftover containers, and a property test of the task state machine under faults.
//!
//! A container is unknown if its task is not assigned to the node, and a leftover if it is also not running.
//!
//! `SimulatedNode` runs the reconciler against an in-memory Docker Engine. `assigned(n, desired)` is the
//! assignment of task `n`, `assign` replaces all assignments, and `settle` reconciles until no action is
//! left.

use std::collections::BTreeMap;

use proptest::prelude::{Just, Strategy, any, prop_oneof, proptest};
use shoal_proto::object::task::{DesiredState, TaskState};

use super::{LEFTOVER_GRACE_MS, tasks_needing_files};
use crate::engine::ContainerState;
use crate::testing::{SimulatedNode, assigned, task_id};

#[test]
fn unassigned_container_keeps_running_and_is_reported() {
    let mut node = SimulatedNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.settle();
    node.assign(vec![]);
    let plan = node.settle();
    assert_eq!(plan.unknown.len(), 1);
    assert_eq!(plan.unknown[0].task, task_id(1));
    node.now += 10 * LEFTOVER_GRACE_MS;
    node.settle();
    assert!(
        node.engine
            .containers()
            .values()
            .all(|seen| seen.state == ContainerState::Running)
    );
}

#[test]
fn applies_keep_and_remove_decisions_to_unknown_tasks() {
    let mut node = SimulatedNode::new();
    node.assign(vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ]);
    node.settle();
    node.assign(vec![]);
    node.local.assignments.mark_kept(task_id(1));
    node.local.assignments.mark_removed(task_id(2));
    let plan = node.settle();
    assert!(plan.unknown.is_empty(), "{:?}", plan.unknown);
    let remaining: Vec<_> = node.engine.containers().values().map(|seen| seen.task).collect();
    assert_eq!(remaining, vec![task_id(1)]);
    assert!(
        !node.local.assignments.removed.contains(&task_id(2)),
        "the remove command is dropped once it is applied"
    );
}

#[test]
fn removes_a_leftover_after_a_complete_set_and_a_grace_period() {
    let mut node = SimulatedNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.settle();
    let container = node.container_of(1);
    node.engine.exit(&container, 1);
    node.settle();
    node.local.has_complete_set = false;
    node.assign(vec![]);
    node.settle();
    // The exited container is now unassigned, but its grace period starts only with a complete set.
    node.now += 2 * LEFTOVER_GRACE_MS;
    node.settle();
    assert_eq!(
        node.engine.containers().len(),
        1,
        "no complete set has arrived yet"
    );
    node.local.has_complete_set = true;
    assert!(node.settle().wake_at.is_some());
    assert_eq!(
        node.engine.containers().len(),
        1,
        "the grace period has not expired"
    );
    node.now += 2 * LEFTOVER_GRACE_MS;
    node.settle();
    assert!(node.engine.containers().is_empty());
    assert!(node.local.records.is_empty());
}

#[test]
fn stopped_task_needs_no_files() {
    let mut node = SimulatedNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.settle();
    assert!(tasks_needing_files(&node.local).contains(&task_id(1)));
    node.assign(vec![assigned(1, DesiredState::Shutdown)]);
    node.settle();
    assert!(tasks_needing_files(&node.local).is_empty());
}

#[test]
fn files_of_an_unknown_running_container_stay() {
    let mut node = SimulatedNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.settle();
    node.assign(vec![]);
    node.local.records.clear();
    node.settle();
    assert!(tasks_needing_files(&node.local).contains(&task_id(1)));
}

/// An input or fault that the property test applies to a node.
#[derive(Debug, Clone)]
enum Event {
    /// Assigns tasks, by number, with these desired states.
    Assign(Vec<(u64, DesiredState)>),
    /// The container of this task exits with this code.
    Exit(u64, i64),
    /// An operator removes the container of this task.
    RemoveManually(u64),
    /// The Engine restarts, with live-restore if `true`.
    EngineRestart(bool),
    /// The Engine stops responding, or responds again if `false`.
    EngineUnresponsive(bool),
    AgentRestart,
    Reboot,
    /// Runs this many reconcile passes.
    Rounds(u8),
}

fn events() -> impl Strategy<Value = Event> {
    let desired = prop_oneof![
        Just(DesiredState::Ready),
        Just(DesiredState::Running),
        Just(DesiredState::Running),
        Just(DesiredState::Shutdown),
        Just(DesiredState::Remove)
    ];
    let task = 1..5_u64;
    prop_oneof![
        4 => proptest::collection::vec((task.clone(), desired), 0..4).prop_map(Event::Assign),
        2 => (task.clone(), 0..3_i64).prop_map(|(task, code)| Event::Exit(task, code)),
        1 => task.prop_map(Event::RemoveManually),
        1 => any::<bool>().prop_map(Event::EngineRestart),
        1 => any::<bool>().prop_map(Event::EngineUnresponsive),
        1 => Just(Event::AgentRestart),
        1 => Just(Event::Reboot),
        4 => (1..4_u8).prop_map(Event::Rounds),
    ]
}

/// Applies an event to the node. `desired_states` accumulates the assignments, by task number.
fn apply_event(node: &mut SimulatedNode, desired_states: &mut BTreeMap<u64, DesiredState>, event: Event) {
    let find_container = |node: &SimulatedNode, n: u64| {
        let all = node.engine.containers();
        all.values()
            .find(|seen| seen.task == task_id(n))
            .map(|seen| (seen.id.clone(), seen.state))
    };
    match event {
        Event::Assign(list) => {
            for (task, desired) in list {
                // A task's desired state never moves backwards.
                let current = desired_states.entry(task).or_insert(desired);
                *current = (*current).max(desired);
            }
            let tasks = desired_states
                .iter()
                .map(|(task, desired)| assigned(*task, *desired))
                .collect();
            node.assign(tasks);
        }
        Event::Exit(task, code) => {
            if let Some((container, ContainerState::Running)) = find_container(node, task) {
                node.engine.exit(&container, code);
            }
        }
        Event::RemoveManually(task) => {
            if let Some((container, _)) = find_container(node, task) {
                node.engine.remove(&container).ok();
            }
        }
        Event::EngineRestart(live) => node.engine.restart(live),
        Event::EngineUnresponsive(unresponsive) => node.engine.set_unreachable(unresponsive),
        Event::AgentRestart => {
            // A restart loses the job in progress and the retry state, which are not persisted.
            for record in node.local.records.values_mut() {
                (record.job, record.tries, record.not_before) = (None, 0, None);
            }
        }
        Event::Reboot => {
            node.engine.reboot();
            // Any change of the boot id signals a reboot.
            node.boot.push('x');
        }
        Event::Rounds(rounds) => (0..rounds).for_each(|_| drop(node.reconcile_once())),
    }
}

/// Asserts the invariants: a task has at most one container, starts at most once, never moves to an earlier
/// state and never leaves a terminal state.
fn assert_invariants(node: &mut SimulatedNode, before: &BTreeMap<u64, TaskState>) {
    let containers = node.engine.containers();
    for n in 1..5 {
        assert!(containers.values().filter(|seen| seen.task == task_id(n)).count() <= 1);
        let start = format!("start {}", assigned(n, DesiredState::Running).task_name());
        assert!(
            node.engine.calls.iter().filter(|call| **call == start).count() <= 1,
            "{:?}",
            node.engine.calls
        );
        if let (Some(record), Some(previous)) = (node.local.records.get(&task_id(n)), before.get(&n)) {
            assert!(record.status.state >= *previous);
            assert!(!previous.is_terminal() || record.status.state == *previous);
        }
    }
}

proptest! {
    #[test]
    fn tasks_start_at_most_once_and_never_move_backwards(scenario in proptest::collection::vec(events(), 1..40)) {
        let mut node = SimulatedNode::new();
        let mut desired_states = BTreeMap::new();
        for event in scenario {
            let states = (1..5).filter_map(|n| Some((n, node.local.records.get(&task_id(n))?.status.state)));
            let before = states.collect();
            apply_event(&mut node, &mut desired_states, event);
            assert_invariants(&mut node, &before);
        }
        // Once the faults stop, every task gets at least to `Ready`, and those that should stop have ended.
        node.engine.set_unreachable(false);
        for _ in 0..3 {
            node.now += 60_000;
            node.settle();
        }
        for (task, desired) in desired_states {
            let state = node.status(task).state;
            assert!(state.is_terminal() || desired.wants_to_run(), "task {task} is {state}, wanted {desired}");
            assert!(state >= TaskState::Ready, "task {task} is {state}");
        }
    }
}
