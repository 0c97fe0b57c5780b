//! Executes the reconciler's actions against the Engine.
//!
//! Each action runs as a job in its own tokio task, and a Shoal task has at most one job at a time. The
//! executor holds no policy: it sends each job's outcome to the event loop, preceded by a fresh inspection of
//! the container, so that the loop never decides on stale state.
//!
//! A `ContainerPlan` is the Engine configuration of a task's container, networks and volumes. Preparing a
//! task carries it out in these steps:
//!
//! 1. Check that the volumes are the expected copies, that the host paths exist, and that published ports are free.
//! 2. Pull the images, or copy the task's own image from another node.
//! 3. Wait for WireGuard if a network is encrypted.
//! 4. Name the anonymous volumes that may outlive the task, and create the named volumes and the networks.
//! 5. Write the secret and config files, and open the Docker API socket.
//! 6. Create the container, then set the file owners that are given by name.
//!
//! Looking up an image costs the containerd image store almost as much as creating a container. A task without
//! mounts therefore skips step 2 at first, and starts again from there if the Engine lacks the image.
//!
//! An Engine call that hangs must not hold up others:
//!
//! | Call | What the agent does |
//! | --- | --- |
//! | Inspecting a container | After 5 seconds, the task's status and the node's health name the container. Its list entry stands in for it, so its successor and the users of its volumes still wait. |
//! | Creating, starting or removing a container | 24 of these run at once. A call stops counting after 15 seconds. |
//! | Creating a volume | It does not count towards that limit. After 5 seconds, the task's status names the driver. |
//! | Listing volumes | Each driver is listed separately. A plugin that takes more than 4 seconds is named and left out. |
//!
//! systemd's watchdog restarts a daemon whose runtime, or the agent's event loop, has stalled for about a minute.

mod bridges;
mod files;
mod held_port;
mod images;
mod inspection;
mod memory;
mod probes;
mod refresh;
mod scans;
mod volume_check;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use shoal_proto::id::{ClusterId, TaskId, VersionId};
use shoal_proto::net::view::TrafficEncryption;
use shoal_proto::object::config::CONFIG_BYTES_MAX;
use shoal_proto::object::data::KeptData;
use shoal_proto::object::service::{HostPort, TaskTemplate};
use shoal_proto::spec::command::RUN_LABEL;
use shoal_proto::spec::container::DEFAULT_STOP_GRACE_MS;
use shoal_proto::spec::container::{Mount, PullPolicy};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::inspection::{InspectionQueue, PATIENCE};
pub use self::probes::ContainerProbes;
pub use self::scans::VolumeScans;
pub(super) use self::volume_check::VolumeCheck;
use crate::engine::{
    ContainerPlan, Engine, EngineError, EngineResult, ForeignContainer, LOCAL_DRIVER, ObservedContainer,
    Refusal,
};
use crate::log_archive::{LogArchive, UnsavedLog};
use crate::network::dns::{RESOLV_CONF, container_resolvers};
use crate::network::reconciler::desired::encrypted_mtu;
use crate::network::{NetworkReconciler, port_owner};
use crate::secrets::SecretFiles;
use crate::task::assignments::AssignedTask;
use crate::task::hook;
use crate::task::plan::{NodeInfo, plan};
use crate::task::reconcile::LocalState;
use crate::task::{JobOutcome, TaskAction, TrialFinding};

/// Maximum number of jobs that concurrently create, start or remove containers, and separately of background
/// inspections. Pulls, hooks and stops are exempt, because they can take arbitrarily long.
const JOBS_MAX: usize = 24;
/// The time after which a job stops counting towards `JOBS_MAX`, so that jobs that hang cannot starve the others.
const PERMIT_HOLD: Duration = Duration::from_secs(15);

