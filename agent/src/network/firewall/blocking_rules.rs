//! Finds foreign nftables rules that drop traffic between nodes at hooks where Shoal inserts no accept rules,
//! such as prerouting, output and postrouting. Does no I/O.
//!
//! The module runs sample packets through the rules that `nft -j` lists, which include those of `iptables-nft`. A
//! rule's `expr` is a list of statements. For example, `udp dport 4788 drop` is listed as:
//!
//! ```text
//! [{"match": {"op": "==", "left": {"payload": {"protocol": "udp", "field": "dport"}}, "right": 4788}},
//!  {"drop": null}]
//! ```
//!
//! Matching is three-valued: `Some(true)`, `Some(false)`, or `None` for a match that is not understood.
//!
//! Only while probes fail does the agent search foreign rules for the cause, because a host may have thousands. It
//! reports a rule only if it understands all of the rule's matches and no earlier rule may accept the packet. This
//! search does not cover legacy iptables.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde_json::Value;

use super::ChainResult;
use super::nftables::{ForeignBaseChain, TableRules};

/// Maximum depth of jumps that are followed.
const JUMP_DEPTH_MAX: usize = 16;

/// A sample UDP packet between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodePacket {
    pub(super) from: Ipv4Addr,
    pub(super) to: Ipv4Addr,
    pub(super) port: u16,
    /// The packet's conntrack state, if it is predictable.
    pub(super) state: Option<&'static str>,
}

/// A rule's action on matching packets.
#[derive(Debug, Clone, Copy)]
enum NftVerdict<'a> {
    Drop,
    Accept,
    Return,
    Jump(&'a str),
    Goto(&'a str),
}

impl<'a> TableRules<'a> {
    /// Finds a rule that is certain to drop a packet which enters at `base`. Returns it as `FAMILY TABLE
    /// CHAIN handle N`.
    pub(super) fn blocking_rule(&self, base: &ForeignBaseChain, packet: &NodePacket) -> Option<String> {
        let ChainResult::Dropped(rule) = self.run_chain(&base.chain, packet, 0) else {
            return None;
        };
        let (family, table) = &base.table;
        let chain = rule["chain"].as_str()?;
        Some(format!("{family} {table} {chain} handle {}", rule["handle"]))
    }

    /// Runs a packet through a chain, following jumps and gotos.
    fn run_chain(&self, chain: &str, packet: &NodePacket, depth: usize) -> ChainResult<&'a Value> {
        if depth == JUMP_DEPTH_MAX {
            return ChainResult::Passed;
        }
        for rule in self.rules(chain).iter().copied() {
            // Here `Returned` means that evaluation continues with the next rule.
            let result = match evaluate_rule(rule, packet) {
                // Skip a rule that does not match, has no verdict, or only possibly drops the packet.
                (Some(false), _) | (_, None) | (None, Some(NftVerdict::Drop)) => ChainResult::Returned,
                // A rule that possibly accepts, returns or jumps makes a later drop uncertain.
                (None, _) | (_, Some(NftVerdict::Accept)) => ChainResult::Passed,
                (_, Some(NftVerdict::Drop)) => ChainResult::Dropped(rule),
                (_, Some(NftVerdict::Return)) => return ChainResult::Returned,
                (_, Some(NftVerdict::Goto(next))) => return self.run_chain(next, packet, depth + 1),
                (_, Some(NftVerdict::Jump(next))) => self.run_chain(next, packet, depth + 1),
            };
            if !matches!(result, ChainResult::Returned) {
                return result;
            }
        }
        ChainResult::Returned
    }
}

/// Returns the message for a blocking rule, with the command that deletes it.
pub(super) fn message(rule: &str, packet: &NodePacket) -> String {
    let NodePacket { from, to, port, .. } = packet;
    format!(
        "a firewall rule on this host drops packets from {from} to UDP port {port} of {to}; remove it with \
         `nft delete rule {rule}`"
    )
}

/// Returns whether a rule matches the packet (`None` if unknown), and the rule's verdict.
fn evaluate_rule<'a>(rule: &'a Value, packet: &NodePacket) -> (Option<bool>, Option<NftVerdict<'a>>) {
    let mut rule_matches = Some(true);
    let mut verdict = None;
    let parts = rule["expr"].as_array().into_iter().flatten();
    for (kind, body) in parts.filter_map(Value::as_object).flatten() {
        let (matched, statement_verdict) = evaluate_statement(kind, body, packet);
        verdict = statement_verdict.or(verdict);
        rule_matches = match (rule_matches, matched) {
            (Some(false), _) | (_, Some(false)) => Some(false),
            (Some(true), Some(true)) => Some(true),
            _ => None,
        };
    }
    (rule_matches, verdict)
}

