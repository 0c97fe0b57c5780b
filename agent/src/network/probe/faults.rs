//! Decides which results of the probes count as faults. The caller supplies the time.
//!
//! New connections avoid a broken path at once, because that costs little. Only a fault that lasts moves UDP flows and
//! reaches the leader, so that an agent's restart or a firewall's reload breaks no session and raises no alarm.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::NodeId;
use shoal_proto::net::probe::{ConnectivityProblem, PATH_FAULTS_MAX, PathFault, Reachability};

use crate::network::model::TunnelKind;
use crate::network::model::view::EndedTasks;

/// How long a path must be broken before it is reported.
const BREAK_DELAY_US: u64 = 10_000_000;
/// The same for a path that loses packets. A single gap stays in the statistics for 20 s.
const LOSS_DELAY_US: u64 = 60_000_000;

/// The paths that load balancing should avoid.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BrokenPaths {
    /// The peers and tunnels that deliver no packets, no large ones, or none to tasks.
    pub paths: BTreeSet<(NodeId, TunnelKind)>,
    /// The peers with a lasting fault.
    pub lasting: BTreeSet<NodeId>,
    /// The addresses of the tasks that each peer has reported as ended.
    pub ended: EndedTasks,
}

pub(super) fn broken_paths(results: &[Reachability], timers: &FaultTimers, now_us: u64) -> BrokenPaths {
    let paths = results.iter().flat_map(|reach| {
        [
            (reach.node, TunnelKind::Plain, reach.overlay),
            (reach.node, TunnelKind::Plain, reach.overlay_full),
            (reach.node, TunnelKind::Encrypted, reach.encrypted),
        ]
    });
    let broken = paths.filter(|(.., stats)| stats.is_broken());
    BrokenPaths {
        paths: broken.map(|(node, tunnel, _)| (node, tunnel)).collect(),
        lasting: timers.all_lasting(now_us).map(|fault| fault.node).collect(),
        ended: EndedTasks::new(),
    }
}

/// The connections between tasks on different nodes that this node's firewall drops. The probes end at the host, so they
/// cannot detect that.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BlockedConnections {
    /// Those to this node's tasks.
    pub inbound: bool,
    /// Those to other nodes' tasks.
    pub outbound: bool,
}

/// The firewalls between this node and its peers' tasks. A node reports its own firewall to the leader.
#[derive(Debug, Default)]
pub(super) struct FirewallBlocks {
    pub(super) own: BlockedConnections,
    /// The peers whose last reply said that they drop inbound connections.
    pub(super) peers: BTreeSet<NodeId>,
    /// Since when each peer's tasks have been blocked, by either firewall.
    since_us: BTreeMap<NodeId, u64>,
}

impl FirewallBlocks {
    /// Records the blocks of a round among `peers`, and adds them to `broken`.
    pub(super) fn update(&mut self, peers: &BTreeSet<NodeId>, now_us: u64, broken: &mut BrokenPaths) {
        self.peers.retain(|peer| peers.contains(peer));
        let blocked = if self.own.outbound { peers } else { &self.peers };
        self.since_us.retain(|peer, _| blocked.contains(peer));
        for &peer in blocked {
            broken
                .paths
                .extend([(peer, TunnelKind::Plain), (peer, TunnelKind::Encrypted)]);
            if now_us - *self.since_us.entry(peer).or_insert(now_us) >= BREAK_DELAY_US {
                broken.lasting.insert(peer);
            }
        }
    }
}

/// The current problem of each peer, and its age.
#[derive(Debug, Default)]
pub(super) struct FaultTimers(BTreeMap<NodeId, Trouble>);

#[derive(Debug, Clone, Copy)]
struct Trouble {
    problem: ConnectivityProblem,
    /// When this problem began.
    since_us: u64,
    /// When an unbroken series of short problems began. Heavy loss looks like one.
    series_since_us: u64,
}

impl Trouble {
    fn is_lasting_break(&self, now_us: u64) -> bool {
        self.problem != ConnectivityProblem::Loss && now_us - self.since_us >= BREAK_DELAY_US
    }
}

