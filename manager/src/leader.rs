//! The leader loop. While this manager is the leader, it runs the core's reconciler and commits the resulting
//! changes through Raft.
//!
//! ```text
//! state + Seen --> reconcile step --> transactions --> proposals --> Raft --> new state
//!                       ^               |
//!                       |               | none
//!                       +---- wait <----+
//!               (applied entry, agent report or timer)
//! ```
//!
//! All decisions are made in `shoal-core`; this module supplies the inputs and writes the results. A transaction is
//! a set of changes that is applied atomically. `Seen` holds the agent liveness and task progress that is not
//! replicated, and starts empty in each term.
//!
//! Invariants:
//!
//! - Only one step is in flight, so each step sees the writes of the previous one. An idle leader reacts
//!   immediately, and a busy one handles all accumulated changes in its next step.
//! - The loop starts only after an entry of the current term has been applied, so the state includes all
//!   committed entries.
//! - Within a term, cluster time follows the monotonic clock.
//!
//! If a step panics or cannot be committed, the reconciler's caches are dropped and the next step does a full
//! resync.

mod migration;
pub mod watchdog;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use shoal_core::seen::Seen;
use shoal_core::state::{EncodeError, Proposal, State, Transaction};
use shoal_core::step::ReconcileStep;
use shoal_proto::id::NodeId;
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::watchdog::StepRunner;
use crate::clock::{ClusterClock, encode_entry};
use crate::names::with_names;
use crate::raft::{Leadership, RaftHandle, RequestError};
use crate::state_machine::{ApplyReply, StateMachine};
use crate::supervisor::Supervisor;

/// Maximum number of changes in one proposal. A single transaction is never split.
const CHUNK_CHANGES_MAX: usize = 250;
/// Number of proposals that share a Raft round trip. An operator's write waits behind at most this many.
const CHUNKS_IN_FLIGHT: usize = 8;
/// A chunk that cannot be encoded is halved until it has this many transactions.
const CHUNK_TRANSACTIONS_MIN: usize = 1;
/// Retry delay after a step panicked or could not be committed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The duration from which a step counts as slow. See [`throttle`].
const SLOW_STEP: Duration = Duration::from_millis(5);
const THROTTLE_MAX: Duration = Duration::from_millis(250);
/// Pruning visits every node, so it is not done in every step.
const PRUNE_INTERVAL_MS: u64 = 5_000;
/// Maximum sleep between steps, in case a wake-up was missed.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The in-memory state of one leadership term.
#[derive(Debug)]
struct TermState {
    /// The Raft term.
    number: u64,
    clock: ClusterClock,
    seen: Seen,
    /// When deleted nodes and tasks were last pruned from `seen`.
    pruned_at: Timestamp,
}

/// A handle to the leader loop, for recording agent reports, waking the loop and reading cluster time.
#[derive(Debug, Clone)]
pub struct LeaderHandle(Arc<LeaderState>);

#[derive(Debug)]
struct LeaderState {
    machine: Arc<StateMachine>,
    term: Mutex<Option<TermState>>,
    /// The number of `term`, for subscribers.
    active_term: watch::Sender<Option<u64>>,
    /// Wakes the loop after a change to `Seen`.
    dirty: Notify,
    /// Signals that a node has sent a heartbeat or applied its assignments. It is separate from `dirty`, because
    /// every node acknowledges every entry and a step rarely waits for that.
    acknowledged: Notify,
    /// The same signal, for API requests that hold a roll call.
    acks: watch::Sender<()>,
    /// The nodes from which the dispatcher has yet to request a heartbeat.
    heartbeat_requests: watch::Sender<BTreeSet<NodeId>>,
    supervisor: Supervisor,
}

impl LeaderHandle {
    /// Creates the handle of a manager that is not the leader yet.
    pub fn new(machine: Arc<StateMachine>) -> Self {
        let active_term = watch::Sender::new(None);
        Self(Arc::new(LeaderState {
            machine,
            term: Mutex::new(None),
            active_term,
            dirty: Notify::new(),
            acknowledged: Notify::new(),
            acks: watch::Sender::new(()),
            heartbeat_requests: watch::Sender::default(),
            supervisor: Supervisor::default(),
        }))
    }

    /// Returns the cluster time. On a follower, this is the later of the host's clock and the newest
    /// timestamp in the state.
    pub fn now(&self) -> Timestamp {
        match self.lock().as_ref() {
            Some(term) => term.clock.now(),
            None => ClusterClock::start(self.0.machine.state().newest_time()).now(),
        }
    }

    pub(crate) fn supervisor(&self) -> &Supervisor {
        &self.0.supervisor
    }

    /// Encodes a proposal at the cluster's level.
    pub(crate) fn encode(&self, proposal: &mut Proposal) -> Result<Vec<u8>, EncodeError> {
        encode_entry(&self.0.machine.state(), proposal)
    }

    /// Subscribes to the term in which this manager is the active leader. The value is `None` while it is
    /// not.
    pub fn watch_term(&self) -> watch::Receiver<Option<u64>> {
        self.0.active_term.subscribe()
    }