/// Like `evaluate_rule`, for one statement of a rule.
fn evaluate_statement<'a>(
    kind: &str,
    body: &'a Value,
    packet: &NodePacket,
) -> (Option<bool>, Option<NftVerdict<'a>>) {
    let next = || body["target"].as_str().unwrap_or_default();
    let always = |verdict| (Some(true), Some(verdict));
    match kind {
        "match" => (evaluate_match(body, packet), None),
        "drop" | "reject" => always(NftVerdict::Drop),
        "accept" => always(NftVerdict::Accept),
        "return" => always(NftVerdict::Return),
        "jump" => always(NftVerdict::Jump(next())),
        "goto" => always(NftVerdict::Goto(next())),
        "counter" | "log" | "mangle" | "notrack" => (Some(true), None),
        // `xt` statements are iptables extensions.
        "xt" if body["name"] == "REJECT" => always(NftVerdict::Drop),
        "xt" if body["type"] == "target" || body["name"] == "comment" => (Some(true), None),
        // A verdict map may have any result, so treat it as a possible accept.
        "vmap" => (None, Some(NftVerdict::Accept)),
        _ => (None, None),
    }
}

/// Returns whether a match expression holds for the packet, or `None` if the expression is not supported.
fn evaluate_match(condition: &Value, packet: &NodePacket) -> Option<bool> {
    let (left, right) = (&condition["left"], &condition["right"]);
    let (header, field) = (&left["payload"]["protocol"], &left["payload"]["field"]);
    let key = left["meta"]["key"]
        .as_str()
        .or_else(|| left["ct"]["key"].as_str());
    let matched = match (header.as_str(), field.as_str(), key) {
        (_, _, Some("l4proto")) | (Some("ip"), Some("protocol"), _) => {
            any_element(right, &|value| Some(value == "udp"))
        }
        (_, _, Some("state")) => any_element(right, &|value| Some(value == packet.state?)),
        (Some("udp" | "th"), Some("dport"), _) => {
            any_element(right, &|value| contains(value, packet.port.into()))
        }
        (Some("ip"), Some("saddr"), _) => any_element(right, &|value| contains(value, packet.from.to_bits())),
        (Some("ip"), Some("daddr"), _) => any_element(right, &|value| contains(value, packet.to.to_bits())),
        _ => None,
    };
    match condition["op"].as_str()? {
        "==" | "in" => matched,
        "!=" => matched.map(|matched| !matched),
        _ => None,
    }
}

/// Returns whether `predicate` holds for a single value or for any element of a set, or `None` if that is
/// unknown.
fn any_element(values: &Value, predicate: &dyn Fn(&Value) -> Option<bool>) -> Option<bool> {
    match values.as_array().or_else(|| values["set"].as_array()) {
        Some(values) => values.iter().try_fold(false, |found, value| {
            Some(any_element(value, predicate)? || found)
        }),
        // The elements of named sets are not examined.
        None if values.as_str().is_some_and(|name| name.starts_with('@')) => None,
        None => predicate(values),
    }
}

/// Returns whether a value, range or prefix contains `number`, which is a port or an IPv4 address.
fn contains(value: &Value, number: u32) -> Option<bool> {
    if let Some([first, last]) = value["range"].as_array().map(Vec::as_slice) {
        return Some((parse_number(first)?..=parse_number(last)?).contains(&number));
    }
    let prefix = &value["prefix"];
    if prefix.is_null() {
        return Some(parse_number(value)? == number);
    }
    let block: Ipv4Net = format!("{}/{}", prefix["addr"].as_str()?, prefix["len"])
        .parse()
        .ok()?;
    Some(block.contains(&Ipv4Addr::from_bits(number)))
}

fn parse_number(value: &Value) -> Option<u32> {
    match value.as_str() {
        Some(text) => text.parse().ok().map(Ipv4Addr::to_bits),
        None => u32::try_from(value.as_u64()?).ok(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use serde_json::{Value, json};

    use super::{NodePacket, TableRules};
    use crate::network::firewall::nftables::base_chains;

    const PACKET: NodePacket = NodePacket {
        from: Ipv4Addr::new(10, 99, 0, 12),
        to: Ipv4Addr::new(10, 99, 0, 11),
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
        TableRules::parse(&listing).blocking_rule(&base_chains(&listing)[0], &PACKET)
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
