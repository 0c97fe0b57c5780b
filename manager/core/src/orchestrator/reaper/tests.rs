//! Property test for which tasks of a slot the reaper (the garbage collector) deletes.
//!
//! It must delete a task with the desired state `Remove` unless the task may still run on an existing node,
//! and the oldest ended tasks with the desired state `Shutdown` beyond the history limit. It must keep all
//! others.

use std::collections::BTreeSet;

use proptest::prelude::*;
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::service::{SchedulingMode, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState};

use super::reap;
use crate::draft::Draft;
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::orchestrator::slot::tasks_by_slot;
use crate::state::ObjectKey;

const DESIRED: [DesiredState; 4] = [
    DesiredState::Ready,
    DesiredState::Running,
    DesiredState::Shutdown,
    DesiredState::Remove,
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn deletes_only_removed_tasks_and_excess_history(
        // Each task is (index into `DESIRED`, whether it has ended, index into `nodes`).
        tasks in prop::collection::vec((0_usize..4, any::<bool>(), 0_usize..3), 0..12),
    ) {
        let mut fixture = Fixture::new();
        let removed_node: NodeId = fixture.ids.node(fixture.now);
        let live_node = fixture.node();
        let nodes = [None, Some(live_node), Some(removed_node)];
        let web = fixture.service_with("web", SchedulingMode::default(), TaskTemplate::default());
        let (mut expected, mut history) = (BTreeSet::<TaskId>::new(), Vec::new());
        for (desired, has_ended, node) in tasks {
            fixture.now = fixture.now + 1;
            let id = fixture.task_with(web, 1, nodes[node], |task| {
                task.plan.desired = DESIRED[desired];
                task.status.state = if has_ended { TaskState::Failed } else { TaskState::Running };
            });
            match DESIRED[desired] {
                DesiredState::Remove if has_ended || nodes[node] != Some(live_node) => {
                    expected.insert(id);
                }
                DesiredState::Shutdown if has_ended => history.push(id),
                _ => {}
            }
        }
        // The default history limit keeps the newest five.
        history.truncate(history.len().saturating_sub(5));
        expected.extend(history);
        let mut ids = IdSource::from_seed(1);
        let mut draft = Draft::new(&fixture.state, &mut ids, fixture.now);
        let all = tasks_by_slot(&fixture.state, web.id);
        reap(&mut draft, web.id, &all, &[SlotKey::Number(1)]);
        let deleted = draft.deleted.iter().map(|key| match key {
            ObjectKey::Task(id) => *id,
            other => panic!("unexpected deletion of {other}"),
        });
        prop_assert_eq!(deleted.collect::<BTreeSet<_>>(), expected);
    }
}
