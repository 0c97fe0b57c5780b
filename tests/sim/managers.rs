//! The one ordered log, and managers that follow it: they fall behind, crash to their last snapshot and come back. All
//! must hold the same state at the same index.

use std::collections::VecDeque;
use std::sync::Arc;

use shoal_core::invariants::{self, Transition};
use shoal_core::state::watch::Ring;
use shoal_core::state::{Applied, Event as Changed, Group, Object, Proposal, State};
use shoal_proto::cluster::{Cluster, Recovery};
use shoal_proto::digest::Digest;
use shoal_proto::id::SessionId;
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;

use crate::link::Greeting;
use crate::size::WATCH_EVENTS;
use crate::tally::Met;
use crate::world::{Event, World};

/// Entries between two snapshots.
const SNAPSHOT_ENTRIES: u64 = 50;

/// One entry of so many is written as bytes and read again, as all are between real managers. That is dear, and every kind
/// of change has its turn.
const WRITTEN_ENTRIES: u64 = 16;

/// Of so many entries in a row the first so many are applied by two managers, each by itself, to see that they agree. One
/// that comes back does the same from its snapshot on.
const APPLIED_TWICE: (u64, u64) = (400, 50);

/// Groups that fit into one entry for certain. Where a step has more they are written down to see, which is dear.
const ENTRY_GROUPS: usize = 20;

/// A proposal on its way, and whose it is.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) proposal: Proposal,
    pub(crate) origin: Origin,
}

/// Who waits for a proposal.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// The leader's step.
    Step(Option<Box<Foreseen>>),
    /// A session that begins.
    Arrival {
        agent: usize,
        session: SessionId,
        epoch: u64,
        greeting: Box<Greeting>,
    },
    /// Reports of an agent.
    Reports,
    /// An operator.
    Operator,
}

/// What an entry does, found out when its leader decided on it.
#[derive(Debug, Clone)]
pub(crate) struct Foreseen {
    /// Index and trail of the state that was looked at: where the entry comes next, this is what becomes of it.
    pub(crate) on: (u64, Digest),
    pub(crate) after: State,
    pub(crate) applied: Applied,
}

/// What was accepted, in order, and the state it leads to.
#[derive(Default)]
pub(crate) struct Log {
    /// Index of the last entry that everybody has, or will read in a snapshot.
    forgotten: u64,
    /// Those after it.
    entries: VecDeque<Written>,
    /// The state after the last entry.
    pub(crate) front: State,
    /// The state of which managers made their last snapshot.
    saved: State,
}

/// An entry of the log, and what it led to.
struct Written {
    proposal: Arc<Proposal>,
    trail: Digest,
    events: Vec<Changed>,
}

/// One manager.
#[derive(Debug)]
pub(crate) struct Manager {
    pub(crate) state: State,
    pub(crate) ring: Ring,
    pub(crate) up: bool,
    /// How far its clock is ahead of the slowest.
    pub(crate) ahead_ms: u64,
    /// While it is down: what it will read. Written and read only then, for that costs as much as many entries.
    saved: State,
}

impl Default for Manager {
    fn default() -> Self {
        Self {
            state: State::default(),
            ring: Ring::new(0, WATCH_EVENTS),
            up: true,
            ahead_ms: 0,
            saved: State::default(),
        }
    }
}

impl Log {
    /// Index of the last entry.
    pub(crate) fn last(&self) -> u64 {
        self.forgotten + self.entries.len() as u64
    }

    fn append(&mut self, proposal: Arc<Proposal>, foreseen: Option<Box<Foreseen>>) -> Applied {
        let index = self.last() + 1;
        let on = (self.front.index(), self.front.trail());
        let applied = match foreseen.filter(|seen| seen.on == on) {
            Some(seen) => {
                self.front = seen.after;
                seen.applied
            }
            None => self.front.apply(index, &proposal),
        };
        self.entries.push_back(Written {
            proposal,
            trail: self.front.trail(),
            events: applied.events.clone(),
        });
        if index.is_multiple_of(SNAPSHOT_ENTRIES) {
            self.saved = self.front.clone();
        }
        applied
    }

    /// The entry that follows an index.
    fn after(&self, index: u64) -> &Written {
        let at = usize::try_from(index - self.forgotten).expect("an index fits");
        &self.entries[at]
    }

    /// Forgets entries that nobody will read.
    fn forget(&mut self, upto: u64) {
        while self.forgotten < upto {
            self.entries.pop_front();
            self.forgotten += 1;
        }
    }
}

