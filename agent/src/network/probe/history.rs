//! Sliding window of probe results for each peer and path. The caller supplies the time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use shoal_proto::id::NodeId;
use shoal_proto::net::probe::{ProbePath, ProbeStats, Reachability};

/// Number of probes kept per peer and path.
const WINDOW: usize = 20;
/// A probe without a reply counts as lost after this time.
pub(super) const TIMEOUT_MS: u64 = 1_000;

/// Recent probes to all peers.
#[derive(Debug, Default)]
pub(super) struct ProbeHistory {
    last_number: u64,
    probes: BTreeMap<(NodeId, ProbePath), VecDeque<SentProbe>>,
    /// Peer and path of each unanswered probe in the window, by sequence number.
    pending: BTreeMap<u64, (NodeId, ProbePath)>,
    /// The peers and paths that have ever had a reply.
    answered: BTreeSet<(NodeId, ProbePath)>,
}

#[derive(Debug, Clone, Copy)]
struct SentProbe {
    /// The sequence number.
    number: u64,
    at_us: u64,
    /// The round-trip time, or `None` if no reply has arrived in time.
    rtt_us: Option<u64>,
}

impl ProbeHistory {
    /// Records a sent probe and returns its sequence number.
    pub(super) fn record_sent(&mut self, peer: NodeId, path: ProbePath, at_us: u64) -> u64 {
        self.last_number += 1;
        let number = self.last_number;
        let probes = self.probes.entry((peer, path)).or_default();
        probes.push_back(SentProbe {
            number,
            at_us,
            rtt_us: None,
        });
        if probes.len() > WINDOW
            && let Some(oldest) = probes.pop_front()
        {
            self.pending.remove(&oldest.number);
        }
        self.pending.insert(number, (peer, path));
        number
    }

    /// Records a reply and returns its sender. Late, duplicate and unknown replies do not count. A path's first reply discards
    /// the probes before it, because a peer that has just joined does not respond yet.
    pub(super) fn record_reply(&mut self, number: u64, at_us: u64) -> Option<NodeId> {
        let key @ (peer, _) = self.pending.remove(&number)?;
        let probes = self.probes.get_mut(&key)?;
        let probe = probes.iter_mut().find(|probe| probe.number == number)?;
        let rtt_us = at_us.saturating_sub(probe.at_us);
        probe.rtt_us = (rtt_us <= TIMEOUT_MS * 1_000).then_some(rtt_us);
        if probe.rtt_us.is_some() && self.answered.insert(key) {
            probes.retain(|probe| probe.number >= number);
            self.pending.retain(|sent, path| *path != key || *sent > number);
        }
        Some(peer)
    }

    /// Retains only the peers and paths that satisfy the predicate.
    pub(super) fn retain(&mut self, is_probed: impl Fn(&NodeId, ProbePath) -> bool) {
        self.probes.retain(|(peer, path), _| is_probed(peer, *path));
        self.answered.retain(|(peer, path)| is_probed(peer, *path));
        self.pending.retain(|_, (peer, path)| is_probed(peer, *path));
    }

    /// Returns the statistics of each peer, ordered by node id. Probes that are still pending are not
    /// counted.
    pub(super) fn reachability(&self, now_us: u64) -> Vec<Reachability> {
        let mut by_peer: BTreeMap<NodeId, Reachability> = BTreeMap::new();
        for ((peer, path), probes) in &self.probes {
            let reach = by_peer
                .entry(*peer)
                .or_insert_with(|| Reachability::unknown(*peer));
            *reach.stats_mut(*path) = summarize(probes, now_us);
        }
        by_peer.into_values().collect()
    }
}

/// Computes loss and median latency over the probes that got a reply or timed out.
fn summarize(probes: &VecDeque<SentProbe>, now_us: u64) -> ProbeStats {
    let is_finished = |probe: &&SentProbe| {
        probe.rtt_us.is_some() || now_us.saturating_sub(probe.at_us) > TIMEOUT_MS * 1_000
    };
    let finished: Vec<&SentProbe> = probes.iter().filter(is_finished).collect();
    let mut rtts: Vec<u64> = finished.iter().filter_map(|probe| probe.rtt_us).collect();
    rtts.sort_unstable();
    let lost_in_a_row = finished.iter().rev().take_while(|probe| probe.rtt_us.is_none());
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    ProbeStats {
        sent: count(finished.len()),
        received: count(rtts.len()),
        consecutive_losses: count(lost_in_a_row.count()),
        median_us: rtts.get(rtts.len() / 2).copied(),
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NodeId;
    use shoal_proto::net::probe::ProbePath;
    use shoal_proto::time::Timestamp;

    use super::{ProbeHistory, TIMEOUT_MS, WINDOW};

    const SECOND_US: u64 = 1_000_000;

    fn peer(n: u64) -> NodeId {
        NodeId::new(Timestamp::from_ms(n), 0)
    }

    #[test]
    fn counts_finished_probes_per_path() {
        let mut history = ProbeHistory::default();
        let first = history.record_sent(peer(1), ProbePath::Overlay, 0);
        history.record_sent(peer(1), ProbePath::Overlay, SECOND_US);
        history.record_sent(peer(1), ProbePath::Host, SECOND_US);
        history.record_reply(first, 300);
        let reach = history.reachability(SECOND_US + 10)[0];
        assert_eq!((reach.overlay.sent, reach.overlay.received), (1, 1));
        assert_eq!((reach.overlay.median_us, reach.host.sent), (Some(300), 0));
        let later = history.reachability(SECOND_US * 3)[0];
        assert_eq!(
            (
                later.overlay.sent,
                later.overlay.consecutive_losses,
                later.host.sent
            ),
            (2, 1, 1)
        );
    }

    #[test]
    fn late_reply_counts_as_lost() {
        let mut history = ProbeHistory::default();
        let number = history.record_sent(peer(1), ProbePath::Overlay, 0);
        history.record_reply(number, TIMEOUT_MS * 1_000 + 1);
        history.record_reply(number, 1);
        assert_eq!(history.reachability(SECOND_US * 9)[0].overlay.received, 0);
    }

    #[test]
    fn prunes_old_probes_and_removed_peers() {
        let mut history = ProbeHistory::default();
        for n in 0..100 {
            history.record_sent(peer(1), ProbePath::OverlayFull, n);
            history.record_sent(peer(2), ProbePath::OverlayFull, n);
        }
        history.retain(|id, _| *id == peer(1));
        let by_peer = history.reachability(SECOND_US * 9);
        assert_eq!((by_peer.len(), by_peer[0].overlay_full.sent), (1, WINDOW as u32));
        assert_eq!(history.pending.len(), WINDOW);
    }

    #[test]
    fn losses_count_only_after_the_first_reply() {
        let mut history = ProbeHistory::default();
        for second in 0..10 {
            let number = history.record_sent(peer(1), ProbePath::Overlay, second * SECOND_US);
            if matches!(second, 7 | 9) {
                history.record_reply(number, second * SECOND_US + 300);
            }
        }
        let stats = history.reachability(SECOND_US * 10)[0].overlay;
        assert_eq!((stats.sent, stats.received), (3, 2));
    }
}
