//! Simulated hosts, each with an agent and an in-memory Engine.
//!
//! The agent's reconciler is the production code. This module supplies its inputs and runs each resulting
//! action as a job with a random duration. A job's result is lost if the agent stops first.

use std::collections::{BTreeMap, BTreeSet};

use shoal_agent::assignments::{Applied, Assignments, Extent};
use shoal_agent::engine::fake::FakeCore;
use shoal_agent::engine::{ContainerState, Health, NodeFacts, Observed, plan};
use shoal_agent::network::ipv6::Ipv6;
use shoal_agent::reconcile::{Local, outcome, reconcile};
use shoal_agent::reporter::{EngineWord, Report, Reporter};
use shoal_agent::task::{Action, Outcome, Record, World as Sight};
use shoal_agent::things::Sources;
use shoal_core::dispatcher::report::{Obeyed, Verdict};
use shoal_core::dispatcher::seen::EngineVoice;
use shoal_proto::generic;
use shoal_proto::id::{ClusterId, NodeId, SessionId, TaskId};
use shoal_proto::node::NodeDescription;
use shoal_proto::resources::Resources;
use shoal_proto::time::Timestamp;

use crate::ailments::SLOW_FACTOR;
use crate::link::{Down, Greeting, Up};
use crate::secrets::Files;
use crate::services::IMAGES;
use crate::tally::Met;
use crate::world::{Event, World};

/// Heartbeat interval.
const HEARTBEAT_MS: u64 = 2_000;
/// Time without a message from the leader after which an agent reconnects.
const LEADER_SILENCE_MS: u64 = 5_000;
/// Maximum clock skew between two hosts.
const CLOCKS_APART_MS: u64 = 10 * 60_000;
/// Timeout for opening a session, after which the agent retries.
const HELLO_MS: u64 = 3_000;

/// An event on one host.
#[derive(Debug)]
pub(crate) enum AgentEvent {
    /// The agent runs a reconcile pass.
    Round,
    /// A heartbeat is due.
    Beat,
    /// The agent tries to open a session with the leader.
    Connect,
    /// A job finishes. The job number distinguishes it from a cancelled job of the same task.
    JobDone(u64, Action),
    /// A container's health check passes.
    Healthy(String),
    /// A container's health check fails.
    Unhealthy(String),
    /// A container exits with this code.
    Exit(String, i64),
}

/// A host with its Engine and its agent.
pub(crate) struct Agent {
    pub(crate) node: NodeId,
    pub(crate) hostname: String,
    /// The node description that the agent reports.
    pub(crate) description: NodeDescription,
    pub(crate) engine: FakeCore,
    pub(crate) files: Files,
    pub(crate) boot: u64,
    pub(crate) powered: bool,
    /// Whether the agent process is running.
    pub(crate) up: bool,
    /// Whether the host can reach the managers.
    pub(crate) linked: bool,
    /// Incremented when the agent stops, to invalidate the events scheduled for that process.
    pub(crate) life: u64,
    /// Number of the current connection. Messages sent on an earlier connection are dropped.
    pub(crate) connection: u64,
    /// Term of the leader that the agent is connected to.
    pub(crate) term: Option<u64>,
    pub(crate) session: Option<SessionId>,
    pub(crate) up_free_at: u64,
    pub(crate) down_free_at: u64,
    /// Time until which the Engine is slow.
    pub(crate) slow_until: u64,
    /// Offset of the host's clock from simulated time.
    ahead_ms: u64,
    /// The most recently scheduled reconcile time, by the host's clock.
    look_at: Option<Timestamp>,
    heard_at: u64,
    facts: NodeFacts,
    pub(crate) local: Local,
    reporter: Reporter,
    /// Serialised state that survives an agent restart.
    kept: Vec<u8>,
    jobs: BTreeMap<TaskId, u64>,
    job_count: u64,
    /// Numbers of the jobs that were in progress when the agent stopped.
    left: BTreeSet<u64>,
    /// Whether the agent has not listed its containers since it started.
    begins_anew: bool,
}

