//! The agent's event loop, which runs for as long as the node is a member of one cluster.
//!
//! The loop owns the node's task state and does no socket I/O itself. Each iteration drains a batch of
//! inputs, runs one reconcile pass over the whole state, and hands the results to other tokio tasks:
//!
//! ```text
//! session   (manager commands)    --+                  +--> executor (container jobs)
//! watcher   (Engine events, lists) -+--> reconcile() --+--> network  (desired kernel state)
//! executor  (job results)         --+                  +--> outbox   (status reports)
//! timer, network status           --+                  +--> store    (state file)
//! ```
//!
//! After the Engine restarts or stops responding, the loop acts on no container until it has a new list. A task
//! whose container differs from the cache then also waits for its own inspection, but for no other.

mod saver;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_daemon::watchdog::LoopPulse;
use shoal_proto::id::TaskId;
use tokio::sync::{mpsc, watch};

use crate::channel::send_if_changed;
use crate::clock;
use crate::docker_socket::{DockerSockets, engine_socket, standalone_networks};
use crate::engine::watcher::{self, EngineObservation};
use crate::engine::{Engine, ListedContainer};
use crate::handle::{AgentHandle, AgentProgress, ManagerCommand, Outbox, ShutdownProgress};
use crate::ingress::{self, NodeIngress};
use crate::lease::LeaseKeeper;
use crate::log_archive::{self, LogArchive};
use crate::network::{Kernel, wireguard};
use crate::reporter::EngineStatus;
use crate::secrets::SecretFiles;
use crate::task::assignments::{ApplyResult, UpdateKind};
use crate::task::cache::CacheAge;
use crate::task::executor::{
    ContainerProbes, ContentSource, Executor, ExecutorEvent, VolumeScans, longest_stop_grace_ms,
};
use crate::task::network::{NodeNetwork, refresh_namespaces};
use crate::task::plan::NodeInfo;
use crate::task::reconcile::{
    LocalState, accepts_connections, apply_outcome, reconcile, tasks_needing_files,
};
use crate::task::shared_mounts::MountGuard;
use crate::task::store::{PersistedState, StateStore};
use crate::task::sweeper::Sweeper;
use crate::task::{NodeEnv, TaskJob};

/// Maximum interval between two reconcile passes.
const TICK_MS: u64 = 2_000;
/// Maximum interval between two reconcile passes while the node leaves its cluster.
const LEAVING_TICK_MS: u64 = 100;
/// Maximum number of queued inputs that are drained before a reconcile pass.
const BATCH_MAX: usize = 256;

/// The dependencies of the event loop.
pub struct AgentDeps {
    /// The Docker Engine client.
    pub engine: Arc<dyn Engine>,
    /// Access to the kernel's network configuration.
    pub kernel: Arc<dyn Kernel>,
    /// Fetches the contents of secrets and configs.
    pub content: Arc<dyn ContentSource>,
    /// The directories that hold secret and config files.
    pub files: SecretFiles,
    /// The Docker API sockets. If `None`, no task gets one.
    pub docker_sockets: Option<DockerSockets>,
    /// Persists the agent's state across restarts.
    pub store: StateStore,
    /// The node's identity and host properties.
    pub node_info: NodeInfo,
}

/// The event loop and the state that it owns.
pub struct Agent {
    deps: AgentDeps,
    /// The manager's assignments, each task's state machine, and the cache of the Engine's containers.
    local: LocalState,
    /// The epoch of the node's latest session with a manager.
    epoch: u64,
    /// Whether the node is removing its containers, networks and files in order to leave the cluster.
    leaving: bool,
    /// The Engine instance id from the last container list. `None` after a restart or outage of the Engine.
    instance: Option<String>,
    mount_guard: MountGuard,
    leases: LeaseKeeper,
    logs: LogArchive,
    network: NodeNetwork,
    ingress: NodeIngress,
    executor: Executor,
    probes: ContainerProbes,
    scans: VolumeScans,
    /// Deletes the networks and files that no task needs any more.
    sweeper: Sweeper,
    outbox: Arc<Outbox>,
    progress: watch::Sender<AgentProgress>,
    commands: mpsc::UnboundedReceiver<ManagerCommand>,
    executor_events: mpsc::UnboundedReceiver<ExecutorEvent>,
    /// Passes the state to the background task that writes it to disk.
    saver: watch::Sender<Arc<PersistedState>>,
}

