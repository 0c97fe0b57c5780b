//! Tests for the guards and the connection draining of `Draft::stop`.

use std::net::Ipv4Addr;

use shoal_proto::node::Availability;
use shoal_proto::reason::Reason;
use shoal_proto::task::{DesiredState, Leaving, TaskState};

use super::draft::Draft;
use crate::fixture::Fixture;

#[test]
fn a_stop_for_a_drain_that_was_taken_back_meanwhile_is_refused() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 1));
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    fixture.edit_node(node, |node| node.plan.availability = Availability::Drain);
    let mut draft = Draft::new(&fixture.state, &mut fixture.ids, fixture.now);
    draft.stop(task, DesiredState::Shutdown, Reason::NodeDrained(node));
    let groups = draft.into_groups();
    fixture.edit_node(node, |node| node.plan.availability = Availability::Active);
    assert!(matches!(fixture.groups(groups).results[..], [Err(_)]));
}

#[test]
fn a_task_leaves_traffic_first_where_another_gets_connections_again_in_the_same_step() {
    let mut fixture = Fixture::new();
    let (node, net) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
    let web = fixture.service_on("web", 1, &[net]);
    let [stays, goes] = [1, 2].map(|slot: u8| {
        fixture.task_with(web, slot.into(), Some(node), |task| {
            task.status.state = TaskState::Running;
            task.plan.addresses = vec![(net, Ipv4Addr::new(10, 1, 0, slot))];
        })
    });
    let leaving = Leaving {
        since: fixture.now,
        quiet_since: None,
        unheard: Vec::new(),
    };
    fixture.edit_task(stays, |task| task.plan.leaving = Some(Box::new(leaving)));
    let mut draft = Draft::new(&fixture.state, &mut fixture.ids, fixture.now);
    draft.stop(goes, DesiredState::Remove, Reason::ScaledDown);
    draft.stay(stays);
    let plan = &draft.task(goes).unwrap().plan;
    assert!(plan.desired.wants_to_run() && plan.leaving.is_some());
}
