//! Tests of anonymous volumes and host paths under the agent loop. They have an Engine of their own, because they
//! leave volumes behind. Its image has a `VOLUME` at `/data`, with one file, and an empty one at `/cache`.

use std::sync::{Arc, OnceLock};

use shoal_agent::engine::Engine as _;
use shoal_agent::handle::ManagerCommand;
use shoal_agent::task::assignments::AssignedTask;
use shoal_agent::task::plan::{Networks, plan};
use shoal_proto::id::TaskId;
use shoal_proto::object::data::{DataMount, Storage};
use shoal_proto::object::task::{DesiredState, TaskState, TaskStatus};
use shoal_proto::spec::container::{Mount, MountKind};

use crate::bed::{Bed, block_on, shell_with, test_node_info};
use crate::node::{TestNode, with_desired};

const VOLUME_IMAGE: &str = "shoal-test/volumes:1";
const IDLE: &str = "while :; do sleep 0.1; done";

fn bed() -> &'static Bed {
    static BED: OnceLock<Bed> = OnceLock::new();
    BED.get_or_init(|| {
        let bed = Bed::new(&[]);
        let archive = bed.dir.join("rootfs.tar").display().to_string();
        bed.docker(&[
            "import",
            "-c",
            "ENV PATH=/bin",
            "-c",
            "VOLUME /data/ /cache",
            &archive,
            VOLUME_IMAGE,
        ]);
        bed
    })
}

/// Returns a task of a service with one replica.
fn single(service: &str, script: &str) -> AssignedTask {
    let mut task = shell_with(script, |template| {
        VOLUME_IMAGE.clone_into(&mut template.container.image)
    });
    let created = task.task.created_at();
    task.task = TaskId::new(created, created.as_ms().into());
    (task.service_name, task.stack) = (service.to_owned(), Some("shop".to_owned()));
    task.kept_data.outlives_task = true;
    task
}

fn add_bind(task: &mut AssignedTask, source: &str, destination: &str) {
    Arc::make_mut(&mut task.template).container.mounts.push(Mount {
        destination: destination.to_owned(),
        read_only: true,
        kind: MountKind::Bind {
            source: source.to_owned(),
            propagation: String::new(),
            create: false,
            recursion: Default::default(),
        },
    });
}

fn storages(mounts: &[DataMount]) -> Vec<(&str, Storage)> {
    mounts
        .iter()
        .map(|mount| (mount.destination.as_str(), mount.storage))
        .collect()
}

fn volumes_of(service: &str) -> String {
    bed().docker(&["volume", "ls", "-q", "-f", &format!("name={service}_")])
}

fn exists(volume: &str) -> bool {
    bed().try_docker(&["volume", "inspect", volume]).is_ok()
}

fn container_of(status: &TaskStatus) -> String {
    status.container.as_ref().expect("a container").to_string()
}

#[test]
fn write_at_the_stop_reaches_the_next_task_and_outlives_the_service() {
    let mut node = TestNode::new(bed(), 1);
    let script = format!("trap 'echo rows > /data/dump; exit' TERM; touch /tmp/up; {IDLE}");
    let old = single("shop_db", &script);
    let container = node.run(&old);
    node.wait("the trap", || {
        bed().try_docker(&["exec", &container, "ls", "/tmp/up"]).is_ok()
    });
    let mut new = single("shop_db", "cat /data/from-image /data/dump");
    new.inherits = Some(old.task);
    node.assign(&[&old, &new]);
    node.wait_for_state(new.task, TaskState::Ready);

    node.assign(&[&with_desired(&old, DesiredState::Shutdown), &new]);
    let last = node.wait_for_terminal(old.task).mounts;
    assert_eq!(
        storages(&last),
        [("/cache", Storage::Untouched), ("/data", Storage::Written)]
    );
    let container = container_of(&node.wait_for_terminal(new.task));
    assert_eq!(block_on(bed().output(&container)), "image\nrows\n");

    node.crash();
    for task in [old.task, new.task] {
        node.handle().send(ManagerCommand::Remove(task));
    }
    let name = format!("shop_db_data_{}", &old.task.to_string()[17..]);
    node.wait("only the written volume", || volumes_of("shop_db") == name);
    let labels = bed().docker(&["volume", "inspect", "-f", "{{.Labels}}", &name]);
    assert!(labels.contains("com.docker.stack.namespace:shop"), "{labels}");
}

