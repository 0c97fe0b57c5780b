//! Tests of the diff between two assignment sets of a node. A set holds the node's tasks and networks at one
//! Raft log index, and every change to the fixture advances that index.

use std::sync::Arc;

use shoal_proto::object::service::{SchedulingMode, Service, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::object::update::UpdateOrder;

use super::AssignmentDiff;
use crate::dispatcher::assignment::{AssignmentSet, assignments_for};
use crate::dispatcher::change_set::ChangeSet;
use crate::fixture::{Fixture, volume_mount};
use crate::state::Transaction;

impl AssignmentSet {
    /// Applies a diff as an agent would. Returns `None` if the diff is not based on this set.
    fn apply_diff(mut self, diff: AssignmentDiff) -> Option<Self> {
        if diff.from_index != self.index || diff.cluster != self.cluster {
            return None;
        }
        self.index = diff.index;
        self.incarnation = diff.incarnation;
        self.tasks
            .extend(diff.tasks.into_iter().map(|task| (task.task.id, task)));
        self.networks
            .extend(diff.networks.into_iter().map(|network| (network.id, network)));
        for task in diff.removed_tasks {
            self.tasks.remove(&task);
        }
        for network in diff.removed_networks {
            self.networks.remove(&network);
        }
        self.view.apply(diff.view);
        Some(self)
    }
}

/// Asserts that applying the diff between `old` and `new` to `old` yields `new`.
fn assert_diff_applies(old: &AssignmentSet, new: &AssignmentSet) {
    let applied = old.clone().apply_diff(AssignmentDiff::between(old, new)).unwrap();
    assert_eq!(
        applied.tasks.keys().collect::<Vec<_>>(),
        new.tasks.keys().collect::<Vec<_>>()
    );
    assert!(
        applied
            .tasks
            .values()
            .all(|task| task.has_same_config(&new.tasks[&task.task.id]))
    );
    assert_eq!(
        (applied.networks, applied.view),
        (new.networks.clone(), new.view.clone())
    );
    assert_eq!(applied.index, new.index);
}

#[test]
fn unrelated_changes_give_an_empty_diff_with_a_new_index() {
    let mut fixture = Fixture::new();
    let (node, other) = (fixture.node(), fixture.node());
    let web = fixture.service("web", 1);
    fixture.task(web, 1, Some(node), TaskState::Assigned);
    let old = assignments_for(&fixture.state, node);
    fixture.task(web, 2, Some(other), TaskState::Assigned);
    let new = assignments_for(&fixture.state, node);
    let diff = AssignmentDiff::between(&old, &new);
    assert!(diff.is_empty());
    assert_eq!((diff.from_index, diff.index), (old.index, new.index));
    assert_diff_applies(&old, &new);
}

#[test]
fn lists_new_changed_and_deleted_tasks() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let deleted = fixture.task(web, 1, Some(node), TaskState::Failed);
    let stopped = fixture.task(web, 2, Some(node), TaskState::Running);
    let unchanged = fixture.task(web, 3, Some(node), TaskState::Running);
    let old = assignments_for(&fixture.state, node);
    fixture.edit_task(stopped, |task| task.plan.desired = DesiredState::Shutdown);
    let added = fixture.task(web, 4, Some(node), TaskState::Assigned);
    let stored = fixture.get_task(deleted);
    let mut transaction = Transaction::new();
    transaction.delete(stored);
    fixture.transactions(vec![transaction]);
    let new = assignments_for(&fixture.state, node);
    let diff = AssignmentDiff::between(&old, &new);
    let changed: Vec<_> = diff.tasks.iter().map(|task| task.task.id).collect();
    assert_eq!(changed, [stopped, added]);
    assert!(!changed.contains(&unchanged));
    assert_eq!(diff.removed_tasks, [deleted]);
    assert_diff_applies(&old, &new);
}

#[test]
fn rejects_a_diff_for_another_base_index() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let old = assignments_for(&fixture.state, node);
    fixture.node();
    let new = assignments_for(&fixture.state, node);
    let diff = AssignmentDiff::between(&old, &new);
    assert!(new.apply_diff(diff).is_none());
}

#[test]
fn sends_a_task_again_if_a_change_of_its_service_alters_its_assignment() {
    let mut fixture = Fixture::new();
    let (node, mut template) = (fixture.node(), TaskTemplate::default());
    template.container.mounts.push(volume_mount("data"));
    let db = fixture.service_with("db", SchedulingMode::Replicated { replicas: 1 }, template);
    fixture.task(db, 1, Some(node), TaskState::Running);
    let mut set = assignments_for(&fixture.state, node);
    let edits: [fn(&mut Service); 2] = [
        |db| db.settings.update.order = UpdateOrder::StartFirst,
        |db| db.docker_write = Some(Arc::default()),
    ];
    for edit in edits {
        fixture.take_events();
        fixture.edit_service(db.id, edit);
        let batches = [Arc::new(fixture.take_events().into())];
        let diff = set.update(
            &fixture.state,
            ChangeSet::from_batches(&batches, &set.view).as_ref(),
        );
        assert_eq!(diff.tasks.len(), 1);
    }
}
