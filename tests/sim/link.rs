//! The simulated network between the agents and the leader.
//!
//! Session messages are delivered in order until the session breaks. They may be delayed, duplicated or lost
//! with their session. Heartbeats are unordered and may be lost individually.

use shoal_agent::task::assignments::AssignmentUpdate;
use shoal_core::dispatcher::unknown_containers::{AppliedVersion, ContainerDecision};
use shoal_core::seen::EngineHealth;
use shoal_proto::id::{SessionId, TaskId};
use shoal_proto::object::task::TaskStatus;

use crate::agents::AgentEvent;
use crate::coverage::CoveragePoint;
use crate::world::{Event, World};

/// A message from an agent to the leader.
#[derive(Debug, Clone)]
pub(crate) enum AgentMessage {
    /// Opens a session.
    Hello(Box<Hello>),
    /// A heartbeat with the index of the applied assignments.
    Heartbeat(SessionId, u64),
    /// Task statuses that changed.
    Reports(SessionId, Vec<(TaskId, TaskStatus)>),
    /// Tasks that have a container but are not in the agent's assignments.
    Unknown(SessionId, Vec<TaskId>),
    /// Whether the Engine responds.
    Engine(SessionId, EngineHealth),
    /// The connection was closed.
    Broken(SessionId),
}

/// The first message of a session, with the agent's full state.
#[derive(Debug, Clone)]
pub(crate) struct Hello {
    pub(crate) boot: String,
    /// The connection on which the leader responds. Responses on an outdated connection are dropped.
    pub(crate) connection: u64,
    pub(crate) applied_version: AppliedVersion,
    pub(crate) reports: Vec<(TaskId, TaskStatus)>,
}

/// A message from the leader to an agent.
#[derive(Debug, Clone)]
pub(crate) enum LeaderMessage {
    /// Confirms the session and gives its epoch.
    Welcome(SessionId, u64),
    /// A full or incremental assignment update.
    Update(Box<AssignmentUpdate>),
    /// Whether to keep or remove each unknown container.
    ContainerDecisions(Vec<(TaskId, ContainerDecision)>),
    HeartbeatAck,
    /// Requests a heartbeat.
    RollCall,
    /// The leader does not know the session.
    UnknownSession(SessionId),
}

/// Probability per message that the session breaks.
const BREAKS_PERCENT: u64 = 1;
/// Probability that a message is delivered again later.
const DUPLICATE_PERCENT: u64 = 2;
/// Probability that a message is delayed, along with all later messages of its session.
const DELAYED_PERCENT: u64 = 1;
/// Probability that a heartbeat or its response is lost.
const LOST_PERCENT: u64 = 5;

impl World {
    /// Sends a message to the leader, in session order.
    pub(crate) fn send_to_leader(&mut self, agent: usize, message: AgentMessage) {
        let Some(term) = self.agents[agent].term else {
            return;
        };
        if !self.agents[agent].linked {
            return;
        }
        if self.fault_chance(BREAKS_PERCENT) {
            return self.break_session(agent);
        }
        let at = self.now + self.delay();
        let at = at.max(self.agents[agent].last_upstream_at);
        self.agents[agent].last_upstream_at = at;
        if self.fault_chance(DUPLICATE_PERCENT) && !matches!(message, AgentMessage::Hello(_)) {
            self.coverage.count(CoveragePoint::AgentMessageDuplicated);
            let mut duplicate_delay_ms = self.between(10, 8_000);
            // The Engine's health has no version. It relies on the stream's order, so a copy cannot follow a later report.
            if matches!(message, AgentMessage::Engine(..)) {
                duplicate_delay_ms = 0;
            }
            self.schedule_at(
                at + duplicate_delay_ms,
                Event::ToLeader(term, agent, message.clone()),
            );
        }
        self.schedule_at(at, Event::ToLeader(term, agent, message));
    }

    /// Sends a message to the leader, unordered and unreliably.
    pub(crate) fn send_to_leader_unordered(&mut self, agent: usize, message: AgentMessage) {
        let delay = self.between(1, 15);
        let dropped = self.fault_chance(LOST_PERCENT);
        self.coverage
            .count_many(CoveragePoint::HeartbeatLost, u64::from(dropped));
        let lost = dropped || !self.agents[agent].linked;
        if !lost && let Some(term) = self.agents[agent].term {
            self.schedule_after(delay, Event::ToLeader(term, agent, message));
        }
    }

    /// Sends a message to an agent, in session order.
    pub(crate) fn send_to_agent(&mut self, agent: usize, message: LeaderMessage) {
        if !self.agents[agent].linked {
            return;
        }
        if self.fault_chance(BREAKS_PERCENT) {
            return self.break_session(agent);
        }
        let at = self.now + self.delay();
        let at = at.max(self.agents[agent].last_downstream_at);
        self.agents[agent].last_downstream_at = at;
        let connection = self.connection_of(agent);
        if self.fault_chance(DUPLICATE_PERCENT) {
            self.coverage.count(CoveragePoint::LeaderMessageDuplicated);
            let duplicate_delay_ms = self.between(10, 8_000);
            self.schedule_at(
                at + duplicate_delay_ms,
                Event::ToAgent(agent, connection, message.clone()),
            );
        }
        self.schedule_at(at, Event::ToAgent(agent, connection, message));
    }

    /// Sends a message to an agent, unordered and unreliably.
    pub(crate) fn send_to_agent_unordered(&mut self, agent: usize, message: LeaderMessage) {
        let delay = self.between(1, 15);
        if !self.fault_chance(LOST_PERCENT) && self.agents[agent].linked {
            let connection = self.connection_of(agent);
            self.schedule_after(delay, Event::ToAgent(agent, connection, message));
        }
    }

    /// Returns a random latency for a session message. Heartbeats and other sessions overtake a delayed
    /// message.
    fn delay(&mut self) -> u64 {
        if !self.fault_chance(DELAYED_PERCENT) {
            return self.between(1, 15);
        }
        self.coverage.count(CoveragePoint::MessageDelayed);
        self.between(100, 2_500)
    }

    /// Returns the connection of the leader's session with `agent`, or the agent's current connection if
    /// there is no session.
    fn connection_of(&self, agent: usize) -> u64 {
        let session = self
            .leadership
            .as_ref()
            .and_then(|leadership| leadership.connection(agent));
        session.unwrap_or(self.agents[agent].connection)
    }

    /// Breaks an agent's connection. Messages in flight to the agent are lost, and both ends detect the
    /// break.
    pub(crate) fn break_session(&mut self, agent: usize) {
        self.coverage.count(CoveragePoint::SessionBroken);
        self.trace_line(|| format!("session of agent {agent} breaks"));
        let (session, term) = (self.agents[agent].session, self.agents[agent].term);
        if let (Some(session), Some(term)) = (session, term) {
            let delay = self.between(1, 500);
            self.schedule_after(delay, Event::ToLeader(term, agent, AgentMessage::Broken(session)));
        }
        self.agents[agent].drop_session();
        self.connect_later(agent);
    }

    /// Schedules a reconnect after a random delay.
    pub(crate) fn connect_later(&mut self, agent: usize) {
        let delay = self.between(50, 1_000);
        let generation = self.agents[agent].generation;
        self.schedule_after(delay, Event::Agent(agent, generation, AgentEvent::Connect));
    }
}
