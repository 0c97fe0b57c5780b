//! Tests of applying complete and incremental assignment updates.
//!
//! `update(index, tasks)` is a complete update at that Raft index, in incarnation 0, and `assigned(n,
//! desired)` is the assignment of task `n`. A restore of the cluster starts a new incarnation, which outranks
//! any index.

use shoal_proto::id::{ClusterId, NodeId};
use shoal_proto::net::overlay::OverlayNumber;
use shoal_proto::net::view::{Overlay, Peer, View, ViewChange};
use shoal_proto::object::task::DesiredState;

use super::{ApplyResult, AssignmentVersion, Assignments, UpdateKind};
use crate::testing::{assigned, at, task_id, update};

/// Returns a set with the tasks 1 and 2, at index 10.
fn with_two_tasks() -> Assignments {
    let mut set = Assignments::default();
    let tasks = vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ];
    assert_eq!(set.apply(update(10, tasks)), ApplyResult::Applied);
    set
}

#[test]
fn ignores_a_stale_assignment_set() {
    let mut set = with_two_tasks();
    let before = set.clone();
    let mut older = update(9, vec![]);
    older.removed = vec![task_id(1)];
    assert_eq!(set.apply(older), ApplyResult::Stale);
    assert_eq!(set, before);
}

#[test]
fn accepts_a_later_incarnation_without_removing_omitted_tasks() {
    let mut set = with_two_tasks();
    let mut restored = update(0, vec![assigned(1, DesiredState::Running)]);
    restored.index = AssignmentVersion {
        incarnation: 1,
        index: 3,
    };
    assert_eq!(set.apply(restored), ApplyResult::Applied);
    assert!(set.removed.is_empty());
    // A higher index does not make up for the older incarnation.
    let mut lower = update(50, vec![]);
    lower.removed = vec![task_id(1)];
    assert_eq!(set.apply(lower), ApplyResult::Stale);
    assert!(set.tasks.contains_key(&task_id(1)));
}

#[test]
fn rejects_assignments_from_another_cluster() {
    let mut set = with_two_tasks();
    let mut foreign = update(11, vec![]);
    foreign.cluster = Some(ClusterId::new(at(9), 9));
    assert_eq!(set.apply(foreign), ApplyResult::WrongCluster);
    assert_eq!(set.tasks.len(), 2);
}

#[test]
fn incremental_update_adds_changes_and_removes_tasks() {
    let mut set = with_two_tasks();
    let mut step = update(
        11,
        vec![
            assigned(3, DesiredState::Ready),
            assigned(2, DesiredState::Shutdown),
        ],
    );
    step.kind = UpdateKind::Incremental;
    step.removed = vec![task_id(1)];
    assert_eq!(set.apply(step), ApplyResult::Applied);
    let tasks: Vec<_> = set.tasks.iter().map(|(id, task)| (*id, task.desired)).collect();
    assert_eq!(
        tasks,
        vec![
            (task_id(2), DesiredState::Shutdown),
            (task_id(3), DesiredState::Ready)
        ]
    );
    assert!(set.removed.contains(&task_id(1)));
}

#[test]
fn applies_complete_and_incremental_network_view_updates() {
    let node = |number: u16| NodeId::new(at(1), number.into());
    let peer = |number: u16| Peer {
        key: None,
        ipv6: None,
        ipv4: Vec::new(),
        number: OverlayNumber::new(number).unwrap(),
        host: [192, 0, 2, 1].into(),
        name: format!("n{number}"),
    };
    let overlay = Overlay::new("10.255.0.0/16".parse().unwrap());
    // A complete update sets the view, the node's picture of the cluster network, with the peers 1 and 2.
    let mut view = View::new(node(1), overlay);
    view.peers
        .extend([1, 2].map(|number| (node(number), peer(number))));
    let mut set = with_two_tasks();
    let mut next = update(11, vec![]);
    next.view = Some(ViewChange::full(&view));
    assert_eq!(set.apply(next), ApplyResult::Applied);
    assert_eq!(set.view.as_deref(), Some(&view));
    // An update without a view keeps it, and a diff then replaces peer 2 with peer 3.
    let mut changed_view = view.clone();
    changed_view.peers.remove(&node(2));
    changed_view.peers.insert(node(3), peer(3));
    for (index, change) in [(12, None), (13, Some(view.diff(&changed_view)))] {
        let mut next = update(index, vec![]);
        next.kind = UpdateKind::Incremental;
        next.view = change;
        assert_eq!(set.apply(next), ApplyResult::Applied);
    }
    assert_eq!(set.view, Some(changed_view.into()));
}
