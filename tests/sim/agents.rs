//! Simulated hosts, each with an agent and an in-memory Engine.
//!
//! The agent's reconciler is the production code. This module supplies its inputs and runs each resulting
//! action as a job with a random duration. A job's result is lost if the agent stops first.
//!
//! The methods extend `World`, the simulation's state and event queue, and `agent` is an index into its
//! hosts. Times are simulated milliseconds. An agent opens a session with the leader, receives its
//! assignments (the tasks and networks of its node), and sends heartbeats and status reports.

mod probes;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_agent::engine::fake::FakeCore;
use shoal_agent::engine::{ContainerState, EngineError, Health, ObservedContainer};
use shoal_agent::network::ipv6::Ipv6State;
use shoal_agent::reporter::{EngineStatus, Report, Reporter};
use shoal_agent::task::assignments::{ApplyResult, AssignedTask, Assignments, UpdateKind};
use shoal_agent::task::cache::CacheAge;
use shoal_agent::task::generic_resources::ResourceSources;
use shoal_agent::task::plan::{NodeInfo, plan};
use shoal_agent::task::reconcile::{LocalState, apply_outcome, reconcile};
use shoal_agent::task::{JobOutcome, NodeEnv, TaskAction, TaskRecord};
use shoal_core::dispatcher::unknown_containers::{AppliedVersion, ContainerDecision};
use shoal_core::seen::EngineHealth;
use shoal_proto::id::{ClusterId, NodeId, SessionId, TaskId};
use shoal_proto::object::node::NodeDescription;
use shoal_proto::spec::generic;
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

use crate::coverage::CoveragePoint;
use crate::link::{AgentMessage, Hello, LeaderMessage};
use crate::secrets::SecretFiles;
use crate::services::IMAGES;
use crate::transient::SLOW_FACTOR;
use crate::world::{Event, World};

/// Heartbeat interval.
const HEARTBEAT_MS: u64 = 2_000;
/// Time without a message from the leader after which an agent reconnects.
const LEADER_TIMEOUT_MS: u64 = 5_000;
/// Maximum clock skew between two hosts.
const MAX_CLOCK_SKEW_MS: u64 = 10 * 60_000;
/// Timeout for opening a session, after which the agent retries.
const HELLO_TIMEOUT_MS: u64 = 3_000;

/// An event on one host.
#[derive(Debug)]
pub(crate) enum AgentEvent {
    /// The agent runs a reconcile pass.
    Reconcile,
    /// A heartbeat is due.
    Heartbeat,
    /// The agent tries to open a session with the leader.
    Connect,
    /// A job finishes. The job number distinguishes it from a cancelled job of the same task.
    JobDone(u64, TaskAction),
    /// A probe of this task's trial finishes.
    ProbeDone(TaskId),
    /// A container's health check passes.
    Healthy(String),
    /// A container's program opens these ports.
    Listen(String, [u16; 2]),
    /// A container's health check fails.
    Unhealthy(String),
    /// A container exits with this code.
    Exit(String, i64),
    /// The Engine responds again to calls about this container or volume.
    Unhang(String),
}

/// A host with its Engine and its agent.
pub(crate) struct Agent {
    pub(crate) node: NodeId,
    pub(crate) hostname: String,
    /// The node description that the agent reports.
    pub(crate) description: NodeDescription,
    pub(crate) engine: FakeCore,
    /// The error with which the Engine fails every preparation.
    pub(crate) prepare_error: Option<EngineError>,
    pub(crate) files: SecretFiles,
    /// Number of the host's current boot.
    pub(crate) boot: u64,
    pub(crate) powered: bool,
    /// Whether the agent process is running.
    pub(crate) up: bool,
    /// Whether the host can reach the managers.
    pub(crate) linked: bool,
    /// Incremented when the agent stops, to invalidate the events scheduled for that process.
    pub(crate) generation: u64,
    /// Number of the current connection. Messages sent on an earlier connection are dropped.
    pub(crate) connection: u64,
    /// Term of the leader that the agent is connected to.
    pub(crate) term: Option<u64>,
    pub(crate) session: Option<SessionId>,
    /// Delivery time of the last ordered message to the leader. Later messages must not arrive before it.
    pub(crate) last_upstream_at: u64,
    /// The same for messages from the leader.
    pub(crate) last_downstream_at: u64,
    /// Time until which the Engine is slow.
    pub(crate) slow_until: u64,
    /// Offset of the host's clock from simulated time.
    clock_offset_ms: u64,
    /// The most recently scheduled reconcile time, by the host's clock.
    next_reconcile_at: Option<Timestamp>,
    last_received_at: u64,
    node_info: NodeInfo,
    pub(crate) local: LocalState,
    reporter: Reporter,
    /// Serialised state that survives an agent restart.
    persisted: Vec<u8>,
    /// The number of the job in progress for each task.
    jobs: BTreeMap<TaskId, u64>,
    /// The assignment of each task when its latest job began. Only scripted runs record it.
    job_inputs: BTreeMap<TaskId, Arc<AssignedTask>>,
    job_count: u64,
    /// The tasks whose trial has a probe in progress.
    probed: BTreeSet<TaskId>,
    /// Numbers of the jobs that were in progress when the agent stopped.
    orphaned_jobs: BTreeSet<u64>,
    /// Whether the agent has not listed its containers since it started.
    needs_full_sync: bool,
}