/// A source for the contents of secrets and configs, and for images that other nodes have.
#[async_trait]
pub trait ContentSource: Send + Sync + 'static {
    /// Fetches the content of one version.
    async fn fetch(&self, version: VersionId) -> Result<Vec<u8>, ContentError>;

    /// Has a task's image copied to this node.
    async fn copy_image(&self, _task: TaskId) -> Result<(), ImageCopyError> {
        Err(ImageCopyError::Unsupported)
    }
}

/// The reason why the content of a secret or config is unavailable at the moment.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    #[error("no manager is reachable")]
    NoManager,
    #[error("{}", .0.message())]
    Request(#[from] tonic::Status),
    #[error("version {0} is larger than {CONFIG_BYTES_MAX} bytes")]
    TooLarge(VersionId),
}

/// The reason why an image was not copied from another node.
#[derive(Debug)]
pub enum ImageCopyError {
    /// This source has no other nodes.
    Unsupported,
    /// No node provided the image.
    Failed(String),
    /// No manager gave a result.
    Interrupted(String),
}

/// Serves the Docker API to the tasks that may use it.
pub trait TaskSockets: Send + Sync + 'static {
    /// Opens the task's socket if it gets one, and changes `mounts` to put that in the container.
    fn attach(&self, task: TaskId, template: &TaskTemplate, mounts: &mut Vec<Mount>) -> io::Result<()>;
}

/// The outcome of a job. `Err` lets a step end the job early with `?`.
type JobResult = Result<JobOutcome, JobOutcome>;

/// An event that the executor sends to the event loop.
#[derive(Debug)]
pub enum ExecutorEvent {
    /// The result of inspecting a container.
    Inspected {
        /// The container id.
        container: String,
        /// The task that the container belongs to.
        task: TaskId,
        /// The container's state, or `None` if it no longer exists.
        observed: Option<Box<ObservedContainer>>,
        /// The Engine's instance id, fetched after the inspection. Set only if the container has exited or is
        /// gone.
        instance: Option<String>,
    },
    /// The outcome or progress of a job.
    Outcome(TaskId, JobOutcome),
    /// The Engine responds but cannot inspect this container. The loop makes no decision on the task until an
    /// inspection succeeds.
    InspectFailed {
        /// The container id.
        container: String,
        /// The task that the container belongs to.
        task: TaskId,
        /// The Engine's error, or a note that the call hangs.
        cause: String,
    },
    /// An extra check of the task has passed.
    CheckPassed(TaskId),
    /// The task's volumes were scanned after that pass.
    Serving(TaskId),
    /// The volumes to which a task had written when its container disappeared.
    FinalScan(TaskId, Vec<String>),
    /// The result of a probe of a task's trial.
    Trial(TaskId, TrialFinding),
    /// The running containers outside the cluster.
    Foreign(EngineResult<Vec<ForeignContainer>>),
    /// The Engine did not respond.
    EngineUnreachable(String),
}

/// Runs actions as background jobs. Cheap to clone.
#[derive(Clone)]
pub struct Executor {
    engine: Arc<dyn Engine>,
    network_reconciler: NetworkReconciler,
    files: SecretFiles,
    docker_sockets: Option<Arc<dyn TaskSockets>>,
    content: Arc<dyn ContentSource>,
    events: mpsc::UnboundedSender<ExecutorEvent>,
    /// Limits the concurrent jobs to `JOBS_MAX`.
    permits: Arc<Semaphore>,
    /// Limits the background inspections, which must not wait for jobs.
    inspection_permits: Arc<Semaphore>,
    probe_permits: Arc<Semaphore>,
    inspections: Arc<Mutex<InspectionQueue>>,
    /// The latest job of each task, so that it can be cancelled.
    running: Arc<Mutex<BTreeMap<TaskId, JoinHandle<()>>>>,
}

