//! Tests the per-node replica counts that the scheduler uses while tasks are being replaced.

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
    // Slot 1's replacement is placed on the new node, and slot 2's is not placed yet.
    fixture.task_with(web, 1, Some(new_node), |task| make_replacement(task, old[0]));
    fixture.task_with(web, 2, None, |task| make_replacement(task, old[1]));
    // Slot 3's replacement reuses its predecessor's reservation, so it vacates no node.
    fixture.task_with(web, 3, Some(old_node), |task| {
        make_replacement(task, old[2]);
        task.plan.inherits_from = Some(old[2]);
    });
    let mut ids = IdSource::from_seed(1);
    let draft = Draft::new(&fixture.state, &mut ids, fixture.now);
    let mut replacements = PendingReplacements::for_live_set(&draft, web.id);
    let nodes = NodeCache::new(&fixture.state);
    let slots = |node| replacements.slots(nodes.get(node).unwrap(), web.id);
    // Slots 2 and 3 count on the old node, and slot 1 on the new one.
    assert_eq!((slots(old_node), slots(new_node)), (2, 1));
    // The old tasks of slots 1 and 2 are expected to leave.
    assert_eq!(
        (replacements.outgoing(old_node), replacements.outgoing(new_node)),
        (2, 0)
    );
    assert!(replacements.has_unplaced());
    // Once slot 2's replacement reuses the reservation too, only slot 1 leaves.
    replacements.record_reuse(old_node);
    assert_eq!(replacements.outgoing(old_node), 1);
}