impl Agent {
    pub(crate) fn new(cluster: ClusterId, node: NodeId, hostname: &str) -> Self {
        let node_info = NodeInfo {
            cluster,
            node,
            epoch: 0,
            boot: "boot-1".to_owned(),
            hostname: hostname.to_owned(),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            ipv6: Ipv6State::Enabled,
            resource_sources: ResourceSources::with_file("/nowhere".into()),
        };
        Self {
            node,
            hostname: hostname.to_owned(),
            description: node_description(hostname),
            engine: FakeCore::new(&IMAGES),
            prepare_error: None,
            files: SecretFiles::new(),
            boot: 1,
            powered: true,
            up: true,
            linked: true,
            generation: 1,
            connection: 0,
            term: None,
            session: None,
            last_upstream_at: 0,
            last_downstream_at: 0,
            slow_until: 0,
            clock_offset_ms: 0,
            next_reconcile_at: None,
            last_received_at: 0,
            node_info,
            local: LocalState::default(),
            reporter: Reporter::default(),
            persisted: Vec::new(),
            jobs: BTreeMap::new(),
            job_inputs: BTreeMap::new(),
            job_count: 0,
            probed: BTreeSet::new(),
            orphaned_jobs: BTreeSet::new(),
            needs_full_sync: true,
        }
    }

    /// Closes the agent's end of the connection.
    pub(crate) fn drop_session(&mut self) {
        (self.session, self.term) = (None, None);
        self.connection += 1;
    }

    /// Persists the assignments and task records, as the real agent does.
    pub(crate) fn persist(&mut self) {
        let records: Vec<&TaskRecord> = self.local.records.values().collect();
        let persisted = (&self.local.assignments, records);
        self.persisted = serde_json::to_vec(&persisted).expect("agent state serializes");
    }

    fn load_persisted(&mut self) {
        self.local = LocalState::default();
        self.needs_full_sync = true;
        if self.persisted.is_empty() {
            return;
        }
        let (assignments, records): (Assignments, Vec<TaskRecord>) =
            serde_json::from_slice(&self.persisted).expect("agent state deserializes");
        self.local.assignments = assignments;
        self.local.records = records.into_iter().map(|record| (record.task, record)).collect();
    }

    /// Returns the running containers, by task.
    pub(crate) fn running(&self) -> BTreeMap<TaskId, Vec<String>> {
        let mut running = BTreeMap::<TaskId, Vec<String>>::new();
        for observed in self.engine.all().filter(|observed| is_running(observed)) {
            running
                .entry(observed.task)
                .or_default()
                .push(observed.id.clone());
        }
        running
    }

    /// Returns the task of `container`, if the container is running.
    pub(crate) fn running_task(&self, container: &str) -> Option<TaskId> {
        let observed = self
            .engine
            .container(container)
            .filter(|observed| is_running(observed));
        observed.map(|observed| observed.task)
    }

