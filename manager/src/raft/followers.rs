//! The leader's checks of followers that respond, but cannot count towards the quorum.
//!
//! A *reverted* follower rejects an entry that it has already acknowledged in this term, so its directory was replaced
//! by an older copy. It has also forgotten its votes, and may have helped to elect a newer leader. If this leader
//! counted it again, both could commit. The transport therefore treats it as unreachable until a quorum without it has
//! confirmed the leadership, which proves that no newer leader exists. openraft then repairs its log.
//!
//! ```text
//! acknowledges entry 90 ─► rejects entry 90 ─► the others confirm the leader ─► catches up
//!                          └───── counts as unreachable ─────┘
//! ```
//!
//! A leader that was elected while the follower was away has no acknowledgement to compare. It needs none, because
//! its election was such a confirmation.
//!
//! A *stalled* follower lacks entries and stores none of them, whatever the cause.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use openraft::raft::AppendError;
use tokio::time::{Instant, timeout};

use super::handle::RaftHandle;
use super::types::{LogId, Types};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Time without progress after which a follower that lacks entries counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(20);

/// How long a readmission is reported, so that a notification follows.
const READMISSION_NOTICE: Duration = Duration::from_secs(60);

/// The leader's record of each follower in the current term, by Raft id.
#[derive(Default)]
pub(crate) struct Followers(Mutex<BTreeMap<u64, Follower>>);

#[derive(Default)]
struct Follower {
    /// The highest index that the follower has acknowledged.
    acknowledged: Option<u64>,
    is_reverted: bool,
    readmitted_at: Option<Instant>,
    /// Since when the follower has lacked entries without storing any.
    behind_since: Option<Instant>,
}

impl Followers {
    /// Records a follower's response to an append. Returns whether openraft may receive it.
    pub(super) fn admit(&self, raft_id: u64, response: &Result<Option<LogId>, AppendError<Types>>) -> bool {
        let mut followers = self.lock();
        let follower = followers.entry(raft_id).or_default();
        match response {
            Ok(matched) => {
                let index = matched.map(|id| id.index);
                if index > follower.acknowledged {
                    (follower.acknowledged, follower.behind_since) = (index, None);
                }
            }
            Err(AppendError::Conflict { log_id, .. }) => {
                follower.is_reverted |= Some(log_id.index) <= follower.acknowledged;
            }
            Err(AppendError::HigherVote(_)) => return true,
        }
        !follower.is_reverted
    }

    pub(super) fn is_reverted(&self, raft_id: u64) -> bool {
        self.lock()
            .get(&raft_id)
            .is_some_and(|follower| follower.is_reverted)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Follower>> {
        self.0.lock().expect("lock is not poisoned")
    }
}

impl RaftHandle {
    /// Returns whether a follower has returned with an older copy of its directory, and cannot be readmitted yet. Only
    /// the leader knows.
    pub(crate) fn is_reverted(&self, raft_id: u64) -> bool {
        self.inner.links.followers.is_reverted(raft_id)
    }

    /// Returns the age of a follower's readmission, if that is recent. Only the leader knows.
    pub(crate) fn readmitted_for(&self, raft_id: u64) -> Option<Duration> {
        let at = self.inner.links.followers.lock().get(&raft_id)?.readmitted_at?;
        Some(at.elapsed()).filter(|elapsed| *elapsed < READMISSION_NOTICE)
    }

    /// Returns for how long a stalled follower has stored no entry. Only the leader knows.
    pub(crate) fn stalled_for(&self, raft_id: u64) -> Option<Duration> {
        let since = self.inner.links.followers.lock().get(&raft_id)?.behind_since?;
        Some(since.elapsed()).filter(|elapsed| *elapsed >= STALLED_AFTER)
    }
}

/// Checks the followers while this manager is the leader, and forgets them at the end of each term.
pub(super) async fn check_followers(raft: RaftHandle) {
    let mut leadership = raft.leadership();
    let mut leading_term = None;
    loop {
        let current = raft.current_leadership();
        let term = current.is_leader().then_some(current.term);
        if term.is_none() || term != leading_term {
            raft.inner.links.followers.lock().clear();
        }
        leading_term = term;
        if current.is_ready_leader() {
            record_lag(&raft);
            readmit_reverted(&raft).await;
        }
        if matches!(timeout(CHECK_INTERVAL, leadership.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}

/// Starts the clock of each voter that lacks entries, unless its connection or its disk is the known cause.
fn record_lag(raft: &RaftHandle) {
    let last_index = raft.metrics().last_index;
    for id in raft.map_voters(|voter| voter.raft_id) {
        let can_store = id != raft.id() && raft.is_reachable(id) && !raft.is_disk_full(id);
        let mut followers = raft.inner.links.followers.lock();
        let follower = followers.entry(id).or_default();
        let is_behind = can_store && follower.acknowledged < last_index;
        follower.behind_since = is_behind.then(|| follower.behind_since.unwrap_or_else(Instant::now));
    }
}

async fn readmit_reverted(raft: &RaftHandle) {
    let members = raft.members();
    // The confirmation must start after the reversion was seen.
    let reverted: Vec<_> = members
        .all()
        .filter(|member| raft.is_reverted(member.raft_id))
        .collect();
    if reverted.is_empty() {
        return;
    }
    // Of two voters, the follower cannot have been elected without this one.
    if members.voters.len() > 2 && raft.read_barrier().await.is_err() {
        return;
    }
    for manager in reverted {
        tracing::warn!(%manager, "a manager has returned with an older copy of its data; sending it the missing entries");
        let readmitted = Follower {
            readmitted_at: Some(Instant::now()),
            ..Follower::default()
        };
        raft.inner
            .links
            .followers
            .lock()
            .insert(manager.raft_id, readmitted);
    }
}