    /// Runs `f` with the leader's `Seen` and the current cluster time. Returns `None` if this manager is
    /// not the leader.
    pub fn with_seen<R>(&self, f: impl FnOnce(&mut Seen, Timestamp) -> R) -> Option<R> {
        let mut term = self.lock();
        let term = term.as_mut()?;
        let now = term.clock.now();
        Some(f(&mut term.seen, now))
    }

    /// Makes the dispatcher request an early heartbeat from each node.
    pub(crate) fn request_heartbeats(&self, nodes: &BTreeSet<NodeId>) {
        if !nodes.is_empty() {
            self.0
                .heartbeat_requests
                .send_modify(|requests| requests.extend(nodes));
        }
    }

    /// Waits until heartbeats are requested, and takes the nodes.
    pub(crate) async fn heartbeat_requests(&self) -> BTreeSet<NodeId> {
        let requests = &self.0.heartbeat_requests;
        // The wait cannot fail, because this handle holds the sender.
        drop(requests.subscribe().wait_for(|nodes| !nodes.is_empty()).await);
        requests.send_replace(BTreeSet::new())
    }

    /// Wakes the loop after a change to `Seen` that may need a decision.
    pub fn wake(&self) {
        self.0.dirty.notify_one();
    }

    /// Signals that a node has applied newer assignments. Wakes the loop only if the last step is waiting for
    /// acknowledgements.
    pub fn notify_ack(&self) {
        self.0.acknowledged.notify_one();
        self.0.acks.send_replace(());
    }

