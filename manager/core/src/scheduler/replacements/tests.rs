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
    let (old_node, new_node) = (fixture.node(), fixture.node());
    let web = fixture.service("web", 3);
    let old = [1, 2, 3].map(|slot| fixture.task(web, slot, Some(old_node), TaskState::Running));
    let make_replacement = |task: &mut Task, old| {
        task.plan.replaces = Some(Box::new((old, Reason::Updated)));
        task.plan.desired = DesiredState::Ready;
    };
    fixture.task_with(web, 1, Some(new_node), |task| make_replacement(task, old[0]));
    fixture.task_with(web, 2, None, |task| make_replacement(task, old[1]));
    // A replacement that reuses its predecessor's reservation vacates no node.
    fixture.task_with(web, 3, Some(old_node), |task| {
        make_replacement(task, old[2]);
        task.plan.inherits_from = Some(old[2]);
    });
    let mut ids = IdSource::from_seed(1);
    let draft = Draft::new(&fixture.state, &mut ids, fixture.now);
    let mut replacements = PendingReplacements::for_live_set(&draft, web.0);
    let nodes = NodeCache::new(&fixture.state);
    let slots = |node| replacements.slots(nodes.get(node).unwrap(), web.0);
    assert_eq!((slots(old_node), slots(new_node)), (2, 1));
    assert_eq!(
        (replacements.outgoing(old_node), replacements.outgoing(new_node)),
        (2, 0)
    );
    assert!(replacements.has_unplaced());
    replacements.record_reuse(old_node);
    assert_eq!(replacements.outgoing(old_node), 1);
}