impl FaultTimers {
    /// Records the results of a round.
    pub(super) fn update(&mut self, results: &[Reachability], now_us: u64) {
        let troubles = results.iter().filter_map(|reach| {
            let new = Trouble {
                problem: reach.problem()?,
                since_us: now_us,
                series_since_us: now_us,
            };
            let trouble = match self.0.get(&reach.node) {
                Some(last) if last.problem == new.problem => *last,
                Some(last) if !last.is_lasting_break(now_us) => Trouble {
                    series_since_us: last.series_since_us,
                    ..new
                },
                _ => new,
            };
            Some((reach.node, trouble))
        });
        self.0 = troubles.collect();
    }

    /// Returns the faults to report.
    pub(super) fn lasting(&self, now_us: u64) -> Vec<PathFault> {
        self.all_lasting(now_us).take(PATH_FAULTS_MAX).collect()
    }

    fn all_lasting(&self, now_us: u64) -> impl Iterator<Item = PathFault> {
        self.0.iter().filter_map(move |(node, trouble)| {
            let problem = if trouble.is_lasting_break(now_us) {
                trouble.problem
            } else if now_us - trouble.series_since_us >= LOSS_DELAY_US {
                ConnectivityProblem::Loss
            } else {
                return None;
            };
            Some(PathFault { node: *node, problem })
        })
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::net::probe::ConnectivityProblem::{self, Loss, Tunnel};
    use shoal_proto::net::probe::ProbePath;

    use super::{BrokenPaths, FaultTimers, FirewallBlocks};
    use crate::network::probe::history::ProbeHistory;
    use crate::network::testing::node;

    /// Probes a peer for three minutes. Returns each second in which the reported problem changes.
    fn reports(is_lost: impl Fn(u64) -> bool) -> Vec<(u64, Option<ConnectivityProblem>)> {
        let (mut history, mut timers) = (ProbeHistory::default(), FaultTimers::default());
        let mut reports = vec![(0, None)];
        for second in 0..180 {
            let now_us = second * 1_000_001;
            timers.update(&history.reachability(now_us), now_us);
            reports.push((second, timers.lasting(now_us).first().map(|fault| fault.problem)));
            let number = history.record_sent(node(2), ProbePath::Overlay, now_us);
            if !is_lost(second) {
                history.record_reply(number, now_us);
            }
        }
        reports.dedup_by_key(|(_, problem)| *problem);
        reports.split_off(1)
    }

    #[test]
    fn peers_behind_a_firewall_are_avoided_at_once_and_keep_their_flows_for_a_while() {
        let peers = [node(2), node(3)].into();
        let counts = |blocks: &mut FirewallBlocks, second: u64| {
            let mut broken = BrokenPaths::default();
            blocks.update(&peers, second * 1_000_000, &mut broken);
            (broken.paths.len() / 2, broken.lasting.len())
        };
        let mut blocks = FirewallBlocks::default();
        blocks.own.inbound = true;
        assert_eq!(counts(&mut blocks, 0), (0, 0));
        blocks.peers.insert(node(2));
        assert_eq!(counts(&mut blocks, 1), (1, 0));
        blocks.own.outbound = true;
        assert_eq!(counts(&mut blocks, 11), (2, 1));
        blocks.own.outbound = false;
        blocks.peers.clear();
        assert_eq!(counts(&mut blocks, 12), (0, 0));
    }

    #[test]
    fn passing_break_is_not_reported() {
        assert_eq!(reports(|second| (20..30).contains(&second)), []);
    }

    #[test]
    fn lasting_break_is_reported_until_the_first_reply() {
        let is_lost = |second| (20..100).contains(&second);
        assert_eq!(reports(is_lost), [(33, Some(Tunnel)), (101, None)]);
    }

    #[test]
    fn loss_is_reported_after_a_minute_even_if_it_comes_in_bursts() {
        // The minute begins with the first loss after the peer's first reply.
        assert_eq!(reports(|second| second % 4 == 0), [(65, Some(Loss))]);
        assert_eq!(reports(|second| second % 8 < 4), [(69, Some(Loss))]);
    }
}
