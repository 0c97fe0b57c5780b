//! Time, chance, and what is about to happen: a queue of events in the order of their time.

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

/// When every run begins.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;

/// Something about to happen.
#[derive(Debug)]
pub(crate) enum Event {
    /// A proposal of this term is accepted by the log.
    Commit(u64, Box<Entry>),
    /// A manager is told of the log up to an index.
    Deliver(usize, u64),
    /// The leader of this term looks at the state.
    Step(u64),
    /// The leader of this term is lost.
    LeaderLost(u64),
    /// The managers choose a leader.
    Elect,
    /// A leader that was lost in this term notices it.
    FormerAware(u64),
    /// A manager comes back.
    ManagerUp(usize),
    /// Something reaches the leader of a term from an agent.
    Up(u64, usize, Up),
    /// Something reaches an agent in the life it was sent to.
    Down(usize, u64, Down),
    /// Something on a node, in a life of its agent.
    Agent(usize, u64, AgentEvent),
    /// Something breaks.
    Fault(Fault),
    /// An operator does something.
    Operator,
    /// An operator does something to the stack.
    Release,
    /// Whoever leads looks at the stacks.
    FollowStacks,
    /// A client asks what is new.
    Watch(Box<Watcher>),
    /// Somebody looks where secrets are, and who could have them.
    LookForSecrets,
    /// Operators look for what is missing.
    Restock,
    /// An operator says something to an update that is under way.
    Steer,
    /// Images can be pulled that could not be before.
    Published,
    /// An operator takes a drain back.
    DrainTakenBack(NodeId),
    /// An agent's link is mended.
    Mend(usize),
    /// A host comes back.
    PowerOn(usize),
    /// An Engine speaks again.
    EngineSpeaks(usize),
}

/// A whole cluster, its time, its chance, and what is about to happen to it.
pub struct World {
    pub(crate) now: u64,
    pub(crate) rng: StdRng,
    pub(crate) ids: IdSource,
    queue: Queue<Event>,
    pub(crate) trace: Trace,
    pub(crate) log: Log,
    pub(crate) managers: Vec<Manager>,
    pub(crate) lead: Option<Lead>,
    /// One that is lost and does not know.
    pub(crate) former: Option<Lead>,
    pub(crate) term: u64,
    pub(crate) agents: Vec<Agent>,
    pub(crate) oracle: Oracle,
    pub(crate) tally: Tally,
    pub(crate) faults: Faults,
    /// Whether the leader is lost with its next proposal on the way.
    pub(crate) leader_doomed: bool,
    /// What does not work at the moment, and until when.
    pub(crate) ails: BTreeMap<Ailment, u64>,
    /// How many images were asked for before they were published.
    pub(crate) late_images: u64,
    /// When the last entry was accepted.
    pub(crate) written_at: u64,
}

/// Whether anything still breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Faults {
    /// Chance breaks what it can.
    On,
    /// Everything works.
    Off,
}

impl World {
    /// An empty world with so many managers.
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

    /// A number from `low` to `high`, both included.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        self.rng.random_range(low..=high)
    }

    /// Happens so many times in a hundred, while things break at all.
    pub(crate) fn mishap(&mut self, percent: u64) -> bool {
        self.faults == Faults::On && self.between(1, 100) <= percent
    }

    /// Happens so many times in a hundred.
    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.between(1, 100) <= percent
    }

    /// Any of these.
    pub(crate) fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        if from.is_empty() {
            return None;
        }
        let at = self.between(0, from.len() as u64 - 1);
        from.get(usize::try_from(at).expect("an index fits")).copied()
    }

    /// Lets something happen in so many milliseconds.
    pub(crate) fn after(&mut self, delay_ms: u64, event: Event) {
        self.at(self.now + delay_ms, event);
    }

    /// Lets something happen at a time, not before now.
    pub(crate) fn at(&mut self, time: u64, event: Event) {
        self.queue.put(time.max(self.now), event);
    }

    /// The present, as hosts read it.
    pub(crate) fn clock(&self) -> Timestamp {
        Timestamp::from_ms(self.now)
    }

    /// Says what happened, where somebody reads it.
    pub(crate) fn tell(&mut self, what: impl FnOnce() -> String) {
        if self.trace.story() != Story::Untold {
            self.trace.line(self.now - EPOCH_MS, &what());
        }
    }

    /// What the log says so far: the state of whoever is furthest.
    #[must_use]
    pub fn front(&self) -> &State {
        &self.log.front
    }

    /// Takes what a leader proposed out of the queue, in the order of its time.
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

    /// Lets everything happen that is due within so many milliseconds.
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

    /// Stops the run with what is wrong. Where nobody reads the story, it does so without a word: the seed is run again
    /// for somebody who does.
    pub(crate) fn fail(&self, what: &str) -> ! {
        if self.trace.story() == Story::Untold {
            resume_unwind(Box::new(what.to_owned()));
        }
        panic!("{what}\nat {} ms", self.now - EPOCH_MS);
    }
}