#[test]
fn task_that_fails_its_trial_reports_whether_it_has_changed_any_data() {
    let mut node = TestNode::new(bed(), 20);
    let uploads = bed().dir.join("uploads");
    for (script, is_unchanged) in [
        ("cat /uploads/deep/file /data/from-image; touch /tmp/own", true),
        ("touch -r /data/from-image /uploads/deep/file", false),
        ("rm /uploads/deep/file", false),
        ("echo 2 >> /data/from-image", false),
    ] {
        std::fs::create_dir_all(uploads.join("deep")).expect("a directory");
        std::fs::write(uploads.join("deep/file"), "1").expect("a file");
        let mut task = single("shop_trial", &format!("{script}; exit 1"));
        add_bind(&mut task, &uploads.display().to_string(), "/uploads");
        Arc::make_mut(&mut task.template).container.mounts[0].read_only = false;
        task.trial_ms = 60_000;
        node.assign(&[&task]);
        let status = node.wait_for_state(task.task, TaskState::Failed);
        assert_eq!(status.left_data_unchanged, is_unchanged, "{script}");
    }
}

#[test]
fn owners_and_mount_points_are_no_writes() {
    let mut node = TestNode::new(bed(), 2);
    let mut task = single(
        "shop_cache",
        "chown -R user1 /cache /data/from-image && chmod 700 /data",
    );
    add_bind(
        &mut task,
        &bed().dir.join("rootfs/etc").display().to_string(),
        "/data/deep/etc",
    );
    add_bind(&mut task, "/dev/null", "/null");
    node.assign(&[&task]);
    let status = node.wait_for_state(task.task, TaskState::Complete);
    let expected = [
        ("/cache", Storage::Untouched),
        ("/data", Storage::Untouched),
        ("/data/deep/etc", Storage::Local),
        ("/null", Storage::Special),
    ];
    assert_eq!(storages(&status.mounts), expected);

    bed().docker(&["rm", &container_of(&status)]);
    assert_eq!(volumes_of("shop_cache").lines().count(), 2);
    let foreign = bed().docker(&["volume", "create"]);
    block_on(shoal_agent::volumes::sweep(
        &*bed().engine,
        test_node_info().cluster,
    ));
    assert_eq!(volumes_of("shop_cache"), "");
    assert!(exists(&foreign));
}

#[test]
fn container_of_an_older_agent_keeps_only_its_written_volume() {
    let engine = &bed().engine;
    let task = single("shop_old", "chown -R user1 /data; cp -p /data/from-image /cache/");
    let container_plan = plan(&task, &Networks::new(), &test_node_info()).expect("plan");
    // Without an inspection before the start, the volumes have no baseline.
    let container = block_on(engine.create(&container_plan)).expect("created");
    bed().docker(&["start", "-a", &container]);
    let mounts = block_on(engine.inspect(&container))
        .expect("inspected")
        .expect("found")
        .mounts;
    assert_eq!(
        storages(&mounts),
        [("/cache", Storage::Written), ("/data", Storage::Untouched)]
    );
    block_on(engine.remove(&container)).expect("removed");
    assert!(exists(&mounts[0].source) && !exists(&mounts[1].source));

    let mut node = TestNode::new(bed(), 3);
    let mut next = single("shop_old", "cat /cache/from-image");
    next.kept_data.mounts = vec![mounts[0].clone()];
    node.assign(&[&next]);
    node.wait_for_state(next.task, TaskState::Complete);
}

#[test]
fn failed_create_leaves_no_volume() {
    let mut node = TestNode::new(bed(), 4);
    let mut task = single("shop_broken", "true");
    // The Engine creates the volumes in this order, and fails at the second.
    let volume = |destination: &str, kind| Mount {
        destination: destination.to_owned(),
        read_only: false,
        kind,
    };
    let mut broken = MountKind::volume("");
    if let MountKind::Volume { driver_options, .. } = &mut broken {
        driver_options.insert("no-such-option".to_owned(), "1".to_owned());
    }
    Arc::make_mut(&mut task.template).container.mounts =
        vec![volume("/first", MountKind::volume("")), volume("/second", broken)];
    node.assign(&[&task]);
    node.wait_for_state(task.task, TaskState::Rejected);
    assert_eq!(volumes_of("shop_broken"), "");
}
