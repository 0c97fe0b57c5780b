//! Tests on which node a slot counts while its task is being replaced.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Task, TaskState};

use super::PendingReplacements;
use crate::draft::Draft;
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::scheduler::NodeCache;

#[test]
fn slot_counts_once_on_the_node_of_its_newest_placed_task() {
    let mut fixture = Fixture::new();
    let (one, other) = (fixture.node(), fixture.node());
    let web = fixture.service("web", 3);
    let old = [1, 2, 3].map(|slot| fixture.task(web, slot, Some(one), TaskState::Running));
    let make_replacement = |task: &mut Task, old| {
        task.plan.replaces = Some(Box::new((old, Reason::Updated)));
        task.plan.desired = DesiredState::Ready;
    };
    fixture.task_with(web, 1, Some(other), |task| make_replacement(task, old[0]));
    fixture.task_with(web, 2, None, |task| make_replacement(task, old[1]));
    // A replacement that reuses its predecessor's reservation vacates no node.
    fixture.task_with(web, 3, Some(one), |task| {
        make_replacement(task, old[2]);
        task.plan.inherits_from = Some(old[2]);
    });
    let mut ids = IdSource::from_seed(1);
    let draft = Draft::new(&fixture.state, &mut ids, fixture.now);
    let mut replacements = PendingReplacements::for_service(&draft, web.0, &[]);
    let nodes = NodeCache::new(&fixture.state);
    let slots = |node| replacements.slots(nodes.get(node).unwrap(), web.0);
    assert_eq!((slots(one), slots(other)), (2, 1));
    assert_eq!((replacements.outgoing(one), replacements.outgoing(other)), (2, 0));
    assert!(replacements.has_unplaced());
    replacements.record_reuse(one);
    assert_eq!(replacements.outgoing(one), 1);
}
