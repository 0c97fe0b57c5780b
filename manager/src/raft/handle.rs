//! The interface to Raft for the rest of the manager: linearizable reads, status and shutdown. Writes are in
//! `propose`.
//!
//! No openraft type appears in the public API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{ForwardToLeader, InitializeError, LinearizableReadError, RaftError};
use openraft::rt::WatchReceiver;
use openraft::{LinearizerOption, ReadPolicy};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::crypto::keyring::Keyring;
use super::disk::{DiskFull, DiskMonitor};
use super::error::RequestError;
use super::leadership::Leadership;
use super::log::Log;
use super::transport::NetworkFactory;
use super::transport::latency::SlowPeer;
use super::transport::pool::{ChannelClass, Links};
use super::transport::server::RaftRpcService;
use super::types::{Raft, RaftMember, Types};

/// How long a proposal or read waits for a leader. It must be longer than an election.
pub(super) const LEADER_WAIT: Duration = Duration::from_secs(4);

/// Retry interval while waiting for a leader.
pub(super) const LEADER_POLL: Duration = Duration::from_millis(20);

/// A manager counts as reachable for this long after its last response.
pub(crate) const REACHABLE_WITHIN: Duration = Duration::from_millis(1500);

/// How long a quorum's response confirms the leadership for [`LeaderCheck::Lease`]. It spans two heartbeats, and is
/// less than half the time for which a follower refuses to vote for another manager.
pub(super) const READ_LEASE: Duration = Duration::from_millis(250);

/// How a read confirms that this manager is still the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderCheck {
    /// A quorum responds to a new heartbeat (Raft's `ReadIndex`).
    Quorum,
    /// A quorum has responded recently. This needs no message, but the read can be stale if the leader's clock has
    /// stood still, as in a suspended virtual machine.
    Lease,
}

/// A handle to the local Raft instance. Clones share the instance.
#[derive(Clone)]
pub struct RaftHandle {
    pub(crate) inner: Arc<HandleInner>,
}

pub(crate) struct HandleInner {
    /// This manager's Raft id.
    pub(crate) me: u64,
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) keyring: Mutex<Keyring>,
    pub(crate) disk: Arc<DiskMonitor>,
    pub(crate) links: Arc<Links>,
    pub(crate) factory: NetworkFactory,
    pub(crate) service: RaftRpcService,
    pub(crate) leadership: watch::Receiver<Leadership>,
    /// Limits concurrent proposals to `MAX_PROPOSALS`.
    pub(crate) proposals: Semaphore,
    // Serializes membership changes.
    pub(crate) membership_lock: Mutex<()>,
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

/// The current Raft status, for `/metrics` and `cluster status`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftMetrics {
    /// The current term.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_index: Option<u64>,
    /// Index of the last entry known to be committed.
    pub committed_index: Option<u64>,
    /// Index of the last applied entry.
    pub applied_index: Option<u64>,
    /// Index of the last entry in the newest snapshot.
    pub snapshot_index: Option<u64>,
    /// Index of the last entry purged from the log.
    pub purged_index: Option<u64>,
    /// Index of the last entry known to be replicated to each member, by Raft id. Empty on a follower.
    pub matched: BTreeMap<u64, u64>,
}

impl RaftHandle {
    /// Returns this manager's Raft id.
    pub fn id(&self) -> u64 {
        self.inner.me
    }

    /// Returns the gRPC service that handles requests from the other managers.
    pub fn service(&self) -> RaftRpcService {
        self.inner.service.clone()
    }

    /// Creates a group with this manager as its only member, unless a group already exists, and waits for a
    /// leader.
    pub async fn initialize(&self, node: &str, address: &str) -> Result<(), RequestError> {
        let me = RaftMember {
            raft_id: self.inner.me,
            node: node.to_owned(),
            address: address.to_owned(),
        };
        match self
            .inner
            .raft
            .initialize(BTreeMap::from([(me.raft_id, me)]))
            .await
        {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(e) => return Err(RequestError::stopped(e)),
        }
        let mut leadership = self.leadership();
        match timeout(
            LEADER_WAIT,
            leadership.wait_for(|current| current.leader.is_some()),
        )
        .await
        {
            Ok(Ok(_)) => Ok(()),
            _ => Err(self.no_quorum_error()),
        }
    }

