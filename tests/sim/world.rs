//! The simulation's state and event loop: simulated time, the seeded random generator and the queue of
//! pending events. Managers and agents are identified by their index in [`World`].

use std::collections::BTreeMap;
use std::panic::resume_unwind;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use shoal_core::ids::IdSource;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::time::Timestamp;

use crate::agents::{Agent, AgentEvent};
use crate::coverage::Coverage;
use crate::faults::Fault;
use crate::leader::Leadership;
use crate::link::{AgentMessage, LeaderMessage};
use crate::managers::{Log, Manager, PendingProposal};
use crate::oracle::Oracle;
use crate::queue::Queue;
use crate::trace::{Trace, TraceMode};
use crate::transient::TransientFailure;
use crate::watchers::Watcher;

/// Unix time at which every run starts.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// A proposal of this term commits.
    Commit(u64, Box<PendingProposal>),
    /// A manager receives the log up to this index.
    Deliver(usize, u64),
    /// The leader of this term runs a reconcile step.
    Step(u64),
    /// The leader of this term is lost.
    LeaderLost(u64),
    /// The managers elect a leader.
    Elect,
    /// The stale leader of this term steps down.
    StaleLeaderStepsDown(u64),
    /// A crashed manager restarts.
    ManagerUp(usize),
    /// The leader of this term receives a message from this agent.
    ToLeader(u64, usize, AgentMessage),
    /// An agent receives a message that was sent on this connection.
    ToAgent(usize, u64, LeaderMessage),
    /// An event on a host, scheduled for this generation of its agent.
    Agent(usize, u64, AgentEvent),
    Fault(Fault),
    /// An operator performs a random action.
    Operator,
    /// An operator deploys, rolls back or removes the stack.
    StackAction,
    /// The leader checks the outcomes of stack deploys.
    ReconcileStacks,
    /// A watch client polls for events.
    Watch(Box<Watcher>),
    /// The periodic check of secret access and cleanup runs.
    AuditSecrets,
    /// An operator replaces a missing node or service.
    Replenish,
    /// An operator pauses, resumes, continues or aborts a rollout.
    ControlRollout,
    /// The late images are published.
    PublishImages,
    /// An operator reactivates a drained node.
    UndoDrain(NodeId),
    /// A host's network link is restored.
    RestoreLink(usize),
    /// A host powers on and its agent starts.
    PowerOn(usize),
    /// An unresponsive Engine recovers.
    UnfreezeEngine(usize),
}

/// A simulated cluster with its clock, random generator and event queue.
pub struct World {
    /// Simulated Unix time in milliseconds.
    pub(crate) now: u64,
    pub(crate) rng: StdRng,
    pub(crate) ids: IdSource,
    queue: Queue<Event>,
    pub(crate) trace: Trace,
    pub(crate) log: Log,
    pub(crate) managers: Vec<Manager>,
    /// The current leader, or `None` during an election.
    pub(crate) leadership: Option<Leadership>,
    /// A partitioned leader that has not stepped down yet.
    pub(crate) stale_leader: Option<Leadership>,
    pub(crate) term: u64,
    pub(crate) agents: Vec<Agent>,
    pub(crate) oracle: Oracle,
    pub(crate) coverage: Coverage,
    pub(crate) faults: Faults,
    /// Whether a case of the guarantee check drives the world. The case then decides how containers behave, and
    /// the invariants are not checked.
    pub(crate) is_scripted: bool,
    /// Whether to lose the leader while its next proposal is in flight.
    pub(crate) lose_leader_on_propose: bool,
    /// The transient failures and the time at which each ends.
    pub(crate) transient_failures: BTreeMap<TransientFailure, u64>,
    /// Number of images that were deployed before they were published.
    pub(crate) late_images: u64,
    /// Time of the last commit.
    pub(crate) last_commit_at: u64,
}

/// Whether random faults and operator actions are enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Faults {
    On,
    Off,
}

impl World {
    /// Creates a world with `managers` managers and no cluster.
    pub(crate) fn new(seed: u64, managers: usize, trace_mode: TraceMode) -> Self {
        Self {
            now: EPOCH_MS,
            rng: StdRng::seed_from_u64(seed),
            ids: IdSource::from_seed(seed ^ 0x5eed),
            queue: Queue::new(),
            trace: Trace::new(trace_mode),
            log: Log::default(),
            managers: (0..managers).map(|_| Manager::default()).collect(),
            leadership: None,
            stale_leader: None,
            term: 0,
            agents: Vec::new(),
            oracle: Oracle::default(),
            coverage: Coverage::default(),
            faults: Faults::On,
            is_scripted: false,
            lose_leader_on_propose: false,
            transient_failures: BTreeMap::new(),
            late_images: 0,
            last_commit_at: EPOCH_MS,
        }
    }

