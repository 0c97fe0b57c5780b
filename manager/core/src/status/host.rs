//! Faults of ready nodes that only the leader knows: an Engine that does not respond, a path that does not work, and
//! clocks that disagree. The last two are laid to the node that differs from the others, so that one blocked host is one
//! problem.

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::level::VERSION;
use shoal_proto::limits::CLOCK_TOLERANCE_MS;
use shoal_proto::net::probe::ConnectivityProblem;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

use super::StatusEvaluator;
use crate::seen::HostFaults;
use crate::state::predicates::{has_encrypted_peer, has_older_agent};
use crate::text;

/// The number of peers that a reason names.
const NAMED_MAX: usize = 3;
/// How long an Engine may be unresponsive before its node is degraded. A restart takes less. The agent needs up to 20 s to
/// notice an Engine that hangs, so the status shows that within 30 s.
const ENGINE_SILENCE_MS: u64 = 8_000;

impl StatusEvaluator<'_> {
    /// Describes the fault of a node's Engine, paths or clock. The text holds only names and numbers.
    pub fn host_fault(&self, node: NodeId) -> Option<String> {
        if self.engine_silent_since(node).is_some() {
            return Some(
                "its Docker Engine does not respond: see `systemctl status docker` on it".to_owned(),
            );
        }
        if self.cannot_encrypt(node) {
            return Some(format!(
                "its agent is too old to encrypt its traffic, so other nodes drop it: install Shoal {VERSION} on it"
            ));
        }
        let faults = &self.seen?.faults;
        self.path_fault(faults, node)
            .or_else(|| self.clock_fault(faults, node))
    }

    /// Describes the faulty paths of the first few nodes that run a service's tasks and have any.
    pub fn path_faults_of_service(&self, service: ServiceId) -> Vec<String> {
        let tasks = self.state.tasks_of_service(service);
        let running = tasks.filter(|task| task.status.state == TaskState::Running);
        let nodes = BTreeSet::from_iter(running.filter_map(|task| task.plan.node));
        let faults = nodes.into_iter().filter_map(|node| {
            let fault = self.path_fault(&self.seen?.faults, node)?;
            let name = text::node_name(self.state, node);
            Some(format!("its tasks on node {name} may be unreachable: {fault}"))
        });
        faults.take(NAMED_MAX).collect()
    }

    /// Returns when a node's fault was first reported. A leader's wrong clock shows only in the other nodes' reports.
    pub(super) fn host_fault_since(&self, node: NodeId) -> Timestamp {
        let since = self
            .seen
            .and_then(|seen| seen.faults.since.get(&node).or(seen.faults.since.values().min()));
        self.engine_silent_since(node)
            .or(since.copied())
            .unwrap_or(self.now)
    }

    /// Returns when a node's description began to list a problem. Only the leader knows, from the next heartbeat on.
    pub(super) fn listed_problem_since(&self, node: &Node) -> Timestamp {
        let Some(seen) = self.seen.filter(|seen| seen.is_reporting(node.id)) else {
            return node.status.since;
        };
        seen.faults
            .listed_since
            .get(&node.id)
            .copied()
            .unwrap_or(self.now)
    }

    /// Returns the start of a lasting outage of a node's Engine, until the grace period ends and the node is down.
    fn engine_silent_since(&self, node: NodeId) -> Option<Timestamp> {
        let seen = self.seen.filter(|seen| seen.is_reporting(node))?;
        let since = seen.node(node)?.engine_unresponsive_since?;
        let is_ready = self.state.node(node)?.status.state == NodeState::Ready;
        (is_ready && self.now.ms_since(since) >= ENGINE_SILENCE_MS).then_some(since)
    }

    /// Returns whether a ready node is cut off because its agent sends clear text. No open port would help.
    fn cannot_encrypt(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|node| {
            node.status.state == NodeState::Ready
                && has_older_agent(node)
                && has_encrypted_peer(self.state, node)
        })
    }

    fn path_fault(&self, faults: &HostFaults, node: NodeId) -> Option<String> {
        let mut paths = self.faulty_paths(faults, node);
        let count = paths.len();
        paths.retain(|(peer, _)| self.faulty_paths(faults, *peer).len() <= count);
        let problem = paths.iter().map(|(_, problem)| *problem).min()?;
        let peers = Vec::from_iter(paths.iter().map(|(peer, _)| text::node_name(self.state, *peer)));
        Some(format!(
            "between it and {}, {problem}",
            text::short_list(peers, NAMED_MAX)
        ))
    }

    /// Returns a node's faulty paths to ready peers. Silence or loss counts only if the peer reports a fault too: a
    /// probe needs both directions, so otherwise the peer's agent is stopped or has just restarted.
    fn faulty_paths(&self, faults: &HostFaults, node: NodeId) -> Vec<(NodeId, ConnectivityProblem)> {
        let paths = faults.paths.get(&node).into_iter().flatten();
        let confirmed = paths.filter(|(peer, problem)| {
            let is_mutual = faults
                .paths
                .get(*peer)
                .is_some_and(|back| back.contains_key(&node));
            let is_ready = self
                .state
                .node(**peer)
                .is_some_and(|peer| peer.status.state == NodeState::Ready);
            is_ready
                && !self.cannot_encrypt(**peer)
                && (is_mutual || !matches!(problem, ConnectivityProblem::Host | ConnectivityProblem::Loss))
        });
        confirmed.map(|(peer, problem)| (*peer, *problem)).collect()
    }

    /// Compares a node's clock with the leader's, or with the others' if most of them differ from the leader's.
    fn clock_fault(&self, faults: &HostFaults, node: NodeId) -> Option<String> {
        let offsets = &faults.clock_offsets_ms;
        let mut offset_ms = offsets.get(&node).copied().unwrap_or(0);
        if offsets.len() * 2 > self.state.node_count() {
            let mut sorted = Vec::from_iter(offsets.values().copied());
            sorted.resize(self.state.node_count().max(sorted.len()), 0);
            sorted.sort_unstable();
            offset_ms = offset_ms.saturating_sub(sorted[sorted.len() / 2]);
        }
        (offset_ms.unsigned_abs() > CLOCK_TOLERANCE_MS).then(|| wrong_clock_reason(offset_ms))
    }
}

