//! The ordered log that stands in for Raft, and the managers that follow it. Managers lag, crash and recover
//! from their last snapshot. All must have the same state at the same index.
//!
//! A proposal is appended to the single log and applied to the log's own state, and the invariants are
//! checked there. The leader receives the entry at once, and followers after a random delay. Followers
//! usually copy the log's state, and apply a sample of the entries themselves to check determinism.

use std::collections::VecDeque;
use std::sync::Arc;

use shoal_core::invariants::{self, Transition};
use shoal_core::state::watch::EventRing;
use shoal_core::state::{Applied, Object, Proposal, State, StateEvent, Transaction};
use shoal_proto::digest::Digest;
use shoal_proto::id::SessionId;
use shoal_proto::object::Cause;
use shoal_proto::object::cluster::{Cluster, Recovery};
use shoal_proto::time::Timestamp;

use crate::coverage::CoveragePoint;
use crate::link::Hello;
use crate::params::WATCH_EVENTS;
use crate::world::{Event, World};

/// Log entries between snapshots.
const SNAPSHOT_ENTRIES: u64 = 50;

/// One entry in this many is encoded and decoded, as every entry is in production. Encoding all would be
/// slow, and the sample still covers every kind of change.
const ROUND_TRIP_ENTRIES: u64 = 16;

/// `(period, count)`: a follower independently applies the first `count` of every `period` entries, to check
/// that applying is deterministic. A restarted manager does the same for all entries since its snapshot.
const REPLAY_WINDOW: (u64, u64) = (400, 50);

/// Number of transactions that always fit in one entry. A step with more is encoded to measure its size, which is
/// slow.
const ENTRY_TRANSACTIONS: usize = 20;

/// A pending proposal and its origin.
#[derive(Debug)]
pub(crate) struct PendingProposal {
    pub(crate) proposal: Proposal,
    pub(crate) origin: Origin,
}

/// The source of a proposal, which determines how the leader handles its commit.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// A reconcile step of the leader, with its precomputed result if there is one.
    Step(Option<Box<Precomputed>>),
    /// A new agent session.
    SessionStart {
        agent: usize,
        session: SessionId,
        epoch: u64,
        hello: Box<Hello>,
    },
    /// An agent's status reports.
    Reports,
    /// An operator request.
    Operator,
}

/// The result of applying an entry, computed when the leader's step was checked. It saves applying the entry
/// twice.
#[derive(Debug, Clone)]
pub(crate) struct Precomputed {
    /// Index and checksum of the base state. The result is valid only if the entry is appended directly to
    /// that state.
    pub(crate) base: (u64, Digest),
    pub(crate) after: State,
    pub(crate) applied: Applied,
}

/// The committed entries and the state that they produce.
#[derive(Default)]
pub(crate) struct Log {
    /// Index of the last compacted entry. Every manager has applied it or has it in a snapshot.
    compacted: u64,
    /// The entries after the compacted prefix.
    entries: VecDeque<CommittedEntry>,
    /// The state after the last entry.
    pub(crate) state: State,
    /// The state at the latest snapshot.
    snapshot: State,
}

/// A committed entry with the resulting state checksum and events.
struct CommittedEntry {
    proposal: Arc<Proposal>,
    checksum: Digest,
    events: Vec<StateEvent>,
}

/// A simulated manager.
#[derive(Debug)]
pub(crate) struct Manager {
    pub(crate) state: State,
    /// The recent events, which watchers read.
    pub(crate) ring: EventRing,
    pub(crate) up: bool,
    /// Offset of the manager's clock from simulated time.
    pub(crate) clock_offset_ms: u64,
    /// The snapshot that a crashed manager recovers from. It is encoded and decoded only on recovery, because
    /// that costs as much as applying many entries.
    snapshot: State,
}

