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

fn listed(objects: &[Value]) -> Value {
    json!({ "nftables": objects })
}

fn base(hook: &str, policy: &str) -> ForeignBaseChain {
    base_chains(&listed(&[chain("firewalld", "filter", hook, policy)])).remove(0)
}

fn allow_rules() -> AllowRules {
    AllowRules::from_view(&view(3, 1))
}

#[test]
fn finds_foreign_ip_filter_chains() {
    let all = listed(&[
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
fn an_ipv6_table_gets_rules_only_with_a_dual_stack_network() {
    let mut ipv6_chain = base("input", "drop");
    ipv6_chain.table.0 = "ip6".to_owned();
    let steps = |base: &ForeignBaseChain, allow_rules: &AllowRules| {
        TableRules::default().plan(base, Some(allow_rules))
    };
    assert_eq!(
        steps(&ipv6_chain, &allow_rules()),
        (Vec::new(), None),
        "no network has IPv6"
    );
    let mut dual_view = view(3, 1);
    enable_ipv6(&mut dual_view, 1);
    let dual = AllowRules::from_view(&dual_view);
    let discovery_rule =
        "iifname \"shl*\" icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255";
    let (lines, kept) = steps(&ipv6_chain, &dual);
    assert!(lines.len() == 1 && lines[0].contains(discovery_rule), "{lines:?}");
    assert!(kept.is_some());
    // An `inet` table gets the IPv4 rules and the neighbour discovery rule.
    let both = base("input", "drop");
    let (ipv4_only, dual_stack) = (steps(&both, &allow_rules()).0, steps(&both, &dual).0);
    assert_eq!(dual_stack[..2], ipv4_only[..]);
    assert!(
        dual_stack.len() == 3 && dual_stack[2].contains(discovery_rule),
        "{dual_stack:?}"
    );
    let forward = ForeignBaseChain {
        hook: "forward".to_owned(),
        ..ipv6_chain
    };
    assert_eq!(steps(&forward, &dual).0.len(), 4);
}

#[test]
fn a_chain_gets_rules_if_a_reachable_rule_drops() {
    let jump = rule("filter", 1, json!({ "jump": { "target": "zones" } }));
    let back = rule("zones", 2, json!({ "goto": { "target": "filter" } }));
    let accept = rule("filter", 3, json!({ "accept": null }));
    let reject = rule("zones", 4, json!({ "reject": { "type": "icmpx" } }));
    let elements = json!({ "set": [["eth0", { "drop": null }]] });
    let map = rule("zones", 5, json!({ "vmap": { "key": 1, "data": elements } }));
    let named = rule("zones", 6, json!({ "vmap": { "key": 1, "data": "@zones" } }));
    let kept = |rules: &[&Value]| {
        let rules: Vec<_> = rules.iter().map(|rule| (*rule).clone()).collect();
        let listed = listed(&rules);
        let chains = TableRules::parse(&listed);
        !chains
            .plan(&base("input", "accept"), Some(&allow_rules()))
            .0
            .is_empty()
    };
    assert!(!kept(&[]) && !kept(&[&jump, &back, &accept]));
    for drops in [&reject, &map, &named] {
        assert!(kept(&[&jump, &back, drops]), "{drops}");
        assert!(!kept(&[drops]), "the rule is unreachable: {drops}");
    }
}

#[test]
fn managed_rules_are_kept_first_in_the_chain() {
    let input = base("input", "drop");
    let (lines, kept) = TableRules::default().plan(&input, Some(&allow_rules()));
    assert_eq!(lines.len(), 2);
    let name = "insert rule inet firewalld filter";
    assert!(lines[0].starts_with(&format!(
        "{name} ip saddr {{ 10.99.0.12, 10.99.0.13 }} udp dport {{ 4788, 4603 }}"
    )));
    assert!(lines[1].starts_with(&format!(
        "{name} iifname \"shl*\" meta l4proto {{ tcp, udp }} th dport 4753"
    )));
    let expected = "nft inet firewalld filter: DNS queries from containers, tunnels and probes between nodes";
    assert_eq!(kept.as_deref(), Some(expected));
    let comment = |line: &str| line.split('"').rev().nth(1).expect("a comment").to_owned();
    let managed_rule = |handle: u64, line: &str| json!({ "rule": { "chain": "filter", "handle": handle, "expr": [], "comment": comment(line) } });
    let foreign_rule = rule("filter", 9, json!({ "drop": null }));
    let right = listed(&[
        managed_rule(1, &lines[1]),
        managed_rule(2, &lines[0]),
        foreign_rule.clone(),
    ]);
    let chains = TableRules::parse(&right);
    assert!(chains.plan(&input, Some(&allow_rules())).0.is_empty());
    let (cleared, kept) = chains.plan(&input, None);
    assert_eq!(
        cleared,
        [
            "delete rule inet firewalld filter handle 1",
            "delete rule inet firewalld filter handle 2"
        ]
    );
    assert!(kept.is_none());
    let late = listed(&[
        foreign_rule,
        managed_rule(1, &lines[1]),
        managed_rule(2, &lines[0]),
    ]);
    assert_eq!(
        TableRules::parse(&late)
            .plan(&input, Some(&allow_rules()))
            .0
            .len(),
        4
    );
}

#[test]
fn rules_of_release_0_1_0_are_kept_and_removed() {
    let comments = [
        "shoal 01193fd0ca31ad4c containers ask for names",
        "shoal 69d1f86cdb5c518d tunnel and probes of the nodes",
    ];
    let rules = (1..).zip(comments).map(
        |(handle, comment)| json!({ "rule": { "chain": "filter", "handle": handle, "comment": comment } }),
    );
    let listed = listed(&rules.collect::<Vec<_>>());
    let (table, input) = (TableRules::parse(&listed), base("input", "drop"));
    assert_eq!(table.plan(&input, Some(&allow_rules())).0, [""; 0]);
    assert_eq!(table.plan(&input, None).0.len(), 2);
}

#[test]
fn only_dnat_and_reply_traffic_is_forwarded_from_outside() {
    let (lines, _) = TableRules::default().plan(&base("forward", "drop"), Some(&allow_rules()));
    let into: Vec<_> = lines.iter().filter(|line| !line.contains("iifname")).collect();
    assert_eq!(into.len(), 2);
    assert!(
        into.iter()
            .all(|line| line.contains("ct status dnat") || line.contains("ct state established"))
    );
}

#[test]
fn a_drop_policy_at_an_unmanaged_hook_is_reported() {
    let problem = base("prerouting", "drop").problem().expect("a problem");
    assert!(
        problem.contains("chain inet firewalld filter has a drop policy")
            && problem.contains("nft insert rule"),
        "{problem}"
    );
    assert!(base("input", "drop").problem().is_none() && base("output", "accept").problem().is_none());
}
