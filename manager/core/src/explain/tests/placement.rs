//! Tests of the obstacles that `shoal why` lists for a pending task: the reasons why each node rejects it.
//!
//! Nodes are workers named `n1`, `n2` and so on, with 8 GiB of memory each. `node_with_reservation` adds one
//! on which another service reserves the given number of GiB. `messages` returns one node's obstacles as
//! text.

use shoal_proto::object::node::Availability;
use shoal_proto::object::task::TaskState;

use super::{GIB, explain_task, messages, node_with_reservation, pending_task, port, service};
use crate::fixture::Fixture;

#[test]
fn lists_all_obstacles_of_each_node() {
    let mut fixture = Fixture::new();
    let full = node_with_reservation(&mut fixture, 7);
    let drained = fixture.node();
    fixture.edit_node(full, |node| node.plan.availability = Availability::Pause);
    fixture.edit_node(drained, |node| node.plan.availability = Availability::Drain);
    let web = service(&mut fixture, "web", |template| {
        template.resources.reservations.memory_bytes = 2 * GIB;
        template.placement.constraints =
            vec!["node.labels.zone == a".to_owned(), "node.role!=worker".to_owned()];
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert!(
        explanation.summary.starts_with("pending: no suitable node"),
        "{}",
        explanation.summary
    );
    assert_eq!(
        messages(&explanation, "n1"),
        [
            "the node is paused",
            "the node does not satisfy the constraint node.labels.zone==a",
            "the node does not satisfy the constraint node.role!=worker",
            "the task needs 2 GiB memory, but the node has 1 GiB free of 8 GiB: short by 1 GiB",
        ]
    );
    // n2 is drained and fails both constraints, but has enough memory.
    assert_eq!(messages(&explanation, "n2").len(), 3);
    assert_eq!(
        explanation.node_results[0].name, "n2",
        "the closest fit comes first"
    );
    assert_eq!(explanation.node_results[1].shortfalls[0].missing, GIB);
}

#[test]
fn port_conflict_names_the_holder() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let db = service(&mut fixture, "db", |template| {
        template.host_ports = vec![port(80), port(81)]
    });
    fixture.task(db, 1, Some(node), TaskState::Running);
    let web = service(&mut fixture, "web", |template| {
        template.host_ports = vec![port(80), port(81)]
    });
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        messages(&explanation, "n1"),
        ["host port 80 is in use by db.1", "host port 81 is in use by db.1"]
    );
    let freed = "free host port 80 on node n1 (used by db.1) and free host port 81 on node n1 (used by db.1)";
    assert_eq!(explanation.fixes[0].description, freed);
    assert_eq!(
        explanation.summary,
        "pending: no suitable node (host port 80 is in use by task db.1 on 1 node)"
    );
}

#[test]
fn schedulable_task_names_its_node() {
    let mut fixture = Fixture::new();
    fixture.node();
    let web = service(&mut fixture, "web", |_| {});
    let task = pending_task(&mut fixture, web);
    let explanation = explain_task(&fixture, task);
    assert_eq!(explanation.summary, "about to be assigned to node n1");
    assert!(explanation.fixes.is_empty() && explanation.node_results[0].obstacles.is_empty());
}

#[test]
fn shows_the_value_of_a_mismatched_label() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    fixture.edit_node(node, |node| {
        drop(node.plan.labels.insert("disk".to_owned(), "sdd".to_owned()))
    });
    let web = service(&mut fixture, "web", |template| {
        template.placement.constraints = vec!["node.labels.disk==ssd".to_owned()]
    });
    let task = pending_task(&mut fixture, web);
    assert!(messages(&explain_task(&fixture, task), "n1")[0].ends_with("(its label disk is \"sdd\")"));
}
