//! Detects the loss of quorum from the reachability of the other managers. A manager is reachable if it
//! responds to this one's requests, because replication needs that direction.
//!
//! Every manager sends a `Greet` request (a ping) to every other one twice a second. A response shows that
//! the outbound direction works, and a received `Greet` shows that the inbound direction does.

use std::time::Duration;

use super::handle::{REACHABLE_WITHIN, RaftHandle};

/// Time without contact after which the quorum counts as lost, rather than as being in an election.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(4);
/// Extra time for a manager that has never responded, because managers often start together.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// Number of consecutive failed checks, one per second, after which an unreachable leader steps down.
const UNREACHABLE_CHECKS: u32 = 3;
const DISK_POLL: Duration = Duration::from_millis(250);

/// Transfers the leadership when no other manager can connect to this one. Raft would keep such a leader,
/// because its own requests succeed, but agents and forwarded requests cannot reach it.
pub(super) async fn step_down_when_unreachable(raft: RaftHandle) {
    let mut failed_checks = 0;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (reachable_voters, _) = raft.voter_counts();
        let is_unreachable =
            raft.current_leadership().is_leader() && reachable_voters > 1 && !raft.accepts_connections();
        failed_checks = if is_unreachable { failed_checks + 1 } else { 0 };
        if failed_checks >= UNREACHABLE_CHECKS {
            tracing::warn!("no other manager can connect to this one; transferring leadership");
            raft.step_down().await;
            failed_checks = 0;
        }
    }
}

impl RaftHandle {
    /// Returns the time since a manager last responded, or since startup if it never has.
    pub(crate) fn time_since_response(&self, raft_id: u64) -> Duration {
        let links = &self.inner.links;
        match links.peer_status(raft_id) {
            _ if raft_id == self.inner.me => Duration::ZERO,
            Some(status) => status.at.elapsed(),
            None => links.started.elapsed(),
        }
    }

    /// Returns whether a manager has recently sent a `Greet` request to this one.
    fn is_greeted_by(&self, raft_id: u64) -> bool {
        self.inner
            .links
            .last_greeting(raft_id)
            .is_some_and(|at| at.elapsed() < QUORUM_LOST_AFTER)
    }

    /// Returns whether a manager still sends `Greet` requests, although it has stopped responding. The last
    /// request and the last response of a dead manager are close together.
    pub(crate) fn is_connected_one_way(&self, raft_id: u64) -> bool {
        self.inner.links.last_greeting(raft_id).is_some_and(|at| {
            let age = at.elapsed();
            age < QUORUM_LOST_AFTER && age + REACHABLE_WITHIN < self.time_since_response(raft_id)
        })
    }

    /// Records that an agent has opened a session with this manager.
    pub(crate) fn record_new_session(&self) {
        self.inner.links.record_new_session();
    }

    /// Returns whether a voter or a new agent session has recently reached this manager. After a failover,
    /// `Greet` requests can time out behind thousands of agents, and a second failover would repeat that.
    pub(crate) fn accepts_connections(&self) -> bool {
        let last_session = self.inner.links.last_new_session();
        last_session.is_some_and(|at| at.elapsed() < QUORUM_LOST_AFTER)
            || self
                .members()
                .voters
                .iter()
                .any(|voter| self.is_greeted_by(voter.raft_id))
    }

    /// Returns whether a manager's disk was full at its last report.
    pub(crate) fn is_disk_full(&self, raft_id: u64) -> bool {
        if raft_id == self.inner.me {
            return self.inner.disk.full().is_some();
        }
        self.inner
            .links
            .peer_status(raft_id)
            .is_some_and(|status| status.disk_full)
    }

    /// Returns whether a quorum responds, but too few of its managers have the disk space to commit an entry.
    pub(crate) fn is_blocked_by_disks(&self) -> bool {
        let disks = self.map_voters(|voter| {
            let responds = self.time_since_response(voter.raft_id) < QUORUM_LOST_AFTER;
            responds.then(|| self.is_disk_full(voter.raft_id))
        });
        let with_space = disks.iter().filter(|is_full| **is_full == Some(false)).count();
        disks.contains(&Some(true)) && with_space <= disks.len() / 2
    }

    /// Waits while [`Self::is_blocked_by_disks`] holds.
    pub(crate) async fn wait_for_disk_space(&self) {
        while self.is_blocked_by_disks() {
            tokio::time::sleep(DISK_POLL).await;
        }
    }

    /// Returns the time since a quorum of voters last responded. A request from the leader counts as a response,
    /// because a leader that is too busy to respond still replicates.
    fn time_since_quorum(&self) -> Duration {
        let leader = self.current_leadership().leader.map(|leader| leader.raft_id);
        let mut ages = self.map_voters(|voter| {
            let age = self.time_since_response(voter.raft_id);
            match self.inner.links.last_greeting(voter.raft_id) {
                Some(at) if leader == Some(voter.raft_id) => age.min(at.elapsed()),
                _ => age,
            }
        });
        ages.sort_unstable();
        // The `len / 2 + 1` most recent responses form a quorum. Take the oldest of them.
        ages.get(ages.len() / 2).copied().unwrap_or_default()
    }

    /// Returns whether a quorum has been unreachable for so long that no election can be expected.
    pub(crate) fn is_quorum_lost(&self) -> bool {
        self.time_since_quorum() > QUORUM_LOST_AFTER && self.inner.links.started.elapsed() > STARTUP_GRACE
    }

    /// Returns for how long this manager may have missed log entries: the time since a quorum last responded,
    /// or since a leader that has stopped sending `Greet` requests sent its last one, whichever is longer.
    /// Returns zero while this manager is in contact.
    pub(crate) fn isolated_for(&self) -> Duration {
        let links = &self.inner.links;
        let leader = self
            .current_leadership()
            .leader
            .filter(|leader| leader.raft_id != self.inner.me);
        let unresponsive_leader = leader.filter(|leader| !self.is_greeted_by(leader.raft_id));
        let time_since_leader = unresponsive_leader.map(|leader| {
            links
                .last_greeting(leader.raft_id)
                .unwrap_or(links.started)
                .elapsed()
        });
        let longest = self
            .time_since_quorum()
            .max(time_since_leader.unwrap_or_default());
        if longest < REACHABLE_WITHIN {
            Duration::ZERO
        } else {
            longest
        }
    }
}