/// An event that wakes the loop.
enum LoopInput {
    Command(ManagerCommand),
    Executor(ExecutorEvent),
    Watcher(EngineObservation),
    Tick,
}

impl Agent {
    /// Creates the loop and its handle from the persisted state.
    pub fn new(deps: AgentDeps, saved: PersistedState) -> (Self, AgentHandle) {
        let (commands_tx, commands) = mpsc::unbounded_channel();
        let network = NodeNetwork::start(
            Arc::clone(&deps.kernel),
            deps.store.sibling_path(wireguard::KEY_FILE),
            deps.node_info.ipv6,
        );
        if let Some(sockets) = &deps.docker_sockets {
            let engine = Arc::clone(&deps.engine);
            sockets.enable_bridges(engine, network.reconciler(), deps.node_info.clone());
        }
        let (executor, executor_events) = Executor::new(
            Arc::clone(&deps.engine),
            network.reconciler(),
            deps.files.clone(),
            deps.docker_sockets.clone().map(|sockets| Arc::new(sockets) as _),
            Arc::clone(&deps.content),
        );
        let outbox = Arc::new(Outbox::default());
        let (progress, progress_rx) = watch::channel(AgentProgress::default());
        let (applied_index_tx, applied_index) = watch::channel(0);
        let ingress = NodeIngress::start(
            deps.files.secrets_dir(),
            deps.store.sibling_path(ingress::SETTINGS_FILE),
            applied_index_tx,
        );
        let (leases, renewals) = LeaseKeeper::new(deps.files.secrets_dir().with_file_name("leases"));
        let logs = open_log_archive(&deps.store);
        let (saver, state) = watch::channel(Arc::new(saved.clone()));
        let handle = AgentHandle {
            commands: commands_tx,
            state,
            outbox: Arc::clone(&outbox),
            progress: progress_rx,
            applied_index,
            ingress: ingress.handle(),
            leases: renewals,
            logs: logs.clone(),
            probes: network.probes(),
            firewall: network.firewall(),
            wireguard: network.wireguard_status(),
        };
        let local = LocalState {
            assignments: saved.assignments,
            records: saved.records,
            ..LocalState::default()
        };
        let cluster = deps.node_info.cluster;
        let agent = Self {
            sweeper: Sweeper::new(Arc::clone(&deps.engine), deps.files.clone(), cluster),
            deps,
            local,
            epoch: saved.epoch,
            leaving: false,
            instance: None,
            mount_guard: MountGuard::default(),
            leases,
            logs,
            network,
            executor,
            probes: ContainerProbes::default(),
            scans: VolumeScans::default(),
            outbox,
            progress,
            ingress,
            commands,
            executor_events,
            saver,
        };
        (agent, handle)
    }