impl Agent {
    pub(crate) fn new(cluster: ClusterId, node: NodeId, hostname: &str) -> Self {
        let facts = NodeFacts {
            cluster,
            node,
            epoch: 0,
            boot: "boot-1".to_owned(),
            hostname: hostname.to_owned(),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            ipv6: Ipv6::There,
            things: Sources::of_host("/nowhere".into()),
        };
        Self {
            node,
            hostname: hostname.to_owned(),
            description: described(hostname),
            engine: FakeCore::new(&IMAGES),
            files: Files::new(),
            boot: 1,
            powered: true,
            up: true,
            linked: true,
            life: 1,
            connection: 0,
            term: None,
            session: None,
            up_free_at: 0,
            down_free_at: 0,
            slow_until: 0,
            ahead_ms: 0,
            look_at: None,
            heard_at: 0,
            facts,
            local: Local::default(),
            reporter: Reporter::default(),
            kept: Vec::new(),
            jobs: BTreeMap::new(),
            job_count: 0,
            left: BTreeSet::new(),
            begins_anew: true,
        }
    }

    /// Closes the agent's end of the connection.
    pub(crate) fn drop_session(&mut self) {
        (self.session, self.term) = (None, None);
        self.connection += 1;
    }

    /// Persists the assignments and task records, as the real agent does.
    pub(crate) fn keep(&mut self) {
        let records: Vec<&Record> = self.local.records.values().collect();
        let kept = (&self.local.assignments, records);
        self.kept = serde_json::to_vec(&kept).expect("an agent's memory can be written");
    }

    fn recall(&mut self) {
        self.local = Local::default();
        self.begins_anew = true;
        if self.kept.is_empty() {
            return;
        }
        let (assignments, records): (Assignments, Vec<Record>) =
            serde_json::from_slice(&self.kept).expect("an agent's memory can be read");
        self.local.assignments = assignments;
        self.local.records = records.into_iter().map(|record| (record.task, record)).collect();
    }

    /// Returns the running containers, by task.
    pub(crate) fn running(&self) -> BTreeMap<TaskId, Vec<String>> {
        let mut running = BTreeMap::<TaskId, Vec<String>>::new();
        for seen in self.engine.all().filter(|seen| runs(seen)) {
            running.entry(seen.task).or_default().push(seen.id.clone());
        }
        running
    }

    /// Returns the task of `container`, if the container is running.
    pub(crate) fn task_that_runs(&self, container: &str) -> Option<TaskId> {
        let seen = self.engine.container(container).filter(|seen| runs(seen));
        seen.map(|seen| seen.task)
    }

    /// Refreshes the cached state of the containers that changed. Returns `false` if none did, or if the
    /// Engine is unresponsive.
    fn look(&mut self) -> bool {
        // The simulation does not use the fake Engine's call log or events.
        self.engine.calls.clear();
        drop(self.engine.take_events());
        if !self.engine.answers() {
            return false;
        }
        let changed = self.engine.take_changed();
        if std::mem::take(&mut self.begins_anew) {
            self.local.containers = self.engine.containers();
        }
        let known = &mut self.local.containers;
        for id in &changed {
            match self.engine.container(id) {
                Some(seen) => drop(known.insert(id.clone(), seen.clone())),
                None => drop(known.remove(id)),
            }
        }
        !changed.is_empty()
    }

    fn obeyed(&self) -> Obeyed {
        let index = self.local.assignments.index;
        Obeyed {
            incarnation: index.incarnation,
            index: index.index,
        }
    }

    /// Converts simulated time to the host's clock.
    fn clock(&self, now: u64) -> Timestamp {
        Timestamp::from_ms(now + self.ahead_ms)
    }

    fn sight(&self, now: u64) -> Sight {
        Sight {
            now: self.clock(now),
            boot: self.facts.boot.clone(),
            instance: self.engine.instance(),
        }
    }
}

