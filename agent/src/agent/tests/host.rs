//! Tests of the event loop on a host with other containers, calls that hang, and images that disappear.

use std::sync::Arc;

use shoal_proto::object::task::{DesiredState, TaskState, TaskStatus};
use shoal_proto::spec::container::{Mount, MountKind, PullPolicy};

use super::{FIRST_CONTAINER, TestNode, with_volume};
use crate::engine::fake::{FakeCall, FakeCore};
use crate::engine::{EngineError, ForeignContainer, Health, ResolvedImage};
use crate::task::assignments::AssignedTask;
use crate::testing::{IMAGE, assigned, task_id};

impl TestNode {
    pub(super) fn status(&self, number: u64) -> TaskStatus {
        self.handle.state.borrow().records[&task_id(number)]
            .status
            .clone()
    }

    fn hang(&self, name: &str) {
        self.engine.with(|core| core.hung.insert(name.to_owned()));
    }
}

fn running(number: u64) -> AssignedTask {
    assigned(number, DesiredState::Running)
}

fn writer_of(source: &str) -> ForeignContainer {
    ForeignContainer {
        name: "other".to_owned(),
        writes: vec![source.to_owned()],
        ..ForeignContainer::default()
    }
}

fn with_bind(source: &str) -> AssignedTask {
    let mut task = running(1);
    Arc::make_mut(&mut task.template).container.mounts.push(Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind: MountKind::Bind {
            source: source.to_owned(),
            propagation: String::new(),
            create: false,
            recursion: Default::default(),
        },
    });
    task
}

#[tokio::test]
async fn task_waits_while_its_predecessor_outside_the_cluster_writes_to_its_data() {
    let swarm = ForeignContainer {
        is_task: true,
        ..writer_of("data")
    };
    let compose = ForeignContainer {
        project: Some("stack".to_owned()),
        ..writer_of("data")
    };
    let same_service = ForeignContainer {
        service: Some("stack_web".to_owned()),
        ..writer_of("/srv/db")
    };
    let mut first = with_volume(1);
    first.kept_data.is_first_use = true;
    let cases = [
        (writer_of("data"), first),
        (swarm, with_volume(1)),
        (compose, with_volume(1)),
        (same_service, with_bind("/srv/db/")),
    ];
    let checks = cases.map(async |(other, task)| {
        let mut node = TestNode::new();
        node.engine.with(|core| core.foreign.push(other));
        node.assign(vec![task]);
        node.until_message(1, "container other, which is not a task")
            .await;
        assert_eq!((node.status(1).state, node.count("start")), (TaskState::Ready, 0));
        node.engine.with(|core| core.foreign.clear());
        node.until_state(1, TaskState::Running).await;
        assert_eq!(node.status(1).message, "");
    });
    futures::future::join_all(checks).await;
}

#[tokio::test]
async fn new_or_stopped_service_waits_for_its_namesake_in_another_stack() {
    let mut node = TestNode::new();
    let live = with_volume(1);
    let in_preview = |number, name: &str| {
        let mut task = with_volume(number);
        (task.stack, task.service_name) = (Some("preview".to_owned()), format!("preview_{name}"));
        task.kept_data.yields_to_namesake = true;
        task
    };
    node.assign(vec![live, in_preview(2, "web"), in_preview(3, "backup")]);
    node.until_message(2, "waiting for data: service stack_web writes to it")
        .await;
    node.until_state(3, TaskState::Running).await;
    let mut stopped = with_volume(1);
    stopped.desired = DesiredState::Shutdown;
    node.assign(vec![stopped, in_preview(2, "web"), in_preview(3, "backup")]);
    node.until_state(2, TaskState::Running).await;
    let mut restarted = with_volume(4);
    restarted.kept_data.yields_to_namesake = true;
    node.assign(vec![restarted, in_preview(2, "web"), in_preview(3, "backup")]);
    node.until_message(4, "service preview_web writes to it").await;
    assert_eq!(node.status(2).state, TaskState::Running);
}

#[tokio::test]
async fn any_other_writer_only_warns_a_replacement() {
    let mut node = TestNode::new();
    let other = ForeignContainer {
        project: Some("backup".to_owned()),
        ..writer_of("data")
    };
    node.engine.with(|core| core.foreign.push(other));
    node.assign(vec![with_volume(1)]);
    node.until_state(1, TaskState::Running).await;
    node.until_message(1, "also mounts volume data read-write").await;
}

#[tokio::test]
async fn shared_socket_is_no_conflict() {
    let mut node = TestNode::new();
    let other = ForeignContainer {
        service: Some("stack_web".to_owned()),
        ..writer_of("/run/app.sock")
    };
    node.engine.with(|core| core.foreign.push(other));
    node.assign(vec![with_bind("/run/app.sock")]);
    node.until_state(1, TaskState::Running).await;
    assert_eq!(node.status(1).message, "");
}

