//! Finds foreign nftables rules that drop traffic between nodes at hooks where Shoal inserts no accept rules,
//! such as prerouting, output and postrouting. Does no I/O.
//!
//! Only while probes fail does the agent search foreign rules for the cause, because a host may have thousands. It
//! reports a rule only if it understands all of the rule's matches and no earlier rule may accept the packet. This
//! search does not cover legacy iptables.

use super::nftables::ForeignBaseChain;
use super::rules::{Chains, Outcome, Packet};

/// Finds a rule that is certain to drop a packet which enters at `base`. Returns it as `FAMILY TABLE CHAIN handle N`.
pub(super) fn blocking_rule(chains: &Chains, base: &ForeignBaseChain, packet: &Packet<'_>) -> Option<String> {
    let (family, table) = &base.table;
    match chains.run(&base.chain, packet) {
        Outcome::Dropped(rule) => Some(format!("{family} {table} {}", rule.origin)),
        Outcome::Returned | Outcome::Passed => None,
    }
}

/// Returns the message for a blocking rule, with the command that deletes it.
pub(super) fn message(rule: &str, packet: &Packet<'_>) -> String {
    let Packet { from, to, port, .. } = packet;
    format!(
        "a firewall rule on this host drops packets from {from} to UDP port {port} of {to}; remove it with \
         `nft delete rule {rule}`"
    )
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use serde_json::{Value, json};

    use shoal_proto::object::service::Protocol;

    use super::Packet;
    use crate::network::firewall::nftables::base_chains;
    use crate::network::firewall::rules::nftables::chains;
    use crate::network::model::addressing::IpFamily;

    const PACKET: Packet<'_> = Packet {
        input: None,
        output: None,
        from: IpAddr::V4(Ipv4Addr::new(10, 99, 0, 12)),
        to: IpAddr::V4(Ipv4Addr::new(10, 99, 0, 11)),
        protocol: Protocol::Udp,
        port: 4_788,
        state: Some("new"),
    };

    fn payload(protocol: &str, field: &str, op: &str, right: Value) -> Value {
        let left = json!({ "payload": { "protocol": protocol, "field": field } });
        json!({ "match": { "op": op, "left": left, "right": right } })
    }

    fn dport(right: Value) -> Value {
        payload("udp", "dport", "==", right)
    }

    /// Returns the rule that is reported as dropping `PACKET` in the table `ip raw`. Its base chain `early`
    /// has rules with handles from 1, and its regular chain `more` has rules with handles from 101.
    fn blocking_rule(early: &[Value], more: &[Value]) -> Option<String> {
        let chain = |name: &str, hook: Value| {
            json!({ "chain": { "family": "ip", "table": "raw", "name": name, "type": "filter",
                "hook": hook } })
        };
        let rules = |name: &str, first: usize, all: &[Value]| {
            let all = (first..).zip(all.to_vec());
            let all = all
                .map(|(handle, parts)| json!({ "rule": { "chain": name, "handle": handle, "expr": parts } }));
            all.collect::<Vec<_>>()
        };
        let mut listing = vec![chain("early", "prerouting".into()), chain("more", Value::Null)];
        listing.extend(rules("early", 1, early));
        listing.extend(rules("more", 101, more));
        let listing = json!({ "nftables": listing });
        super::blocking_rule(
            &chains(&listing, IpFamily::V4),
            &base_chains(&listing)[0],
            &PACKET,
        )
    }

    fn drop_rule(conditions: &[Value]) -> Value {
        let mut parts = conditions.to_vec();
        parts.extend([json!({ "counter": { "packets": 0 } }), json!({ "drop": null })]);
        parts.into()
    }

    #[test]
    fn reports_a_drop_rule_only_if_all_conditions_match() {
        let prefix = json!({ "prefix": { "addr": "10.99.0.0", "len": 24 } });
        let ports = json!({ "set": [99, { "range": [4_780, 4_790] }] });
        let left = json!({ "ct": { "key": "state" } });
        let state = json!({ "match": { "op": "in", "left": left, "right": ["new", "invalid"] } });
        for conditions in [
            vec![],
            vec![dport(4_788.into())],
            vec![dport(ports), payload("ip", "saddr", "==", prefix.clone())],
            vec![payload("ip", "protocol", "==", "udp".into()), state],
            vec![payload("ip", "daddr", "!=", "10.99.0.12".into())],
        ] {
            let reported = blocking_rule(&[drop_rule(&conditions)], &[]);
            assert_eq!(
                reported.as_deref(),
                Some("ip raw early handle 1"),
                "{conditions:?}"
            );
        }
        let device =
            json!({ "match": { "op": "==", "left": { "meta": { "key": "iifname" } }, "right": "eth1" } });
        // These conditions do not match, or are not understood.
        for conditions in [
            vec![dport(53.into())],
            vec![payload("ip", "saddr", "!=", prefix)],
            vec![payload("ip", "saddr", "==", "@blocked".into())],
            vec![device],
            vec![json!({ "limit": { "rate": 5 } })],
            vec![json!({ "xt": { "type": "match", "name": "multiport" } })],
        ] {
            assert_eq!(
                blocking_rule(&[drop_rule(&conditions)], &[]),
                None,
                "{conditions:?}"
            );
        }
    }

    #[test]
    fn earlier_rules_and_jumps_are_evaluated() {
        let rule = |condition: Option<Value>, verdict: Value| {
            Value::from_iter(condition.into_iter().chain([verdict]))
        };
        let (accept, jump) = (json!({ "accept": null }), json!({ "jump": { "target": "more" } }));
        let device =
            json!({ "match": { "op": "==", "left": { "meta": { "key": "iifname" } }, "right": "eth1" } });
        let drop_all = drop_rule(&[]);
        // An accept rule that does not match leaves the drop certain. One that may match does not.
        let dns = rule(Some(dport(53.into())), accept.clone());
        assert!(blocking_rule(&[dns, drop_all.clone()], &[]).is_some());
        assert_eq!(
            blocking_rule(&[rule(Some(device), accept), drop_all.clone()], &[]),
            None
        );
        // A jump leads to a drop in `more`, or returns to a drop in `early`.
        let reported = blocking_rule(&[rule(None, jump.clone())], std::slice::from_ref(&drop_all));
        assert_eq!(reported.as_deref(), Some("ip raw more handle 101"));
        let return_rule = rule(None, json!({ "return": null }));
        let reported = blocking_rule(&[rule(None, jump), drop_all], &[return_rule]);
        assert_eq!(reported.as_deref(), Some("ip raw early handle 2"));
    }
}
