//! Tests of the accept rules that Shoal inserts into a host's own nftables chains. The inputs imitate the
//! output of `nft -j list`. `TableRules::plan` returns the `nft` commands and a description of the installed
//! rules, and passing it `None` requests a cleanup.
//!
//! The node is 10.99.0.11, and its peers are 10.99.0.12 and 10.99.0.13. An input chain needs two rules: one
//! for DNS queries from containers (port 4753), and one for the peers' tunnel (4788) and probes (4603). A
//! forward chain needs four.

use serde_json::{Value, json};

use super::{ForeignBaseChain, TableRules, base_chains};
use crate::network::firewall::allow_rules::AllowRules;
use crate::network::testing::{enable_ipv6, view};

fn chain(table: &str, name: &str, hook: &str, policy: &str) -> Value {
    json!({ "chain": { "family": "inet", "table": table, "name": name, "type": "filter", "hook": hook, "prio": 10,
        "policy": policy } })
}

fn rule(chain: &str, handle: u64, expression: Value) -> Value {
    json!({ "rule": { "chain": chain, "handle": handle, "expr": [expression] } })
}

fn listing(objects: &[Value]) -> Value {
    json!({ "nftables": objects })
}

/// Returns the base chain `inet firewalld filter` with this hook and policy.
fn base(hook: &str, policy: &str) -> ForeignBaseChain {
    base_chains(&listing(&[chain("firewalld", "filter", hook, policy)])).remove(0)
}

/// Returns the traffic that node 1 of three must allow, with one IPv4 network.
fn allow_rules() -> AllowRules {
    AllowRules::from_view(&view(3, 1))
}

#[test]
fn finds_foreign_ip_filter_chains() {
    let all = listing(&[
        chain("shoal", "refuse", "input", "accept"),
        chain("kube-proxy", "filter-forward", "forward", "accept"),
        json!({ "chain": { "family": "inet", "table": "firewalld", "name": "filter_INPUT_ZONES" } }),
        json!({ "chain": { "family": "arp", "table": "t", "name": "c", "type": "filter", "hook": "input" } }),
        json!({ "chain": { "family": "ip6", "table": "t", "name": "c", "type": "filter", "hook": "input" } }),
        chain("firewalld", "filter_INPUT", "input", "accept"),
    ]);
    let found = base_chains(&all);
    let names: Vec<_> = found.iter().map(ForeignBaseChain::qualified_name).collect();
    assert_eq!(names, ["ip6 t c", "inet firewalld filter_INPUT"]);
}

#[test]
fn adds_ip6_rules_only_with_a_dual_stack_network() {
    let mut ipv6_chain = base("input", "drop");
    ipv6_chain.table.0 = "ip6".to_owned();
    let plan = |base: &ForeignBaseChain, allow_rules: &AllowRules| {
        TableRules::default().plan(&[base], Some(allow_rules))
    };
    assert_eq!(
        plan(&ipv6_chain, &allow_rules()),
        (Vec::new(), Vec::new()),
        "no network has IPv6"
    );
    let mut dual_view = view(3, 1);
    enable_ipv6(&mut dual_view, 1);
    let dual = AllowRules::from_view(&dual_view);
    let discovery_rule =
        "iifname \"shl*\" icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255";
    let (lines, installed) = plan(&ipv6_chain, &dual);
    assert!(lines.len() == 1 && lines[0].contains(discovery_rule), "{lines:?}");
    assert!(!installed.is_empty());
    // An `inet` table gets the IPv4 rules and the neighbour discovery rule.
    let inet_chain = base("input", "drop");
    let (ipv4_only, dual_stack) = (plan(&inet_chain, &allow_rules()).0, plan(&inet_chain, &dual).0);
    assert_eq!(dual_stack[1..], ipv4_only[..]);
    assert!(
        dual_stack.len() == 3 && dual_stack[0].contains(discovery_rule),
        "{dual_stack:?}"
    );
    let forward = ForeignBaseChain {
        hook: "forward".to_owned(),
        ..ipv6_chain
    };
    assert_eq!(plan(&forward, &dual).0.len(), 4);
}