impl Default for Manager {
    fn default() -> Self {
        Self {
            state: State::default(),
            ring: EventRing::new(0, WATCH_EVENTS),
            up: true,
            clock_offset_ms: 0,
            snapshot: State::default(),
        }
    }
}

impl Log {
    /// Returns the index of the last entry.
    pub(crate) fn last_index(&self) -> u64 {
        self.compacted + self.entries.len() as u64
    }

    fn append(&mut self, proposal: Arc<Proposal>, precomputed: Option<Box<Precomputed>>) -> Applied {
        let index = self.last_index() + 1;
        let base = (self.state.index(), self.state.checksum());
        let applied = match precomputed.filter(|cached| cached.base == base) {
            Some(cached) => {
                self.state = cached.after;
                cached.applied
            }
            None => self.state.apply(index, &proposal),
        };
        self.entries.push_back(CommittedEntry {
            proposal,
            checksum: self.state.checksum(),
            events: applied.events.clone(),
        });
        if index.is_multiple_of(SNAPSHOT_ENTRIES) {
            self.snapshot = self.state.clone();
        }
        applied
    }

    /// Returns the entry at `index + 1`.
    fn entry_after(&self, index: u64) -> &CommittedEntry {
        let position = usize::try_from(index - self.compacted).expect("an index fits");
        &self.entries[position]
    }

    /// Compacts the log up to and including `upto`.
    fn compact(&mut self, upto: u64) {
        while self.compacted < upto {
            self.entries.pop_front();
            self.compacted += 1;
        }
    }
}

impl World {
    /// Commits a proposal if the leader of `term` is still the current leader.
    pub(crate) fn commit(&mut self, term: u64, entry: PendingProposal) {
        if self
            .leadership
            .as_ref()
            .is_some_and(|leadership| leadership.term == term)
        {
            let (applied, origin) = self.append(entry);
            self.leader_applied(&applied, origin);
        } else if self
            .stale_leader
            .as_ref()
            .is_some_and(|former| former.term == term)
        {
            self.coverage.count(CoveragePoint::StaleLeaderProposal);
        }
    }

    /// Encodes and decodes a proposal, as replication to another manager would.
    fn round_trip(&self, mut proposal: Proposal) -> Proposal {
        let bytes = self.log.state.encode_entry(&mut proposal);
        let bytes = bytes.unwrap_or_else(|error| self.fail(&format!("{error}")));
        Proposal::from_bytes(&bytes).unwrap_or_else(|error| self.fail(&format!("{error}")))
    }

    /// Appends an entry, checks the invariants, and schedules its delivery to the managers.
    pub(crate) fn append(&mut self, entry: PendingProposal) -> (Applied, Origin) {
        let PendingProposal {
            mut proposal,
            mut origin,
        } = entry;
        let mut precomputed = match &mut origin {
            Origin::Step(precomputed) => precomputed.take(),
            _ => None,
        };
        if !self.is_scripted && self.log.last_index().is_multiple_of(ROUND_TRIP_ENTRIES) {
            proposal = self.round_trip(proposal);
            precomputed = None;
        }

        // Apply the entry.
        let proposal = Arc::new(proposal);
        let before = (!self.is_scripted).then(|| self.log.state.clone());
        let applied = self.log.append(Arc::clone(&proposal), precomputed);
        let index = applied.index;
        if index.is_multiple_of(SNAPSHOT_ENTRIES) {
            self.compact_log();
        }
        self.last_commit_at = self.now;
        self.trace.entry(self.log.state.checksum());
        self.trace_line(|| format_entry(&proposal, &applied));

        // Check it, and count its coverage.
        if let Some(before) = before {
            self.check_entry(&before, &proposal, &applied);
            self.record_created_tasks(&applied);
            self.check_reported_statuses(&applied);
            self.check_stacks(&proposal, &applied);
            self.maybe_undo_drains(&applied);
            self.coverage.count_entry(&applied);
        }
        if matches!(origin, Origin::Reports) && applied.events.is_empty() {
            self.coverage.count(CoveragePoint::ReportIdle);
        }
        if let Some(request) = proposal.request {
            self.check_idempotency(request, &applied);
        }

        // Deliver it.
        for manager in 0..self.managers.len() {
            if self
                .leadership
                .as_ref()
                .is_some_and(|leadership| leadership.manager == manager)
            {
                self.deliver(manager, index);
            } else {
                let delay = self.between(1, 40);
                self.schedule_after(delay, Event::Deliver(manager, index));
            }
        }
        (applied, origin)
    }