    /// Runs the loop until `stop` becomes true or its sender is dropped. Containers keep running afterwards.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let (watch_tx, mut watch_events) = mpsc::channel(watcher::OBSERVATIONS_MAX);
        let watcher = tokio::spawn(watcher::watch(
            Arc::clone(&self.deps.engine),
            self.deps.node_info.cluster,
            watch_tx,
        ));
        let saver = tokio::spawn(saver::run(self.deps.store.clone(), self.saver.subscribe()));
        let log_expiry = tokio::spawn(self.logs.clone().expire_forever());
        let mut next_pass_in = Duration::ZERO;
        let pulse = LoopPulse::start();
        loop {
            pulse.beat();
            let input = tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                Some(command) = self.commands.recv() => LoopInput::Command(command),
                Some(event) = self.executor_events.recv() => LoopInput::Executor(event),
                Some(watch_event) = watch_events.recv() => LoopInput::Watcher(watch_event),
                () = self.network.changed() => LoopInput::Tick,
                () = self.leases.changed() => LoopInput::Tick,
                Ok(()) = self.ingress.open_ports.changed() => LoopInput::Tick,
                () = tokio::time::sleep(next_pass_in) => LoopInput::Tick,
            };
            self.handle_input(input);
            // Tokio runs a woken task next. Yielding lets the other ready jobs report first, so that a burst
            // of events gets one pass over all tasks rather than one pass each.
            tokio::task::yield_now().await;
            for _ in 0..BATCH_MAX {
                let queued = self.commands.try_recv().map(LoopInput::Command);
                let queued = queued.or_else(|_| self.executor_events.try_recv().map(LoopInput::Executor));
                let Ok(queued) = queued.or_else(|_| watch_events.try_recv().map(LoopInput::Watcher)) else {
                    break;
                };
                self.handle_input(queued);
            }
            next_pass_in = self.run_pass();
        }
        drop(pulse);
        watcher.abort();
        log_expiry.abort();
        drop((self.probes, self.scans));
        drop(self.saver);
        // Wait until the final state is on disk.
        saver.await.ok();
    }

    fn handle_input(&mut self, input: LoopInput) {
        match input {
            LoopInput::Command(command) => self.handle_command(command),
            LoopInput::Executor(event) => self.handle_executor_event(event),
            LoopInput::Watcher(watch_event) => self.handle_watcher_event(watch_event),
            LoopInput::Tick => {}
        }
    }

    fn handle_command(&mut self, command: ManagerCommand) {
        let assignments = &mut self.local.assignments;
        match command {
            ManagerCommand::Update(update) => {
                let (kind, index) = (update.kind, update.index);
                self.outbox.reporter().repeat_for(update.newly_assigned());
                match assignments.apply(*update) {
                    ApplyResult::Applied => self.local.has_complete_set |= kind == UpdateKind::Complete,
                    rejection => {
                        tracing::warn!(?rejection, ?index, current = ?assignments.index, "assignment update rejected")
                    }
                }
            }
            ManagerCommand::Remove(task) => assignments.mark_removed(task),
            ManagerCommand::Keep(task) => assignments.mark_kept(task),
            ManagerCommand::Ingress(_) if self.leaving => {}
            ManagerCommand::Ingress(update) => self.ingress.set_update(*update),
            ManagerCommand::Session(epoch) => {
                self.epoch = epoch;
                self.deps.node_info.epoch = epoch;
            }
            ManagerCommand::RemoveAll { forced } => {
                // Without its template, a task stops with no `pre_stop` hooks and the default grace period.
                if forced {
                    self.local
                        .records
                        .values_mut()
                        .for_each(|record| record.template = None);
                }
                let with_container = self.local.containers.values().map(|seen| seen.task);
                let tasks: Vec<TaskId> = with_container.chain(assignments.tasks.keys().copied()).collect();
                for task in tasks {
                    assignments.mark_removed(task);
                }
                assignments.networks.clear();
                assignments.view = None;
                self.leaving = true;
                self.logs.close();
                self.ingress.stop();
                self.sweeper.skip_grace_period();
            }
            ManagerCommand::HostShutdown(phase) => {
                self.local.shutdown = Some(phase);
                self.ingress.announce_shutdown();
                self.outbox.reporter().record_engine(EngineStatus::HostShutdown);
            }
        }
    }

    fn handle_executor_event(&mut self, event: ExecutorEvent) {
        match event {
            ExecutorEvent::Inspected {
                container,
                task,
                observed: seen,
                instance,
            } => {
                if instance
                    .is_some_and(|instance| self.instance.as_ref().is_some_and(|known| *known != instance))
                {
                    // The Engine has restarted, so the other cached containers are stale. The end of the
                    // event stream triggers a new list.
                    self.instance = None;
                }
                self.local
                    .observe_container(&container, task, seen.map(|seen| *seen));
            }
            ExecutorEvent::InspectFailed {
                container,
                task,
                cause,
            } => self.local.observe_failure(&container, task, &cause),
            ExecutorEvent::CheckPassed(task) => self.executor.scan_after_pass(task, &self.local),
            ExecutorEvent::FinalScan(task, written) => self.local.observe_final_scan(task, &written),
            ExecutorEvent::Trial(task, finding) => self.local.observe_trial(task, finding),
            ExecutorEvent::Serving(task) => self.local.observe_check_pass(task, clock::now()),
            ExecutorEvent::Foreign(list) => self.mount_guard.record(list, clock::now()),
            ExecutorEvent::Outcome(task, result) => {
                apply_outcome(&mut self.local, task, result, clock::now())
            }
            ExecutorEvent::EngineUnreachable(error) => self.mark_engine_unreachable(error),
        }
    }

    fn handle_watcher_event(&mut self, watch_event: EngineObservation) {
        match watch_event {
            EngineObservation::Event(event) => {
                let mut job = None;
                if let Some(record) = self.local.records.get_mut(&event.task) {
                    record.has_oom_event |= event.action == "oom";
                    job = record.job;
                }
                // A job inspects its container when it finishes, so the events that it causes need no
                // inspection.
                if !matches!(
                    (job, event.action.as_str()),
                    (Some(_), "create" | "start") | (Some(TaskJob::Stop), "die")
                ) {
                    self.executor.inspect(event.container, event.task);
                }
            }
            EngineObservation::Unresponsive(error) => self.mark_engine_unreachable(error),
            EngineObservation::List(list, instance) => self.handle_list(&list, instance),
        }
    }

    /// Inspects each container that differs from the list, and repairs the running ones.
    fn handle_list(&mut self, list: &[ListedContainer], instance: String) {
        let mut age = CacheAge::Current;
        if self.instance.as_ref() != Some(&instance) {
            tracing::info!(instance, "connected to the Docker Engine");
            age = CacheAge::Stale;
            self.instance = Some(instance);
        }
        self.outbox.reporter().record_engine(EngineStatus::Responsive);
        refresh_namespaces(self.local.containers.values_mut());
        for (container, task) in self.local.observe_list(list, age) {
            self.executor.inspect(container, task);
        }
        engine_socket::repair(&self.local);
    }

    fn mark_engine_unreachable(&mut self, error: String) {
        if self.instance.take().is_some() {
            tracing::warn!(error, "Docker Engine is unreachable");
        }
        self.outbox
            .reporter()
            .record_engine(EngineStatus::Unresponsive(error));
    }

    /// Runs one reconcile pass and dispatches its results. Returns the time until the next pass is due.
    fn run_pass(&mut self) -> Duration {
        let now = clock::now();
        // Without an instance id, `reconcile` does not act on containers.
        let env = NodeEnv {
            now,
            boot: self.deps.node_info.boot.clone(),
            instance: self.instance.clone(),
        };
        let is_synced = env.instance.is_some();
        self.network.warn(&mut self.local);
        if let Some(sockets) = &self.deps.docker_sockets {
            sockets.warn(&mut self.local);
        }
        if is_synced && self.mount_guard.apply(&mut self.local, now) {
            self.executor.list_foreign(self.deps.node_info.cluster);
        }
        if is_synced {
            self.scans.update(&self.executor, &mut self.local);
        }
        self.leases.update(&mut self.local, is_synced);
        let plan = reconcile(&mut self.local, &env);
        // Update the network first, so that traffic is diverted before a container is stopped.
        self.network.update(&self.local, self.ingress.firewall_ports());
        if self.leaving && self.local.containers.is_empty() {
            self.network.clear();
        }
        for action in plan.actions {
            self.executor
                .execute(action, &self.local, &self.deps.node_info, &self.logs);
        }
        self.probes.update(&self.executor, &self.local);
        let unknown = plan
            .unknown
            .into_iter()
            .map(|unknown| (unknown.task, unknown.name))
            .collect();
        self.report(unknown, is_synced);
        if is_synced {
            let live = tasks_needing_files(&self.local);
            let standalone = standalone_networks(&self.local).filter(|_| !self.leaving);
            let networks = self.local.assignments.networks.keys().copied().chain(standalone);
            self.sweeper.sweep(&live, networks, now);
            if let Some(sockets) = &self.deps.docker_sockets {
                sockets.reconcile(&live, &self.local);
            }
        }
        self.publish_progress(is_synced);
        self.save();
        let tick = Duration::from_millis(if self.leaving { LEAVING_TICK_MS } else { TICK_MS });
        plan.wake_at
            .map_or(tick, |due| Duration::from_millis(due.ms_since(now)).min(tick))
    }

    /// Queues status reports for the manager. `unknown` holds the tasks that have a container but no
    /// assignment.
    fn report(&self, unknown: BTreeMap<TaskId, String>, engine_reachable: bool) {
        let mut reporter = self.outbox.reporter();
        for (task, record) in &self.local.records {
            if self.local.assignments.tasks.contains_key(task) {
                reporter.record_task(*task, &record.status);
            }
        }
        reporter.retain(|task| self.local.assignments.tasks.contains_key(task));
        if engine_reachable {
            reporter.record_unknown(unknown);
        }
        drop(reporter);
        self.outbox.notify.notify_one();
    }

    fn publish_progress(&self, engine_reachable: bool) {
        let running = self
            .local
            .records
            .values()
            .filter(|record| accepts_connections(record))
            .count();
        metrics::gauge!("shoal_agent_tasks_running").set(running as f64);
        metrics::gauge!("shoal_agent_engine_up").set(if engine_reachable { 1.0 } else { 0.0 });
        let version = self.local.assignments.index;
        // An assignment set counts as applied once the kernel has its networks and the proxy its tasks. Pulls and
        // stops do not delay the acknowledgement. The index is read first, so that the services are no older.
        let applied = self.network.applied(version.index);
        self.ingress.apply(self.network.routed_services(), applied);
        let network = self.network.status();
        let containers = self.local.containers.len();
        let cleared =
            self.leaving && containers == 0 && self.local.records.is_empty() && self.sweeper.is_done();
        let cleared = cleared && self.network.is_cleared() && self.ingress.is_cleared();
        let next = AgentProgress {
            accepted: version,
            containers,
            running,
            engine_reachable,
            unreadable: self.local.unreadable.values().flatten().cloned().collect(),
            cleared,
            leave_grace_ms: self.leaving.then(|| longest_stop_grace_ms(&self.local)),
            network,
            shutdown: self
                .local
                .shutdown
                .map(|_| ShutdownProgress::from_state(&self.local)),
        };
        send_if_changed(&self.progress, next);
    }

    /// Passes the state to the background writer if it has changed.
    fn save(&self) {
        self.saver.send_if_modified(|saved| {
            let same = saved.epoch == self.epoch
                && saved.records == self.local.records
                && saved.assignments == self.local.assignments;
            if !same {
                *saved = Arc::new(PersistedState {
                    assignments: self.local.assignments.clone(),
                    records: self.local.records.clone(),
                    epoch: self.epoch,
                });
            }
            !same
        });
    }
}

/// Returns the archive beside the state file. An agent that stores no state saves no logs either.
fn open_log_archive(store: &StateStore) -> LogArchive {
    let logs = LogArchive::new(store.sibling_path(log_archive::DIRECTORY));
    if !store.is_persistent() {
        logs.close();
    }
    logs
}

#[cfg(test)]
mod tests;
