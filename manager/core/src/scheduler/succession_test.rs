//! Tests on which node a slot counts while its task is being replaced.

use shoal_proto::reason::Reason;
use shoal_proto::task::{DesiredState, Task, TaskState};

use super::Succession;
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::orchestrator::draft::Draft;
use crate::scheduler::Nodes;

#[test]
fn a_slot_with_two_tasks_counts_once_where_the_newest_has_its_place() {
    let mut fixture = Fixture::new();
    let (one, other) = (fixture.node(), fixture.node());
    let web = fixture.service("web", 3);
    let old = [1, 2, 3].map(|slot| fixture.task(web, slot, Some(one), TaskState::Running));
    let follows = |task: &mut Task, old| {
        task.plan.replaces = Some(Box::new((old, Reason::Updated)));
        task.plan.desired = DesiredState::Ready;
    };
    fixture.task_with(web, 1, Some(other), |task| follows(task, old[0]));
    fixture.task_with(web, 2, None, |task| follows(task, old[1]));
    // A replacement that reuses its predecessor's reservation vacates no node.
    fixture.task_with(web, 3, Some(one), |task| {
        follows(task, old[2]);
        task.plan.inherits = Some(old[2]);
    });
    let mut ids = IdSource::from_seed(1);
    let draft = Draft::new(&fixture.state, &mut ids, fixture.now);
    let mut found = Succession::of(&draft, web.0, &[]);
    let nodes = Nodes::of(&fixture.state);
    let slots = |node| found.slots(nodes.get(node).unwrap(), web.0);
    assert_eq!((slots(one), slots(other)), (2, 1));
    assert_eq!((found.going(one), found.going(other)), (2, 0));
    assert!(found.is_waiting());
    found.stays(one);
    assert_eq!(found.going(one), 1);
}
