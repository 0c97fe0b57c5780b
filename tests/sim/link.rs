//! The simulated network between the agents and the leader.
//!
//! Session messages are delivered in order until the session breaks. They may be delayed, duplicated or lost
//! with their session. Heartbeats are unordered and may be lost individually.

use shoal_agent::assignments::Update;
use shoal_core::dispatcher::report::{Obeyed, Verdict};
use shoal_core::dispatcher::seen::EngineVoice;
use shoal_proto::id::{SessionId, TaskId};
use shoal_proto::task::TaskStatus;

use crate::agents::AgentEvent;
use crate::tally::Met;
use crate::world::{Event, World};

/// A message from an agent to the leader.
#[derive(Debug, Clone)]
pub(crate) enum Up {
    /// Opens a session.
    Hello(Box<Greeting>),
    /// A heartbeat with the index of the applied assignments.
    Heartbeat(SessionId, u64),
    /// Task statuses that changed.
    Reports(SessionId, Vec<(TaskId, TaskStatus)>),
    /// Tasks that have a container but are not in the agent's assignments.
    Unknown(SessionId, Vec<TaskId>),
    /// Whether the Engine responds.
    Engine(SessionId, EngineVoice),
    /// The connection was closed.
    Broken(SessionId),
}

/// The first message of a session, with the agent's full state.
#[derive(Debug, Clone)]
pub(crate) struct Greeting {
    pub(crate) boot: String,
    /// The connection on which the leader responds. Responses on an outdated connection are dropped.
    pub(crate) connection: u64,
    pub(crate) obeyed: Obeyed,
    pub(crate) reports: Vec<(TaskId, TaskStatus)>,
}

/// A message from the leader to an agent.
#[derive(Debug, Clone)]
pub(crate) enum Down {
    /// Confirms the session and gives its epoch.
    Welcome(SessionId, u64),
    /// A full or incremental assignment update.
    Update(Box<Update>),
    /// Whether to keep or remove each unknown container.
    Verdicts(Vec<(TaskId, Verdict)>),
    /// Acknowledges a heartbeat.
    Heard,
    /// The leader does not know the session.
    Stale(SessionId),
}

/// Probability per message that the session breaks.
const BREAKS_PERCENT: u64 = 1;
/// Probability that a message is delivered again later.
const REPEATS_PERCENT: u64 = 2;
/// Probability that a message is delayed, along with all later messages of its session.
const HELD_UP_PERCENT: u64 = 1;
/// Probability that a heartbeat or its response is lost.
const LOST_PERCENT: u64 = 5;

impl World {
    /// Sends a message to the leader, in session order.
    pub(crate) fn send_up(&mut self, agent: usize, up: Up) {
        let Some(term) = self.agents[agent].term else {
            return;
        };
        if !self.agents[agent].linked {
            return;
        }
        if self.mishap(BREAKS_PERCENT) {
            return self.break_session(agent);
        }
        let at = self.now + self.delay();
        let at = at.max(self.agents[agent].up_free_at);
        self.agents[agent].up_free_at = at;
        if self.mishap(REPEATS_PERCENT) && !matches!(up, Up::Hello(_)) {
            self.tally.count(Met::UpRepeated);
            let late = self.between(10, 8_000);
            self.at(at + late, Event::Up(term, agent, up.clone()));
        }
        self.at(at, Event::Up(term, agent, up));
    }

    /// Sends a message to the leader, unordered and unreliably.
    pub(crate) fn send_up_unordered(&mut self, agent: usize, up: Up) {
        let delay = self.between(1, 15);
        let mislaid = self.mishap(LOST_PERCENT);
        self.tally.count_many(Met::HeartbeatLost, u64::from(mislaid));
        let lost = mislaid || !self.agents[agent].linked;
        if let (Some(term), false) = (self.agents[agent].term, lost) {
            self.after(delay, Event::Up(term, agent, up));
        }
    }

    /// Sends a message to an agent, in session order.
    pub(crate) fn send_down(&mut self, agent: usize, down: Down) {
        if !self.agents[agent].linked {
            return;
        }
        if self.mishap(BREAKS_PERCENT) {
            return self.break_session(agent);
        }
        let at = self.now + self.delay();
        let at = at.max(self.agents[agent].down_free_at);
        self.agents[agent].down_free_at = at;
        let life = self.connection_of(agent);
        if self.mishap(REPEATS_PERCENT) {
            self.tally.count(Met::DownRepeated);
            let late = self.between(10, 8_000);
            self.at(at + late, Event::Down(agent, life, down.clone()));
        }
        self.at(at, Event::Down(agent, life, down));
    }

    /// Sends a message to an agent, unordered and unreliably.
    pub(crate) fn send_down_unordered(&mut self, agent: usize, down: Down) {
        let delay = self.between(1, 15);
        if !self.mishap(LOST_PERCENT) && self.agents[agent].linked {
            let life = self.connection_of(agent);
            self.after(delay, Event::Down(agent, life, down));
        }
    }

    /// Returns a random latency for a session message. Heartbeats and other sessions overtake a delayed
    /// message.
    fn delay(&mut self) -> u64 {
        if !self.mishap(HELD_UP_PERCENT) {
            return self.between(1, 15);
        }
        self.tally.count(Met::MessageHeldUp);
        self.between(100, 2_500)
    }

    /// Returns the connection of the leader's session with `agent`, or the agent's current connection if
    /// there is no session.
    fn connection_of(&self, agent: usize) -> u64 {
        let session = self.lead.as_ref().and_then(|lead| lead.connection(agent));
        session.unwrap_or(self.agents[agent].connection)
    }

    /// Breaks an agent's connection. Messages in flight to the agent are lost, and both ends detect the
    /// break.
    pub(crate) fn break_session(&mut self, agent: usize) {
        self.tally.count(Met::SessionBroken);
        self.tell(|| format!("session of agent {agent} breaks"));
        let (session, term) = (self.agents[agent].session, self.agents[agent].term);
        if let (Some(session), Some(term)) = (session, term) {
            let delay = self.between(1, 500);
            self.after(delay, Event::Up(term, agent, Up::Broken(session)));
        }
        self.agents[agent].drop_session();
        self.connect_later(agent);
    }

    /// Schedules a reconnect after a random delay.
    pub(crate) fn connect_later(&mut self, agent: usize) {
        let delay = self.between(50, 1_000);
        let life = self.agents[agent].life;
        self.after(delay, Event::Agent(agent, life, AgentEvent::Connect));
    }
}
