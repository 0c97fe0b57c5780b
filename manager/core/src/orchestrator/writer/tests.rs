//! The cases that the golden scripts `writer_*` cannot express.

use shoal_proto::id::{NodeId, SessionId, TaskId};
use shoal_proto::level;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::data::{DataMount, Storage};
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::spec::container::{BindRecursion, Mount, MountKind};
use shoal_proto::spec::data::{DataMark, DataScope};
use shoal_proto::time::Timestamp;

use super::{lease, may_write};
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::seen::Seen;

/// Returns a cluster whose only task mounts `/mnt/db`, which its agent has reported as `storage`.
fn with_host_path(storage: Storage, mark: Option<DataScope>) -> (Fixture, NodeId, TaskId) {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mut template = TaskTemplate::default();
    template.container.mounts.push(Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind: MountKind::Bind {
            source: "/mnt/db".to_owned(),
            propagation: String::new(),
            create: false,
            recursion: BindRecursion::default(),
        },
    });
    let db = fixture.service_with("db", SchedulingMode::Replicated { replicas: 1 }, template);
    let path = "/data".to_owned();
    fixture.edit_service(db.id, |db| {
        db.settings
            .data
            .extend(mark.map(|scope| DataMark { path, scope }))
    });
    let task = fixture.task_with(db, 1, Some(node), |task| {
        task.plan.lease_ms = 30_000;
        task.status.state = TaskState::Running;
        task.status.mounts.push(DataMount {
            destination: "/data".to_owned(),
            source: "/mnt/db".to_owned(),
            storage,
        });
    });
    (fixture, node, task)
}

#[test]
fn host_path_is_shared_by_its_mark_or_else_by_its_file_system() {
    for (storage, mark, is_shared) in [
        (Storage::Network, None, true),
        (Storage::Local, None, false),
        (Storage::Special, None, false),
        (Storage::Local, Some(DataScope::Shared), true),
        (Storage::Network, Some(DataScope::PerNode), false),
    ] {
        let (fixture, _, task) = with_host_path(storage, mark);
        assert_eq!(
            may_write(&fixture.state, &fixture.get_task(task)),
            is_shared,
            "{storage:?} {mark:?}"
        );
    }
}

#[test]
fn unreported_host_path_is_shared_if_another_task_found_it_so() {
    let (fixture, _, task) = with_host_path(Storage::Network, None);
    let mut unreported = fixture.get_task(task);
    unreported.status = Default::default();
    assert!(may_write(&fixture.state, &unreported));
}

#[test]
fn only_a_connected_node_that_is_recorded_as_up_renews() {
    let (mut fixture, node, task) = with_host_path(Storage::Network, None);
    let at = Timestamp::from_ms;
    let mut seen = Seen::new(at(1));
    assert_eq!(lease::renew(&fixture.state, &mut seen, node, at(2)), []);
    let session = SessionId::new(at(1), 1);
    seen.session_opened(node, session, 1, at(2));
    assert_eq!(
        lease::renew(&fixture.state, &mut seen, node, at(3)),
        [(task, 30_000)]
    );
    fixture.mark_down(node);
    seen.session_opened(node, session, 2, at(4));
    assert_eq!(lease::renew(&fixture.state, &mut seen, node, at(5)), []);
    assert_eq!(seen.leases_renewed_by(node), at(3));
}

#[test]
fn wait_holds_and_can_be_stored_before_the_upgrade_is_finished() {
    let (mut fixture, node, old) = with_host_path(Storage::Network, None);
    fixture.edit_task(old, |task| task.plan.lease_ms = 0);
    let cluster = Cluster::clone(fixture.state.cluster().unwrap());
    fixture.put(Cluster {
        level: level::FOURTH,
        ..cluster
    });
    fixture.node();
    fixture.mark_down(node);
    fixture.settle(&mut Leader::new(IdSource::from_seed(2)));
    let new = fixture.state.tasks().find(|task| task.id != old).unwrap();
    assert_eq!(new.plan.desired, DesiredState::Ready);
    assert!(new.plan.pending.as_deref().unwrap().is_writer_wait());
    assert_eq!(level::missing_at(level::FOURTH, &new.plan), None);
}