    /// Returns a random number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        self.rng.random_range(low..=high)
    }

    /// Returns `true` with probability `percent` while faults are enabled, and `false` otherwise.
    pub(crate) fn fault_chance(&mut self, percent: u64) -> bool {
        self.faults == Faults::On && self.between(1, 100) <= percent
    }

    /// Returns `true` with probability `percent`.
    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.between(1, 100) <= percent
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub(crate) fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        if from.is_empty() {
            return None;
        }
        let index = self.between(0, from.len() as u64 - 1);
        from.get(usize::try_from(index).expect("an index fits")).copied()
    }

    pub(crate) fn schedule_after(&mut self, delay_ms: u64, event: Event) {
        self.schedule_at(self.now + delay_ms, event);
    }

    /// Schedules `event` at `time`, or immediately if that is in the past.
    pub(crate) fn schedule_at(&mut self, time: u64, event: Event) {
        self.queue.push(time.max(self.now), event);
    }

    /// Returns the simulated time, without any clock offset.
    pub(crate) fn clock(&self) -> Timestamp {
        Timestamp::from_ms(self.now)
    }

    /// Adds a line to the trace. The closure is not called if tracing is off.
    pub(crate) fn trace_line(&mut self, message: impl FnOnce() -> String) {
        if self.trace.mode() != TraceMode::Off {
            self.trace.line(self.now - EPOCH_MS, &message());
        }
    }

    /// Returns the state after the last committed entry.
    pub fn committed_state(&self) -> &State {
        &self.log.state
    }

    /// Removes the pending proposals of `term` from the queue, and returns them in commit order.
    pub(crate) fn take_commits(&mut self, term: u64) -> Vec<PendingProposal> {
        let is_of_term =
            |event: &Event| matches!(event, Event::Commit(commit_term, _) if *commit_term == term);
        let taken = self.queue.take_all(is_of_term).into_iter();
        taken
            .filter_map(|event| match event {
                Event::Commit(_, entry) => Some(*entry),
                _ => None,
            })
            .collect()
    }

    /// Advances time by `duration_ms`, handling all events that become due.
    pub fn run_for(&mut self, duration_ms: u64) {
        let until = self.now + duration_ms;
        while let Some(event) = self.next_event(until) {
            self.trace.event(self.now, &event);
            self.dispatch(event);
        }
    }

    /// Advances time to the next event and returns it. Advances to `until` if no event is due by then.
    pub(crate) fn next_event(&mut self, until: u64) -> Option<Event> {
        let (time, event) = self.queue.take_next(until).unzip();
        self.now = time.unwrap_or(until);
        event
    }

    pub(crate) fn dispatch(&mut self, event: Event) {
        match event {
            Event::Commit(term, entry) => self.commit(term, *entry),
            Event::Deliver(manager, upto) => self.deliver(manager, upto),
            Event::Step(term) => self.as_leader_of(term, |world| world.step(term)),
            Event::LeaderLost(term) => {
                if self
                    .leadership
                    .as_ref()
                    .is_some_and(|leadership| leadership.term == term)
                {
                    self.lose_leader();
                }
            }
            Event::Elect => self.elect(),
            Event::StaleLeaderStepsDown(term) => self.step_down_stale_leader(term),
            Event::ManagerUp(manager) => self.manager_up(manager),
            Event::ToLeader(term, agent, message) => {
                self.as_leader_of(term, |world| world.handle_agent_message(term, agent, message))
            }
            Event::ToAgent(agent, connection, message) => {
                self.handle_leader_message(agent, connection, message)
            }
            Event::Agent(agent, generation, event) => self.agent_event(agent, generation, event),
            Event::Fault(fault) => self.inject_fault(fault),
            Event::Operator => self.run_operator(),
            Event::StackAction => self.run_stack_action(),
            Event::ReconcileStacks => self.reconcile_stacks(),
            Event::Watch(watcher) => self.watch(watcher),
            Event::AuditSecrets => self.audit_secrets(),
            Event::Replenish => self.replenish(),
            Event::ControlRollout => self.control_rollout(),
            Event::PublishImages => self.publish_late_images(),
            Event::UndoDrain(node) => self.undo_drain(node),
            Event::RestoreLink(agent) => self.restore_link(agent),
            Event::PowerOn(agent) => self.power_on(agent),
            Event::UnfreezeEngine(agent) => self.unfreeze_engine(agent),
        }
    }

    /// Aborts the run with a message. With tracing off it unwinds without printing, because the caller reruns
    /// the seed with tracing on.
    pub(crate) fn fail(&self, message: &str) -> ! {
        if self.trace.mode() == TraceMode::Off {
            resume_unwind(Box::new(message.to_owned()));
        }
        panic!("{message}\nat {} ms", self.now - EPOCH_MS);
    }
}
