//! Tests of anonymous volumes and host paths on the simulated node. Its image has a `VOLUME` at `/data`.

use std::sync::Arc;

use shoal_proto::id::{TaskId, VolumeId};
use shoal_proto::object::data::{DataMount, KeptData, Storage};
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::object::volume::{CopyIdentity, CopyStage, ExpectedCopy};
use shoal_proto::spec::container::{Mount, MountKind};

use crate::engine::data::HostPath;
use crate::engine::fake::IMAGE_VOLUME;
use crate::task::ShutdownPhase;
use crate::task::assignments::AssignedTask;
use crate::task::reconcile::LEFTOVER_GRACE_MS;
use crate::testing::{IMAGE, SimulatedNode, assigned, at, task_id};

/// The name that task 1 gives to its volume.
const FIRST_VOLUME: &str = "stack_web_data_00000000";

fn node() -> SimulatedNode {
    let mut node = SimulatedNode::new();
    node.engine.images_with_volume.insert(IMAGE.to_owned());
    node
}

/// Returns task 1 of a service with one replica.
fn single(desired: DesiredState) -> AssignedTask {
    let mut task = assigned(1, desired);
    task.kept_data.outlives_task = true;
    task
}

/// Returns the task that replaces task 1.
fn successor(desired: DesiredState) -> AssignedTask {
    AssignedTask {
        task: TaskId::new(at(2), 2),
        inherits: Some(task_id(1)),
        ..single(desired)
    }
}

fn mount(destination: &str, source: &str, storage: Storage) -> DataMount {
    DataMount {
        destination: destination.to_owned(),
        source: source.to_owned(),
        storage,
    }
}

fn with_mount(mut task: AssignedTask, destination: &str, kind: MountKind) -> AssignedTask {
    Arc::make_mut(&mut task.template).container.mounts.push(Mount {
        destination: destination.to_owned(),
        read_only: false,
        kind,
    });
    task
}

fn bind(source: &str, create: bool) -> MountKind {
    MountKind::Bind {
        source: source.to_owned(),
        propagation: String::new(),
        create,
        recursion: Default::default(),
    }
}

impl SimulatedNode {
    fn run_tasks(&mut self, tasks: &[&AssignedTask]) {
        self.assign(tasks.iter().map(|task| (*task).clone()).collect());
        self.settle();
    }

    fn write_rows(&mut self) {
        let container = self.container_of(1);
        self.engine.write_data(&container, IMAGE_VOLUME, b"rows");
    }

    /// Returns the content of a running task's volume.
    fn rows_of(&self, task: TaskId) -> &[u8] {
        assert_eq!(self.local.records[&task].status.state, TaskState::Running);
        let container = self.engine.all().find(|seen| seen.task == task).unwrap();
        self.engine.read_data(&container.id, IMAGE_VOLUME).unwrap()
    }

    fn remove_first_task(&mut self) {
        self.local.assignments.mark_removed(task_id(1));
        self.settle();
        assert_eq!(self.engine.all().count(), 0);
    }
}

#[test]
fn prepared_task_reports_its_anonymous_volumes_and_the_binds_of_its_template() {
    let mut node = node();
    node.engine
        .host_paths
        .insert("/nfs/1".to_owned(), HostPath::Found(Storage::Network));
    let task = with_mount(single(DesiredState::Ready), "/named", MountKind::volume("named"));
    let task = with_mount(task, "/in/{{.Task.Slot}}", bind("/nfs/{{.Task.Slot}}", false));
    let task = with_mount(
        with_mount(task, "/a/b", MountKind::volume("")),
        "/a-b",
        MountKind::volume(""),
    );
    node.run_tasks(&[&task]);
    let container = node.container_of(1);
    let secret = mount("/run/secrets/key", "/run/shoal/secrets/key", Storage::Local);
    node.engine.edit(&container, |seen| seen.mounts.push(secret));
    node.settle();
    let expected = [
        mount("/in/1", "/nfs/{{.Task.Slot}}", Storage::Network),
        mount("/a/b", "stack_web_a-b_00000000", Storage::Untouched),
        mount("/a-b", "stack_web_a-b_00000000-1", Storage::Untouched),
        mount("/data", FIRST_VOLUME, Storage::Untouched),
    ];
    assert_eq!(node.status(1).mounts, expected);
}

#[test]
fn last_report_has_the_last_write_even_after_a_restart_of_the_agent() {
    let endings: [fn(&mut SimulatedNode); 4] = [
        |node| node.assign(vec![single(DesiredState::Shutdown)]),
        |node| node.engine.exit("c0001", 1),
        |node| node.engine.reboot(),
        |node| node.local.shutdown = Some(ShutdownPhase::Stopping),
    ];
    for end in endings {
        let mut node = node();
        node.run_tasks(&[&single(DesiredState::Running)]);
        end(&mut node);
        node.write_rows();
        node.settle();
        node.restart_agent();
        assert!(node.status(1).state.is_terminal());
        assert_eq!(
            node.status(1).mounts,
            [mount("/data", FIRST_VOLUME, Storage::Written)]
        );
    }
}

