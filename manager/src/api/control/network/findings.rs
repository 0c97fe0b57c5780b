//! Derives network problems from the agents' reports, for `shoal network doctor`. Performs no I/O.
//!
//! Agents probe other nodes directly, through the overlay tunnel with small and with full-size packets, and
//! through the encrypted tunnel. The probes that fail show the cause. A finding is one message that names the
//! nodes, the cause and the remedy.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::NodeId;
use shoal_proto::net::overlay::{OVERLAY_PORT, WIREGUARD_PORT};
use shoal_proto::net::probe::{ConnectivityProblem, PROBE_PORT, Reachability};

/// One node's input to the network diagnosis.
#[derive(Debug, Clone)]
pub(super) struct NodeNetworkReport {
    pub(super) node: NodeId,
    /// The node's hostname.
    pub(super) name: String,
    /// The error, if the agent did not respond.
    pub(super) error: Option<String>,
    /// Local network problems that the agent detected.
    pub(super) problems: Vec<String>,
    /// MTU of the node's tunnel, or 0 if it has none.
    pub(super) tunnel_mtu: u32,
    /// The index that the node has applied, if it is lagging.
    pub(super) late_at: Option<u64>,
    /// Probe results for the other nodes.
    pub(super) reaches: Vec<Reachability>,
}

/// Returns all findings. Local problems come first, because they often cause the connectivity problems that
/// follow.
pub(super) fn findings(reports: &[NodeNetworkReport]) -> Vec<String> {
    let mut lines = Vec::new();
    for report in reports {
        lines.extend(
            report
                .error
                .iter()
                .map(|error| format!("{}: {error}", report.name)),
        );
        lines.extend(
            report
                .problems
                .iter()
                .map(|problem| format!("{}: {problem}", report.name)),
        );
        if let Some(index) = report.late_at {
            lines.push(format!(
                "{}: lagging: changes after index {index} have not been applied",
                report.name
            ));
        }
    }
    lines.extend(mtu_mismatch(reports));
    lines.extend(pair_problems(reports));
    lines
}

/// Reports differing tunnel MTUs. Packets that fit one tunnel but not the other are dropped silently.
fn mtu_mismatch(reports: &[NodeNetworkReport]) -> Option<String> {
    let sizes: BTreeSet<u32> = reports
        .iter()
        .map(|report| report.tunnel_mtu)
        .filter(|mtu| *mtu > 0)
        .collect();
    if sizes.len() < 2 {
        return None;
    }
    let describe_size = |size: &u32| {
        let names: Vec<&str> = reports
            .iter()
            .filter(|report| report.tunnel_mtu == *size)
            .map(|report| report.name.as_str())
            .collect();
        format!("{size} bytes on {}", names.join(", "))
    };
    let list: Vec<String> = sizes.iter().map(describe_size).collect();
    Some(format!(
        "tunnel MTUs differ: {}; set the same MTU on all hosts",
        list.join("; ")
    ))
}

/// Reports connectivity problems between pairs of nodes. A problem that is the same in both directions is
/// reported once.
fn pair_problems(reports: &[NodeNetworkReport]) -> Vec<String> {
    let reports_by_node: BTreeMap<NodeId, &NodeNetworkReport> =
        reports.iter().map(|report| (report.node, report)).collect();
    let mut problems_by_pair = BTreeMap::new();
    for report in reports {
        for reach in &report.reaches {
            if let Some(problem) = reach.problem() {
                problems_by_pair.insert((report.node, reach.node), (problem, reach.overlay.loss_percent()));
            }
        }
    }
    let mut lines = Vec::new();
    for ((from, to), (problem, loss)) in &problems_by_pair {
        // Skip peers that were removed in the meantime.
        let (Some(report), Some(other)) = (reports_by_node.get(from), reports_by_node.get(to)) else {
            continue;
        };
        let is_symmetric = problems_by_pair
            .get(&(*to, *from))
            .is_some_and(|(reverse, _)| reverse == problem);
        if is_symmetric && to < from {
            continue;
        }
        let arrow = if is_symmetric { "<->" } else { "->" };
        lines.push(format!(
            "{} {arrow} {}: {}",
            report.name,
            other.name,
            describe_problem(*problem, report, *loss)
        ));
    }
    lines.sort();
    lines
}