    /// Compacts the entries that every manager has applied or has in its snapshot.
    fn compact_log(&mut self) {
        let applied_index = |manager: &Manager| match manager.up {
            true => manager.state.index(),
            false => manager.snapshot.index(),
        };
        let oldest = self.managers.iter().map(applied_index).min().unwrap_or_default();
        self.log.compact(oldest.min(self.log.snapshot.index()));
    }

    fn check_entry(&self, before: &State, proposal: &Proposal, applied: &Applied) {
        let transition = Transition {
            before,
            after: &self.log.state,
            events: &applied.events,
        };
        let mut violations = invariants::check(&transition);
        violations.extend(invariants::check_guards(before, proposal, applied));
        if let Some(violation) = violations.first() {
            let (description, dump) = (format_entry(proposal, applied), self.dump_state());
            self.fail(&format!("{violation}\nafter {description}\n{dump}"));
        }
        self.check_rollback_target(before, applied);
    }

    /// Brings a manager up to at least index `upto`. To save time it usually copies the log's latest state
    /// instead of applying each entry.
    pub(crate) fn deliver(&mut self, manager: usize, upto: u64) {
        // A restore may have shortened the log since this delivery was scheduled.
        let upto = upto.min(self.log.last_index());
        let is_connected = self.managers[manager].up && !self.is_partitioned(manager);
        if !is_connected || self.managers[manager].state.index() >= upto {
            return;
        }
        let (period, count) = REPLAY_WINDOW;
        if upto % period < count && self.replaying_follower() == Some(manager) {
            self.replay(manager, upto);
        } else {
            let follower = &mut self.managers[manager];
            for index in follower.state.index()..self.log.last_index() {
                follower.ring.push(
                    index + 1,
                    Default::default(),
                    self.log.entry_after(index).events.clone(),
                );
            }
            follower.state = self.log.state.clone();
        }
    }

    /// Returns the manager that applies entries independently: the first follower that is up and connected.
    fn replaying_follower(&self) -> Option<usize> {
        let leader = self.leadership.as_ref().map(|leadership| leadership.manager);
        let is_follower = |position: &usize| {
            self.managers[*position].up && !self.is_partitioned(*position) && leader != Some(*position)
        };
        (0..self.managers.len()).find(is_follower)
    }

    /// Applies the entries up to `upto` on a manager, and checks its checksum after each.
    fn replay(&mut self, manager: usize, upto: u64) {
        let follower = &mut self.managers[manager];
        while follower.state.index() < upto {
            let index = follower.state.index() + 1;
            let CommittedEntry {
                proposal, checksum, ..
            } = self.log.entry_after(index - 1);
            follower.ring.push(
                index,
                Default::default(),
                follower.state.apply(index, proposal).events,
            );
            if follower.state.checksum() != *checksum {
                self.fail(&format!(
                    "the state of manager {manager} diverges at index {index}"
                ));
            }
        }
    }

    /// Crashes a manager, which loses all state but its last snapshot, and schedules its restart.
    pub fn manager_down(&mut self, manager: usize) {
        self.crash_manager_now(manager);
        let delay = self.between(500, 20_000);
        self.schedule_after(delay, Event::ManagerUp(manager));
    }

    /// Like `manager_down`, with a given time until the restart.
    pub(crate) fn manager_down_for(&mut self, manager: usize, duration_ms: u64) {
        self.crash_manager_now(manager);
        self.schedule_after(duration_ms, Event::ManagerUp(manager));
    }