    /// Refreshes the cached state of the containers that changed. Returns `false` if none did, or if the
    /// Engine is unresponsive.
    fn poll_engine(&mut self) -> bool {
        // The simulation does not use the fake Engine's call log or events.
        self.engine.calls.clear();
        drop(self.engine.take_events());
        if !self.engine.is_reachable() {
            return false;
        }
        let changed = self.engine.take_changed();
        let is_stale = std::mem::take(&mut self.needs_full_sync);
        let mut to_inspect = BTreeMap::new();
        // Without a hung container, the changes suffice, and are much cheaper than a list.
        if is_stale || !self.engine.hung.is_empty() || !self.local.unreadable.is_empty() {
            to_inspect = self.list_containers(if is_stale {
                CacheAge::Stale
            } else {
                CacheAge::Current
            });
        }
        for id in &changed {
            let known = self.engine.container(id).or(self.local.containers.get(id));
            to_inspect.extend(known.map(|observed| (id.clone(), observed.task)));
        }
        for (id, task) in to_inspect {
            if self.engine.hung.contains(&id) {
                self.local.observe_failure(&id, task, "the call hangs");
            } else {
                self.local
                    .observe_container(&id, task, self.engine.container(&id).cloned());
            }
        }
        // The agent's next periodic list shows the state of a container that it cannot inspect.
        if !self.local.unreadable.is_empty() {
            self.list_containers(CacheAge::Current);
        }
        !changed.is_empty()
    }

    /// Passes a list of the containers to the agent, and returns those that it wants to inspect.
    fn list_containers(&mut self, age: CacheAge) -> BTreeMap<String, TaskId> {
        let list: Vec<_> = self.engine.all().map(Into::into).collect();
        self.local.observe_list(&list, age)
    }

    fn applied_version(&self) -> AppliedVersion {
        let index = self.local.assignments.index;
        AppliedVersion {
            incarnation: index.incarnation,
            index: index.index,
        }
    }

    /// Converts simulated time to the host's clock.
    fn clock(&self, now: u64) -> Timestamp {
        Timestamp::from_ms(now + self.clock_offset_ms)
    }

    fn node_env(&self, now: u64) -> NodeEnv {
        NodeEnv {
            now: self.clock(now),
            boot: self.node_info.boot.clone(),
            instance: self.engine.instance(),
        }
    }
}

/// Returns the initial node description of a host.
fn node_description(hostname: &str) -> NodeDescription {
    NodeDescription {
        level: shoal_proto::level::CURRENT,
        hostname: hostname.to_owned(),
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        resources: Resources {
            nano_cpus: 4_000_000_000,
            memory_bytes: 4 << 30,
            pids: 0,
        },
        generic: generic::parse("gpu=a,b,licence=3").ok(),
        ..NodeDescription::default()
    }
}

fn is_running(observed: &ObservedContainer) -> bool {
    observed.state == ContainerState::Running
}

impl World {
    /// Starts the agent, unless it is already running or its host is powered off.
    pub(crate) fn agent_start(&mut self, agent: usize) {
        let host = &mut self.agents[agent];
        if host.up || !host.powered {
            return;
        }
        host.up = true;
        host.node_info.boot = format!("boot-{}", host.boot);
        host.load_persisted();
        host.reporter = Reporter::default();
        self.trace_line(|| format!("agent {agent} starts"));
        self.schedule_agent_startup(agent);
    }

    /// Schedules the first reconcile pass, heartbeat and connection attempt of a started agent.
    pub(crate) fn schedule_agent_startup(&mut self, agent: usize) {
        // The offset changes only at startup, because a running agent's clock is monotonic.
        self.agents[agent].clock_offset_ms = self.between(0, MAX_CLOCK_SKEW_MS);
        self.agents[agent].next_reconcile_at = None;
        let generation = self.agents[agent].generation;
        self.schedule_after(0, Event::Agent(agent, generation, AgentEvent::Reconcile));
        let heartbeat_delay = self.between(0, HEARTBEAT_MS);
        self.schedule_after(
            heartbeat_delay,
            Event::Agent(agent, generation, AgentEvent::Heartbeat),
        );
        self.connect_later(agent);
    }

    /// Kills the agent. Its containers keep running, and a job in progress may still take effect.
    pub fn agent_stop(&mut self, agent: usize) {
        if !self.agents[agent].up {
            return;
        }
        self.trace_line(|| format!("agent {agent} stops"));
        if self.agents[agent].session.is_some() {
            self.break_session(agent);
        }
        let host = &mut self.agents[agent];
        host.persist();
        host.up = false;
        host.generation += 1;
        host.probed.clear();
        host.orphaned_jobs
            .extend(std::mem::take(&mut host.jobs).into_values());
        host.drop_session();
    }