    /// Returns whether this manager has created a group or has received a vote request or entry from one.
    pub fn is_initialized(&self) -> bool {
        !self.inner.log.is_pristine()
    }

    /// Waits until the local state includes every write that was acknowledged before the call, and returns
    /// the confirmed index. Succeeds only on the leader.
    pub async fn read_barrier(&self) -> Result<u64, RequestError> {
        self.read_barrier_with(LeaderCheck::Quorum).await
    }

    /// Like [`Self::read_barrier`], with a choice of how the leadership is confirmed.
    pub async fn read_barrier_with(&self, check: LeaderCheck) -> Result<u64, RequestError> {
        let policy = match check {
            LeaderCheck::Quorum => LinearizerOption::from(ReadPolicy::ReadIndex),
            // `true` sends a heartbeat if the lease has expired.
            LeaderCheck::Lease => LinearizerOption::new(Some(READ_LEASE), true),
        };
        let deadline = Instant::now() + LEADER_WAIT;
        loop {
            // A read can take two round trips, which may be longer than the default wait of one leader lease.
            let options = policy.clone().with_wait_timeout(LEADER_WAIT);
            let result = timeout_at(deadline, self.inner.raft.get_read_linearizer(options)).await;
            let redirect = match result {
                Ok(Ok(linearizer)) => {
                    let ready = linearizer
                        .try_await_ready(&self.inner.raft, Some(LEADER_WAIT))
                        .await;
                    return match ready {
                        Ok(Ok(state)) => Ok(state.read_log_id().index()),
                        Ok(Err(_)) => Err(self.no_quorum_read_error()),
                        Err(e) => Err(RequestError::stopped(e)),
                    };
                }
                Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(redirect)))) => {
                    Some(redirect)
                }
                Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => None,
                Ok(Err(RaftError::Fatal(e))) => return Err(RequestError::stopped(e)),
                Err(_) => return Err(self.no_quorum_read_error()),
            };
            if let Some(leader) = redirect.and_then(|redirect| self.other_leader(&redirect)) {
                return Err(RequestError::NotLeader { leader: Some(leader) });
            }
            if Instant::now() >= deadline {
                return Err(self.no_quorum_read_error());
            }
            tokio::time::sleep(LEADER_POLL).await;
        }
    }

    /// Subscribes to leadership changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Subscribes to the disk status, which is `Some` while the disk is full.
    pub fn disk(&self) -> watch::Receiver<Option<DiskFull>> {
        self.inner.disk.watch()
    }

    /// Returns the current Raft status.
    pub fn metrics(&self) -> RaftMetrics {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let replication = metrics.replication.iter().flatten();
        let matched = replication.filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)));
        RaftMetrics {
            term: metrics.current_term,
            last_index: metrics.last_log_index,
            committed_index: metrics.local_committed.map(|id| id.index),
            applied_index: metrics.last_applied.map(|id| id.index),
            snapshot_index: metrics.snapshot.map(|id| id.index),
            purged_index: metrics.purged.map(|id| id.index),
            matched: matched.collect(),
        }
    }

    /// Returns the version and the highest supported feature level that a member last reported.
    pub fn release_of(&self, raft_id: u64) -> Option<(String, u32)> {
        let links = &self.inner.links;
        if raft_id == self.inner.me {
            return Some((shoal_proto::level::VERSION.to_owned(), links.level));
        }
        links
            .peer_status(raft_id)
            .map(|status| (status.version, status.level))
    }

    /// Returns whether a member's program was replaced after the member started.
    pub(crate) fn is_restart_due(&self, raft_id: u64) -> bool {
        if raft_id == self.inner.me {
            return shoal_daemon::program::is_restart_due();
        }
        self.is_reachable(raft_id) && self.inner.links.is_restart_due(raft_id)
    }

    /// Waits for a fatal error, such as a disk failure or an unsupported entry, and returns its message.
    /// Stays pending while Raft is healthy and after [`Self::shutdown`].
    pub async fn wait_for_failure(&self) -> String {
        // This channel closes when Raft stops. The full metrics would wake this task for every entry.
        let mut server_metrics = self.inner.raft.server_metrics();
        while server_metrics.changed().await.is_ok() {}
        let state = self.inner.raft.metrics().borrow_watched().running_state.clone();
        match state {
            // Only a panic ends the Raft task before it publishes a reason.
            Ok(()) if !self.inner.stop.is_cancelled() => "the Raft task panicked".to_owned(),
            Ok(()) | Err(openraft::errors::Fatal::Stopped) => std::future::pending().await,
            Err(fatal) => fatal.to_string(),
        }
    }

    /// Stops Raft, flushes queued writes and closes the log. A leader should transfer the leadership first.
    pub async fn shutdown(&self) {
        self.inner.stop.cancel();
        self.inner.proposals.close();
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
        self.inner.log.close().await;
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    pub(crate) fn current_leadership(&self) -> Leadership {
        self.inner.leadership.borrow().clone()
    }

    /// Sends a `Greet` request to another manager. Returns whether it responded.
    pub(crate) async fn greet(&self, manager: &RaftMember) -> bool {
        let disk_full = self.inner.disk.full().is_some();
        self.inner
            .factory
            .network(manager, ChannelClass::Heartbeat)
            .greet(disk_full)
            .await
    }

    /// Returns the number of reachable voters, including this manager, and the total number of voters.
    pub(crate) fn voter_counts(&self) -> (usize, usize) {
        let voters = self.members().voters;
        let reachable = voters.iter().filter(|voter| self.is_reachable(voter.raft_id));
        (reachable.count(), voters.len())
    }

    pub(crate) fn is_reachable(&self, id: u64) -> bool {
        let status = self.inner.links.peer_status(id);
        id == self.inner.me || status.is_some_and(|status| status.at.elapsed() < REACHABLE_WITHIN)
    }

    // Returns an error if this is the leader and its disk is full or too few voters have space for a quorum.
    // Proposals check this before writing.
    pub(super) fn disk_full_error(&self) -> Option<RequestError> {
        if !self.current_leadership().is_leader() {
            return None;
        }
        let members = self.members();
        if let Some(DiskFull { path, missing_bytes }) = self.inner.disk.full() {
            return Some(RequestError::DiskFull {
                leader: members.voter(self.inner.me)?.clone(),
                path,
                missing_bytes,
            });
        }
        let is_full =
            |member: &&RaftMember| member.raft_id != self.inner.me && self.is_disk_full(member.raft_id);
        let full: Vec<RaftMember> = members.voters.iter().filter(is_full).cloned().collect();
        let voters = members.voters.len();
        let needed = voters / 2 + 1;
        (voters - full.len() < needed).then_some(RequestError::DisksFull { full, voters, needed })
    }

    /// Returns the leader that openraft's redirect names, unless it is this manager.
    pub(super) fn other_leader(&self, redirect: &ForwardToLeader<Types>) -> Option<RaftMember> {
        redirect
            .leader_node
            .clone()
            .filter(|member| member.raft_id != self.inner.me)
    }

    /// Returns a reachable voter whose round trip is over the limit.
    fn slow_voter(&self) -> Option<SlowPeer> {
        let voters = self.members().voters;
        let mut reachable = voters.iter().filter(|voter| self.is_reachable(voter.raft_id));
        reachable.find_map(|voter| self.inner.links.round_trips.slow(voter))
    }

    pub(crate) fn no_quorum_error(&self) -> RequestError {
        let (reachable, voters) = self.voter_counts();
        RequestError::NoQuorum {
            reachable,
            voters,
            needed: voters / 2 + 1,
            slow: self.slow_voter(),
        }
    }

    /// Returns the error for a read that could not confirm the leadership. Names full disks if they are the
    /// cause.
    fn no_quorum_read_error(&self) -> RequestError {
        match self.disk_full_error() {
            Some(full) => RequestError::LeaderUnconfirmed {
                reason: full.to_string(),
            },
            None => self.no_quorum_error(),
        }
    }
}
