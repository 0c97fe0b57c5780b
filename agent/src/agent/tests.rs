//! Tests of the agent's event loop against the fake Engine and the fake kernel. The test plays the manager:
//! it sends assignments and reads the status reports.
//!
//! Tasks are referred to by number. `assigned(n, desired)` is task `n`, replica `n` of the service
//! `stack_web`, and `update(index, tasks)` is a complete assignment set at a Raft index. A task that a
//! complete set omits is *unassigned*: its container keeps running until the manager removes it explicitly.

mod data;
mod host;
mod logs;
mod start;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use shoal_proto::digest::Digest;
use shoal_proto::id::VersionId;
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::spec::container::{FileTarget, Mount, MountKind, SecretUse};
use shoal_proto::spec::hook::Hook;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{Agent, AgentDeps, AgentHandle, ManagerCommand};
use crate::engine::fake::{FakeCore, FakeEngine};
use crate::engine::{Engine as _, LOCAL_DRIVER, ResolvedImage};
use crate::network::kernel::fake::FakeKernel;
use crate::reporter::{EngineStatus, Report};
use crate::secrets::SecretFiles;
use crate::task::assignments::{AssignedTask, UpdateKind};
use crate::task::executor::{ContentError, ContentSource};
use crate::task::store::StateStore;
use crate::testing::{IMAGE, assigned, at, task_id, test_node_info, update};

/// The id that the fake Engine gives to the first container.
const FIRST_CONTAINER: &str = "c0001";

struct FakeContentSource(BTreeMap<VersionId, Vec<u8>>);

#[async_trait]
impl ContentSource for FakeContentSource {
    async fn fetch(&self, version: VersionId) -> Result<Vec<u8>, ContentError> {
        self.0.get(&version).cloned().ok_or(ContentError::NoManager)
    }
}

/// A running event loop, with the test in the role of the manager.
struct TestNode {
    dir: tempfile::TempDir,
    engine: FakeEngine,
    handle: AgentHandle,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
    /// The last reported state of each task, by task number.
    states: BTreeMap<u64, TaskState>,
    /// The Raft index of the last assignment set.
    index: u64,
}

/// Returns the version and content of the only secret that can be fetched. The content is not a valid
/// template.
fn secret() -> (VersionId, Vec<u8>) {
    (VersionId::new(at(5), 5), b"s3cret {{.Nope}}".to_vec())
}

fn mount_data_volume(task: &mut AssignedTask) {
    Arc::make_mut(&mut task.template).container.mounts.push(Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind: MountKind::volume("data"),
    });
}

/// Spawns an event loop. Returns its handle, its stop signal and its tokio task.
fn start(dir: &tempfile::TempDir, engine: &FakeEngine) -> (AgentHandle, watch::Sender<bool>, JoinHandle<()>) {
    let deps = AgentDeps {
        docker_sockets: None,
        engine: Arc::new(engine.clone()),
        kernel: Arc::new(FakeKernel::default()),
        content: Arc::new(FakeContentSource(BTreeMap::from([secret()]))),
        files: SecretFiles::new(dir.path().join("secrets"), dir.path().join("configs")),
        store: StateStore::new(dir.path()),
        node_info: test_node_info(),
    };
    let saved = deps.store.load().expect("state");
    let (agent, handle) = Agent::new(deps, saved);
    let (stop, stopped) = watch::channel(false);
    (handle, stop, tokio::spawn(agent.run(stopped)))
}

