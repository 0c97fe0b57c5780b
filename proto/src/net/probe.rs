//! Results of the connectivity probes between nodes, and the diagnosis derived from them. The agent sends the
//! probes; this module holds only the data types.

use std::fmt;

use crate::id::NodeId;
use crate::net::encryption::EncryptedPairs;
use crate::net::overlay::{OVERLAY_PORT, WIREGUARD_PORT};

/// The UDP port on which agents respond to probes, on both the host address and the overlay address.
pub const PROBE_PORT: u16 = 4_603;

/// A network path on which a peer is probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProbePath {
    /// The peer's host address, outside the overlay.
    Host,
    /// The peer's overlay address, with a small packet.
    Overlay,
    /// The peer's overlay address, with a packet of the tunnel's full MTU.
    OverlayFull,
    /// The peer's address inside WireGuard, with a full-size packet. Encrypted networks use this path.
    Encrypted,
}

/// Statistics of the recent probes on one path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProbeStats {
    /// The number of probes that got a reply or timed out.
    pub sent: u32,
    /// The number of replies.
    pub received: u32,
    /// The number of consecutive most recent probes without a reply.
    pub consecutive_losses: u32,
    /// The median round-trip time, in microseconds.
    pub median_us: Option<u64>,
}

/// The probe results for one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reachability {
    /// The probed peer.
    pub node: NodeId,
    /// Probes to the host address, outside the overlay.
    pub host: ProbeStats,
    /// Small probes over the overlay.
    pub overlay: ProbeStats,
    /// Full-size probes over the overlay.
    pub overlay_full: ProbeStats,
    /// Full-size probes over WireGuard. Sent only if both nodes use it.
    pub encrypted: ProbeStats,
    /// Whether the overlay between the two nodes runs through WireGuard.
    pub is_encrypted: bool,
}

/// A connectivity problem between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectivityProblem {
    /// The peer is unreachable on both its host address and its overlay address.
    Host,
    /// The host address responds, but the overlay address does not.
    Tunnel,
    /// Small packets arrive, but full-size packets do not.
    Mtu,
    /// The host address responds, but the WireGuard path is down.
    Encrypted,
    /// Some packets are lost.
    Loss,
}

/// A problem on the way to a peer that has lasted long enough to be reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathFault {
    /// The peer.
    pub node: NodeId,
    pub problem: ConnectivityProblem,
}

/// A node's progress in proving the WireGuard paths that a pending encryption needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptionProof {
    /// The pending encryption in the node's view.
    pub pairs: EncryptedPairs,
    /// The peers that do not respond through WireGuard yet.
    pub unproven: Vec<NodeId>,
}

/// The maximum number of faults that one node reports.
pub const PATH_FAULTS_MAX: usize = 64;

/// States the cause and the remedy.
impl fmt::Display for ConnectivityProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host => write!(
                f,
                "no UDP packets pass: open ports {OVERLAY_PORT}, {WIREGUARD_PORT} and {PROBE_PORT} in both directions"
            ),
            Self::Tunnel => write!(
                f,
                "the overlay is cut: open UDP port {OVERLAY_PORT} in both directions"
            ),
            Self::Mtu => f.write_str("large packets are dropped: lower the MTU of the hosts' interfaces"),
            Self::Encrypted => {
                write!(
                    f,
                    "WireGuard is cut: open UDP port {WIREGUARD_PORT} in both directions"
                )
            }
            Self::Loss => f.write_str("packets keep getting lost: check the hosts' links and load"),
        }
    }
}

/// The number of consecutive lost probes after which a path counts as down.
const BROKEN_AFTER: u32 = 3;
/// The minimum packet loss that is reported, in percent.
const LOSS_PERCENT: u32 = 10;

impl Reachability {
    /// Returns empty results for a peer that has not been probed yet.
    pub fn unknown(node: NodeId) -> Self {
        Self {
            node,
            host: ProbeStats::default(),
            overlay: ProbeStats::default(),
            overlay_full: ProbeStats::default(),
            encrypted: ProbeStats::default(),
            is_encrypted: false,
        }
    }

    /// Returns the statistics of one path.
    pub fn stats_mut(&mut self, path: ProbePath) -> &mut ProbeStats {
        match path {
            ProbePath::Host => &mut self.host,
            ProbePath::Overlay => &mut self.overlay,
            ProbePath::OverlayFull => &mut self.overlay_full,
            ProbePath::Encrypted => &mut self.encrypted,
        }
    }

