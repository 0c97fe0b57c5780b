//! Tests for `Draft::stop`. A `Draft` buffers the changes of one step (reconcile pass), and turns them into
//! transactions that are rejected if the objects they relied on have changed.
//!
//! A *node drain* moves all tasks off a node. A *connection drain* takes one task out of load balancing
//! before it stops, and is skipped for the last task that accepts connections.

use std::assert_matches;
use std::net::Ipv4Addr;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::{Availability, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, SlotKey, TaskTemplate};
use shoal_proto::object::task::{ConnectionDrain, DesiredState, Task, TaskState};

use super::Draft;
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::state::Change;

#[test]
fn stop_conflicts_if_the_node_drain_was_cancelled() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 1));
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    fixture.edit_node(node, |node| node.plan.availability = Availability::Drain);
    let mut draft = Draft::new(&fixture.state, &mut fixture.ids, fixture.now);
    draft.stop(task, DesiredState::Shutdown, Reason::NodeDrained(node));
    let transactions = draft.into_transactions();
    // The operator cancels the drain before the stop commits.
    fixture.edit_node(node, |node| node.plan.availability = Availability::Active);
    assert_matches!(fixture.transactions(transactions).results[..], [Err(_)]);
}

#[test]
fn drains_when_another_task_resumes_traffic_in_the_same_step() {
    let mut fixture = Fixture::new();
    let (node, net) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
    let web = fixture.service_on("web", 1, &[net]);
    let [kept, stopped] = [1, 2].map(|slot: u8| {
        fixture.task_with(web, slot.into(), Some(node), |task| {
            task.status.state = TaskState::Running;
            task.plan.addresses = vec![(net, Ipv4Addr::new(10, 1, 0, slot))];
        })
    });
    // `kept` is still draining from an earlier step.
    let connection_drain = ConnectionDrain {
        since: fixture.now,
        acked_at: None,
        unacked: Vec::new(),
    };
    fixture.edit_task(kept, |task| {
        task.plan.connection_drain = Some(Box::new(connection_drain))
    });
    let mut draft = Draft::new(&fixture.state, &mut fixture.ids, fixture.now);
    // This step stops the other task instead, and then returns `kept` to service. `stopped` is therefore not
    // the last endpoint, and must drain first.
    draft.stop(stopped, DesiredState::Shutdown, Reason::Updated);
    draft.cancel_drain(kept);
    let plan = &draft.task(stopped).unwrap().plan;
    assert!(plan.desired.wants_to_run() && plan.connection_drain.is_some());
}

/// Creates a global service on three nodes with `min_available` set to 2.
fn global_service() -> (Fixture, [NodeId; 3], [TaskId; 3]) {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    let log = fixture.service_with("log", SchedulingMode::Global, TaskTemplate::default());
    fixture.edit_service(log.id, |log| log.settings.min_available = 2);
    let tasks = nodes.map(|node| {
        fixture.task_with(log, 1, Some(node), |task: &mut Task| {
            task.plan.slot = SlotKey::Node(node);
            task.status.state = TaskState::Running;
        })
    });
    (fixture, nodes, tasks)
}

#[test]
fn down_node_does_not_block_draining_another_node() {
    let (mut fixture, [lost, drained, _], tasks) = global_service();
    let mut status = fixture.state.node(lost).unwrap().status.clone();
    status.state = NodeState::Down;
    fixture.change(Change::NodeStatus {
        node: lost,
        status: Box::new(status),
    });
    let mut ids = IdSource::from_seed(7);
    let mut draft = Draft::new(&fixture.state, &mut ids, fixture.now);
    // The down node leaves two desired slots. One may always be down, so the third node's task is enough.
    assert!(!is_held(&mut draft, tasks[1], drained));
}

#[test]
fn cancels_a_connection_drain_when_min_available_needs_the_task() {
    let (mut fixture, [_, drained, _], tasks) = global_service();
    let since = fixture.now;
    fixture.edit_task(tasks[1], |task| {
        task.plan.connection_drain = Some(Box::new(ConnectionDrain {
            since,
            acked_at: None,
            unacked: Vec::new(),
        }));
    });
    let mut ids = IdSource::from_seed(7);
    let mut draft = Draft::new(&fixture.state, &mut ids, fixture.now);
    // The other two tasks satisfy the minimum.
    assert!(!is_held(&mut draft, tasks[1], drained));
    // Another task fails in the meantime.
    draft.task_mut(tasks[2]).unwrap().status.state = TaskState::Failed;
    assert!(is_held(&mut draft, tasks[1], drained));
    assert_eq!(draft.task(tasks[1]).unwrap().plan.connection_drain, None);
}

/// Tries to stop a task for the drain of its node, and returns whether `min_available` prevents that.
fn is_held(draft: &mut Draft<'_>, task: TaskId, drained: NodeId) -> bool {
    draft.draining.clear();
    draft.stop(task, DesiredState::Shutdown, Reason::NodeDrained(drained));
    matches!(
        draft.task(task).unwrap().plan.pending.as_deref(),
        Some(Reason::MinAvailable { .. })
    )
}
