//! Results of the connectivity probes between nodes, and the diagnosis derived from them. The agent sends the
//! probes; this module holds only the data types.

use crate::id::NodeId;

/// The UDP port on which agents respond to probes, on both the host address and the overlay address.
pub const PROBE_PORT: u16 = 4_603;

/// A network path on which a peer is probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Way {
    /// The peer's host address, outside the overlay.
    Host,
    /// The peer's overlay address, with a small packet.
    Overlay,
    /// The peer's overlay address, with a packet of the tunnel's full MTU.
    OverlayFull,
    /// The peer's address inside WireGuard, with a full-size packet. Encrypted networks use this path.
    Sealed,
}

/// Statistics of the recent probes on one path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Answers {
    /// The number of probes that got a reply or timed out.
    pub asked: u32,
    /// The number of replies.
    pub answered: u32,
    /// The number of consecutive most recent probes without a reply.
    pub lost_in_a_row: u32,
    /// The median round-trip time, in microseconds.
    pub median_us: Option<u64>,
}

/// The probe results for one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reach {
    /// The probed peer.
    pub node: NodeId,
    /// Probes to the host address, outside the overlay.
    pub host: Answers,
    /// Small probes over the overlay.
    pub overlay: Answers,
    /// Full-size probes over the overlay.
    pub overlay_full: Answers,
    /// Full-size probes over WireGuard. Sent only if both nodes use encrypted networks.
    pub sealed: Answers,
}

/// A connectivity problem between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trouble {
    /// The peer is unreachable on both its host address and its overlay address.
    Host,
    /// The host address responds, but the overlay address does not.
    Tunnel,
    /// Small packets arrive, but full-size packets do not.
    Mtu,
    /// Only the WireGuard path for encrypted networks is down.
    Sealed,
    /// Some packets are lost.
    Loss,
}

/// The number of consecutive lost probes after which a path counts as down.
const BROKEN_AFTER: u32 = 3;
/// The minimum packet loss that is reported, in percent.
const LOSS_PERCENT: u32 = 10;

impl Reach {
    /// Returns empty results for a peer that has not been probed yet.
    #[must_use]
    pub fn unknown(node: NodeId) -> Self {
        Self {
            node,
            host: Answers::default(),
            overlay: Answers::default(),
            overlay_full: Answers::default(),
            sealed: Answers::default(),
        }
    }

    /// Returns the statistics of one path.
    pub fn answers_mut(&mut self, way: Way) -> &mut Answers {
        match way {
            Way::Host => &mut self.host,
            Way::Overlay => &mut self.overlay,
            Way::OverlayFull => &mut self.overlay_full,
            Way::Sealed => &mut self.sealed,
        }
    }

    /// Returns the most severe problem, or `None` if there is none or there are too few probes to decide.
    #[must_use]
    pub fn trouble(&self) -> Option<Trouble> {
        if self.overlay.is_broken() {
            return Some(if self.host.is_broken() {
                Trouble::Host
            } else {
                Trouble::Tunnel
            });
        }
        if self.overlay_full.is_broken() {
            return Some(Trouble::Mtu);
        }
        if self.sealed.is_broken() {
            return Some(Trouble::Sealed);
        }
        self.overlay.is_lossy().then_some(Trouble::Loss)
    }
}

impl Answers {
    /// Returns the packet loss, in percent.
    #[must_use]
    pub fn loss_percent(&self) -> u32 {
        let lost = self.asked.saturating_sub(self.answered);
        (lost * 100).checked_div(self.asked).unwrap_or(0)
    }

    fn is_broken(&self) -> bool {
        self.lost_in_a_row >= BROKEN_AFTER
    }

    fn is_lossy(&self) -> bool {
        self.asked >= BROKEN_AFTER && self.loss_percent() >= LOSS_PERCENT
    }
}

#[cfg(test)]
mod tests {
    use super::{Answers, Reach, Trouble};
    use crate::id::NodeId;
    use crate::time::Timestamp;

    fn answers(asked: u32, lost_in_a_row: u32) -> Answers {
        Answers {
            asked,
            answered: asked - lost_in_a_row,
            lost_in_a_row,
            median_us: Some(100),
        }
    }

    #[test]
    fn the_worst_trouble_is_named() {
        let reach = |host, overlay, overlay_full| Reach {
            node: NodeId::new(Timestamp::from_ms(1), 0),
            host: answers(20, host),
            overlay: answers(20, overlay),
            overlay_full: answers(20, overlay_full),
            sealed: Answers::default(),
        };
        assert_eq!(reach(0, 0, 0).trouble(), None);
        assert_eq!(
            reach(9, 0, 0).trouble(),
            None,
            "a firewall may close what only probes use"
        );
        assert_eq!(reach(9, 9, 9).trouble(), Some(Trouble::Host));
        assert_eq!(reach(0, 9, 9).trouble(), Some(Trouble::Tunnel));
        assert_eq!(reach(0, 0, 9).trouble(), Some(Trouble::Mtu));
        assert_eq!(reach(0, 2, 0).trouble(), Some(Trouble::Loss));
        let unsealed = Reach {
            sealed: answers(20, 9),
            ..reach(0, 2, 0)
        };
        assert_eq!(unsealed.trouble(), Some(Trouble::Sealed));
    }

    #[test]
    fn little_is_not_enough_to_judge() {
        let reach = Reach::unknown(NodeId::new(Timestamp::from_ms(1), 0));
        let two = Reach {
            overlay: answers(2, 2),
            ..reach
        };
        assert_eq!((reach.trouble(), two.trouble()), (None, None));
    }
}