/// Describes a clock that is `offset_ms` ahead of most others.
pub fn wrong_clock_reason(offset_ms: i64) -> String {
    let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
    let amount = text::duration(offset_ms.unsigned_abs());
    format!("its clock is {amount} {direction} the other nodes': synchronize the hosts with NTP")
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NodeId, SessionId};
    use shoal_proto::level;
    use shoal_proto::net::encryption::EncryptedPairs;
    use shoal_proto::net::overlay::OverlayNumber;
    use shoal_proto::net::probe::ConnectivityProblem::{self, Host, Mtu, Tunnel};
    use shoal_proto::net::probe::PathFault;
    use shoal_proto::object::cluster::Cluster;
    use shoal_proto::object::health::HealthState::Degraded;

    use crate::fixture::Fixture;
    use crate::ids::IdSource;
    use crate::leader::Leader;
    use crate::seen::{EngineHealth, Seen};
    use crate::state::Change;
    use crate::status::StatusEvaluator;

    /// Returns the problems of a cluster of three nodes. Each node reports faulty paths, by the peer's number, and
    /// the offset of its clock in seconds.
    fn problems(reports: [(&[(usize, ConnectivityProblem)], i64); 3]) -> Vec<String> {
        let mut fixture = Fixture::new();
        let nodes: [NodeId; 3] = std::array::from_fn(|_| fixture.node());
        let mut seen = Seen::new(fixture.now);
        for (node, (paths, offset_s)) in nodes.into_iter().zip(reports) {
            let session = SessionId::new(fixture.now, 1);
            seen.session_opened(node, session, 1, fixture.now);
            seen.heartbeat(node, session, 0, fixture.now).unwrap();
            let paths = paths.iter().map(|&(peer, problem)| PathFault {
                node: nodes[peer - 1],
                problem,
            });
            seen.set_faults(node, &Vec::from_iter(paths), offset_s * 1_000, fixture.now);
        }
        let status = StatusEvaluator::new(&fixture.state, fixture.now).with_sessions(Some(&seen));
        let problems = status.cluster(&[]).problems.into_iter();
        problems
            .inspect(|problem| assert_eq!(problem.health.since, fixture.now))
            .map(|problem| format!("{}: {}", problem.name, problem.health.reason))
            .collect()
    }

    #[test]
    fn blocked_host_is_one_problem() {
        let to_third = (&[(3, Tunnel)][..], 0);
        assert_eq!(
            problems([to_third, to_third, (&[(1, Tunnel), (2, Tunnel)], 0)]),
            ["n3: between it and n1 and n2, the overlay is cut: open UDP port 4788 in both directions"]
        );
    }

    #[test]
    fn agent_that_cannot_encrypt_is_named_instead_of_a_port() {
        let mut fixture = Fixture::new();
        let cluster = Cluster::clone(fixture.state.cluster().unwrap());
        fixture.put(Cluster {
            encryption: Some(EncryptedPairs::Public),
            ..cluster
        });
        let hosts = [(1, "203.0.113.1", level::FIFTH), (2, "10.0.0.2", level::FOURTH)];
        let [new, old] = hosts.map(|(number, address, agent_level)| {
            let node = fixture.node();
            fixture.edit_node(node, |node| node.plan.overlay = OverlayNumber::new(number).ok());
            let mut status = Box::new(fixture.state.node(node).unwrap().status.clone());
            status.addr = address.parse().ok();
            status.description.as_mut().unwrap().level = agent_level;
            fixture.change(Change::NodeStatus { node, status });
            node
        });
        let (mut seen, session) = (Seen::new(fixture.now), SessionId::new(fixture.now, 1));
        seen.session_opened(new, session, 1, fixture.now);
        seen.heartbeat(new, session, 0, fixture.now).unwrap();
        let cut = PathFault {
            node: old,
            problem: Tunnel,
        };
        seen.set_faults(new, &[cut], 0, fixture.now);

        let status = StatusEvaluator::new(&fixture.state, fixture.now).with_sessions(Some(&seen));
        assert_eq!(status.host_fault(new), None);
        assert!(status.host_fault(old).unwrap().contains("too old to encrypt"));
    }

    #[test]
    fn silent_engine_degrades_its_node_before_the_grace_period_ends() {
        let mut fixture = Fixture::new();
        let (node, began) = (fixture.node(), fixture.now);
        let (mut seen, session) = (Seen::new(began), SessionId::new(began, 1));
        seen.session_opened(node, session, 1, began);
        seen.heartbeat(node, session, 0, began).unwrap();
        seen.set_engine_health(node, session, EngineHealth::Unresponsive, began)
            .unwrap();
        let after = |seen: &Seen, ms: u64| {
            let status = StatusEvaluator::new(&fixture.state, began + ms).with_sessions(Some(seen));
            status.cluster(&[]).problems
        };
        assert!(after(&seen, 5_000).is_empty(), "the Engine may be restarting");
        let health = after(&seen, 10_000).remove(0).health;
        assert_eq!((health.state, health.since), (Degraded, began));
        assert!(health.reason.starts_with("its Docker Engine does not respond"));

        seen.set_engine_health(node, session, EngineHealth::Responsive, began + 10_000)
            .unwrap();
        assert!(after(&seen, 10_000).is_empty());
    }

    #[test]
    fn problem_in_a_description_dates_from_its_first_report() {
        let mut fixture = Fixture::new();
        let (node, began) = (fixture.node(), fixture.now + 60_000);
        let (mut seen, session) = (Seen::new(fixture.now), SessionId::new(fixture.now, 1));
        seen.session_opened(node, session, 1, fixture.now);
        let mut status = Box::new(fixture.state.node(node).unwrap().status.clone());
        status.description.as_mut().unwrap().network_problems = vec!["a rule drops traffic".to_owned()];
        fixture.change(Change::NodeStatus { node, status });
        let stored = fixture.state.node(node).unwrap();
        for now in [began, began + 2_000] {
            seen.heartbeat(node, session, 0, now).unwrap();
            seen.set_faults(node, &[], 0, now);
            seen.note_description(stored, now);
            let status = StatusEvaluator::new(&fixture.state, now).with_sessions(Some(&seen));
            assert_eq!(status.node(stored).since, began);
        }
    }

    #[test]
    fn cut_between_two_hosts_names_both() {
        let found = problems([(&[(2, Host)], 0), (&[(1, Host)], 0), (&[], 0)]);
        assert!(
            found.len() == 2 && found[1].starts_with("n2: between it and n1, no UDP"),
            "{found:?}"
        );
    }

    #[test]
    fn silent_peer_is_no_fault_but_one_that_drops_large_packets_is() {
        assert_eq!(
            problems([(&[(3, Host)], 0), (&[(3, Host)], 0), (&[], 0)]),
            [""; 0]
        );
        assert_eq!(problems([(&[(3, Mtu)], 0), (&[], 0), (&[], 0)]).len(), 1);
    }

    #[test]
    fn clock_that_differs_from_most_is_named_even_on_the_leader() {
        let with_offsets = |offsets: [i64; 3]| problems(offsets.map(|offset| (&[][..], offset)));
        assert_eq!(with_offsets([0, 20, -20]), [""; 0]);
        assert_eq!(
            with_offsets([0, 0, 600]),
            ["n3: its clock is 10 min ahead of the other nodes': synchronize the hosts with NTP"]
        );
        assert_eq!(
            with_offsets([0, 7_200, 7_201]),
            ["n1: its clock is 2 h behind the other nodes': synchronize the hosts with NTP"]
        );
    }

    #[test]
    fn service_names_the_faulty_path_of_its_node() {
        let mut fixture = Fixture::new();
        let host = fixture.node();
        let db = fixture.service("db", 1).id;
        fixture.settle(&mut Leader::new(IdSource::from_seed(2)));
        let cut = PathFault {
            node: fixture.node(),
            problem: Tunnel,
        };
        let (mut seen, session) = (Seen::new(fixture.now), SessionId::new(fixture.now, 1));
        seen.session_opened(host, session, 1, fixture.now);
        seen.heartbeat(host, session, 0, fixture.now).unwrap();
        seen.set_faults(host, &[cut], 0, fixture.now);

        let status = StatusEvaluator::new(&fixture.state, fixture.now).with_sessions(Some(&seen));
        let faults = status.path_faults_of_service(db).concat();
        let expected = "its tasks on node n1 may be unreachable: between it and n2, the overlay is cut";
        assert!(faults.starts_with(expected), "{faults}");
    }
}
