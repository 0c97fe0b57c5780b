//! The simulation's state and event loop: simulated time, the seeded random generator and the queue of
//! pending events.

use std::collections::BTreeMap;
use std::panic::resume_unwind;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use shoal_core::ids::IdSource;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::time::Timestamp;

use crate::agents::{Agent, AgentEvent};
use crate::ailments::Ailment;
use crate::faults::Fault;
use crate::lead::Lead;
use crate::link::{Down, Up};
use crate::managers::{Entry, Log, Manager};
use crate::oracle::Oracle;
use crate::queue::Queue;
use crate::tally::Tally;
use crate::trace::{Story, Trace};
use crate::watchers::Watcher;

/// Unix time at which every run starts.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// A proposal of this term commits.
    Commit(u64, Box<Entry>),
    /// A manager receives the log up to this index.
    Deliver(usize, u64),
    /// The leader of this term runs a reconcile step.
    Step(u64),
    /// The leader of this term is lost.
    LeaderLost(u64),
    /// The managers elect a leader.
    Elect,
    /// The stale leader of this term steps down.
    FormerAware(u64),
    /// A crashed manager restarts.
    ManagerUp(usize),
    /// The leader of this term receives a message from this agent.
    Up(u64, usize, Up),
    /// An agent receives a message that was sent on this connection.
    Down(usize, u64, Down),
    /// An event on a host, scheduled for this generation of its agent.
    Agent(usize, u64, AgentEvent),
    /// A fault is injected.
    Fault(Fault),
    /// An operator performs a random action.
    Operator,
    /// An operator deploys, rolls back or removes the stack.
    Release,
    /// The leader checks the outcomes of stack deploys.
    FollowStacks,
    /// A watch client polls for events.
    Watch(Box<Watcher>),
    /// The periodic check of secret access and cleanup runs.
    LookForSecrets,
    /// An operator replaces a missing node or service.
    Restock,
    /// An operator pauses, resumes, continues or aborts a rollout.
    Steer,
    /// The late images are published.
    Published,
    /// An operator reactivates a drained node.
    DrainTakenBack(NodeId),
    /// A host's network link is restored.
    Mend(usize),
    /// A host powers on and its agent starts.
    PowerOn(usize),
    /// An unresponsive Engine recovers.
    EngineSpeaks(usize),
}

/// A simulated cluster with its clock, random generator and event queue.
pub struct World {
    pub(crate) now: u64,
    pub(crate) rng: StdRng,
    pub(crate) ids: IdSource,
    queue: Queue<Event>,
    pub(crate) trace: Trace,
    pub(crate) log: Log,
    pub(crate) managers: Vec<Manager>,
    pub(crate) lead: Option<Lead>,
    /// A partitioned leader that has not stepped down yet.
    pub(crate) former: Option<Lead>,
    pub(crate) term: u64,
    pub(crate) agents: Vec<Agent>,
    pub(crate) oracle: Oracle,
    pub(crate) tally: Tally,
    pub(crate) faults: Faults,
    /// Whether to lose the leader while its next proposal is in flight.
    pub(crate) leader_doomed: bool,
    /// The transient failures and the time at which each ends.
    pub(crate) ails: BTreeMap<Ailment, u64>,
    /// Number of images that were deployed before they were published.
    pub(crate) late_images: u64,
    /// Time of the last commit.
    pub(crate) written_at: u64,
}

/// Whether random faults and operator actions are enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Faults {
    On,
    Off,
}

impl World {
    /// Creates a world with `managers` managers and no cluster.
    pub(crate) fn new(seed: u64, managers: usize, story: Story) -> Self {
        Self {
            now: EPOCH_MS,
            rng: StdRng::seed_from_u64(seed),
            ids: IdSource::from_seed(seed ^ 0x5eed),
            queue: Queue::new(),
            trace: Trace::new(story),
            log: Log::default(),
            managers: (0..managers).map(|_| Manager::default()).collect(),
            lead: None,
            former: None,
            term: 0,
            agents: Vec::new(),
            oracle: Oracle::default(),
            tally: Tally::default(),
            faults: Faults::On,
            leader_doomed: false,
            ails: BTreeMap::new(),
            late_images: 0,
            written_at: EPOCH_MS,
        }
    }

