//! Tests for `Draft::stop`. A `Draft` buffers the changes of one step (reconcile pass), and turns them into
//! transactions that are rejected if the objects they relied on have changed.
//!
//! A *node drain* moves all tasks off a node. A *connection drain* takes one task out of load balancing
//! before it stops, and is skipped for the last task that accepts connections.

use std::net::Ipv4Addr;

use shoal_proto::object::node::Availability;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{ConnectionDrain, DesiredState, TaskState};

use super::Draft;
use crate::fixture::Fixture;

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
    assert!(matches!(fixture.transactions(transactions).results[..], [Err(_)]));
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
    draft.stop(stopped, DesiredState::Remove, Reason::ScaledDown);
    draft.cancel_drain(kept);
    let plan = &draft.task(stopped).unwrap().plan;
    assert!(plan.desired.wants_to_run() && plan.connection_drain.is_some());
}
