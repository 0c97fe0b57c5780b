//! Tests for merging status reports into stored tasks and nodes.
//!
//! Tasks and nodes have a *plan*, which the managers write, and a *status*, which agents report. Each has its
//! own version, starting at 1. The last argument of `fixture.report` is the *epoch*, which numbers the
//! sessions of the node's agent. A new node has epoch 1.

use shoal_proto::object::container_id::ContainerId;
use shoal_proto::object::data::{DataMount, Storage};
use shoal_proto::object::node::{NodeState, NodeStatus};
use shoal_proto::object::task::{Fault, Task, TaskState, TaskStatus};

use crate::fixture::Fixture;
use crate::state::Change;

#[test]
fn report_never_moves_a_task_backwards() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    fixture.report(task, node, TaskState::Running, 1);
    fixture.report(task, node, TaskState::Ready, 1);
    assert_eq!(fixture.get_task(task).status.state, TaskState::Running);
    fixture.report(task, node, TaskState::Failed, 1);
    fixture.report(task, node, TaskState::Orphaned, 1);
    let status = fixture.get_task(task).status;
    // Only `Running` and `Failed` took effect.
    assert_eq!((status.state, status.version), (TaskState::Failed, 3));
}

#[test]
fn ignores_a_report_from_an_older_epoch_or_another_node() {
    let mut fixture = Fixture::new();
    let (node, other) = (fixture.node(), fixture.node());
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    fixture.report(task, other, TaskState::Running, 9);
    assert_eq!(fixture.get_task(task).status.state, TaskState::Assigned);
    // A report with epoch 3 makes epoch 2 stale.
    fixture.report(task, node, TaskState::Ready, 3);
    fixture.report(task, node, TaskState::Running, 2);
    assert_eq!(fixture.get_task(task).status.state, TaskState::Ready);
    // So does a newer epoch of the node: after 7, epoch 6 is stale.
    let status = Box::new(NodeStatus {
        epoch: 7,
        state: NodeState::Ready,
        ..NodeStatus::default()
    });
    fixture.change(Change::NodeStatus { node, status });
    fixture.report(task, node, TaskState::Running, 6);
    assert_eq!(fixture.get_task(task).status.state, TaskState::Ready);
    fixture.report(task, node, TaskState::Running, 7);
    assert_eq!(fixture.get_task(task).status.state, TaskState::Running);
}

#[test]
fn late_report_does_not_undo_a_confirmation() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 1));
    let id = fixture.task(web, 1, Some(node), TaskState::Assigned);
    let mut task = Task::clone(&fixture.get_task(id));
    for (is_unconfirmed, expected) in [(true, true), (false, false), (true, false)] {
        let report = TaskStatus {
            state: TaskState::Running,
            epoch: 1,
            is_unconfirmed,
            ..TaskStatus::default()
        };
        task.status = super::task_report(&task, node, 1, &report).unwrap_or_else(|| task.status.clone());
        assert_eq!(task.status.is_unconfirmed, expected);
    }
}

#[test]
fn duplicate_report_is_not_a_change() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    fixture.report(task, node, TaskState::Running, 1);
    let before = fixture.get_task(task);
    fixture.now = fixture.now + 1_000;
    fixture.report(task, node, TaskState::Running, 1);
    assert_eq!(fixture.get_task(task), before);
}

#[test]
fn container_id_and_start_time_survive_later_reports() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    let started = fixture.now;
    let status = TaskStatus {
        state: TaskState::Running,
        since: started,
        epoch: 1,
        container: Some(ContainerId::from("c1")),
        ..TaskStatus::default()
    };
    fixture.change(Change::TaskStatus {
        task,
        node,
        status: Box::new(status),
    });
    fixture.now = fixture.now + 1_000;
    fixture.report(task, node, TaskState::Failed, 1);
    let status = fixture.get_task(task).status;
    assert_eq!(
        (status.container, status.running_since),
        (Some(ContainerId::from("c1")), Some(started))
    );
    assert_eq!(status.since, fixture.now);
}

#[test]
fn stale_plan_does_not_undo_a_report() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    let old = fixture.get_task(task);
    fixture.report(task, node, TaskState::Running, 1);
    fixture.put(old);
    let stored = fixture.get_task(task);
    assert_eq!(
        (stored.status.state, stored.meta.version),
        (TaskState::Running, 2)
    );
}

#[test]
fn manager_can_mark_a_task_orphaned_and_the_state_is_final() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    fixture.edit_task(task, |task| {
        task.status.state = TaskState::Orphaned;
        task.status.fault = Fault::None;
    });
    let status = fixture.get_task(task).status;
    assert_eq!((status.state, status.fault), (TaskState::Orphaned, Fault::None));
    fixture.edit_task(task, |task| task.status.state = TaskState::Failed);
    assert_eq!(fixture.get_task(task).status.state, TaskState::Orphaned);
}

#[test]
fn node_report_keeps_empty_fields_and_ignores_older_epochs() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let report = |epoch, state| NodeStatus {
        epoch,
        state,
        ..NodeStatus::default()
    };
    let change = |status| Change::NodeStatus {
        node,
        status: Box::new(status),
    };
    fixture.change(change(report(2, NodeState::Down)));
    let stored = fixture.state.node(node).unwrap().clone();
    assert_eq!(stored.name(), "n1");
    assert_eq!((stored.status.state, stored.status.version), (NodeState::Down, 2));
    fixture.change(change(report(1, NodeState::Ready)));
    assert_eq!(*fixture.state.node(node).unwrap(), stored);
    assert_eq!(stored.meta.version, 1);
}

#[test]
fn node_plan_write_keeps_the_status() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    fixture.edit_node(node, |node| node.status = NodeStatus::default());
    assert_eq!(fixture.state.node(node).unwrap().status.state, NodeState::Ready);
}

#[test]
fn facts_about_a_container_outlast_a_report_without_them() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    let mounts = |storage| {
        vec![DataMount {
            destination: "/data".to_owned(),
            source: "anonymous".to_owned(),
            storage,
        }]
    };
    for (listening, mounts) in [
        (Some(vec![90]), mounts(Storage::Written)),
        (None, mounts(Storage::Untouched)),
        (Some(vec![80]), Vec::new()),
    ] {
        let status = Box::new(TaskStatus {
            state: TaskState::Running,
            epoch: 1,
            listening,
            mounts,
            ..TaskStatus::default()
        });
        fixture.change(Change::TaskStatus { task, node, status });
    }
    let status = fixture.get_task(task).status;
    assert_eq!(
        (status.listening, status.mounts),
        (Some(vec![80, 90]), mounts(Storage::Written))
    );
}