impl Executor {
    /// Creates an executor and the receiver of its events.
    pub fn new(
        engine: Arc<dyn Engine>,
        network_reconciler: NetworkReconciler,
        files: SecretFiles,
        docker_sockets: Option<Arc<dyn TaskSockets>>,
        content: Arc<dyn ContentSource>,
    ) -> (Self, mpsc::UnboundedReceiver<ExecutorEvent>) {
        let (events, receiver) = mpsc::unbounded_channel();
        let executor = Self {
            engine,
            network_reconciler,
            files,
            docker_sockets,
            content,
            events,
            permits: Arc::new(Semaphore::new(JOBS_MAX)),
            inspection_permits: Arc::new(Semaphore::new(JOBS_MAX)),
            probe_permits: Arc::new(Semaphore::new(probes::PROBES_MAX)),
            inspections: Arc::default(),
            running: Arc::default(),
        };
        (executor, receiver)
    }

    /// Starts a job for the action and returns without waiting for it.
    pub fn execute(&self, action: TaskAction, local: &LocalState, node_info: &NodeInfo, logs: &LogArchive) {
        let this = self.clone();
        let task = action.task();
        let record = local.records.get(&task);
        let template = record
            .and_then(|record| record.template.clone())
            .unwrap_or_default();
        let view = local.assignments.view.clone();
        match action {
            TaskAction::Prepare(_) => match local.assignments.tasks.get(&task) {
                Some(assigned) => {
                    let plan = container_plan(assigned, local, node_info);
                    let assigned = Arc::clone(assigned);
                    let cluster = node_info.cluster;
                    let volumes = VolumeCheck::new(&assigned, local, node_info);
                    self.spawn(task, async move {
                        volumes.run(&*this.engine).await?;
                        this.prepare(&assigned, plan?, &volumes, cluster).await
                    });
                }
                None => self.send(ExecutorEvent::Outcome(task, JobOutcome::Done)),
            },
            TaskAction::Cancel(_) => self.cancel(task),
            TaskAction::Start(_, container) => {
                let assigned = local.assignments.tasks.get(&task);
                let volumes = assigned.map(|assigned| VolumeCheck::new(assigned, local, node_info));
                self.spawn(task, async move {
                    // Until the container held its volumes, they could be deleted and created again.
                    if let Some(volumes) = volumes
                        && let Err(deferred) = volumes.run_before_start(&*this.engine).await
                    {
                        // The container would block a restore. The next attempt repeats a failed removal.
                        let removed = this.engine.remove(&container).await;
                        removed.unwrap_or_else(
                            |error| tracing::warn!(%task, %error, "cannot remove a deferred container"),
                        );
                        this.inspect_now(container, task).await;
                        return Err(deferred);
                    }
                    this.start(task, container, &template).await
                });
            }
            TaskAction::PostStart(_, container) => self.spawn(task, async move {
                let hooks = &template.container.hooks.post_start;
                let done = hook::post_start(&this.engine, &container, hooks).await;
                this.finish_job(task, container, done).await
            }),
            TaskAction::Stop(_, container) => self.spawn(task, async move {
                this.network_reconciler
                    .drain(task, &template.host_ports, view)
                    .await;
                let hooks = &template.container.hooks.pre_stop;
                let grace_ms = stop_grace_ms(&template);
                let remaining_ms = hook::pre_stop(&this.engine, &container, hooks, grace_ms).await;
                let stopped = this.engine.stop(&container, remaining_ms).await;
                this.finish_job(task, container, stopped).await
            }),
            TaskAction::Remove(_, container) => {
                // `shoal run` deletes its service, so no request could reach the saved log.
                let is_run = template.container.labels.contains_key(RUN_LABEL);
                let observed = local.containers.get(&container).filter(|_| !is_run);
                let log = observed.and_then(|observed| logs.prepare(observed));
                self.spawn(task, this.remove(task, container, local.retention(task), log))
            }
        }
    }