impl TestNode {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let engine = FakeEngine::new(FakeCore::new(&[IMAGE]));
        let (handle, stop, task) = start(&dir, &engine);
        Self {
            dir,
            engine,
            handle,
            stop,
            task,
            states: BTreeMap::new(),
            index: 0,
        }
    }

    /// Sends `tasks` as the next complete assignment set.
    fn assign(&mut self, tasks: Vec<AssignedTask>) {
        self.index += 1;
        self.handle
            .send(ManagerCommand::Update(Box::new(update(self.index, tasks))));
    }

    /// Moves the queued task reports into `states`.
    fn take_reports(&mut self) {
        while let Some(report) = self.handle.outbox.reporter().take_next() {
            let Report::Tasks(batch) = report else { continue };
            for (task, status) in batch {
                let number = (1..100).find(|n| task_id(*n) == task);
                let number = number.expect("the task id belongs to this test");
                self.states.insert(number, status.state);
            }
        }
    }

    /// Collects reports until `condition` is true. Panics after ten seconds.
    async fn until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        let waited = tokio::time::timeout(Duration::from_secs(10), async {
            loop {
                self.take_reports();
                if condition(self) {
                    return;
                }
                tokio::time::timeout(Duration::from_millis(50), self.handle.outbox.notify.notified())
                    .await
                    .ok();
            }
        });
        assert!(
            waited.await.is_ok(),
            "timed out waiting for {description}; {:?}",
            self.states
        );
    }

    async fn until_state(&mut self, n: u64, state: TaskState) {
        self.until(&format!("task {n} {state}"), |node| {
            node.states.get(&n) == Some(&state)
        })
        .await;
    }

    /// Restarts the agent and leaves its containers running.
    async fn restart(&mut self) {
        self.stop.send_replace(true);
        (&mut self.task).await.expect("ended");
        self.states.clear();
        (self.handle, self.stop, self.task) = start(&self.dir, &self.engine);
    }

    /// Counts the Engine calls that start with `call`.
    fn count(&self, call: &str) -> usize {
        self.engine.with(|core| {
            core.calls
                .iter()
                .filter(|recorded| recorded.starts_with(call))
                .count()
        })
    }
}

#[tokio::test]
async fn task_survives_an_agent_restart_and_stops_on_request() {
    let mut node = TestNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.until_state(1, TaskState::Running).await;
    node.restart().await;
    node.until_state(1, TaskState::Running).await;
    assert_eq!(
        (node.count("create"), node.count("start"), node.count("stop")),
        (1, 1, 0)
    );
    node.assign(vec![assigned(1, DesiredState::Shutdown)]);
    node.until_state(1, TaskState::Shutdown).await;
    assert_eq!(node.count("stop"), 1);
}

#[tokio::test]
async fn looks_up_and_pulls_an_image_only_if_it_is_missing() {
    let mut node = TestNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.until_state(1, TaskState::Running).await;
    assert_eq!((node.count("inspect image"), node.count("pull")), (0, 0));

    let resolved = ResolvedImage {
        digest: String::new(),
        platforms: Vec::new(),
    };
    node.engine.with(|core| core.publish("remote:1", resolved));
    let mut task = assigned(2, DesiredState::Running);
    Arc::make_mut(&mut task.template).container.image = "remote:1".to_owned();
    node.assign(vec![task]);
    node.until_state(2, TaskState::Running).await;
    assert_eq!((node.count("pull"), node.count("create")), (1, 2));
}