    fn crash_manager_now(&mut self, manager: usize) {
        self.coverage.count(CoveragePoint::ManagerCrashed);
        self.trace_line(|| format!("manager {manager} crashes"));
        self.managers[manager].up = false;
        self.managers[manager].snapshot = self.log.snapshot.clone();
        if self.is_partitioned(manager) {
            self.stale_leader = None;
        }
        if self
            .leadership
            .as_ref()
            .is_some_and(|leadership| leadership.manager == manager)
        {
            self.lose_leader();
        }
    }

    /// Restores all managers to `backup`, as from a backup, and starts a new incarnation of the cluster.
    pub fn restore(&mut self, backup: State) {
        self.lose_leader();
        self.log.entries.clear();
        self.log.compacted = backup.index();
        for manager in &mut self.managers {
            (manager.state, manager.snapshot) = (backup.clone(), backup.clone());
            manager.ring = EventRing::new(backup.index(), WATCH_EVENTS);
        }
        let mut cluster = Cluster::clone(backup.cluster().expect("a cluster"));
        let (since, until) = (backup.newest_time(), self.clock());
        cluster.recovery = Some(Recovery::Gap { since, until });
        (self.log.state, self.log.snapshot) = (backup.clone(), backup);
        cluster.incarnation += 1;
        let mut transaction = Transaction::new();
        transaction.put(cluster);
        let proposal = Proposal::new(self.clock(), Cause::default(), vec![transaction]);
        self.append(PendingProposal {
            proposal,
            origin: Origin::Operator,
        });
    }

    /// Restarts a manager from its snapshot and replays the entries that it missed.
    pub(crate) fn manager_up(&mut self, manager: usize) {
        if self.managers[manager].up {
            return;
        }
        self.coverage.count(CoveragePoint::SnapshotRead);
        self.trace_line(|| format!("manager {manager} restarts"));
        let follower = &mut self.managers[manager];
        let snapshot = follower.snapshot.to_snapshot().expect("the state serializes");
        follower.state = State::from_snapshot(&snapshot).expect("the snapshot deserializes");
        follower.ring = EventRing::new(follower.state.index(), WATCH_EVENTS);
        follower.up = true;
        self.replay(manager, self.log.last_index());
        if self.managers[manager].state != self.log.state {
            self.fail(&format!(
                "the state of manager {manager} differs after restoring its snapshot"
            ));
        }
        if self.leadership.is_none() {
            self.schedule_after(300, Event::Elect);
        }
    }
}

/// Packs the transactions of a leader step into proposals.
pub(crate) fn pack_proposals(now: Timestamp, transactions: Vec<Transaction>) -> Vec<Proposal> {
    let cause = Cause::default();
    if (1..=ENTRY_TRANSACTIONS).contains(&transactions.len()) {
        return vec![Proposal::new(now, cause, transactions)];
    }
    let proposals = Proposal::pack(now, &cause, transactions);
    proposals.unwrap_or_else(|error| panic!("cannot pack a step into proposals: {error}"))
}

/// Formats an entry for the trace: its action, the result of each transaction, and the objects that changed.
fn format_entry(proposal: &Proposal, applied: &Applied) -> String {
    let outcomes = applied.results.iter();
    let outcomes: String = outcomes
        .map(|result| if result.is_ok() { '+' } else { '-' })
        .collect();
    let changes: Vec<String> = applied.events.iter().map(format_change).collect();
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

fn format_change(event: &StateEvent) -> String {
    let key = event.key();
    match event.after() {
        None => format!("{key} deleted"),
        Some(Object::Task(task)) => format!("{key} {} of {}", task.status.state, task.plan.desired),
        Some(Object::Node(node)) => format!("{key} {} {}", node.status.state, node.plan.availability),
        Some(_) => key.to_string(),
    }
}