    /// Returns a random number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        self.rng.random_range(low..=high)
    }

    /// Returns `true` with probability `percent` while faults are enabled, and `false` otherwise.
    pub(crate) fn mishap(&mut self, percent: u64) -> bool {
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
        let at = self.between(0, from.len() as u64 - 1);
        from.get(usize::try_from(at).expect("an index fits")).copied()
    }

    /// Schedules `event` after a delay.
    pub(crate) fn after(&mut self, delay_ms: u64, event: Event) {
        self.at(self.now + delay_ms, event);
    }

    /// Schedules `event` at `time`, or immediately if that is in the past.
    pub(crate) fn at(&mut self, time: u64, event: Event) {
        self.queue.put(time.max(self.now), event);
    }

    /// Returns the simulated time, without any clock offset.
    pub(crate) fn clock(&self) -> Timestamp {
        Timestamp::from_ms(self.now)
    }

    /// Adds a line to the trace. The closure is not called if tracing is off.
    pub(crate) fn tell(&mut self, what: impl FnOnce() -> String) {
        if self.trace.story() != Story::Untold {
            self.trace.line(self.now - EPOCH_MS, &what());
        }
    }

    /// Returns the state after the last committed entry.
    #[must_use]
    pub fn front(&self) -> &State {
        &self.log.front
    }

    /// Removes the pending proposals of `term` from the queue, and returns them in commit order.
    pub(crate) fn take_commits(&mut self, term: u64) -> Vec<Entry> {
        let is_its = |event: &Event| matches!(event, Event::Commit(of, _) if *of == term);
        let taken = self.queue.take_all(is_its).into_iter();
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
        while let Some((time, event)) = self.queue.take_next(until) {
            self.now = time;
            self.trace.event(time, &event);
            self.happen(event);
        }
        self.now = until;
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Commit(term, entry) => self.commit(term, *entry),
            Event::Deliver(manager, upto) => self.deliver(manager, upto),
            Event::Step(term) => self.as_leader_of(term, |world| world.step(term)),
            Event::LeaderLost(term) => {
                if self.lead.as_ref().is_some_and(|lead| lead.term == term) {
                    self.lose_leader();
                }
            }
            Event::Elect => self.elect(),
            Event::FormerAware(term) => self.former_aware(term),
            Event::ManagerUp(manager) => self.manager_up(manager),
            Event::Up(term, agent, up) => self.as_leader_of(term, |world| world.hear(term, agent, up)),
            Event::Down(agent, life, down) => self.agent_hears(agent, life, down),
            Event::Agent(agent, life, event) => self.agent_event(agent, life, event),
            Event::Fault(fault) => self.fault(fault),
            Event::Operator => self.operator(),
            Event::Release => self.release(),
            Event::FollowStacks => self.follow_stacks(),
            Event::Watch(watcher) => self.watch(watcher),
            Event::LookForSecrets => self.look_for_secrets(),
            Event::Restock => self.restock(),
            Event::Steer => self.steer(),
            Event::Published => self.publish(),
            Event::DrainTakenBack(node) => self.take_back_drain(node),
            Event::Mend(agent) => self.mend(agent),
            Event::PowerOn(agent) => self.power_on(agent),
            Event::EngineSpeaks(agent) => self.engine_speaks(agent),
        }
    }

    /// Aborts the run with a message. With tracing off it unwinds without printing, because the caller reruns
    /// the seed with tracing on.
    pub(crate) fn fail(&self, what: &str) -> ! {
        if self.trace.story() == Story::Untold {
            resume_unwind(Box::new(what.to_owned()));
        }
        panic!("{what}\nat {} ms", self.now - EPOCH_MS);
    }
}