/// Returns the initial node description of a host.
fn described(hostname: &str) -> NodeDescription {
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

fn runs(seen: &Observed) -> bool {
    seen.state == ContainerState::Running
}

impl World {
    /// Starts the agent, unless it is already running or its host is powered off.
    pub(crate) fn agent_start(&mut self, agent: usize) {
        let one = &mut self.agents[agent];
        if one.up || !one.powered {
            return;
        }
        one.up = true;
        one.facts.boot = format!("boot-{}", one.boot);
        one.recall();
        one.reporter = Reporter::default();
        self.tell(|| format!("agent {agent} starts"));
        self.agent_wakes(agent);
    }

    /// Schedules the first reconcile pass, heartbeat and connection attempt of a started agent.
    pub(crate) fn agent_wakes(&mut self, agent: usize) {
        // The offset changes only at startup, because a running agent's clock is monotonic.
        self.agents[agent].ahead_ms = self.between(0, CLOCKS_APART_MS);
        self.agents[agent].look_at = None;
        let life = self.agents[agent].life;
        self.after(0, Event::Agent(agent, life, AgentEvent::Round));
        let beat = self.between(0, HEARTBEAT_MS);
        self.after(beat, Event::Agent(agent, life, AgentEvent::Beat));
        self.connect_later(agent);
    }

    /// Kills the agent. Its containers keep running, and a job in progress may still take effect.
    pub fn agent_stop(&mut self, agent: usize) {
        if !self.agents[agent].up {
            return;
        }
        self.tell(|| format!("agent {agent} stops"));
        if self.agents[agent].session.is_some() {
            self.break_session(agent);
        }
        let one = &mut self.agents[agent];
        one.keep();
        one.up = false;
        one.life += 1;
        one.left.extend(std::mem::take(&mut one.jobs).into_values());
        one.drop_session();
    }

    /// Handles an event on a host. Container events apply even while the agent is down.
    pub(crate) fn agent_event(&mut self, agent: usize, life: u64, event: AgentEvent) {
        match event {
            AgentEvent::Healthy(container) => {
                let runs = self.agents[agent].task_that_runs(&container);
                let engine = &mut self.agents[agent].engine;
                if let Some(task) = runs {
                    engine.set_health(&container, Health::Healthy);
                    self.oracle.truth.passed(task);
                    self.agent_round(agent);
                }
            }
            AgentEvent::Unhealthy(container) => {
                let runs = self.agents[agent].task_that_runs(&container);
                let engine = &mut self.agents[agent].engine;
                if let Some(task) = runs {
                    engine.set_health(&container, Health::Unhealthy("exit code 1".to_owned()));
                    self.oracle.truth.failed(task);
                    self.tally.count(Met::CheckFailed);
                    self.agent_round(agent);
                }
            }
            AgentEvent::Exit(container, code) => {
                let runs = self.agents[agent].task_that_runs(&container);
                let engine = &mut self.agents[agent].engine;
                if let Some(task) = runs {
                    engine.exit(&container, code);
                    self.oracle.truth.failed(task);
                    self.tally.count(Met::ContainerEnded);
                    self.tell(|| format!("container {container} on {agent} ends with {code}"));
                    self.agent_round(agent);
                }
            }
            AgentEvent::JobDone(number, action) if self.agents[agent].life != life => {
                self.orphaned_job(agent, number, &action);
            }
            _ if self.agents[agent].life != life || !self.agents[agent].up => {}
            AgentEvent::Round => self.agent_round(agent),
            AgentEvent::Beat => self.beat(agent),
            AgentEvent::Connect => self.connect(agent),
            AgentEvent::JobDone(number, action) => self.job_done(agent, number, &action),
        }
    }

    /// Runs one reconcile pass: polls the Engine, starts the resulting jobs and sends status reports.
    pub(crate) fn agent_round(&mut self, agent: usize) {
        let now = self.now;
        let one = &mut self.agents[agent];
        if !one.up {
            return;
        }
        let happened = one.look();
        let sight = one.sight(now);
        let decided = reconcile(&mut one.local, &sight);
        let voice = sight.instance.is_some();
        for action in decided.actions {
            self.check_action(agent, &action);
            self.begin(agent, action);
        }
        if let Some(at) = decided.wake_at {
            self.look_again(agent, at);
        }
        let one = &mut self.agents[agent];
        for (task, record) in &one.local.records {
            one.reporter.note(*task, &record.status);
        }
        let records = &one.local.records;
        one.reporter.retain(|task| records.contains_key(task));
        one.reporter.note_unknown(
            decided
                .unknown
                .into_iter()
                .map(|unknown| (unknown.task, unknown.name))
                .collect(),
        );
        let word = if voice {
            EngineWord::Answers
        } else {
            EngineWord::Silent("silent".to_owned())
        };
        one.reporter.note_engine(word);
        self.send_reports(agent);
        if voice {
            self.sweep_secrets(agent);
        }
        if happened {
            self.check_containers(agent);
        }
    }

    /// Schedules a reconcile pass for `at` by the host's clock, unless it is already scheduled.
    fn look_again(&mut self, agent: usize, at: Timestamp) {
        let one = &mut self.agents[agent];
        if one.look_at.replace(at) == Some(at) {
            return;
        }
        let (at, life) = (at.as_ms().saturating_sub(one.ahead_ms), one.life);
        self.at(at, Event::Agent(agent, life, AgentEvent::Round));
    }

    fn send_reports(&mut self, agent: usize) {
        while let Some(session) = self.agents[agent].session {
            let Some(report) = self.agents[agent].reporter.take_next() else {
                return;
            };
            let up = match report {
                Report::Tasks(tasks) => Up::Reports(session, tasks),
                Report::Unknown(tasks) => Up::Unknown(session, tasks.into_keys().collect()),
                Report::Engine(EngineWord::Answers) => Up::Engine(session, EngineVoice::Answering),
                Report::Engine(EngineWord::Silent(_) | EngineWord::HostShutdown) => {
                    Up::Engine(session, EngineVoice::Silent)
                }
            };
            self.send_up(agent, up);
        }
    }

    fn begin(&mut self, agent: usize, action: Action) {
        let delay = match action {
            Action::Prepare(_) => self.between(20, 1_500),
            Action::Start(..) | Action::PostStart(..) => self.between(20, 300),
            Action::Stop(..) => self.between(20, 2_000),
            Action::Remove(..) => self.between(5, 100),
            Action::Cancel(task) => {
                let now = self.now;
                let one = &mut self.agents[agent];
                one.jobs.remove(&task);
                let now = one.clock(now);
                outcome(&mut one.local, task, Outcome::Cancelled, now);
                let life = one.life;
                return self.after(1, Event::Agent(agent, life, AgentEvent::Round));
            }
        };
        let now = self.now;
        let one = &mut self.agents[agent];
        let factor = if one.slow_until > now { SLOW_FACTOR } else { 1 };
        one.job_count += 1;
        let (number, life) = (one.job_count, one.life);
        one.jobs.insert(action.task(), number);
        let done = AgentEvent::JobDone(number, action);
        self.after(delay * factor, Event::Agent(agent, life, done));
    }

    fn job_done(&mut self, agent: usize, number: u64, action: &Action) {
        if self.agents[agent].jobs.get(&action.task()) != Some(&number) {
            return;
        }
        self.agents[agent].jobs.remove(&action.task());
        let result = self.perform(agent, action);
        let one = &mut self.agents[agent];
        let now = one.clock(self.now);
        outcome(&mut one.local, action.task(), result, now);
        self.agent_round(agent);
    }

    /// Handles a job that outlived its agent. The Engine may have completed it anyway.
    fn orphaned_job(&mut self, agent: usize, number: u64, action: &Action) {
        let left = self.agents[agent].left.remove(&number);
        if left && self.agents[agent].powered && !self.agents[agent].up && self.chance(50) {
            self.tally.count(Met::JobOutlivedAgent);
            let _lost = self.perform(agent, action);
        }
    }

    fn perform(&mut self, agent: usize, action: &Action) -> Outcome {
        if let Action::Prepare(task) = action
            && let Err(later) = self.fetch_secrets(agent, *task)
        {
            return later;
        }
        self.spoil(agent, action);
        let one = &mut self.agents[agent];
        let assigned = one.local.assignments.tasks.get(&action.task());
        // Only `Prepare` needs a container plan. A task that is being removed may outlive its networks.
        let assigned = assigned.filter(|_| matches!(action, Action::Prepare(_)));
        let made_of = assigned.map(|assigned| plan(assigned, &one.local.assignments.carried, &one.facts));
        let made_of = made_of.map(|made| made.expect("the simulation's templates have no mistakes"));
        let result = one.engine.perform(action, made_of);
        self.oracle.truth.performed(action, &result);
        self.count_pull(action, &result);
        self.tell(|| match &result {
            Outcome::Failed(error) => format!("agent {agent} {action:?}: {error}"),
            _ => format!("agent {agent} {action:?}: done"),
        });
        if let (Action::Start(_, container), Outcome::Done) = (action, &result) {
            self.container_runs(agent, container);
        }
        result
    }

    fn beat(&mut self, agent: usize) {
        let life = self.agents[agent].life;
        self.after(HEARTBEAT_MS, Event::Agent(agent, life, AgentEvent::Beat));
        let Some(session) = self.agents[agent].session else {
            return;
        };
        if self.now - self.agents[agent].heard_at > LEADER_SILENCE_MS {
            self.agents[agent].drop_session();
            return self.connect_later(agent);
        }
        let applied = self.agents[agent].local.assignments.index.index;
        self.send_up_unordered(agent, Up::Heartbeat(session, applied));
    }

    fn connect(&mut self, agent: usize) {
        if self.agents[agent].session.is_some() {
            return;
        }
        let life = self.agents[agent].life;
        self.after(HELLO_MS, Event::Agent(agent, life, AgentEvent::Connect));
        let Some(term) = self.lead.as_ref().map(|lead| lead.term) else {
            return;
        };
        let is_member = self.front().node(self.agents[agent].node).is_some();
        let one = &mut self.agents[agent];
        one.connection += 1;
        one.term = Some(term);
        let greeting = Greeting {
            boot: format!("boot-{}", one.boot),
            connection: one.connection,
            obeyed: one.obeyed(),
            // The leader would not read the reports of a removed node.
            reports: if is_member {
                one.reporter.open()
            } else {
                Vec::new()
            },
        };
        self.send_up(agent, Up::Hello(Box::new(greeting)));
    }

    /// Handles a message from the leader.
    pub(crate) fn agent_hears(&mut self, agent: usize, connection: u64, down: Down) {
        let now = self.now;
        let one = &mut self.agents[agent];
        if !one.up || !one.linked || one.connection != connection {
            return;
        }
        one.heard_at = now;
        match down {
            Down::Welcome(session, epoch) => {
                one.session = Some(session);
                one.facts.epoch = epoch;
            }
            Down::Update(update) => {
                self.oracle.dismissed.extend(&update.removed);
                let extent = update.extent;
                let is_for_tasks =
                    extent == Extent::Complete || !update.tasks.is_empty() || !update.removed.is_empty();
                match one.local.assignments.apply(*update) {
                    Applied::Yes => one.local.confirmed |= extent == Extent::Complete,
                    refused => {
                        self.tally.count(Met::SetRefused);
                        self.tell(|| format!("agent {agent} does not obey a set: {refused:?}"));
                    }
                }
                if !is_for_tasks {
                    // The update changes no task, so a reconcile pass would repeat its previous decisions.
                    return;
                }
            }
            Down::Verdicts(verdicts) => {
                for (task, verdict) in verdicts {
                    self.oracle
                        .dismissed
                        .extend((verdict == Verdict::Remove).then_some(task));
                    match verdict {
                        Verdict::Keep => one.local.assignments.word_keep(task),
                        Verdict::Remove => one.local.assignments.word_remove(task),
                    }
                }
            }
            Down::Heard => return,
            Down::Stale(session) => {
                self.tally.count(Met::SessionUnknown);
                if one.session == Some(session) {
                    one.drop_session();
                    self.connect_later(agent);
                }
                return;
            }
        }
        self.agent_round(agent);
    }
}