#[tokio::test]
async fn failed_pull_leaves_no_volume() {
    let mut node = TestNode::new();
    let mut task = assigned(1, DesiredState::Running);
    Arc::make_mut(&mut task.template).container.image = "typo:1".to_owned();
    mount_data_volume(&mut task);
    node.assign(vec![task]);
    node.until_state(1, TaskState::Rejected).await;
    assert!(
        node.engine
            .volumes(test_node_info().cluster, LOCAL_DRIVER)
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn task_name_falls_back_to_the_id_when_unassigned() {
    let mut node = TestNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.until_state(1, TaskState::Running).await;
    assert_eq!(
        node.handle.task_name(task_id(1)),
        format!("stack_web.1.{}", task_id(1))
    );
    assert_eq!(node.handle.task_name(task_id(2)), task_id(2).to_string());
}

#[tokio::test]
async fn detects_an_exit_from_the_event_stream() {
    let mut node = TestNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.until_state(1, TaskState::Running).await;
    node.engine.with(|core| core.exit(FIRST_CONTAINER, 1));
    node.until_state(1, TaskState::Failed).await;
}

#[tokio::test]
async fn reports_an_unreachable_engine_without_failing_tasks() {
    let mut node = TestNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.until_state(1, TaskState::Running).await;
    node.engine.with(|core| core.set_unreachable(true));
    node.assign(vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ]);
    node.until("a report for task 2", |node| node.states.contains_key(&2))
        .await;
    assert!(node.states[&2] < TaskState::Ready);
    node.engine.with(|core| core.set_unreachable(false));
    node.until_state(2, TaskState::Running).await;
    assert_eq!(node.states[&1], TaskState::Running);
    // A new session starts with the status of both tasks, and the Engine's status follows.
    assert_eq!(node.handle.outbox.reporter().start_session().len(), 2);
    assert_eq!(
        node.handle.outbox.reporter().take_next(),
        Some(Report::Engine(EngineStatus::Responsive))
    );
}

/// Returns a file target owned by the current user, because only root can chown a file to another user.
fn task_with_secret(version: VersionId, bytes: &[u8]) -> AssignedTask {
    let file = FileTarget {
        path: String::new(),
        uid: rustix::process::getuid().as_raw().to_string(),
        gid: rustix::process::getgid().as_raw().to_string(),
        mode: 0o400,
    };
    let mut task = assigned(1, DesiredState::Running);
    Arc::make_mut(&mut task.template).container.secrets = vec![SecretUse {
        name: "key".to_owned(),
        secret: None,
        version: Some(version),
        file,
        variable: None,
    }];
    task.contents.insert(version, Digest::of(bytes));
    task
}

#[tokio::test]
async fn deletes_secret_files_when_the_task_stops() {
    let mut node = TestNode::new();
    let (version, bytes) = secret();
    let mut task = task_with_secret(version, &bytes);
    node.assign(vec![task.clone()]);
    node.until_state(1, TaskState::Running).await;
    let path = node.engine.with(|core| {
        core.plan_of(FIRST_CONTAINER).expect("made").files[0]
            .source
            .clone()
    });
    assert_eq!(std::fs::read(&path).expect("secret"), bytes);
    task.desired = DesiredState::Shutdown;
    node.assign(vec![task]);
    node.until("the secret file to be deleted", |_| {
        !std::path::Path::new(&path).exists()
    })
    .await;
}

#[tokio::test]
async fn rejects_a_task_with_an_invalid_secret_template() {
    let mut node = TestNode::new();
    let (version, bytes) = secret();
    let mut task = task_with_secret(version, &bytes);
    task.templates.insert(version);
    node.assign(vec![task]);
    node.until_state(1, TaskState::Rejected).await;
    assert_eq!(node.count("create"), 0);
}

#[tokio::test]
async fn task_waits_for_an_unavailable_secret() {
    let mut node = TestNode::new();
    // The content source does not have this version.
    node.assign(vec![task_with_secret(VersionId::new(at(6), 6), b"")]);
    node.until_state(1, TaskState::Preparing).await;
    assert_eq!(node.count("create"), 0);
}

#[tokio::test]
async fn remove_all_deletes_every_container() {
    let mut node = TestNode::new();
    node.assign(vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ]);
    node.until_state(1, TaskState::Running).await;
    node.until_state(2, TaskState::Running).await;
    node.handle.send(ManagerCommand::RemoveAll { forced: false });
    node.until("all containers to be removed", |node| {
        node.engine.with(|core| core.containers().is_empty())
    })
    .await;
}

/// Runs a task with a `pre_stop` hook and a grace period of 10 minutes, and removes it with `commands`. Returns
/// how often the hook ran, and the grace period of the stop.
async fn remove_slow_task(commands: Vec<ManagerCommand>) -> (usize, Option<u64>) {
    let mut node = TestNode::new();
    let mut task = assigned(1, DesiredState::Running);
    let container = &mut Arc::make_mut(&mut task.template).container;
    container.stop_grace_ms = Some(600_000);
    container.hooks.pre_stop.push(Hook {
        argv: vec!["exit".to_owned(), "0".to_owned()],
        ..Hook::default()
    });
    node.assign(vec![task]);
    node.until_state(1, TaskState::Running).await;
    for command in commands {
        node.handle.send(command);
    }
    node.until("the container to be removed", |node| node.count("remove") == 1)
        .await;
    (
        node.count("exec exit 0"),
        node.engine.with(|core| core.last_stop_grace_ms),
    )
}