impl World {
    /// A proposal of a term is accepted, if that term still leads.
    pub(crate) fn commit(&mut self, term: u64, entry: Entry) {
        if self.lead.as_ref().is_some_and(|lead| lead.term == term) {
            let (applied, origin) = self.append(entry);
            self.leader_applied(&applied, origin);
        } else if self.former.as_ref().is_some_and(|former| former.term == term) {
            self.tally.count(Met::ProposalInVain);
        }
    }

    /// What managers read of a proposal that another one wrote.
    fn as_read(&self, mut proposal: Proposal) -> Proposal {
        let bytes = self.log.front.encode_entry(&mut proposal);
        let bytes = bytes.unwrap_or_else(|error| self.fail(&format!("{error}")));
        Proposal::from_bytes(&bytes).unwrap_or_else(|error| self.fail(&format!("{error}")))
    }

    /// Writes an entry down as every manager will read it, and checks what it did.
    pub(crate) fn append(&mut self, entry: Entry) -> (Applied, Origin) {
        let Entry {
            mut proposal,
            mut origin,
        } = entry;
        let mut foreseen = match &mut origin {
            Origin::Step(foreseen) => foreseen.take(),
            _ => None,
        };
        if self.log.last().is_multiple_of(WRITTEN_ENTRIES) {
            proposal = self.as_read(proposal);
            foreseen = None;
        }
        let proposal = Arc::new(proposal);
        let before = self.log.front.clone();
        let applied = self.log.append(Arc::clone(&proposal), foreseen);
        let index = applied.index;
        if index.is_multiple_of(SNAPSHOT_ENTRIES) {
            self.forget_entries();
        }
        self.written_at = self.now;
        self.trace.entry(self.log.front.trail());
        self.tell(|| story_of(&proposal, &applied));
        self.check_entry(&before, &proposal, &applied);
        self.count_changes(&applied);
        self.check_truth(&applied);
        self.check_stacks(&proposal, &applied);
        self.regret_drains(&applied);
        self.tally.entry(&applied);
        if matches!(origin, Origin::Reports) && applied.events.is_empty() {
            self.tally.count(Met::ReportIdle);
        }
        if let Some(request) = proposal.request {
            self.check_answer(request, &applied);
        }
        for manager in 0..self.managers.len() {
            if self.lead.as_ref().is_some_and(|lead| lead.manager == manager) {
                self.deliver(manager, index);
            } else {
                let delay = self.between(1, 40);
                self.after(delay, Event::Deliver(manager, index));
            }
        }
        (applied, origin)
    }

    /// Forgets entries that every manager has, or will find in the snapshot it reads.
    fn forget_entries(&mut self) {
        let has = |manager: &Manager| match manager.up {
            true => manager.state.index(),
            false => manager.saved.index(),
        };
        let oldest = self.managers.iter().map(has).min().unwrap_or_default();
        self.log.forget(oldest.min(self.log.saved.index()));
    }

    fn check_entry(&self, before: &State, proposal: &Proposal, applied: &Applied) {
        let transition = Transition {
            before,
            after: &self.log.front,
            events: &applied.events,
        };
        let mut violations = invariants::check(&transition);
        violations.extend(invariants::check_guards(before, proposal, applied));
        if let Some(violation) = violations.first() {
            let (what, picture) = (story_of(proposal, applied), self.picture());
            self.fail(&format!("{violation}\nafter {what}\n{picture}"));
        }
        self.check_way_back(before, applied);
    }

    /// A manager reads the log up to an index. What one comes to entry by entry, the others take from there.
    pub(crate) fn deliver(&mut self, manager: usize, upto: u64) {
        // A log that was restored is shorter than it was.
        let upto = upto.min(self.log.last());
        let hears = self.managers[manager].up && !self.is_apart(manager);
        if !hears || self.managers[manager].state.index() >= upto {
            return;
        }
        let (of, twice) = APPLIED_TWICE;
        if upto % of < twice && self.reader() == Some(manager) {
            self.replay(manager, upto);
        } else {
            let follower = &mut self.managers[manager];
            for index in follower.state.index()..self.log.last() {
                follower.ring.push(
                    index + 1,
                    Default::default(),
                    self.log.after(index).events.clone(),
                );
            }
            follower.state = self.log.front.clone();
        }
    }

    /// Who applies entries beside the log itself: the first manager that is up and does not lead.
    fn reader(&self) -> Option<usize> {
        let leads = self.lead.as_ref().map(|lead| lead.manager);
        let reads = |at: &usize| self.managers[*at].up && !self.is_apart(*at) && leads != Some(*at);
        (0..self.managers.len()).find(reads)
    }

