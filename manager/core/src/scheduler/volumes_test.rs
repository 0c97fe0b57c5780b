//! Tests for volume pinning, including volumes on different nodes and on lost or removed nodes.

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::node::Node;
use shoal_proto::service::{Mode, TaskTemplate};
use shoal_proto::task::TaskState;
use shoal_proto::volume::Volume;

use super::binding;
use crate::fixture::{Fixture, data};
use crate::ids::IdSource;
use crate::orchestrator::draft::Draft;
use crate::scheduler::Nodes;
use crate::scheduler::filter::Request;

/// Creates three nodes and a service with one pending task that mounts these volumes.
fn bed(volumes: &[&str]) -> (Fixture, [NodeId; 3], (ServiceId, TaskId)) {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    let mut template = TaskTemplate::default();
    template.container.mounts = volumes.iter().map(|name| data(name)).collect();
    let db = fixture.service_with("db", Mode::Replicated { replicas: 1 }, template);
    let task = fixture.task(db, 1, None, TaskState::Pending);
    (fixture, nodes, (db.0, task))
}

/// Records a volume on a node.
fn hold(fixture: &mut Fixture, service: ServiceId, name: &str, node: NodeId) {
    fixture.now = fixture.now + 1_000;
    let id = fixture.ids.volume(fixture.now);
    fixture.put(Volume::new(id, name, node, service));
}

/// Records a volume on a node as restored from a backup.
fn restore(fixture: &mut Fixture, service: ServiceId, name: &str, node: NodeId) {
    fixture.now = fixture.now + 1_000;
    let id = fixture.ids.volume(fixture.now);
    fixture.put(Volume {
        restored_at: Some(fixture.now),
        ..Volume::new(id, name, node, service)
    });
}

/// Pins the task's slot to a node.
fn settle(fixture: &mut Fixture, task: TaskId, node: NodeId) {
    let plan = fixture.read(task).plan;
    fixture.home((plan.service, plan.revision), 1, node);
}

/// Returns the nodes that pass the filters for the task.
fn places(fixture: &Fixture, task: TaskId) -> Vec<NodeId> {
    let mut ids = IdSource::from_seed(1);
    let draft = Draft::new(&fixture.state, &mut ids, fixture.now);
    let task = fixture.read(task);
    let revision = fixture.state.revision(task.plan.revision).unwrap();
    let binding = binding(&draft, &revision.template, &task);
    let request = Request::of(task.plan.service, revision.digest, &revision.template);
    let nodes = Nodes::of(&fixture.state);
    let fits = nodes
        .iter()
        .filter(|view| request.obstacle(view, &binding, None).is_none());
    fits.map(|view| view.id()).collect()
}

#[test]
fn a_task_whose_volumes_are_on_two_nodes_goes_to_none() {
    let (mut fixture, [one, other, _], (_, task)) = bed(&["x", "y"]);
    let (lender, _) = fixture.service("lender", 1);
    assert_eq!(places(&fixture, task).len(), 3);
    hold(&mut fixture, lender, "x", one);
    assert_eq!(places(&fixture, task), [one]);
    hold(&mut fixture, lender, "y", other);
    assert_eq!(places(&fixture, task).len(), 0);
    hold(&mut fixture, lender, "y", one);
    assert_eq!(places(&fixture, task), [one]);
}

#[test]
fn a_volume_that_comes_later_is_looked_up_although_the_slot_has_its_place() {
    let (mut fixture, [one, other, _], (db, task)) = bed(&["x", "y"]);
    let (lender, _) = fixture.service("lender", 1);
    hold(&mut fixture, db, "x", one);
    settle(&mut fixture, task, one);
    assert_eq!(places(&fixture, task), [one], "y begins where x is");
    hold(&mut fixture, lender, "y", other);
    assert_eq!(places(&fixture, task).len(), 0);
}

#[test]
fn data_that_was_brought_back_since_its_node_was_lost_counts() {
    let (mut fixture, [one, other, third], (db, task)) = bed(&["data"]);
    hold(&mut fixture, db, "data", one);
    // A leftover volume from a removed slot.
    hold(&mut fixture, db, "data", third);
    settle(&mut fixture, task, one);
    assert_eq!(places(&fixture, task), [one]);
    fixture.lose(one);
    assert_eq!(places(&fixture, task).len(), 0, "it may come back with its data");
    hold(&mut fixture, db, "data", other);
    assert_eq!(
        places(&fixture, task).len(),
        0,
        "another slot began there with nothing"
    );
    restore(&mut fixture, db, "data", third);
    assert_eq!(places(&fixture, task), [third]);
}

#[test]
fn data_of_a_node_that_was_removed_is_where_it_was_brought_back_and_never_empty_elsewhere() {
    let (mut fixture, [one, other, third], (db, task)) = bed(&["data"]);
    // An old copy, from which the data was brought to the first node.
    hold(&mut fixture, db, "data", third);
    hold(&mut fixture, db, "data", one);
    settle(&mut fixture, task, one);
    let gone = Node::clone(fixture.state.node(one).unwrap());
    fixture
        .group(|group| {
            group.delete(gone);
        })
        .unwrap();
    assert_eq!(places(&fixture, task).len(), 0);
    restore(&mut fixture, db, "data", other);
    assert_eq!(places(&fixture, task), [other]);
}
