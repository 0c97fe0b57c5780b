//! Tests for the allocation of generic resources.
//!
//! A node or a task holds either a count (`ssd=4`) or named units (`gpu=a,b`). A request is a count
//! (`gpu=1`), a list of specific units (`gpu=b,1`), or `gpu=all`.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::task::TaskState;
use shoal_proto::spec::generic::{self, GenericResources, ResourceRequest, ResourceRequests};

use super::{Inventory, allocate, find_withdrawn};
use crate::fixture::Fixture;
use crate::scheduler::node_view::NodeView;

fn requests(text: &str) -> ResourceRequests {
    let (kind, quantity) = generic::parse_request(text).unwrap();
    ResourceRequests::from([(kind, ResourceRequest::new(quantity))])
}

fn resources(text: &str) -> GenericResources {
    generic::parse(text).unwrap()
}

/// Returns the allocation that a new task with the request `text` would get. `old` is the task whose
/// reservation it inherits, if any.
fn try_allocate(
    fixture: &Fixture,
    node: NodeId,
    text: &str,
    old: Option<TaskId>,
) -> Result<String, Vec<Obstacle>> {
    let view = NodeView::new(&fixture.state, fixture.state.node(node).unwrap());
    allocate(&view, &requests(text), old).map(|allocated| generic::format_resources(&allocated))
}

/// Returns the error for a shortage of `missing` units.
fn missing(kind: &str, missing: u64) -> Result<String, Vec<Obstacle>> {
    let kind = kind.to_owned();
    Err(vec![Obstacle::GenericResources { kind, missing }])
}

/// Creates a node with the GPUs `a` and `b` and four SSDs, and a task on it that holds `allocated`.
fn node_with_allocation(allocated: &str) -> (Fixture, NodeId, TaskId) {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    fixture.advertise(node, "gpu=a,b,ssd=4");
    let web = fixture.service("web", 1);
    let task = fixture.task_with(web, 1, Some(node), |task| {
        task.plan.generic_resources = resources(allocated)
    });
    (fixture, node, task)
}

#[test]
fn allocates_free_units_all_or_nothing() {
    let (fixture, node, _) = node_with_allocation("gpu=a,ssd=3");
    assert_eq!(try_allocate(&fixture, node, "gpu=1", None).unwrap(), "gpu=b");
    assert_eq!(try_allocate(&fixture, node, "ssd=1", None).unwrap(), "ssd=1");
    assert_eq!(try_allocate(&fixture, node, "gpu=2", None), missing("gpu", 1));
    assert_eq!(try_allocate(&fixture, node, "ssd=3", None), missing("ssd", 2));
    assert_eq!(try_allocate(&fixture, node, "fpga=1", None), missing("fpga", 1));
    let view = NodeView::new(&fixture.state, fixture.state.node(node).unwrap());
    let both = requests("gpu=1").into_iter().chain(requests("ssd=2")).collect();
    assert!(
        allocate(&view, &both, None).is_err(),
        "a partial allocation is rejected"
    );
}

#[test]
fn allocates_the_last_free_unit() {
    let (fixture, node, _) = node_with_allocation("ssd=1");
    assert_eq!(try_allocate(&fixture, node, "ssd=3", None).unwrap(), "ssd=3");
    assert_eq!(try_allocate(&fixture, node, "ssd=4", None), missing("ssd", 1));
    assert_eq!(try_allocate(&fixture, node, "gpu=2", None).unwrap(), "gpu=a,b");
}

#[test]
fn terminal_task_releases_its_resources() {
    let (mut fixture, node, task) = node_with_allocation("gpu=b,ssd=4");
    assert_eq!(try_allocate(&fixture, node, "gpu=all", None), missing("gpu", 1));
    fixture.report(task, node, TaskState::Failed, 1);
    assert_eq!(try_allocate(&fixture, node, "gpu=all", None).unwrap(), "gpu=a,b");
    assert_eq!(try_allocate(&fixture, node, "ssd=all", None).unwrap(), "ssd=4");
}

#[test]
fn ignores_allocations_that_are_no_longer_advertised() {
    let (mut fixture, node, _) = node_with_allocation("gpu=a,ssd=3");
    fixture.advertise(node, "gpu=b,c,ssd=x,y");
    assert_eq!(try_allocate(&fixture, node, "gpu=2", None).unwrap(), "gpu=b,c");
    assert_eq!(try_allocate(&fixture, node, "ssd=2", None).unwrap(), "ssd=x,y");
}

#[test]
fn allocates_by_name_or_index_or_reports_the_holder() {
    let (fixture, node, task) = node_with_allocation("gpu=a");
    // In a list, a number is an index: GPU 0 is `a` and GPU 1 is `b`.
    assert_eq!(try_allocate(&fixture, node, "gpu=b,1", None).unwrap(), "gpu=b");
    let unavailable = |name: &str, holder| {
        let (kind, name) = ("gpu".to_owned(), name.to_owned());
        Err(vec![Obstacle::NamedResource { kind, name, holder }])
    };
    assert_eq!(
        try_allocate(&fixture, node, "gpu=0,1", None),
        unavailable("a", Some(task))
    );
    assert_eq!(
        try_allocate(&fixture, node, "gpu=b,z", None),
        unavailable("z", None)
    );
}

#[test]
fn replacement_shares_its_predecessors_resources() {
    let (mut fixture, node, old) = node_with_allocation("gpu=b,ssd=3");
    assert_eq!(try_allocate(&fixture, node, "gpu=1", Some(old)).unwrap(), "gpu=b");
    assert_eq!(
        try_allocate(&fixture, node, "gpu=2", Some(old)).unwrap(),
        "gpu=a,b"
    );
    assert_eq!(try_allocate(&fixture, node, "ssd=4", Some(old)).unwrap(), "ssd=4");
    // The two tasks count once: together they hold GPU `b` and three SSDs, the larger of their counts.
    let next = fixture.service("next", 1);
    fixture.task_with(next, 1, Some(node), |task| {
        task.plan.inherits_from = Some(old);
        task.plan.generic_resources = resources("gpu=b,ssd=2");
    });
    let view = NodeView::new(&fixture.state, fixture.state.node(node).unwrap());
    let free_units = |kind| Inventory::new(&view, kind, None).free();
    assert_eq!((free_units("gpu"), free_units("ssd")), (1, 1));
}

#[test]
fn only_named_resources_can_be_withdrawn() {
    let (mut fixture, node, _) = node_with_allocation("gpu=a");
    let held = resources("gpu=a,ssd=4");
    let withdrawn = |fixture: &Fixture| find_withdrawn(fixture.state.node(node).unwrap(), &held);
    assert_eq!(withdrawn(&fixture), None);
    fixture.advertise(node, "gpu=a");
    assert_eq!(withdrawn(&fixture), None);
    fixture.advertise(node, "gpu=b,ssd=4");
    assert!(
        withdrawn(&fixture)
            .unwrap()
            .to_string()
            .contains("does not have gpu a")
    );
}