    fn replay(&mut self, manager: usize, upto: u64) {
        let follower = &mut self.managers[manager];
        while follower.state.index() < upto {
            let index = follower.state.index() + 1;
            let Written { proposal, trail, .. } = self.log.after(index - 1);
            follower.ring.push(
                index,
                Default::default(),
                follower.state.apply(index, proposal).events,
            );
            if follower.state.trail() != *trail {
                self.fail(&format!(
                    "manager {manager} holds another state than the others at index {index}"
                ));
            }
        }
    }

    /// A manager loses all but its last snapshot.
    pub fn manager_down(&mut self, manager: usize) {
        self.tally.count(Met::ManagerCrashed);
        self.tell(|| format!("manager {manager} crashes"));
        self.managers[manager].up = false;
        self.managers[manager].saved = self.log.saved.clone();
        if self.is_apart(manager) {
            self.former = None;
        }
        if self.lead.as_ref().is_some_and(|lead| lead.manager == manager) {
            self.lose_leader();
        }
        let delay = self.between(500, 20_000);
        self.after(delay, Event::ManagerUp(manager));
    }

    /// All managers go back to a state from before, as from a backup, in a new incarnation of the cluster.
    pub fn restore(&mut self, saved: State) {
        self.lose_leader();
        self.log.entries.clear();
        self.log.forgotten = saved.index();
        for manager in &mut self.managers {
            (manager.state, manager.saved) = (saved.clone(), saved.clone());
            manager.ring = Ring::new(saved.index(), WATCH_EVENTS);
        }
        let mut cluster = Cluster::clone(saved.cluster().expect("a cluster"));
        let (since, until) = (saved.newest_time(), self.clock());
        cluster.recovery = Some(Recovery::Gap { since, until });
        (self.log.front, self.log.saved) = (saved.clone(), saved);
        cluster.incarnation += 1;
        let mut group = Group::new();
        group.put(cluster);
        let proposal = Proposal::new(self.clock(), Cause::default(), vec![group]);
        self.append(Entry {
            proposal,
            origin: Origin::Operator,
        });
    }

    /// A manager comes back from its snapshot and reads what it missed.
    pub(crate) fn manager_up(&mut self, manager: usize) {
        if self.managers[manager].up {
            return;
        }
        self.tally.count(Met::SnapshotRead);
        self.tell(|| format!("manager {manager} comes back"));
        let follower = &mut self.managers[manager];
        let snapshot = follower.saved.to_snapshot().expect("a state can be written");
        follower.state = State::from_snapshot(&snapshot).expect("a snapshot can be read");
        follower.ring = Ring::new(follower.state.index(), WATCH_EVENTS);
        follower.up = true;
        self.replay(manager, self.log.last());
        if self.managers[manager].state != self.log.front {
            self.fail(&format!("manager {manager} reads another state than it wrote"));
        }
        if self.lead.is_none() {
            self.after(300, Event::Elect);
        }
    }
}

/// The proposals that a leader's step is written as.
pub(crate) fn entries_of(now: Timestamp, groups: Vec<Group>) -> Vec<Proposal> {
    let cause = Cause::default();
    if (1..=ENTRY_GROUPS).contains(&groups.len()) {
        return vec![Proposal::new(now, cause, groups)];
    }
    let proposals = Proposal::pack(now, &cause, groups);
    proposals.unwrap_or_else(|error| panic!("a step cannot be written: {error}"))
}

/// An entry for whoever reads the story: whose it is, what became of its groups, and what it changed.
fn story_of(proposal: &Proposal, applied: &Applied) -> String {
    let outcomes = applied.results.iter();
    let outcomes: String = outcomes
        .map(|result| if result.is_ok() { '+' } else { '-' })
        .collect();
    let changes: Vec<String> = applied.events.iter().map(change_of).collect();
    let action = match proposal.cause.action.as_str() {
        "" => "step",
        action => action,
    };
    format!(
        "entry {} {action} {outcomes} {}",
        applied.index,
        changes.join(", ")
    )
}

fn change_of(event: &Changed) -> String {
    let key = event.key();
    match event.after() {
        None => format!("{key} is gone"),
        Some(Object::Task(task)) => format!("{key} {} of {}", task.status.state, task.plan.desired),
        Some(Object::Node(node)) => format!("{key} {} {}", node.status.state, node.plan.availability),
        Some(_) => key.to_string(),
    }
}