    /// Handles an event on a host. Container events apply even while the agent is down.
    pub(crate) fn agent_event(&mut self, agent: usize, generation: u64, event: AgentEvent) {
        match event {
            AgentEvent::Healthy(container) => {
                let running_task = self.agents[agent].running_task(&container);
                let engine = &mut self.agents[agent].engine;
                if let Some(task) = running_task {
                    engine.set_health(&container, Health::Healthy);
                    self.oracle.ground_truth.record_healthy(task);
                    self.reconcile_agent(agent);
                }
            }
            AgentEvent::Listen(container, ports) => {
                if self.agents[agent].running_task(&container).is_some() {
                    self.agents[agent].engine.set_listening(&container, &ports);
                    self.reconcile_agent(agent);
                }
            }
            AgentEvent::Unhealthy(container) => {
                let running_task = self.agents[agent].running_task(&container);
                let engine = &mut self.agents[agent].engine;
                if let Some(task) = running_task {
                    engine.set_health(&container, Health::Unhealthy("exit code 1".to_owned()));
                    self.oracle.ground_truth.record_failure(task);
                    self.coverage.count(CoveragePoint::CheckFailed);
                    self.reconcile_agent(agent);
                }
            }
            AgentEvent::Exit(container, code) => {
                let running_task = self.agents[agent].running_task(&container);
                let engine = &mut self.agents[agent].engine;
                if let Some(task) = running_task {
                    engine.exit(&container, code);
                    self.oracle.ground_truth.record_failure(task);
                    self.coverage.count(CoveragePoint::ContainerExited);
                    self.trace_line(|| format!("container {container} on {agent} exits with code {code}"));
                    self.reconcile_agent(agent);
                }
            }
            AgentEvent::Unhang(name) => {
                self.agents[agent].engine.hung.remove(&name);
                self.reconcile_agent(agent);
            }
            AgentEvent::JobDone(number, action) if self.agents[agent].generation != generation => {
                self.finish_orphaned_job(agent, number, &action);
            }
            // The remaining events belong to one agent process, and are dropped if it has stopped.
            _ if self.agents[agent].generation != generation || !self.agents[agent].up => {}
            AgentEvent::Reconcile => self.reconcile_agent(agent),
            AgentEvent::Heartbeat => self.send_heartbeat(agent),
            AgentEvent::Connect => self.connect(agent),
            AgentEvent::JobDone(number, action) => self.job_done(agent, number, &action),
            AgentEvent::ProbeDone(task) => self.probe_done(agent, task),
        }
    }

    /// Runs one reconcile pass: polls the Engine, starts the resulting jobs and sends status reports.
    pub(crate) fn reconcile_agent(&mut self, agent: usize) {
        let now = self.now;
        let host = &mut self.agents[agent];
        if !host.up {
            return;
        }
        // Decide, and start the jobs.
        let containers_changed = host.poll_engine();
        let node_env = host.node_env(now);
        let decided = reconcile(&mut host.local, &node_env);
        let engine_responds = node_env.instance.is_some();
        for action in decided.actions {
            if !self.is_scripted {
                self.check_action(agent, &action);
            }
            self.start_job(agent, action);
        }
        self.start_probes(agent);
        if let Some(at) = decided.wake_at {
            self.schedule_reconcile(agent, at);
        }

        // Report the task statuses, the unknown containers and the Engine's health.
        let host = &mut self.agents[agent];
        for (task, record) in &host.local.records {
            host.reporter.record_task(*task, &record.status);
        }
        let records = &host.local.records;
        host.reporter.retain(|task| records.contains_key(task));
        host.reporter.record_unknown(
            decided
                .unknown
                .into_iter()
                .map(|unknown| (unknown.task, unknown.name))
                .collect(),
        );
        let engine_status = if engine_responds {
            EngineStatus::Responsive
        } else {
            EngineStatus::Unresponsive("unresponsive".to_owned())
        };
        host.reporter.record_engine(engine_status);
        self.send_reports(agent);
        if self.is_scripted {
            return;
        }
        if engine_responds {
            self.sweep_secrets(agent);
            self.check_statuses_are_current(agent);
        }
        if containers_changed {
            self.check_containers(agent);
        }
    }

    /// Schedules a reconcile pass for `at` by the host's clock, unless it is already scheduled.
    fn schedule_reconcile(&mut self, agent: usize, at: Timestamp) {
        let host = &mut self.agents[agent];
        if host.next_reconcile_at.replace(at) == Some(at) {
            return;
        }
        let (at, generation) = (at.as_ms().saturating_sub(host.clock_offset_ms), host.generation);
        self.schedule_at(at, Event::Agent(agent, generation, AgentEvent::Reconcile));
    }