#[tokio::test(start_paused = true)]
async fn hung_container_holds_up_only_its_successor() {
    let mut node = TestNode::new();
    node.assign(vec![running(1)]);
    node.until_state(1, TaskState::Running).await;
    node.assign(vec![running(1), running(2)]);
    node.until_state(2, TaskState::Running).await;
    node.hang(FIRST_CONTAINER);
    node.restart().await;

    node.engine.with(|core| core.exit("c0002", 1));
    let successor = AssignedTask {
        inherits: Some(task_id(1)),
        ..running(3)
    };
    node.assign(vec![
        assigned(1, DesiredState::Shutdown),
        running(2),
        successor,
        running(4),
    ]);
    node.until_state(2, TaskState::Failed).await;
    node.until_state(4, TaskState::Running).await;
    node.until_message(3, "waiting for task stack_web.1").await;
    node.until_message(1, "cannot inspect container stack_web.1")
        .await;
    let progress = node.handle.progress.borrow().clone();
    assert!(progress.engine_reachable);
    assert_eq!(progress.unreadable, [node.status(1).message]);

    node.engine.with(|core| core.hung.clear());
    node.until_state(1, TaskState::Shutdown).await;
    node.until_state(3, TaskState::Running).await;
    assert!(node.handle.progress.borrow().unreadable.is_empty());
}

#[tokio::test(start_paused = true)]
async fn hung_container_that_is_listed_as_exited_is_not_healthy() {
    let mut node = TestNode::new();
    node.assign(vec![running(1)]);
    node.until_state(1, TaskState::Running).await;
    node.hang(FIRST_CONTAINER);
    node.engine.with(|core| core.exit(FIRST_CONTAINER, 1));
    node.until_message(1, "the call hangs").await;
    node.until("the next list", |node| node.status(1).healthy == Some(false))
        .await;
}

#[tokio::test(start_paused = true)]
async fn hung_volume_holds_up_only_its_tasks() {
    let mut node = TestNode::new();
    node.hang("data");
    // More tasks than the executor has permits.
    node.assign((1..=50).map(with_volume).chain([running(51)]).collect());
    node.until_state(51, TaskState::Running).await;
    node.until_message(1, "waiting for volume driver local to create volume data")
        .await;
}

#[tokio::test(start_paused = true)]
async fn call_that_hangs_gives_up_its_permit() {
    let (permits, hold) = (tokio::sync::Semaphore::new(1), std::time::Duration::from_secs(1));
    let limited = crate::task::executor::limited;
    tokio::select! {
        biased;
        () = limited(&permits, hold, std::future::pending()) => unreachable!(),
        waited = tokio::time::timeout(hold * 2, permits.acquire()) => assert!(waited.is_ok()),
    }
}

#[tokio::test]
async fn health_checks_are_resumed_for_each_connection_to_the_engine() {
    let mut node = TestNode::new();
    node.assign(vec![running(1), running(2)]);
    node.until_state(1, TaskState::Running).await;
    node.until_state(2, TaskState::Running).await;
    node.engine
        .with(|core| core.set_health(FIRST_CONTAINER, Health::Healthy));
    node.restart().await;
    node.until("the check", |node| node.count("resume health check") == 1)
        .await;
}

#[tokio::test]
async fn present_digest_needs_no_pull() {
    let mut node = TestNode::new();
    let pinned = format!("web@sha256:{}", "0".repeat(64));
    node.engine.with(|core| *core = FakeCore::new(&[IMAGE, &pinned]));
    let always = |number, image: &str| {
        let mut task = running(number);
        let container = &mut Arc::make_mut(&mut task.template).container;
        (container.image, container.pull) = (image.to_owned(), PullPolicy::Always);
        task
    };
    // The registry has neither image.
    node.assign(vec![always(1, &pinned), always(2, IMAGE)]);
    node.until_state(1, TaskState::Running).await;
    node.until_state(2, TaskState::Rejected).await;
}

#[tokio::test]
async fn image_that_disappears_after_its_pull_is_pulled_again() {
    let mut node = TestNode::new();
    node.engine.with(|core| {
        *core = FakeCore::new(&[]);
        let resolved = ResolvedImage {
            digest: String::new(),
            platforms: Vec::new(),
        };
        core.publish(IMAGE, resolved);
        core.fail(
            FakeCall::Create,
            EngineError::NotFound(format!("No such image: {IMAGE}")),
        );
    });
    node.assign(vec![with_volume(1)]);
    node.until_state(1, TaskState::Running).await;
}

#[tokio::test]
async fn error_of_a_task_lacks_its_volume_options() {
    let mut node = TestNode::new();
    let mut task = with_volume(1);
    let mounts = &mut Arc::make_mut(&mut task.template).container.mounts;
    if let MountKind::Volume { driver_options, .. } = &mut mounts[0].kind {
        let options = [("type", "cifs"), ("o", "vers=3,pass=hunter2"), ("token", "t0ken")];
        *driver_options = options
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into();
    }
    let error = "cifs -o vers=3,pass=hunter2 --token t0ken: access denied".to_owned();
    node.engine
        .with(|core| core.fail(FakeCall::Start, EngineError::Rejected(error)));
    node.assign(vec![task]);
    node.until_state(1, TaskState::Failed).await;
    let status = node.status(1);
    assert_eq!(
        status.message,
        "cifs -o vers=3,pass=*** --token ***: access denied"
    );
    assert!(!format!("{status:?}").contains("hunter2"));
}