async fn assert_graceful_removal(commands: Vec<ManagerCommand>) {
    let (hook_runs, grace_ms) = remove_slow_task(commands).await;
    assert_eq!(hook_runs, 1);
    // Nearly all of the task's 10 minutes remain after the hook.
    assert!(grace_ms > Some(500_000), "{grace_ms:?}");
}

#[tokio::test]
async fn forced_leave_skips_pre_stop_hooks_and_the_grace_period() {
    let (hook_runs, grace_ms) = remove_slow_task(vec![ManagerCommand::RemoveAll { forced: true }]).await;
    assert_eq!(hook_runs, 0);
    // The default grace period is 10 s.
    assert!(grace_ms.is_some_and(|ms| ms <= 10_000), "{grace_ms:?}");
}

#[tokio::test]
async fn leaving_runs_pre_stop_hooks_and_keeps_the_grace_period() {
    assert_graceful_removal(vec![ManagerCommand::RemoveAll { forced: false }]).await;
}

#[tokio::test]
async fn task_removal_runs_pre_stop_hooks_and_keeps_the_grace_period() {
    let mut removal = update(2, Vec::new());
    removal.kind = UpdateKind::Incremental;
    removal.removed = vec![task_id(1)];
    assert_graceful_removal(vec![ManagerCommand::Update(Box::new(removal))]).await;
}

#[tokio::test]
async fn unassigned_task_removal_runs_pre_stop_hooks_and_keeps_the_grace_period() {
    let unassign = ManagerCommand::Update(Box::new(update(2, Vec::new())));
    assert_graceful_removal(vec![unassign, ManagerCommand::Remove(task_id(1))]).await;
}

#[tokio::test]
async fn host_shutdown_without_a_manager_stops_tasks_and_persists_their_status() {
    let mut node = TestNode::new();
    node.assign(vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ]);
    node.until_state(1, TaskState::Running).await;
    node.until_state(2, TaskState::Running).await;
    let has_session = false;
    crate::daemon::shutdown::stop_tasks(&node.handle, has_session).await;
    assert_eq!(node.count("stop"), 2);
    node.restart().await;
    node.until_state(1, TaskState::Failed).await;
    // `Fault::None` means that the tasks did not cause their own end.
    let statuses = node.handle.outbox.reporter().start_session();
    let faults: Vec<_> = statuses.iter().map(|(_, status)| status.fault).collect();
    assert_eq!(faults, [shoal_proto::object::task::Fault::None; 2]);
}

#[tokio::test]
async fn incremental_update_removes_the_listed_tasks() {
    let mut node = TestNode::new();
    node.assign(vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ]);
    node.until_state(1, TaskState::Running).await;
    node.until_state(2, TaskState::Running).await;
    let mut removal = update(2, vec![]);
    removal.kind = UpdateKind::Incremental;
    removal.removed = vec![task_id(1)];
    node.handle.send(ManagerCommand::Update(Box::new(removal)));
    node.until("one container", |node| {
        node.engine.with(|core| core.containers().len()) == 1
    })
    .await;
    assert_eq!(node.count("stop"), 1);
}

/// Returns a task that mounts the volume `data`.
fn with_volume(number: u64) -> AssignedTask {
    let mut task = assigned(number, DesiredState::Running);
    mount_data_volume(&mut task);
    task
}

impl TestNode {
    /// Waits until the task's status message contains `text`.
    async fn until_message(&mut self, number: u64, text: &str) {
        let has_message = |node: &Self| {
            let statuses = node.handle.outbox.reporter().clone().start_session();
            statuses
                .iter()
                .any(|(task, status)| *task == task_id(number) && status.message.contains(text))
        };
        self.until(text, has_message).await;
    }
}

