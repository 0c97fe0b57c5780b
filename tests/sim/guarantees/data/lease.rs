//! Stands in for the I/O around a lease: the response to a heartbeat, the agent's files, and the guard.

use std::collections::BTreeMap;

use shoal_agent::task::lease::{HeldLease, LeaseState};
use shoal_core::orchestrator::writer::lease;
use shoal_proto::limits::LEASE_KILL_DELAY_MS;

use super::site::Site;
use super::story::HOSTS;

/// The shortest lease that a service can have.
pub(super) const LEASE_MS: u64 = 15_000;

pub(super) struct GrantedLease {
    length_ms: u64,
    ends_at: u64,
    has_killed: bool,
}

impl Site<'_> {
    /// Grants the leases for a heartbeat that the leader of `term` has just received.
    pub(super) fn renew_leases(&mut self, term: u64, host: usize) {
        let (node, now, is_connected) = (self.node(host), self.world.now, self.is_connected(host));
        let leadership = self.world.leadership.as_mut();
        let Some(leadership) = leadership.filter(|leadership| is_connected && leadership.term == term) else {
            return;
        };
        let cluster_now = leadership.now(now);
        for (task, length_ms) in lease::renew(&self.world.log.state, &mut leadership.seen, node, cluster_now)
        {
            let granted = GrantedLease {
                length_ms,
                ends_at: now + length_ms,
                has_killed: self.leases[host].get(&task).is_some_and(|old| old.has_killed),
            };
            self.leases[host].insert(task, granted);
        }
    }

    /// Shows each agent the state of its leases, and kills the containers that have outlived theirs.
    pub(super) fn enforce_leases(&mut self) {
        let now = self.world.now;
        for host in (0..HOSTS).filter(|_| self.story.has_lease) {
            let agent = &mut self.world.agents[host];
            let (running, mut held) = (agent.running(), BTreeMap::new());
            for (task, granted) in &mut self.leases[host] {
                let is_overdue = now >= granted.ends_at + LEASE_KILL_DELAY_MS;
                for container in running.get(task).into_iter().flatten().filter(|_| is_overdue) {
                    agent.engine.exit(container, 137);
                    granted.has_killed = true;
                }
                let state = match (granted.has_killed, now < granted.ends_at) {
                    (true, _) => LeaseState::Killed,
                    (false, true) => LeaseState::Valid,
                    (false, false) => LeaseState::Expired,
                };
                let length_ms = granted.length_ms;
                held.insert(*task, HeldLease { length_ms, state });
            }
            if agent.local.leases != held {
                agent.local.leases = held;
                self.world.reconcile_agent(host);
            }
        }
    }
}