#[test]
fn only_a_written_volume_that_outlives_its_task_stays() {
    let kept = |outlives_task, scratch: &[&str]| KeptData {
        outlives_task,
        scratch: scratch.iter().map(|path| (*path).to_owned()).collect(),
        ..KeptData::default()
    };
    for (first, latest, writes, remaining) in [
        (kept(true, &[]), kept(true, &[]), true, 1),
        (kept(true, &[]), kept(true, &[]), false, 0),
        (kept(true, &[]), kept(true, &["/data/"]), true, 0),
        (kept(true, &[]), kept(false, &[]), true, 0),
        (kept(false, &[]), kept(true, &[]), true, 1),
        (kept(false, &[]), kept(false, &[]), true, 0),
    ] {
        let mut node = node();
        let mut task = single(DesiredState::Running);
        for kept_data in [first, latest] {
            task.kept_data = kept_data;
            node.run_tasks(&[&task]);
        }
        if writes {
            node.write_rows();
        }
        node.remove_first_task();
        assert_eq!(
            node.engine.volume_names().len(),
            remaining,
            "{:?}",
            task.kept_data
        );
    }
}

#[test]
fn written_volume_stays_if_the_instructions_are_missing() {
    let written = || {
        let mut node = node();
        node.run_tasks(&[&single(DesiredState::Running)]);
        node.write_rows();
        node
    };
    let mut node = written();
    let of_deleted_service = AssignedTask {
        service_name: String::new(),
        ..assigned(1, DesiredState::Shutdown)
    };
    node.run_tasks(&[&of_deleted_service]);
    node.remove_first_task();
    assert_eq!(node.engine.volume_names(), [FIRST_VOLUME]);

    let mut node = written();
    node.engine.reboot();
    node.local.records.clear();
    node.run_tasks(&[]);
    node.now += LEFTOVER_GRACE_MS;
    node.settle();
    assert_eq!(node.engine.all().count(), 0);
    assert_eq!(node.engine.volume_names(), [FIRST_VOLUME]);
}

#[test]
fn prepared_successor_starts_on_the_volume_that_its_predecessor_wrote_last() {
    for is_named_by_leader in [true, false] {
        let mut node = node();
        node.run_tasks(&[&single(DesiredState::Running), &successor(DesiredState::Ready)]);
        assert_eq!(node.engine.volume_names().len(), 2);
        let mut next = successor(DesiredState::Running);
        if is_named_by_leader {
            next.inherits = None;
            next.kept_data.mounts = vec![mount("/data", FIRST_VOLUME, Storage::Written)];
        }
        node.assign(vec![single(DesiredState::Shutdown), next.clone()]);
        node.reconcile_once();
        node.write_rows();
        node.settle();
        assert_eq!(node.rows_of(next.task), b"rows");
        assert_eq!(node.engine.volume_names(), [FIRST_VOLUME]);
    }
}

#[test]
fn written_volume_stays_mounted_when_the_image_no_longer_declares_it() {
    for is_prepared in [false, true] {
        let mut node = node();
        node.run_tasks(&[&single(DesiredState::Running)]);
        node.engine.images_with_volume.clear();
        if is_prepared {
            node.run_tasks(&[&single(DesiredState::Running), &successor(DesiredState::Ready)]);
        }
        node.write_rows();
        node.run_tasks(&[&single(DesiredState::Shutdown), &successor(DesiredState::Running)]);
        assert_eq!(node.rows_of(successor(DesiredState::Running).task), b"rows");
    }
}

#[test]
fn mount_of_the_template_takes_the_place_of_a_written_volume() {
    let mut node = node();
    node.run_tasks(&[&single(DesiredState::Running)]);
    node.write_rows();
    let next = with_mount(
        successor(DesiredState::Running),
        "/data",
        MountKind::volume("named"),
    );
    node.run_tasks(&[&single(DesiredState::Shutdown), &next]);
    assert_eq!(node.rows_of(next.task), b"");
}

#[test]
fn successor_waits_for_the_last_scan_and_takes_nothing_from_another_slot() {
    for (slot, rows) in [(1, &b"rows"[..]), (2, b"")] {
        let mut node = node();
        node.run_tasks(&[&single(DesiredState::Running)]);
        node.engine.exit("c0001", 0);
        node.local.unreadable.insert(task_id(1), None);
        let next = AssignedTask {
            slot: SlotKey::Number(slot),
            ..successor(DesiredState::Running)
        };
        node.run_tasks(&[&single(DesiredState::Shutdown), &next]);
        node.write_rows();
        node.local.unreadable.clear();
        node.settle();
        assert_eq!(node.rows_of(next.task), rows);
    }
}

