//! Wire conversions for the results of connectivity probes.

use super::InvalidField;
use super::checks::{id, message, optional};
use crate::net::probe::{ProbeStats, Reachability};
use crate::wire;

impl From<&Reachability> for wire::Reach {
    fn from(reach: &Reachability) -> Self {
        Self {
            node_id: reach.node.to_string(),
            host: Some((&reach.host).into()),
            overlay: Some((&reach.overlay).into()),
            overlay_full: Some((&reach.overlay_full).into()),
            sealed: Some((&reach.encrypted).into()),
        }
    }
}

impl TryFrom<wire::Reach> for Reachability {
    type Error = InvalidField;
    fn try_from(reach: wire::Reach) -> Result<Self, InvalidField> {
        Ok(Self {
            node: id(&reach.node_id, "node_id")?,
            host: message(reach.host, "host")?,
            overlay: message(reach.overlay, "overlay")?,
            overlay_full: message(reach.overlay_full, "overlay_full")?,
            // Older agents do not probe the WireGuard path.
            encrypted: optional(reach.sealed, "sealed")?.unwrap_or_default(),
        })
    }
}

impl From<&ProbeStats> for wire::ProbeAnswers {
    fn from(stats: &ProbeStats) -> Self {
        Self {
            asked: stats.sent,
            answered: stats.received,
            lost_in_a_row: stats.consecutive_losses,
            median_us: stats.median_us,
        }
    }
}

impl TryFrom<wire::ProbeAnswers> for ProbeStats {
    type Error = InvalidField;
    fn try_from(stats: wire::ProbeAnswers) -> Result<Self, InvalidField> {
        let wire::ProbeAnswers {
            asked,
            answered,
            lost_in_a_row,
            median_us,
        } = stats;
        if answered > asked || lost_in_a_row > asked - answered {
            let problem = format!(
                "inconsistent probe counts: {answered} received and {lost_in_a_row} lost of {asked} \
                 sent"
            );
            return Err(InvalidField::new("answered", problem));
        }
        Ok(Self {
            sent: asked,
            received: answered,
            consecutive_losses: lost_in_a_row,
            median_us,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::id::NodeId;
    use crate::net::probe::{ProbeStats, Reachability};
    use crate::time::Timestamp;
    use crate::wire;

    #[test]
    fn probe_results_round_trip() {
        let overlay = ProbeStats {
            sent: 20,
            received: 17,
            consecutive_losses: 2,
            median_us: Some(310),
        };
        let reach = Reachability {
            overlay,
            ..Reachability::unknown(NodeId::new(Timestamp::from_ms(5), 1))
        };
        assert_eq!(Reachability::try_from(wire::Reach::from(&reach)), Ok(reach));
    }

    #[test]
    fn rejects_inconsistent_counts() {
        let inconsistent = wire::ProbeAnswers {
            asked: 3,
            answered: 2,
            lost_in_a_row: 2,
            median_us: None,
        };
        let error = ProbeStats::try_from(inconsistent).unwrap_err();
        assert!(error.to_string().contains("2 lost of 3"), "{error}");
    }
}
