//! Reachability of the other managers. A manager is reachable if it responds to this one's requests, because
//! replication needs that direction.

use std::time::Duration;

use super::handle::{REACHABLE_WITHIN, RaftHandle};

/// Time without contact after which the quorum counts as lost, rather than as being in an election.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(4);
/// Extra time for a manager that has never responded, because managers often start together.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// Number of consecutive failed checks, one per second, after which an unreachable leader steps down.
const SHUT_IN_CHECKS: u32 = 3;

/// Transfers the leadership when no other manager can connect to this one. Raft would keep such a leader,
/// because its own requests succeed, but agents and forwarded requests cannot reach it.
pub(super) async fn hand_over_when_shut_in(raft: RaftHandle) {
    let mut checks = 0;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let is_greeted = raft
            .members()
            .voters
            .iter()
            .any(|voter| raft.is_greeted_by(voter.raft_id));
        let is_shut_in = raft.leadership_now().am_leader() && raft.reach().0 > 1 && !is_greeted;
        checks = if is_shut_in { checks + 1 } else { 0 };
        if checks >= SHUT_IN_CHECKS {
            tracing::warn!("no other manager can connect to this one, so it hands the leadership over");
            raft.hand_over().await;
            checks = 0;
        }
    }
}

impl RaftHandle {
    /// Returns the time since a manager last responded, or since startup if it never has.
    pub(crate) fn silence_of(&self, raft_id: u64) -> Duration {
        let links = &self.inner.links;
        match links.last_heard(raft_id) {
            _ if raft_id == self.inner.me => Duration::ZERO,
            Some(heard) => heard.at.elapsed(),
            None => links.started.elapsed(),
        }
    }

    /// Returns whether a manager has recently sent a `Greet` request to this one.
    pub(crate) fn is_greeted_by(&self, raft_id: u64) -> bool {
        self.inner
            .links
            .last_greeting(raft_id)
            .is_some_and(|at| at.elapsed() < QUORUM_LOST_AFTER)
    }

    /// Returns whether a manager's disk was full at its last report.
    pub(crate) fn is_disk_full(&self, raft_id: u64) -> bool {
        if raft_id == self.inner.me {
            return self.inner.disk.full().is_some();
        }
        self.inner
            .links
            .last_heard(raft_id)
            .is_some_and(|heard| heard.disk_full)
    }

    /// Returns the time since a quorum of voters last responded.
    fn quorum_silence(&self) -> Duration {
        let mut silences: Vec<Duration> = self
            .members()
            .voters
            .iter()
            .map(|voter| self.silence_of(voter.raft_id))
            .collect();
        silences.sort_unstable();
        silences.get(silences.len() / 2).copied().unwrap_or_default()
    }

    /// Returns whether a quorum has been unreachable for so long that no election can be expected.
    pub(crate) fn is_quorum_lost(&self) -> bool {
        self.quorum_silence() > QUORUM_LOST_AFTER && self.inner.links.started.elapsed() > STARTUP_GRACE
    }

    /// Returns for how long this manager may have missed log entries although it still knows a leader.
    /// Returns zero while it is in contact.
    pub(crate) fn isolation(&self) -> Duration {
        let links = &self.inner.links;
        let leader = self
            .leadership_now()
            .leader
            .filter(|leader| leader.raft_id != self.inner.me);
        let unheard = leader.filter(|leader| !self.is_greeted_by(leader.raft_id));
        let from_leader = unheard.map(|leader| {
            links
                .last_greeting(leader.raft_id)
                .unwrap_or(links.started)
                .elapsed()
        });
        let longest = self.quorum_silence().max(from_leader.unwrap_or_default());
        if longest < REACHABLE_WITHIN {
            Duration::ZERO
        } else {
            longest
        }
    }
}