    /// Subscribes to the heartbeats and acknowledgements of all nodes.
    pub(crate) fn watch_acks(&self) -> watch::Receiver<()> {
        self.0.acks.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, Option<TermState>> {
        self.0.term.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin_term(&self, number: u64) {
        let clock = ClusterClock::start(self.0.machine.state().newest_time());
        let seen = Seen::new(clock.now());
        *self.lock() = Some(TermState {
            number,
            pruned_at: clock.now(),
            clock,
            seen,
        });
        self.0.active_term.send_replace(Some(number));
    }

    fn end_term(&self) {
        *self.lock() = None;
        self.0.active_term.send_replace(None);
    }

    /// Returns a copy of `Seen` and the cluster time for the next step. Periodically prunes deleted nodes and
    /// tasks.
    fn step_input(&self, state: &State) -> Option<(Seen, Timestamp)> {
        let mut term = self.lock();
        let term = term.as_mut()?;
        let now = term.clock.now();
        if term.pruned_at + PRUNE_INTERVAL_MS <= now {
            term.seen.prune(state);
            term.pruned_at = now;
        }
        Some((term.seen.clone(), now))
    }

    fn is_term(&self, number: u64) -> bool {
        self.lock().as_ref().is_some_and(|term| term.number == number)
    }
}

/// Runs the leader loop during each term in which this manager is the leader, until `stop` is cancelled.
pub async fn run(handle: LeaderHandle, raft: RaftHandle, mut runner: StepRunner, stop: CancellationToken) {
    let mut leadership = raft.leadership();
    loop {
        let waited = tokio::select! {
            waited = leadership.wait_for(Leadership::is_ready_leader) => waited.map(|current| current.term),
            () = stop.cancelled() => break,
        };
        let Ok(term) = waited else { break };
        tracing::info!(term, "became leader");
        let led = async {
            migration::run(&handle, &raft).await;
            handle.begin_term(term);
            lead(&handle, &raft, term, &mut runner).await;
        };
        let term_ended = async {
            // A new term starts with new leader state, even if this manager is re-elected.
            let result = leadership
                .wait_for(|current| !current.is_ready_leader() || current.term != term)
                .await;
            drop(result);
        };
        tokio::select! {
            () = led => {}
            () = term_ended => {}
            () = stop.cancelled() => {}
        }
        handle.end_term();
        tracing::info!(term, "lost leadership");
    }
    handle.end_term();
}

/// Runs reconcile steps and commits their changes for as long as `term` lasts.
async fn lead(handle: &LeaderHandle, raft: &RaftHandle, term: u64, runner: &mut StepRunner) {
    runner.reset();
    let machine = handle.0.machine.clone();
    let mut applied = machine.applied();
    while handle.is_term(term) {
        // Agents cannot open a session without a commit, so their silence meanwhile means nothing.
        if raft.is_blocked_by_disks() {
            raft.wait_for_disk_space().await;
            handle.with_seen(Seen::restart_deadlines);
            runner.reset();
        }
        // Mark before reading the state, so that any later entry triggers another step.
        applied.mark_unchanged();
        let state = machine.state();
        let Some((mut seen, now)) = handle.step_input(&state) else {
            return;
        };
        let voters = raft.members().voters.into_iter();
        let unreachable = voters.filter(|voter| !raft.is_reachable(voter.raft_id));
        seen.set_unreachable_managers(unreachable.filter_map(|voter| voter.node.parse().ok()).collect());
        let started = Instant::now();
        let step = match runner.step(raft, state, seen, now).await {
            Ok(step) => step,
            Err(error) => {
                // Every manager would hit the same panic. Stay leader, so that an operator can remove the
                // cause.
                tracing::error!(%error, "reconcile step failed; retrying with a full resync");
                handle
                    .supervisor()
                    .record("the reconcile step panicked".to_owned());
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        handle.request_heartbeats(&step.heartbeat_requests);
        for note in &step.notes {
            tracing::debug!(
                "{}",
                with_names(&machine.state(), &format!("{}: {}", note.object, note.reason))
            );
        }
        if step.transactions.is_empty() {
            throttle(started.elapsed()).await;
            wait(handle, &mut applied, &step).await;
            continue;
        }
        if let Err(error) = commit(handle, raft, step.transactions).await {
            tracing::warn!(%error, "failed to commit reconcile step; retrying with a full resync");
            runner.reset();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Sleeps for nine times the duration of a slow step that made no change, up to `THROTTLE_MAX`. Each batch of
/// reports triggers a step that reads the whole service, so a large service would otherwise keep a core busy.
async fn throttle(step: Duration) {
    if step >= SLOW_STEP {
        tokio::time::sleep((step * 9).min(THROTTLE_MAX)).await;
    }
}

/// Waits for an applied entry, an explicit wake-up, or the time or acknowledgement that the last step is
/// waiting for.
async fn wait(handle: &LeaderHandle, applied: &mut watch::Receiver<u64>, step: &ReconcileStep) {
    let pause = match step.wake_at {
        Some(at) => Duration::from_millis(at.ms_since(handle.now())).min(IDLE_INTERVAL),
        None => IDLE_INTERVAL,
    };
    tokio::select! {
        changed = applied.changed() => changed.expect("the state machine outlives the leader"),
        () = handle.0.dirty.notified() => {}
        // `Notify` stores a permit, so an acknowledgement that arrived during the step is not lost.
        () = handle.0.acknowledged.notified(), if step.awaits_acks => {}
        () = tokio::time::sleep(pause) => {}
    }
}

/// Commits the transactions in order, in proposals of bounded size.
async fn commit(
    handle: &LeaderHandle,
    raft: &RaftHandle,
    transactions: Vec<Transaction>,
) -> Result<(), RequestError> {
    // A stack, with the next chunk on top.
    let mut pending = chunks(transactions);
    pending.reverse();
    while !pending.is_empty() {
        let mut entries = Vec::new();
        while entries.len() < CHUNKS_IN_FLIGHT
            && let Some(chunk) = pending.pop()
        {
            let mut proposal = Proposal::new(handle.now(), Cause::default(), chunk);
            match handle.encode(&mut proposal) {
                Ok(entry) => entries.push(entry),
                Err(error) => split_chunk(proposal.transactions, &mut pending, &error),
            }
        }
        for result in raft.propose_all(entries).await {
            let (_, encoded_reply) = result?;
            log_conflicts(&encoded_reply);
        }
    }
    Ok(())
}

/// Splits a chunk that cannot be encoded, so that only the transaction at fault is dropped.
fn split_chunk(mut transactions: Vec<Transaction>, pending: &mut Vec<Vec<Transaction>>, error: &EncodeError) {
    if transactions.len() <= CHUNK_TRANSACTIONS_MIN {
        tracing::error!(%error, "cannot encode changes for the raft log: {transactions:?}");
        return;
    }
    let second = transactions.split_off(transactions.len() / 2);
    pending.push(second);
    pending.push(transactions);
}

/// Packs the transactions, in order, into chunks of at most `CHUNK_CHANGES_MAX` changes. A larger transaction gets its
/// own chunk.
fn chunks(transactions: Vec<Transaction>) -> Vec<Vec<Transaction>> {
    let mut chunks: Vec<Vec<Transaction>> = Vec::new();
    // The size of the last chunk. The initial value makes the first transaction open a chunk.
    let mut changes = usize::MAX;
    for transaction in transactions {
        if changes.saturating_add(transaction.changes.len()) > CHUNK_CHANGES_MAX {
            chunks.push(Vec::new());
            changes = 0;
        }
        changes += transaction.changes.len();
        chunks
            .last_mut()
            .expect("the first transaction opens a chunk")
            .push(transaction);
    }
    chunks
}

/// Logs conflicts at debug level. A conflict only means that the object changed concurrently, and the next
/// step sees its new version.
fn log_conflicts(encoded_reply: &[u8]) {
    match rmp_serde::from_slice::<ApplyReply>(encoded_reply) {
        Ok(reply) => {
            for conflict in reply.results.iter().filter_map(|result| result.as_ref().err()) {
                tracing::debug!(%conflict, "transaction rejected with a conflict");
            }
        }
        Err(error) => tracing::error!(%error, "cannot decode the state machine's reply"),
    }
}

#[cfg(test)]
mod tests;
