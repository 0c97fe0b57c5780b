//! Wire conversions for the results of connectivity probes, and of the checks of a firewall.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire.
//! - `where check`: validates an incoming value.

use super::InvalidField;
use super::checks::Checked;
use super::field::Convert;
use crate::net::probe::{ConnectivityProblem, EncryptionProof, PathFault, ProbeStats, Reachability};
use crate::object::port_set::ClosedPorts;
use crate::wire;

enums! {
    ConnectivityProblem = ConnectivityProblem { Host, Tunnel, Mtu, Encrypted, Loss }
}

messages! {
    PathFault = PathFault { node as node_id, problem };
    ClosedPorts = ClosedPorts { range, command, is_limited, only_ipv6 };
    EncryptionProof = EncryptionProof { pairs, unproven };
    Reachability = Reach { node as node_id, host, overlay, overlay_full, encrypted as sealed, is_encrypted };
    ProbeStats = ProbeAnswers where consistent_counts {
        sent as asked,
        received as answered,
        consecutive_losses as lost_in_a_row,
        median_us,
    };
}

fn consistent_counts(stats: &ProbeStats) -> Checked {
    let (sent, received, lost) = (stats.sent, stats.received, stats.consecutive_losses);
    if received > sent || lost > sent - received {
        let problem =
            format!("inconsistent probe counts: {received} received and {lost} lost of {sent} sent");
        return Err(InvalidField::new("answered", problem));
    }
    Ok(())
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