fn describe_problem(problem: ConnectivityProblem, from: &NodeNetworkReport, loss_percent: u32) -> String {
    match problem {
        ConnectivityProblem::Host => format!(
            "unreachable both directly and through the overlay: check that the host is up and that UDP \
             ports {PROBE_PORT} (probes), {OVERLAY_PORT} (tunnel) and {WIREGUARD_PORT} (WireGuard) are open between the nodes"
        ),
        ConnectivityProblem::Tunnel => format!(
            "the host is reachable, but the overlay is not: UDP port {OVERLAY_PORT} (tunnel) is blocked \
             between the nodes, or one of them has a problem listed above"
        ),
        ConnectivityProblem::Mtu => format!(
            "small packets pass, but packets of {} bytes are dropped: the path MTU between the nodes is \
             below their interface MTU; lower the MTU of the hosts' interfaces",
            from.tunnel_mtu
        ),
        ConnectivityProblem::Encrypted => format!(
            "the host is reachable, but WireGuard is not: UDP port {WIREGUARD_PORT} is \
             blocked between the nodes, full-size packets are dropped, or one of the nodes has a problem \
             listed above"
        ),
        ConnectivityProblem::Loss => format!("{loss_percent}% packet loss"),
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NodeId;
    use shoal_proto::net::probe::{ProbeStats, Reachability};
    use shoal_proto::time::Timestamp;

    use super::{NodeNetworkReport, findings};

    /// Consecutive losses of a probe that works, and of one that is broken. Three count as broken.
    const OK: u32 = 0;
    const BROKEN: u32 = 9;

    fn id(n: u64) -> NodeId {
        NodeId::new(Timestamp::from_ms(n), 0)
    }

    /// Builds the probe results for node `to`. The other arguments are consecutive losses of direct probes,
    /// small overlay probes and full-size overlay probes.
    fn reach(to: u64, host: u32, overlay: u32, overlay_full: u32) -> Reachability {
        let lost = |lost_in_a_row| ProbeStats {
            sent: 20,
            received: 20 - lost_in_a_row,
            consecutive_losses: lost_in_a_row,
            median_us: Some(300),
        };
        Reachability {
            node: id(to),
            host: lost(host),
            overlay: lost(overlay),
            overlay_full: lost(overlay_full),
            encrypted: ProbeStats::default(),
            is_encrypted: false,
        }
    }

    /// Builds the report of the node `hN`, with a tunnel MTU of 1450 and no local problems.
    fn node(n: u64, reaches: Vec<Reachability>) -> NodeNetworkReport {
        NodeNetworkReport {
            node: id(n),
            name: format!("h{n}"),
            error: None,
            problems: Vec::new(),
            tunnel_mtu: 1_450,
            late_at: None,
            reaches,
        }
    }

    #[test]
    fn healthy_cluster_has_no_findings() {
        let reports = [
            node(1, vec![reach(2, OK, OK, OK)]),
            node(2, vec![reach(1, OK, OK, OK)]),
        ];
        assert_eq!(findings(&reports), Vec::<String>::new());
    }

    #[test]
    fn reports_a_broken_pair_once_with_its_cause() {
        let reports = [
            node(1, vec![reach(2, OK, BROKEN, BROKEN)]),
            node(2, vec![reach(1, OK, BROKEN, BROKEN)]),
        ];
        let lines = findings(&reports);
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(
            lines[0].starts_with("h1 <-> h2: the host is reachable, but the overlay is not"),
            "{lines:?}"
        );
        let one_way = [
            node(1, vec![reach(2, OK, OK, BROKEN)]),
            node(2, vec![reach(1, OK, OK, OK)]),
        ];
        let lines = findings(&one_way);
        assert!(
            lines[0].starts_with("h1 -> h2: small packets pass, but packets of 1450 bytes"),
            "{lines:?}"
        );
    }

    #[test]
    fn reports_a_blocked_wireguard_port() {
        let mut no_wireguard = reach(2, OK, OK, OK);
        no_wireguard.encrypted = ProbeStats {
            sent: 20,
            received: 0,
            consecutive_losses: 20,
            median_us: None,
        };
        let lines = findings(&[node(1, vec![no_wireguard]), node(2, vec![reach(1, OK, OK, OK)])]);
        assert!(
            lines[0].starts_with("h1 -> h2: the host is reachable, but WireGuard is not: UDP port 4787"),
            "{lines:?}"
        );
    }

    #[test]
    fn lists_local_problems_first() {
        let mut unresponsive = node(2, Vec::new());
        unresponsive.error = Some("its agent did not answer within 5s".to_owned());
        unresponsive.tunnel_mtu = 0;
        let mut first = node(1, vec![reach(2, BROKEN, BROKEN, BROKEN)]);
        first.problems = vec!["port 80/tcp is taken by process nginx (pid 7)".to_owned()];
        first.late_at = Some(12);
        let lines = findings(&[first, unresponsive]);
        let first_words: Vec<&str> = lines
            .iter()
            .map(|line| line.split(' ').next().unwrap_or(""))
            .collect();
        // The order is the port conflict and the lag of h1, the error of h2, and then the pair `h1 -> h2`.
        assert_eq!(first_words, ["h1:", "h1:", "h2:", "h1"], "{lines:?}");
        assert!(
            lines[1].contains("index 12") && lines[3].contains("UDP ports 4603"),
            "{lines:?}"
        );
    }

    #[test]
    fn reports_an_mtu_mismatch() {
        let mut small = node(2, Vec::new());
        small.tunnel_mtu = 1_400;
        let lines = findings(&[node(1, Vec::new()), small, node(3, Vec::new())]);
        assert!(
            lines[0].contains("1400 bytes on h2; 1450 bytes on h1, h3"),
            "{lines:?}"
        );
    }
}
