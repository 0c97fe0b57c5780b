//! Tests for the allocation of generic resources.

use shoal_proto::generic::{self, Things, Wish, Wishes};
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::reason::Obstacle;
use shoal_proto::task::TaskState;

use super::{Shelf, give, vanished};
use crate::fixture::Fixture;
use crate::scheduler::node_view::NodeView;

fn wishes(text: &str) -> Wishes {
    let (kind, quantity) = generic::wish(text).unwrap();
    Wishes::from([(kind, Wish::of(quantity))])
}

fn things(text: &str) -> Things {
    generic::parse(text).unwrap()
}

/// Returns the allocation that a new task with this request would get.
fn get(fixture: &Fixture, node: NodeId, text: &str, old: Option<TaskId>) -> Result<String, Vec<Obstacle>> {
    let view = NodeView::of(&fixture.state, fixture.state.node(node).unwrap());
    give(&view, &wishes(text), old).map(|given| generic::words(&given))
}

fn missing(kind: &str, missing: u64) -> Result<String, Vec<Obstacle>> {
    let kind = kind.to_owned();
    Err(vec![Obstacle::Things { kind, missing }])
}

/// Creates a node with two GPUs and four SSDs, and a task on it that holds `given`.
fn lent(given: &str) -> (Fixture, NodeId, TaskId) {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    fixture.lend(node, "gpu=a,b,ssd=4");
    let web = fixture.service("web", 1);
    let task = fixture.task_with(web, 1, Some(node), |task| task.plan.given = things(given));
    (fixture, node, task)
}

#[test]
fn what_is_taken_is_counted_or_named_and_too_much_gives_nothing() {
    let (fixture, node, _) = lent("gpu=a,ssd=3");
    assert_eq!(get(&fixture, node, "gpu=1", None).unwrap(), "gpu=b");
    assert_eq!(get(&fixture, node, "ssd=1", None).unwrap(), "ssd=1");
    assert_eq!(get(&fixture, node, "gpu=2", None), missing("gpu", 1));
    assert_eq!(get(&fixture, node, "ssd=3", None), missing("ssd", 2));
    assert_eq!(get(&fixture, node, "fpga=1", None), missing("fpga", 1));
    let view = NodeView::of(&fixture.state, fixture.state.node(node).unwrap());
    let both = wishes("gpu=1").into_iter().chain(wishes("ssd=2")).collect();
    assert!(give(&view, &both, None).is_err(), "one kind alone is not given");
}

#[test]
fn exactly_enough_is_enough() {
    let (fixture, node, _) = lent("ssd=1");
    assert_eq!(get(&fixture, node, "ssd=3", None).unwrap(), "ssd=3");
    assert_eq!(get(&fixture, node, "ssd=4", None), missing("ssd", 1));
    assert_eq!(get(&fixture, node, "gpu=2", None).unwrap(), "gpu=a,b");
}

#[test]
fn what_ended_gives_back_just_what_it_had() {
    let (mut fixture, node, task) = lent("gpu=b,ssd=4");
    assert_eq!(get(&fixture, node, "gpu=all", None), missing("gpu", 1));
    fixture.report(task, node, TaskState::Failed, 1);
    assert_eq!(get(&fixture, node, "gpu=all", None).unwrap(), "gpu=a,b");
    assert_eq!(get(&fixture, node, "ssd=all", None).unwrap(), "ssd=4");
}

#[test]
fn a_kind_that_is_counted_no_longer_or_names_that_went_hold_nothing() {
    let (mut fixture, node, _) = lent("gpu=a,ssd=3");
    fixture.lend(node, "gpu=b,c,ssd=x,y");
    assert_eq!(get(&fixture, node, "gpu=2", None).unwrap(), "gpu=b,c");
    assert_eq!(get(&fixture, node, "ssd=2", None).unwrap(), "ssd=x,y");
}

#[test]
fn a_thing_asked_for_by_name_or_place_is_given_or_says_who_has_it() {
    let (fixture, node, task) = lent("gpu=a");
    assert_eq!(get(&fixture, node, "gpu=b,1", None).unwrap(), "gpu=b");
    let refused = |name: &str, holder| {
        let (kind, name) = ("gpu".to_owned(), name.to_owned());
        Err(vec![Obstacle::Thing { kind, name, holder }])
    };
    assert_eq!(get(&fixture, node, "gpu=0,1", None), refused("a", Some(task)));
    assert_eq!(get(&fixture, node, "gpu=b,z", None), refused("z", None));
}

#[test]
fn an_heir_gets_what_its_predecessor_has_and_the_pair_holds_it_once() {
    let (mut fixture, node, old) = lent("gpu=b,ssd=3");
    assert_eq!(get(&fixture, node, "gpu=1", Some(old)).unwrap(), "gpu=b");
    assert_eq!(get(&fixture, node, "gpu=2", Some(old)).unwrap(), "gpu=a,b");
    assert_eq!(get(&fixture, node, "ssd=4", Some(old)).unwrap(), "ssd=4");
    let next = fixture.service("next", 1);
    fixture.task_with(next, 1, Some(node), |task| {
        task.plan.inherits = Some(old);
        task.plan.given = things("gpu=b,ssd=2");
    });
    let view = NodeView::of(&fixture.state, fixture.state.node(node).unwrap());
    let left = |kind| Shelf::of(&view, kind, None).free();
    assert_eq!((left("gpu"), left("ssd")), (1, 1));
}

#[test]
fn only_things_with_names_can_vanish_from_under_a_task() {
    let (mut fixture, node, _) = lent("gpu=a");
    let held = things("gpu=a,ssd=4");
    let gone = |fixture: &Fixture| vanished(fixture.state.node(node).unwrap(), &held);
    assert_eq!(gone(&fixture), None);
    fixture.lend(node, "gpu=a");
    assert_eq!(gone(&fixture), None);
    fixture.lend(node, "gpu=b,ssd=4");
    assert!(gone(&fixture).unwrap().to_string().contains("gpu a is not there"));
}