    fn send_reports(&mut self, agent: usize) {
        while let Some(session) = self.agents[agent].session {
            let Some(report) = self.agents[agent].reporter.take_next() else {
                return;
            };
            let message = match report {
                Report::Tasks(tasks) => AgentMessage::Reports(session, tasks),
                Report::Unknown(tasks) => AgentMessage::Unknown(session, tasks.into_keys().collect()),
                Report::Engine(EngineStatus::Responsive | EngineStatus::AgentStopping) => {
                    AgentMessage::Engine(session, EngineHealth::Responsive)
                }
                Report::Engine(EngineStatus::Unresponsive(_) | EngineStatus::HostShutdown) => {
                    AgentMessage::Engine(session, EngineHealth::Unresponsive)
                }
            };
            self.send_to_leader(agent, message);
        }
    }

    /// Schedules the completion of an action after a random duration. A cancellation takes effect at once.
    fn start_job(&mut self, agent: usize, action: TaskAction) {
        let delay = match action {
            TaskAction::Prepare(_) => self.between(20, 1_500),
            TaskAction::Start(..) | TaskAction::PostStart(..) => self.between(20, 300),
            TaskAction::Stop(..) => self.between(20, 2_000),
            TaskAction::Remove(..) => self.between(5, 100),
            TaskAction::Cancel(task) => {
                let now = self.now;
                let host = &mut self.agents[agent];
                host.jobs.remove(&task);
                let now = host.clock(now);
                apply_outcome(&mut host.local, task, JobOutcome::Cancelled, now);
                let generation = host.generation;
                return self.schedule_after(1, Event::Agent(agent, generation, AgentEvent::Reconcile));
            }
        };
        let now = self.now;
        let host = &mut self.agents[agent];
        let factor = if host.slow_until > now { SLOW_FACTOR } else { 1 };
        host.job_count += 1;
        let (number, generation) = (host.job_count, host.generation);
        host.jobs.insert(action.task(), number);
        if self.is_scripted
            && let Some(assigned) = host.local.assignments.tasks.get(&action.task())
        {
            host.job_inputs.insert(action.task(), Arc::clone(assigned));
        }
        let done = AgentEvent::JobDone(number, action);
        self.schedule_after(delay * factor, Event::Agent(agent, generation, done));
    }

    /// Performs the action of a job whose duration has passed, unless the job was cancelled or replaced.
    fn job_done(&mut self, agent: usize, number: u64, action: &TaskAction) {
        if self.agents[agent].jobs.get(&action.task()) != Some(&number) {
            return;
        }
        self.agents[agent].jobs.remove(&action.task());
        let result = self.perform(agent, action);
        let host = &mut self.agents[agent];
        let now = host.clock(self.now);
        apply_outcome(&mut host.local, action.task(), result, now);
        self.reconcile_agent(agent);
    }

    /// Handles a job that outlived its agent. The Engine may have completed it anyway.
    fn finish_orphaned_job(&mut self, agent: usize, number: u64, action: &TaskAction) {
        let is_orphaned = self.agents[agent].orphaned_jobs.remove(&number);
        if is_orphaned && self.agents[agent].powered && !self.agents[agent].up && self.chance(50) {
            self.coverage.count(CoveragePoint::JobOutlivedAgent);
            let _lost = self.perform(agent, action);
        }
    }

    /// Performs an action on the host's fake Engine, and records it for the checks.
    fn perform(&mut self, agent: usize, action: &TaskAction) -> JobOutcome {
        if let TaskAction::Prepare(task) = action
            && let Err(deferred) = self.fetch_secrets(agent, *task)
        {
            return deferred;
        }
        self.inject_engine_error(agent, action);
        let host = &mut self.agents[agent];
        let assigned = host.local.assignments.tasks.get(&action.task());
        // Only `Prepare` needs a container plan. A task that is being removed may outlive its networks.
        let assigned = assigned.filter(|_| matches!(action, TaskAction::Prepare(_)));
        let container_plan =
            assigned.map(|assigned| plan(assigned, &host.local.assignments.networks, &host.node_info));
        let container_plan =
            container_plan.map(|planned| planned.expect("the simulation's templates are valid"));
        let result = match (action, &host.prepare_error) {
            (TaskAction::Prepare(_), Some(error)) => JobOutcome::Failed(error.clone()),
            _ => host.perform(action, container_plan),
        };
        self.oracle.ground_truth.record_action(action, &result);
        self.count_pull(action, &result);
        self.trace_line(|| match &result {
            JobOutcome::Failed(error) => format!("agent {agent} {action:?}: {error}"),
            _ => format!("agent {agent} {action:?}: done"),
        });
        if let (TaskAction::Start(_, container), JobOutcome::Done) = (action, &result)
            && !self.is_scripted
        {
            self.on_container_started(agent, container);
        }
        result
    }