    /// Returns the most severe problem, or `None` if there is none or there are too few probes to decide.
    pub fn problem(&self) -> Option<ConnectivityProblem> {
        if self.overlay.is_broken() {
            return Some(match (self.host.is_broken(), self.is_encrypted) {
                (true, _) => ConnectivityProblem::Host,
                (false, true) => ConnectivityProblem::Encrypted,
                (false, false) => ConnectivityProblem::Tunnel,
            });
        }
        if self.overlay_full.is_broken() {
            return Some(ConnectivityProblem::Mtu);
        }
        if self.encrypted.is_broken() {
            return Some(ConnectivityProblem::Encrypted);
        }
        self.overlay.is_lossy().then_some(ConnectivityProblem::Loss)
    }
}

impl ProbeStats {
    /// Returns the packet loss, in percent.
    pub fn loss_percent(&self) -> u32 {
        let lost = u64::from(self.sent.saturating_sub(self.received));
        (lost * 100).checked_div(self.sent.into()).unwrap_or(0) as u32
    }

    /// Returns whether the path has carried several probes, including the latest.
    pub fn is_proven(&self) -> bool {
        self.received >= BROKEN_AFTER && self.consecutive_losses == 0
    }

    /// Returns whether the latest probes were all lost.
    pub fn is_broken(&self) -> bool {
        self.consecutive_losses >= BROKEN_AFTER
    }

    fn is_lossy(&self) -> bool {
        // With fewer probes, the percentage is not meaningful.
        self.sent >= BROKEN_AFTER && self.loss_percent() >= LOSS_PERCENT
    }
}

#[cfg(test)]
mod tests {
    use super::{ConnectivityProblem, ProbeStats, Reachability};
    use crate::id::NodeId;
    use crate::time::Timestamp;

    fn stats(sent: u32, consecutive_losses: u32) -> ProbeStats {
        ProbeStats {
            sent,
            received: sent - consecutive_losses,
            consecutive_losses,
            median_us: Some(100),
        }
    }

    #[test]
    fn reports_the_most_severe_problem() {
        // Each argument is the number of most recent probes, out of 20, that were lost on that path.
        let with_losses = |host, overlay, overlay_full| Reachability {
            node: NodeId::new(Timestamp::from_ms(1), 0),
            host: stats(20, host),
            overlay: stats(20, overlay),
            overlay_full: stats(20, overlay_full),
            encrypted: ProbeStats::default(),
            is_encrypted: false,
        };
        assert_eq!(with_losses(0, 0, 0).problem(), None);
        assert_eq!(
            with_losses(9, 0, 0).problem(),
            None,
            "a firewall may block the probe port without affecting tasks"
        );
        assert_eq!(with_losses(9, 9, 9).problem(), Some(ConnectivityProblem::Host));
        assert_eq!(with_losses(0, 9, 9).problem(), Some(ConnectivityProblem::Tunnel));
        assert_eq!(with_losses(0, 0, 9).problem(), Some(ConnectivityProblem::Mtu));
        assert_eq!(with_losses(0, 2, 0).problem(), Some(ConnectivityProblem::Loss));
        let encrypted_pair = Reachability {
            is_encrypted: true,
            ..with_losses(0, 9, 9)
        };
        assert_eq!(encrypted_pair.problem(), Some(ConnectivityProblem::Encrypted));
        let wireguard_down = Reachability {
            encrypted: stats(20, 9),
            ..with_losses(0, 2, 0)
        };
        assert_eq!(wireguard_down.problem(), Some(ConnectivityProblem::Encrypted));
    }

    #[test]
    fn too_few_probes_report_no_problem() {
        let unprobed = Reachability::unknown(NodeId::new(Timestamp::from_ms(1), 0));
        let probed_twice = Reachability {
            overlay: stats(2, 2),
            ..unprobed
        };
        assert_eq!((unprobed.problem(), probed_twice.problem()), (None, None));
    }

    #[test]
    fn loss_percent_handles_the_largest_counts() {
        let stats = ProbeStats {
            sent: u32::MAX,
            ..ProbeStats::default()
        };
        assert_eq!(stats.loss_percent(), 100);
    }
}