#[test]
fn adds_rules_only_if_a_drop_rule_is_reachable() {
    let jump = rule("filter", 1, json!({ "jump": { "target": "zones" } }));
    let jump_back = rule("zones", 2, json!({ "goto": { "target": "filter" } }));
    let accept = rule("filter", 3, json!({ "accept": null }));
    let reject = rule("zones", 4, json!({ "reject": { "type": "icmpx" } }));
    let elements = json!({ "set": [["eth0", { "drop": null }]] });
    let map = rule("zones", 5, json!({ "vmap": { "key": 1, "data": elements } }));
    let named = rule("zones", 6, json!({ "vmap": { "key": 1, "data": "@zones" } }));
    let gets_rules = |rules: &[&Value]| {
        let rules: Vec<_> = rules.iter().map(|rule| (*rule).clone()).collect();
        let listing = listing(&rules);
        let chains = TableRules::parse(&listing);
        !chains
            .plan(&[&base("input", "accept")], Some(&allow_rules()))
            .0
            .is_empty()
    };
    assert!(!gets_rules(&[]) && !gets_rules(&[&jump, &jump_back, &accept]));
    for drops in [&reject, &map, &named] {
        assert!(gets_rules(&[&jump, drops, &jump_back]), "{drops}");
        assert!(!gets_rules(&[drops]), "the rule is unreachable: {drops}");
    }
}

#[test]
fn managed_rules_are_kept_first_in_the_chain() {
    let input = base("input", "drop");

    // An empty chain gets two rules.
    let (lines, installed) = TableRules::default().plan(&[&input], Some(&allow_rules()));
    assert_eq!(lines.len(), 2);
    let name = "add rule inet firewalld filter";
    assert!(lines[1].starts_with(&format!(
        "{name} ip saddr {{ 10.99.0.12, 10.99.0.13 }} udp dport {{ 4788, 4603 }}"
    )));
    assert!(lines[0].starts_with(&format!(
        "{name} iifname \"shl*\" meta l4proto {{ tcp, udp }} th dport 4753"
    )));
    let expected = "nft inet firewalld filter: DNS queries from containers, tunnels and probes between nodes";
    assert_eq!(installed, [expected]);

    // A chain that starts with these rules needs no change, and a cleanup deletes them.
    let comment = |line: &str| line.split('"').rev().nth(1).expect("a comment").to_owned();
    let managed_rule = |handle: u64, line: &str| json!({ "rule": { "chain": "filter", "handle": handle, "expr": [], "comment": comment(line) } });
    let foreign_rule = rule("filter", 9, json!({ "drop": null }));
    let up_to_date = listing(&[
        managed_rule(1, &lines[0]),
        managed_rule(2, &lines[1]),
        foreign_rule.clone(),
    ]);
    let chains = TableRules::parse(&up_to_date);
    assert!(chains.plan(&[&input], Some(&allow_rules())).0.is_empty());
    let (deletions, installed) = chains.plan(&[&input], None);
    assert_eq!(
        deletions,
        [
            "delete rule inet firewalld filter handle 1",
            "delete rule inet firewalld filter handle 2"
        ]
    );
    assert!(installed.is_empty());

    // Behind a foreign rule, both are deleted and inserted again.
    let displaced = listing(&[
        foreign_rule,
        managed_rule(1, &lines[0]),
        managed_rule(2, &lines[1]),
    ]);
    assert_eq!(
        TableRules::parse(&displaced)
            .plan(&[&input], Some(&allow_rules()))
            .0
            .len(),
        4
    );
}

#[test]
fn rules_of_release_0_1_0_are_kept_and_removed() {
    // That release wrote other descriptions. Only the hash before the description identifies a rule.
    let comments = [
        "shoal 01193fd0ca31ad4c containers ask for names",
        "shoal 69d1f86cdb5c518d tunnel and probes of the nodes",
    ];
    let rules = (1..).zip(comments).map(
        |(handle, comment)| json!({ "rule": { "chain": "filter", "handle": handle, "comment": comment } }),
    );
    let listing = listing(&rules.collect::<Vec<_>>());
    let (table, input) = (TableRules::parse(&listing), base("input", "drop"));
    assert_eq!(table.plan(&[&input], Some(&allow_rules())).0, [""; 0]);
    assert_eq!(table.plan(&[&input], None).0.len(), 2);
}

#[test]
fn only_dnat_and_reply_traffic_is_forwarded_from_outside() {
    let (lines, _) = TableRules::default().plan(&[&base("forward", "drop")], Some(&allow_rules()));
    let from_outside: Vec<_> = lines.iter().filter(|line| !line.contains("iifname")).collect();
    assert_eq!(from_outside.len(), 2);
    assert!(
        from_outside
            .iter()
            .all(|line| line.contains("ct status dnat") || line.contains("ct state established"))
    );
}

#[test]
fn reports_a_drop_policy_at_an_unmanaged_hook() {
    let problem = base("prerouting", "drop").problem().expect("a problem");
    assert!(
        problem.contains("chain inet firewalld filter has a drop policy")
            && problem.contains("nft insert rule"),
        "{problem}"
    );
    assert!(base("input", "drop").problem().is_none() && base("output", "accept").problem().is_none());
}