    /// Sends a heartbeat and schedules the next. Drops the session instead if the leader has timed out.
    fn send_heartbeat(&mut self, agent: usize) {
        let generation = self.agents[agent].generation;
        self.schedule_after(
            HEARTBEAT_MS,
            Event::Agent(agent, generation, AgentEvent::Heartbeat),
        );
        let Some(session) = self.agents[agent].session else {
            return;
        };
        if self.now - self.agents[agent].last_received_at > LEADER_TIMEOUT_MS {
            self.agents[agent].drop_session();
            return self.connect_later(agent);
        }
        let applied = self.agents[agent].local.assignments.index.index;
        self.send_to_leader_unordered(agent, AgentMessage::Heartbeat(session, applied));
    }

    /// Sends a heartbeat between the periodic ones, as after new assignments or a roll call.
    pub(crate) fn send_early_heartbeat(&mut self, agent: usize) {
        let host = &self.agents[agent];
        if let Some(session) = host.session {
            let heartbeat = AgentMessage::Heartbeat(session, host.local.assignments.index.index);
            self.send_to_leader_unordered(agent, heartbeat);
        }
    }

    /// Sends a `Hello` to the current leader and schedules a retry, unless the agent has a session.
    fn connect(&mut self, agent: usize) {
        if self.agents[agent].session.is_some() {
            return;
        }
        let generation = self.agents[agent].generation;
        self.schedule_after(
            HELLO_TIMEOUT_MS,
            Event::Agent(agent, generation, AgentEvent::Connect),
        );
        let Some(term) = self.leadership.as_ref().map(|leadership| leadership.term) else {
            return;
        };
        let is_member = self.committed_state().node(self.agents[agent].node).is_some();
        let host = &mut self.agents[agent];
        host.connection += 1;
        host.term = Some(term);
        let hello = Hello {
            boot: format!("boot-{}", host.boot),
            connection: host.connection,
            applied_version: host.applied_version(),
            // The leader would not read the reports of a removed node.
            reports: if is_member {
                host.reporter.start_session()
            } else {
                Vec::new()
            },
        };
        self.send_to_leader(agent, AgentMessage::Hello(Box::new(hello)));
    }

    pub(crate) fn handle_leader_message(&mut self, agent: usize, connection: u64, message: LeaderMessage) {
        let now = self.now;
        let host = &mut self.agents[agent];
        if !host.up || !host.linked || host.connection != connection {
            return;
        }
        host.last_received_at = now;
        match message {
            LeaderMessage::Welcome(session, epoch) => {
                host.session = Some(session);
                host.node_info.epoch = epoch;
            }
            LeaderMessage::Update(update) => {
                self.oracle.removal_commanded.extend(&update.removed);
                let kind = update.kind;
                let affects_tasks =
                    kind == UpdateKind::Complete || !update.tasks.is_empty() || !update.removed.is_empty();
                host.reporter.repeat_for(update.newly_assigned());
                match host.local.assignments.apply(*update) {
                    ApplyResult::Applied => host.local.has_complete_set |= kind == UpdateKind::Complete,
                    refused => {
                        self.coverage.count(CoveragePoint::AssignmentsRejected);
                        self.trace_line(|| {
                            format!("agent {agent} rejects an assignment update: {refused:?}")
                        });
                    }
                }
                if !affects_tasks {
                    // The update changes no task, so a reconcile pass would repeat its previous decisions.
                    return;
                }
            }
            LeaderMessage::ContainerDecisions(decisions) => {
                for (task, decision) in decisions {
                    self.oracle
                        .removal_commanded
                        .extend((decision == ContainerDecision::Remove).then_some(task));
                    match decision {
                        ContainerDecision::Keep => host.local.assignments.mark_kept(task),
                        ContainerDecision::Remove => host.local.assignments.mark_removed(task),
                    }
                }
            }
            LeaderMessage::HeartbeatAck => return,
            LeaderMessage::RollCall => return self.send_early_heartbeat(agent),
            LeaderMessage::UnknownSession(session) => {
                self.coverage.count(CoveragePoint::SessionUnknown);
                if host.session == Some(session) {
                    host.drop_session();
                    self.connect_later(agent);
                }
                return;
            }
        }
        self.reconcile_agent(agent);
    }
}