#[test]
fn kept_volume_is_never_deleted_and_is_created_only_on_request() {
    let mut node = node();
    let mut task = assigned(1, DesiredState::Running);
    task.kept_data.mounts = vec![mount("/data", "old", Storage::Written)];
    let id = VolumeId::new(at(1), 1);
    let identity = CopyIdentity {
        lineage: id,
        data: id,
        since: at(1),
    };
    for (stage, state) in [
        (CopyStage::New, TaskState::Preparing),
        (CopyStage::Empty, TaskState::Running),
    ] {
        assert!(node.engine.volume_names().is_empty());
        let copy = ExpectedCopy {
            identity,
            stage,
            is_disputed: false,
        };
        task.expected_copies.insert("old".to_owned(), copy);
        node.now += 10_000;
        node.run_tasks(&[&task]);
        assert_eq!(node.status(1).state, state);
    }
    assert_eq!(node.status(1).mounts, [mount("/data", "old", Storage::Written)]);
    node.run_tasks(&[&assigned(1, DesiredState::Shutdown)]);
    node.remove_first_task();
    assert_eq!(node.engine.volume_names(), ["old"]);
}

#[test]
fn host_path_with_data_is_awaited_and_not_created() {
    let mut node = node();
    node.engine
        .host_paths
        .insert("/mnt/db".to_owned(), HostPath::Missing);
    let mut task = with_mount(single(DesiredState::Running), "/data", bind("/mnt/db", true));
    task.kept_data.mounts = vec![mount("/data", "/mnt/db", Storage::Local)];
    node.run_tasks(&[&task]);
    let message = &node.status(1).message;
    assert!(
        message.contains("/mnt/db") && message.contains("mount its disk"),
        "{message}"
    );
    assert_eq!(node.engine.host_paths.remove("/mnt/db"), Some(HostPath::Missing));
    node.now += 10_000;
    node.settle();
    assert_eq!(node.status(1).state, TaskState::Running);
}

#[test]
fn empty_mount_point_is_awaited_until_it_has_its_disk_or_files_or_is_accepted() {
    for (kept, found) in [
        (Storage::MountPoint, HostPath::Found(Storage::MountPoint)),
        (Storage::MountPoint, HostPath::Found(Storage::Local)),
        (Storage::Local, HostPath::Empty),
    ] {
        let mut node = node();
        node.engine
            .host_paths
            .insert("/mnt/db".to_owned(), HostPath::Empty);
        let mut task = with_mount(single(DesiredState::Running), "/data", bind("/mnt/db", true));
        task.kept_data.mounts = vec![mount("/data", "/mnt/db", Storage::MountPoint)];
        node.run_tasks(&[&task]);
        let message = &node.status(1).message;
        assert!(
            message.contains("is not mounted") && message.contains("volume use --empty --node"),
            "{message}"
        );
        assert_eq!(node.engine.all().count(), 0);
        node.engine.host_paths.insert("/mnt/db".to_owned(), found);
        task.kept_data.mounts[0].storage = kept;
        node.now += 10_000;
        node.run_tasks(&[&task]);
        assert_eq!(node.status(1).state, TaskState::Running);
    }
}

#[test]
fn node_without_the_host_path_rejects_the_task_and_gets_no_volume() {
    for (kept, found, remedy) in [
        (
            Some(Storage::Network),
            HostPath::Found(Storage::Local),
            "x-shoal.data",
        ),
        (Some(Storage::Network), HostPath::Missing, "mount it"),
        (None, HostPath::Missing, "does not exist: /mnt/db"),
    ] {
        let mut node = node();
        node.engine.host_paths.insert("/mnt/db".to_owned(), found);
        let task = with_mount(single(DesiredState::Running), "/conf", MountKind::volume("conf"));
        let mut task = with_mount(task, "/db", bind("/mnt/db", kept.is_some()));
        task.kept_data
            .mounts
            .extend(kept.map(|storage| mount("/db", "/mnt/db", storage)));
        node.run_tasks(&[&task]);
        assert_eq!(node.status(1).state, TaskState::Rejected);
        assert!(node.status(1).message.contains(remedy), "{:?}", node.status(1));
        assert!(node.engine.volume_names().is_empty());
    }
}

#[test]
fn task_starts_without_a_time_zone_file_that_its_node_lacks() {
    let mut node = node();
    node.engine
        .host_paths
        .insert("/etc/timezone".to_owned(), HostPath::Missing);
    let mut task = with_mount(single(DesiredState::Running), "/conf", MountKind::volume("conf"));
    for path in ["/etc/timezone", "/etc/localtime"] {
        task = with_mount(task, path, bind(path, false));
    }
    node.run_tasks(&[&task]);
    let status = node.status(1);
    assert_eq!(status.state, TaskState::Running, "{status:?}");
    let sources = Vec::from_iter(status.mounts.iter().map(|mount| mount.source.as_str()));
    assert!(
        sources.contains(&"/etc/localtime") && !sources.contains(&"/etc/timezone"),
        "{sources:?}"
    );
    assert_eq!(node.engine.host_paths["/etc/timezone"], HostPath::Missing);
}
