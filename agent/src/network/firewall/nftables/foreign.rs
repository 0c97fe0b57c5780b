//! Reads the scope and the verdicts of a rule as `nft -j` lists it.

use serde_json::Value;

use crate::network::firewall::default_deny::{ForeignRule, RuleScope};

/// The keys of `meta` and `ct`, and the fields of headers, that select neither clients nor ports.
const GENERAL_KEYS: [&str; 11] = [
    "l4proto", "nfproto", "protocol", "nexthdr", "iif", "iifname", "oif", "oifname", "pkttype", "state",
    "flags",
];

pub(super) fn parse(listed: &Value) -> ForeignRule<'_> {
    let mut rule = ForeignRule::default();
    let statements = listed["expr"].as_array().into_iter().flatten();
    for (kind, body) in statements.filter_map(Value::as_object).flatten() {
        let scope = match kind.as_str() {
            "match" => scope_of(&body["left"]),
            "vmap" => scope_of(&body["key"]),
            "limit" if body["inv"] != true => RuleScope::General,
            "xt" if body["type"] == "target" || body["name"] == "comment" => RuleScope::All,
            "accept" | "drop" | "reject" | "return" | "jump" | "goto" | "counter" | "log" => RuleScope::All,
            _ => RuleScope::Clients,
        };
        if scope == RuleScope::Port && body["op"] != "!=" && body["left"]["payload"]["protocol"] != "udp" {
            let listed = body["right"]["set"]
                .as_array()
                .map_or(std::slice::from_ref(&body["right"]), Vec::as_slice);
            rule.ports.extend(
                listed
                    .iter()
                    .filter_map(|port| u16::try_from(port.as_u64()?).ok()),
            );
        }
        rule.scope = rule.scope.max(scope);
    }
    add_verdicts(&mut rule, &listed["expr"]);
    rule
}

fn scope_of(expression: &Value) -> RuleScope {
    let keys = [
        &expression["meta"]["key"],
        &expression["ct"]["key"],
        &expression["payload"]["field"],
    ];
    match keys.into_iter().find_map(Value::as_str) {
        Some("dport") => RuleScope::Port,
        Some(key) if GENERAL_KEYS.contains(&key) => RuleScope::General,
        _ => RuleScope::Clients,
    }
}

/// Finds the verdicts of an expression, also within a verdict map.
fn add_verdicts<'a>(rule: &mut ForeignRule<'a>, expression: &'a Value) {
    for part in expression.as_array().into_iter().flatten() {
        add_verdicts(rule, part);
    }
    for (key, part) in expression.as_object().into_iter().flatten() {
        match key.as_str() {
            "accept" => rule.accepts = true,
            "drop" | "reject" | "queue" => rule.drops = true,
            "xt" => rule.drops |= part["name"] == "REJECT",
            // The elements of a named map are not examined, so assume that it can drop.
            "vmap" if part["data"].is_string() => rule.drops = true,
            "return" | "jump" | "goto" => {
                rule.leaves_chain |= key != "jump";
                rule.targets.extend(part["target"].as_str());
            }
            _ => add_verdicts(rule, part),
        }
    }
}