    async fn remove(
        self,
        task: TaskId,
        container: String,
        kept: KeptData,
        log: Option<UnsavedLog>,
    ) -> JobResult {
        if let Some(log) = log {
            log.start_copy(&*self.engine).await;
        }
        let removal = self.engine.remove_keeping(&container, &kept);
        let removed = limited(&self.permits, PERMIT_HOLD, removal).await;
        self.finish_job(task, container, removed).await
    }

    /// Lists the containers outside the cluster in the background, and sends the result to the loop.
    pub fn list_foreign(&self, cluster: ClusterId) {
        let this = self.clone();
        tokio::spawn(async move {
            let list = this.engine.foreign_containers(cluster).await;
            this.send(ExecutorEvent::Foreign(list));
        });
    }

    fn send(&self, event: ExecutorEvent) {
        // The receiver is dropped only when the agent stops.
        self.events.send(event).ok();
    }

    /// Runs a job in the background and sends its outcome to the loop.
    fn spawn(&self, task: TaskId, job: impl Future<Output = JobResult> + Send + 'static) {
        let events = self.events.clone();
        // The future of a preparation is large, and spawning copies it several times.
        let job = Box::pin(job);
        let handle = tokio::spawn(async move {
            let (Ok(outcome) | Err(outcome)) = job.await;
            events.send(ExecutorEvent::Outcome(task, outcome)).ok();
        });
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|_, handle| !handle.is_finished());
        running.insert(task, handle);
    }

    /// Aborts the task's job if it is still running, and then reports it as cancelled.
    fn cancel(&self, task: TaskId) {
        let job = self
            .running
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&task);
        if let Some(job) = job.filter(|job| !job.is_finished()) {
            job.abort();
            let this = self.clone();
            tokio::spawn(async move {
                // Wait until the job is no longer running, whether it was aborted or finished first.
                job.await.ok();
                this.send(ExecutorEvent::Outcome(task, JobOutcome::Cancelled));
            });
        }
    }

    /// Runs the preparation steps that the module documentation lists.
    async fn prepare(
        &self,
        assigned: &AssignedTask,
        mut plan: Box<ContainerPlan>,
        volumes: &VolumeCheck,
        cluster: ClusterId,
    ) -> JobResult {
        // Reject the task if another process holds one of its service's published ports.
        if let Some(problem) = self.network_reconciler.port_problem(assigned.service).await
            && !held_port::task_holds_port(&*self.engine, cluster, problem.protocol, problem.port).await
        {
            return Err(EngineError::Rejected(problem.message).into());
        }
        let _holds = self.hold_images(&plan).await;
        if !self.use_pinned_image(assigned, &mut plan).await? {
            self.refresh_image(assigned, &plan).await;
        }
        // Mounts can create volumes and host directories, which a failed pull must not leave behind.
        if plan.spec.pull != PullPolicy::Always && plan.spec.mounts.is_empty() {
            match self.create_container(assigned, plan.clone(), volumes).await {
                Err(JobOutcome::Failed(EngineError::NotFound(_))) => {}
                result => return result,
            }
        }
        self.pull_images(assigned, &plan).await?;
        match self.create_container(assigned, plan.clone(), volumes).await {
            // The holds do not stop `docker image prune`, or a deletion that the previous agent process began.
            Err(JobOutcome::Failed(error)) if error.is(Refusal::ImageMissing) => {}
            result => return result,
        }
        self.pull_images(assigned, &plan).await?;
        self.create_container(assigned, plan, volumes).await
    }

    /// Runs the preparation steps that follow the pull. They are idempotent.
    async fn create_container(
        &self,
        assigned: &AssignedTask,
        mut plan: Box<ContainerPlan>,
        volumes: &VolumeCheck,
    ) -> JobResult {
        let mut networks = plan.networks.iter();
        if networks.any(|network| network.encryption == TrafficEncryption::Encrypted)
            && !self.network_reconciler.wait_for_encryption().await
        {
            let message = "waiting for network encryption to be ready on this node";
            return Err(JobOutcome::Deferred(message.to_owned()));
        }
        volumes.settle_mounts(&*self.engine, &mut plan).await?;
        self.ensure_volumes(assigned.task, &plan).await?;
        let creation = self.create_with_files(assigned, &mut plan);
        let container = limited(&self.permits, PERMIT_HOLD, creation).await?;
        self.inspect_now(container.clone(), assigned.task).await;
        Ok(JobOutcome::Prepared(container))
    }

    /// Creates the task's volumes, and names one whose driver hangs. Takes no permit, because a plugin can hang for
    /// all of its tasks at once.
    async fn ensure_volumes(&self, task: TaskId, plan: &ContainerPlan) -> Result<(), JobOutcome> {
        for volume in &plan.volumes {
            let driver = if volume.driver.is_empty() {
                LOCAL_DRIVER
            } else {
                &volume.driver
            };
            let waiting = || {
                format!(
                    "waiting for volume driver {driver} to create volume {}",
                    volume.name
                )
            };
            let mut creation = self.engine.ensure_volume(volume);
            let Ok(result) = timeout(PATIENCE, &mut creation).await else {
                self.send(ExecutorEvent::Outcome(task, JobOutcome::Progress(waiting())));
                match creation.await {
                    Err(error) if error.is_unreachable() => return Err(JobOutcome::Deferred(waiting())),
                    result => result?,
                }
                continue;
            };
            result?;
        }
        Ok(())
    }

    /// Creates the networks, the files and the container. Returns the container's id.
    async fn create_with_files(
        &self,
        assigned: &AssignedTask,
        plan: &mut ContainerPlan,
    ) -> Result<String, JobOutcome> {
        self.ensure_networks(plan).await?;
        self.write_files(assigned, plan).await?;
        if let Some(sockets) = &self.docker_sockets {
            let attached = sockets.attach(assigned.task, &assigned.template, &mut plan.spec.mounts);
            attached.map_err(|error| {
                EngineError::Rejected(format!("cannot open the Docker API socket: {error}"))
            })?;
        }
        let container = self.engine.create(plan).await?;
        self.chown_named_owners(assigned, plan, &container).await?;
        Ok(container)
    }

    /// Sets the MTU of the task's networks, creates them, and points the container's DNS at the agent.
    async fn ensure_networks(&self, plan: &mut ContainerPlan) -> Result<(), EngineError> {
        if plan.networks.is_empty() {
            return Ok(());
        }
        let bridges = plan
            .networks
            .iter()
            .map(|network| network.bridge.clone())
            .collect();
        if let Some(conflict) = self.network_reconciler.network_conflict(&bridges).await {
            return Err(EngineError::Rejected(conflict));
        }
        let max_mtu = self.network_reconciler.mtu().await;
        for network in &mut plan.networks {
            let max_mtu = match network.encryption {
                TrafficEncryption::Plaintext => max_mtu,
                TrafficEncryption::Encrypted => max_mtu.map(encrypted_mtu),
            };
            if let (Some(requested), Some(max_mtu)) = (network.mtu, max_mtu)
                && requested > max_mtu
            {
                return Err(EngineError::Rejected(format!(
                    "network {} has an MTU of {requested}, above the maximum of {max_mtu} for the tunnel \
                 between nodes",
                    network.name
                )));
            }
            network.mtu = network.mtu.or(max_mtu);
        }
        plan.disable_ipv6_below_min_mtu();
        for network in &plan.networks {
            let has_bridge = || self.network_reconciler.has_bridge(&network.bridge);
            bridges::ensure(self.engine.as_ref(), network, has_bridge).await?;
        }
        self.network_reconciler.wait_for_bridges(&bridges).await;
        if let Some(gateway) = plan.gateway {
            let servers = &mut plan.spec.dns.nameservers;
            *servers = container_resolvers(gateway, servers, RESOLV_CONF.as_ref());
        }
        Ok(())
    }

    /// Starts the container. Rewords an error that a low memory limit or a port conflict has caused.
    async fn start(&self, task: TaskId, container: String, template: &TaskTemplate) -> JobResult {
        let started = limited(&self.permits, PERMIT_HOLD, self.engine.start(&container)).await;
        let started = match started {
            Err(error)
                if error.is(Refusal::NetworkMissing) && self.engine.remove(&container).await.is_ok() =>
            {
                // The container refers to the deleted network by its id, so the task must be prepared again.
                self.inspect_now(container, task).await;
                return Err(JobOutcome::Deferred(error.to_string()));
            }
            Err(error) if error.is(Refusal::PortTaken) => {
                let explained = self
                    .explain_port_conflict(&error.to_string(), &template.host_ports)
                    .await;
                Err(explained.map_or(error, EngineError::Rejected))
            }
            Err(EngineError::Rejected(message)) => {
                let explained = memory::explain_start(&message, template.resources.limits.memory_bytes);
                Err(EngineError::Rejected(explained.unwrap_or(message)))
            }
            other => other,
        };
        self.finish_job(task, container, started).await
    }

    /// Returns a message that names the container or process that holds the port of a conflict.
    async fn explain_port_conflict(&self, message: &str, ports: &[HostPort]) -> Option<String> {
        // The conflicting port is the first published port whose number appears in the message.
        let numbers = message.split(|c: char| !c.is_ascii_digit());
        let numbers: Vec<u16> = numbers.filter_map(|number| number.parse().ok()).collect();
        let mut published = ports.iter().filter(|port| port.published_port != 0);
        let port = published.find(|port| numbers.contains(&port.published_port))?;
        let (protocol, number) = (port.protocol, port.published_port);
        let holder = match self.engine.port_publisher(protocol, number).await {
            Ok(Some(name)) => format!("container {name}"),
            _ => port_owner(protocol, number),
        };
        Some(format!(
            "port {number}/{protocol} of this node is taken by {holder}"
        ))
    }

    /// Inspects the container before the job's outcome is reported. In the other order, the loop could decide
    /// on a stale inspection.
    async fn finish_job(&self, task: TaskId, container: String, result: EngineResult<()>) -> JobResult {
        self.inspect_now(container, task).await;
        result?;
        Ok(JobOutcome::Done)
    }
}

