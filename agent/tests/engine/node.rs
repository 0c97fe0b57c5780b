//! Test fixture that runs the full agent loop against a real Engine. It has no managers; the tests send the
//! assignments.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use shoal_agent::agent::{Agent, AgentDeps};
use shoal_agent::handle::{AgentHandle, ManagerCommand};
use shoal_agent::network::kernel::fake::FakeKernel;
use shoal_agent::secrets::SecretFiles;
use shoal_agent::task::assignments::{AssignedTask, AssignmentUpdate, AssignmentVersion};
use shoal_agent::task::executor::{ContentError, ContentSource};
use shoal_agent::task::store::StateStore;
use shoal_proto::id::{TaskId, VersionId};
use shoal_proto::object::network::Network;
use shoal_proto::object::task::{DesiredState, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::bed::{Bed, TIMEOUT, test_node_info};

struct FakeContents(BTreeMap<VersionId, Vec<u8>>);

#[async_trait]
impl ContentSource for FakeContents {
    async fn fetch(&self, version: VersionId) -> Result<Vec<u8>, ContentError> {
        self.0.get(&version).cloned().ok_or(ContentError::NoManager)
    }
}

/// Returns a content version id. Version 1 holds `s3cret`, and version 2 holds `conf=1`.
pub(crate) fn version(n: u128) -> VersionId {
    VersionId::new(Timestamp::from_ms(1), n)
}

/// A running agent. Each one has its own cluster id, so tests that share an Engine do not see each other's
/// containers.
pub(crate) struct TestNode<'a> {
    pub(crate) bed: &'a Bed,
    pub(crate) runtime: Option<Runtime>,
    pub(crate) dir: tempfile::TempDir,
    node_info: shoal_agent::task::plan::NodeInfo,
    handle: Option<AgentHandle>,
    stop: watch::Sender<bool>,
    /// The Raft index of the last assignment set.
    index: u64,
    /// The cluster networks that are sent with every assignment set.
    pub(crate) networks: Vec<Network>,
}

impl<'a> TestNode<'a> {
    /// Starts an agent. `cluster_number` must be unique among the tests that share the Engine.
    pub(crate) fn new(bed: &'a Bed, cluster_number: u128) -> Self {
        let mut node_info = test_node_info();
        node_info.cluster = shoal_proto::id::ClusterId::new(Timestamp::from_ms(9), cluster_number);
        let dir = tempfile::Builder::new()
            .prefix("agent")
            .tempdir_in(&bed.dir)
            .expect("directory");
        let mut node = Self {
            bed,
            runtime: None,
            dir,
            node_info,
            handle: None,
            stop: watch::Sender::new(false),
            index: 0,
            networks: Vec::new(),
        };
        node.start();
        node
    }

    pub(crate) fn start(&mut self) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime = runtime.expect("runtime");
        let contents = [
            (version(1), b"s3cret".to_vec()),
            (version(2), b"conf=1\n".to_vec()),
        ];
        let deps = AgentDeps {
            docker_sockets: None,
            kernel: Arc::new(FakeKernel::default()),
            engine: self.bed.engine.clone(),
            content: Arc::new(FakeContents(contents.into())),
            files: SecretFiles::new(self.dir.path().join("secrets"), self.dir.path().join("configs")),
            store: StateStore::new(self.dir.path()),
            node_info: self.node_info.clone(),
        };
        let saved = deps.store.load().expect("state");
        let (stop, stopped) = watch::channel(false);
        let guard = runtime.enter();
        let (agent, handle) = Agent::new(deps, saved);
        runtime.spawn(agent.run(stopped));
        drop(guard);
        (self.runtime, self.handle, self.stop) = (Some(runtime), Some(handle), stop);
    }

    /// Simulates an agent crash and restart.
    pub(crate) fn crash(&mut self) {
        self.kill();
        self.start();
    }

    /// Stops the agent abruptly and leaves its containers running.
    pub(crate) fn kill(&mut self) {
        drop(self.handle.take());
        let runtime = self.runtime.take().expect("running");
        runtime.shutdown_timeout(Duration::from_secs(5));
    }

    /// Assigns the task and waits until it is running. Returns its container id.
    pub(crate) fn run(&mut self, task: &AssignedTask) -> String {
        self.assign(&[task]);
        let running = self.wait_for_state(task.task, TaskState::Running);
        running.container.expect("a container").to_string()
    }

    pub(crate) fn handle(&self) -> &AgentHandle {
        self.handle.as_ref().expect("running")
    }

    /// Sends a complete assignment set with these tasks.
    pub(crate) fn assign(&mut self, tasks: &[&AssignedTask]) {
        self.index += 1;
        let mut update = AssignmentUpdate {
            cluster: Some(self.node_info.cluster),
            ..AssignmentUpdate::default()
        };
        update.index = AssignmentVersion {
            incarnation: 1,
            index: self.index,
        };
        update.networks = self.networks.clone();
        update.tasks = tasks.iter().map(|task| (*task).clone()).collect();
        self.handle().send(ManagerCommand::Update(Box::new(update)));
    }

    pub(crate) fn status(&self, task: TaskId) -> Option<TaskStatus> {
        // No session runs here, so starting one only takes a snapshot of all statuses.
        let all = self.handle().outbox.reporter().start_session();
        all.into_iter()
            .find(|(id, _)| *id == task)
            .map(|(_, status)| status)
    }

    pub(crate) fn wait_for_state(&self, task: TaskId, state: TaskState) -> TaskStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status(task);
            if let Some(status) = status.clone().filter(|status| status.state == state) {
                return status;
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for task state {state}: {status:?}"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub(crate) fn wait_for_terminal(&self, task: TaskId) -> TaskStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status(task);
            if let Some(status) = status.clone().filter(|status| status.state.is_terminal()) {
                return status;
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for a terminal state: {status:?}"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub(crate) fn wait(&self, description: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !condition() {
            assert!(Instant::now() < deadline, "timed out waiting for: {description}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns the container's PID and start time, which change if it restarts.
    pub(crate) fn pid(&self, container: &str) -> String {
        self.bed
            .docker(&["inspect", "-f", "{{.State.Pid}} {{.State.StartedAt}}", container])
    }
}

impl Drop for TestNode<'_> {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
    }
}

/// Returns a copy of the task with another desired state.
pub(crate) fn with_desired(task: &AssignedTask, desired: DesiredState) -> AssignedTask {
    let mut task = task.clone();
    task.desired = desired;
    task
}
