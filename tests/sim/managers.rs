//! The ordered log that stands in for Raft, and the managers that follow it. Managers lag, crash and recover
//! from their last snapshot. All must have the same state at the same index.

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

/// Log entries between snapshots.
const SNAPSHOT_ENTRIES: u64 = 50;

/// One entry in this many is encoded and decoded, as every entry is in production. Encoding all would be
/// slow, and the sample still covers every kind of change.
const WRITTEN_ENTRIES: u64 = 16;

/// `(period, count)`: a follower independently applies the first `count` of every `period` entries, to check
/// that applying is deterministic. A restarted manager does the same for all entries since its snapshot.
const APPLIED_TWICE: (u64, u64) = (400, 50);

/// Number of groups that always fit in one entry. A step with more is encoded to measure its size, which is
/// slow.
const ENTRY_GROUPS: usize = 20;

/// A pending proposal and its origin.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) proposal: Proposal,
    pub(crate) origin: Origin,
}

/// The source of a proposal, which determines how the leader handles its commit.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// A reconcile step of the leader, with its precomputed result if there is one.
    Step(Option<Box<Foreseen>>),
    /// A new agent session.
    Arrival {
        agent: usize,
        session: SessionId,
        epoch: u64,
        greeting: Box<Greeting>,
    },
    /// An agent's status reports.
    Reports,
    /// An operator request.
    Operator,
}

/// The result of applying an entry, computed when the leader's step was checked. It saves applying the entry
/// twice.
#[derive(Debug, Clone)]
pub(crate) struct Foreseen {
    /// Index and checksum of the base state. The result is valid only if the entry is appended directly to
    /// that state.
    pub(crate) on: (u64, Digest),
    pub(crate) after: State,
    pub(crate) applied: Applied,
}

/// The committed entries and the state that they produce.
#[derive(Default)]
pub(crate) struct Log {
    /// Index of the last compacted entry. Every manager has applied it or has it in a snapshot.
    forgotten: u64,
    /// The entries after the compacted prefix.
    entries: VecDeque<Written>,
    /// The state after the last entry.
    pub(crate) front: State,
    /// The state at the latest snapshot.
    saved: State,
}

/// A committed entry with the resulting state checksum and events.
struct Written {
    proposal: Arc<Proposal>,
    trail: Digest,
    events: Vec<Changed>,
}

/// A simulated manager.
#[derive(Debug)]
pub(crate) struct Manager {
    pub(crate) state: State,
    pub(crate) ring: Ring,
    pub(crate) up: bool,
    /// Offset of the manager's clock from simulated time.
    pub(crate) ahead_ms: u64,
    /// The snapshot that a crashed manager recovers from. It is encoded and decoded only on recovery, because
    /// that costs as much as applying many entries.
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
    /// Returns the index of the last entry.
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

    /// Returns the entry at `index + 1`.
    fn after(&self, index: u64) -> &Written {
        let at = usize::try_from(index - self.forgotten).expect("an index fits");
        &self.entries[at]
    }

    /// Compacts the log up to and including `upto`.
    fn forget(&mut self, upto: u64) {
        while self.forgotten < upto {
            self.entries.pop_front();
            self.forgotten += 1;
        }
    }
}

impl World {
    /// Commits a proposal if the leader of `term` is still the current leader.
    pub(crate) fn commit(&mut self, term: u64, entry: Entry) {
        if self.lead.as_ref().is_some_and(|lead| lead.term == term) {
            let (applied, origin) = self.append(entry);
            self.leader_applied(&applied, origin);
        } else if self.former.as_ref().is_some_and(|former| former.term == term) {
            self.tally.count(Met::ProposalInVain);
        }
    }

    /// Encodes and decodes a proposal, as replication to another manager would.
    fn as_read(&self, mut proposal: Proposal) -> Proposal {
        let bytes = self.log.front.encode_entry(&mut proposal);
        let bytes = bytes.unwrap_or_else(|error| self.fail(&format!("{error}")));
        Proposal::from_bytes(&bytes).unwrap_or_else(|error| self.fail(&format!("{error}")))
    }

    /// Appends an entry, checks the invariants, and schedules its delivery to the managers.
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

    /// Compacts the entries that every manager has applied or has in its snapshot.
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

    /// Brings a manager up to at least index `upto`. To save time it usually copies the log's latest state
    /// instead of applying each entry.
    pub(crate) fn deliver(&mut self, manager: usize, upto: u64) {
        // A restore may have shortened the log since this delivery was scheduled.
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

    /// Returns the manager that applies entries independently: the first follower that is up and connected.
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

    /// Crashes a manager, which loses all state but its last snapshot, and schedules its restart.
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

    /// Restores all managers to `saved`, as from a backup, and starts a new incarnation of the cluster.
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

    /// Restarts a manager from its snapshot and replays the entries that it missed.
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

/// Packs the groups of a leader step into proposals.
pub(crate) fn entries_of(now: Timestamp, groups: Vec<Group>) -> Vec<Proposal> {
    let cause = Cause::default();
    if (1..=ENTRY_GROUPS).contains(&groups.len()) {
        return vec![Proposal::new(now, cause, groups)];
    }
    let proposals = Proposal::pack(now, &cause, groups);
    proposals.unwrap_or_else(|error| panic!("a step cannot be written: {error}"))
}

/// Formats an entry for the trace: its action, the result of each group, and the objects that changed.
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