#[tokio::test]
async fn no_task_starts_on_a_volume_that_an_unassigned_container_holds() {
    let mut node = TestNode::new();
    node.assign(vec![with_volume(1)]);
    node.until_state(1, TaskState::Running).await;
    // Task 1 becomes unassigned, but its container keeps running with the volume.
    node.assign(vec![with_volume(2)]);
    node.until_message(2, "waiting for volume data").await;
    assert_eq!(node.count("start"), 1);
    node.handle.send(ManagerCommand::Remove(task_id(1)));
    node.until_state(2, TaskState::Running).await;
}

#[tokio::test]
async fn does_not_create_a_missing_required_volume() {
    let mut node = TestNode::new();
    let mut task = with_volume(1);
    // A required volume held data when the cluster was restored, so an empty one must not replace it.
    task.required_volumes = vec!["data".to_owned()];
    node.assign(vec![task]);
    node.until_message(1, "shoal volume restore data FILE").await;
    assert_eq!(node.count("create"), 0);
    node.assign(vec![with_volume(1)]);
    node.until_state(1, TaskState::Running).await;
}

#[tokio::test]
async fn checks_the_copy_of_a_volume_before_the_creation_and_before_the_start() {
    use shoal_proto::object::volume::{CopyIdentity, CopyRecord, CopyStage};

    let since = shoal_proto::time::Timestamp::from_ms(1);
    let id = shoal_proto::id::VolumeId::new(since, 1);
    let expecting = |stage, desired| {
        let copy = CopyRecord::new(
            CopyIdentity {
                lineage: id,
                data: id,
                since,
            },
            stage,
        );
        vec![AssignedTask {
            desired,
            expected_copies: [("data".to_owned(), copy.expected())].into(),
            ..with_volume(1)
        }]
    };
    let mut node = TestNode::new();
    node.assign(expecting(CopyStage::Marked, DesiredState::Ready));
    node.until_message(1, "volume data no longer exists").await;
    assert_eq!(node.count("create"), 0);
    node.assign(expecting(CopyStage::Empty, DesiredState::Ready));
    node.until_state(1, TaskState::Ready).await;
    node.assign(expecting(CopyStage::Marked, DesiredState::Running));
    node.until_message(1, "was deleted and created again").await;
    assert_eq!(node.count("start"), 0);
    node.assign(expecting(CopyStage::Chosen, DesiredState::Running));
    node.until_state(1, TaskState::Running).await;
}

#[tokio::test]
async fn rejects_an_undecodable_task_and_runs_the_others() {
    let mut node = TestNode::new();
    node.assign(vec![
        AssignedTask::undecodable(task_id(1), "unknown mount"),
        assigned(2, DesiredState::Running),
    ]);
    node.until_state(1, TaskState::Rejected).await;
    node.until_message(1, "unknown mount").await;
    node.until_state(2, TaskState::Running).await;
    assert_eq!(node.count("create"), 1);
}

#[tokio::test]
async fn reports_an_oom_kill_when_its_event_follows_the_exit() {
    let mut node = TestNode::new();
    let mut task = assigned(1, DesiredState::Running);
    Arc::make_mut(&mut task.template).resources.limits.memory_bytes = 16 << 20;
    node.assign(vec![task]);
    node.until_state(1, TaskState::Running).await;
    let container = node.engine.with(|core| core.containers().into_keys().next());
    let container = container.expect("the task has a container");

    // The fake Engine never sets the container's `oom_killed` flag.
    node.engine.with(|core| core.exit(&container, 137));
    tokio::time::sleep(Duration::from_millis(50)).await;
    node.engine.with(|core| core.emit_event(&container, "oom"));

    node.until_state(1, TaskState::Failed).await;
    let message = node.handle.state.borrow().records[&task_id(1)]
        .status
        .message
        .clone();
    assert_eq!(message, "killed: out of memory (its limit is 16 MiB)");
}