/// Runs `call` with one of `permits`, and returns the permit early if the call takes longer than `hold`.
pub(crate) async fn limited<T>(permits: &Semaphore, hold: Duration, call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    let permit = permits.acquire().await;
    let in_time = timeout(hold, &mut call).await;
    drop(permit);
    match in_time {
        Ok(result) => result,
        Err(_) => call.await,
    }
}

/// Builds a task's container plan, with the devices of its generic resources. The plan is boxed because
/// a job's future would otherwise reserve space for several copies.
fn container_plan(
    assigned: &AssignedTask,
    local: &LocalState,
    node_info: &NodeInfo,
) -> EngineResult<Box<ContainerPlan>> {
    let planned = plan(assigned, &local.assignments.networks, node_info);
    let planned = planned.map_err(|error| EngineError::Rejected(error.to_string()))?;
    let complete = node_info.resource_sources.attach(assigned, planned);
    complete
        .map(Box::new)
        .map_err(|error| EngineError::Rejected(error.to_string()))
}

/// Returns the time that a task has for its `pre_stop` hooks and its exit before it is killed.
fn stop_grace_ms(template: &TaskTemplate) -> u64 {
    template.container.stop_grace_ms.unwrap_or(DEFAULT_STOP_GRACE_MS)
}

/// Returns the longest stop grace period of the node's tasks, and at least the default.
pub(crate) fn longest_stop_grace_ms(local: &LocalState) -> u64 {
    let records = local.records.values();
    let templates = records.filter_map(|record| record.template.as_deref());
    templates.map(stop_grace_ms).fold(DEFAULT_STOP_GRACE_MS, u64::max)
}
