//! Tests of the `iptables-restore` scripts that maintain Shoal's chains in a host's firewall. Each test
//! starts from `iptables-save` output. Passing `None` instead of allow rules requests a cleanup.
//!
//! `view(nodes, networks)` describes a cluster as node 1 sees it. Node `k` has the host address
//! `10.99.0.(10 + k)`.

use super::IptablesTable;
use crate::network::firewall::allow_rules::AllowRules;
use crate::network::model::addressing::IpFamily;
use crate::network::testing::{enable_ipv6, view};

const IPTABLES: (&str, IpFamily) = ("iptables", IpFamily::V4);
const IP6TABLES: (&str, IpFamily) = ("ip6tables", IpFamily::V6);

/// Returns the traffic that node 1 of three must allow, with one IPv4 network.
fn allow_rules() -> AllowRules {
    AllowRules::from_view(&view(3, 1))
}

/// An abridged `filter` table of a host with ufw.
const UFW: &str = ":INPUT DROP [1:2]\n:FORWARD DROP [0:0]\n:OUTPUT ACCEPT [0:0]\n:ufw-before-input - [0:0]\n\
    -A INPUT -j ufw-before-input\n-A FORWARD -j ufw-before-forward\n-A ufw-before-input -i lo -j ACCEPT\n";

/// Returns the commands that install the allow rules in the `filter` table `text`.
fn script(text: &str) -> Vec<String> {
    let plan = IptablesTable::parse(text).plan_filter(Some(&allow_rules()), IPTABLES);
    let script = plan.script.unwrap_or_default();
    script.lines().map(str::to_owned).collect()
}

#[test]
fn opens_the_output_hook_if_it_denies_by_default() {
    let lines = script(":INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n:OUTPUT DROP [0:0]\n");
    assert!(
        lines.iter().any(|line| line.starts_with("-A SHOAL-OUTPUT -d ")),
        "{lines:?}"
    );
}

#[test]
fn skips_a_table_that_accepts_by_default() {
    let open = ":INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n:OUTPUT ACCEPT [0:0]\n-A OUTPUT -p udp -j DROP\n";
    let plan = IptablesTable::parse(open).plan_filter(Some(&allow_rules()), IPTABLES);
    assert!(plan.script.is_none() && plan.installed.is_empty());
}

#[test]
fn jumps_are_inserted_before_foreign_rules() {
    let lines = script(UFW);
    assert!(lines.contains(&"-I INPUT 1 -m comment --comment shoal -j SHOAL-INPUT".to_owned()));
    assert!(lines.contains(&"-I FORWARD 1 -m comment --comment shoal -j SHOAL-FORWARD".to_owned()));
    let count = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
    assert_eq!(count("-s 10.99.0.12/32 -p udp -m multiport --dports"), 1);
    assert_eq!(
        count("-s 10.99.0.11/32"),
        0,
        "the node's own address needs no rule"
    );
    // The port of the DNS server, for UDP and TCP.
    assert_eq!(count("--dport 4753"), 2);
    let installed = IptablesTable::parse(UFW)
        .plan_filter(Some(&allow_rules()), IPTABLES)
        .installed;
    let expected =
        "iptables INPUT → SHOAL-INPUT: DNS queries from containers, tunnels and probes between nodes";
    assert_eq!(installed[0], expected);
}

/// Simulates `iptables-restore` and returns the table as `iptables-save` would print it. Supports `-I` only
/// at position 1.
fn apply_script(text: &str, lines: &[String]) -> String {
    let mut saved: Vec<String> = text.lines().map(str::to_owned).collect();
    for line in lines {
        if line.starts_with(':') {
            saved.push(line.clone());
        } else if let Some(rule) = line.strip_prefix("-I ") {
            let rule = rule.replacen(" 1 ", " ", 1);
            let first = saved.iter().position(|line| line.starts_with("-A "));
            saved.insert(first.unwrap_or(saved.len()), format!("-A {rule}"));
        } else if line.starts_with("-A ") {
            saved.push(line.clone());
        } else if let Some(rule) = line.strip_prefix("-D ") {
            saved.retain(|line| *line != format!("-A {rule}"));
        }
    }
    saved.join("\n")
}

#[test]
fn correct_rules_are_kept_and_drift_is_repaired() {
    let converged = apply_script(UFW, &script(UFW));
    assert_eq!(script(&converged), Vec::<String>::new());
    // A foreign rule is inserted before Shoal's jump.
    let displaced = converged.replacen("-A INPUT", "-A INPUT -j DROP\n-A INPUT", 1);
    let lines = script(&displaced);
    assert!(lines.contains(&"-D INPUT -m comment --comment shoal -j SHOAL-INPUT".to_owned()));
    assert!(lines.contains(&"-I INPUT 1 -m comment --comment shoal -j SHOAL-INPUT".to_owned()));
    // A node joins.
    let plan =
        IptablesTable::parse(&converged).plan_filter(Some(&AllowRules::from_view(&view(4, 1))), IPTABLES);
    assert!(plan.script.expect("a change").contains("10.99.0.14/32"));
}

#[test]
fn rules_of_release_0_1_0_are_kept() {
    // That release wrote other descriptions. Only the hash before the description identifies a rule.
    let current = apply_script(UFW, &script(UFW));
    let old = current.replace("DNS queries from containers", "containers ask for names");
    assert!(
        old.contains("shoal 994d0aab76639eaa containers ask for names"),
        "{old}"
    );
    assert_eq!(script(&old), Vec::<String>::new());
}

#[test]
fn inserts_the_forward_jump_into_docker_user() {
    let docker = ":INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n:DOCKER-USER - [0:0]\n-A FORWARD -j DOCKER-USER\n\
        -A FORWARD -j DOCKER-ISOLATION-STAGE-1\n-A DOCKER-USER -j RETURN\n";
    let lines = script(docker);
    assert!(lines.contains(&"-I DOCKER-USER 1 -m comment --comment shoal -j SHOAL-FORWARD".to_owned()));
    assert!(lines.contains(&"-I INPUT 1 -m comment --comment shoal -j SHOAL-INPUT".to_owned()));
    // Docker starts after Shoal has installed its jump.
    let before = format!("{docker}-A FORWARD -m comment --comment shoal -j SHOAL-FORWARD\n");
    let deletion = "-D FORWARD -m comment --comment shoal -j SHOAL-FORWARD".to_owned();
    assert!(script(&before).contains(&deletion));
}

#[test]
fn places_forward_jumps_after_operator_rules() {
    let jump = "-m comment --comment shoal -j SHOAL-FORWARD";
    let restricted = format!(
        "-A FORWARD -j DOCKER-USER\n-A FORWARD -j DOCKER-FORWARD\n-A DOCKER-USER {jump}\n\
         -A DOCKER-USER -i eth0 -j DROP\n-A DOCKER-USER -j RETURN\n"
    );
    let lines = script(&restricted);
    let moved = [
        format!("-D DOCKER-USER {jump}"),
        "-I INPUT 1 -m comment --comment shoal -j SHOAL-INPUT".to_owned(),
        format!("-I FORWARD 2 {jump}"),
        format!("-I DOCKER-USER 2 {jump}"),
        "COMMIT".to_owned(),
    ];
    assert!(lines.ends_with(&moved), "{lines:?}");
}

#[test]
fn ingress_jump_stays_while_ufw_reloads() {
    let rules = allow_rules().with_proxy(Some([80, 443]));
    for policy in ["ACCEPT", "DROP"] {
        let saved = format!(
            ":INPUT {policy} [0:0]\n:ufw-before-input - [0:0]\n-A INPUT -m comment --comment shoal -j SHOAL-INPUT\n\
             -A INPUT -j ufw-before-input\n-A INPUT -m comment --comment shoal -j SHOAL-INGRESS\n"
        );
        let script = IptablesTable::parse(&saved)
            .plan_filter(Some(&rules), IPTABLES)
            .script
            .unwrap();
        assert!(!script.contains("-D INPUT"), "{script}");
    }
}

#[test]
fn skips_an_incompatible_raw_table() {
    let script = |saved| {
        IptablesTable::parse(saved)
            .plan_raw(Some(&allow_rules()), IPTABLES)
            .script
    };
    assert_eq!(script("# Table `raw' is incompatible, use 'nft' tool.\n"), None);
    assert!(script(":PREROUTING ACCEPT [0:0]\n").is_some());
}

#[test]
fn cleanup_removes_all_managed_chains() {
    let converged = apply_script(UFW, &script(UFW));
    let plan = IptablesTable::parse(&converged).plan_filter(None, IPTABLES);
    let script = plan.script.expect("a change");
    for line in [
        "-D INPUT -m comment --comment shoal -j SHOAL-INPUT",
        "-F SHOAL-INPUT",
        "-X SHOAL-INPUT",
        "-X SHOAL-FORWARD",
    ] {
        assert!(script.lines().any(|actual| actual == line), "{line}: {script}");
    }
    assert!(plan.installed.is_empty());
    assert!(
        IptablesTable::parse(UFW)
            .plan_filter(None, IPTABLES)
            .script
            .is_none()
    );
}

#[test]
fn ipv6_rules_exist_only_with_a_dual_stack_network() {
    let ipv4_only = IptablesTable::parse(UFW).plan_filter(Some(&allow_rules()), IP6TABLES);
    assert!(
        ipv4_only.script.is_none() && ipv4_only.installed.is_empty(),
        "no network has IPv6"
    );
    let mut dual_view = view(3, 1);
    enable_ipv6(&mut dual_view, 1);
    let allow_rules = AllowRules::from_view(&dual_view);
    let plan = IptablesTable::parse(UFW).plan_filter(Some(&allow_rules), IP6TABLES);
    let script = plan.script.expect("a change");
    assert!(script.contains("-A SHOAL-PUBLISHED -o shl+ -m conntrack --ctstate DNAT "));
    assert!(script.contains("--icmpv6-type 135 ") && script.contains("--icmpv6-type 136 "));
    assert!(
        !script.contains("10.99.0.") && !script.contains("4753"),
        "{script}"
    );
    let expected = "ip6tables INPUT → SHOAL-INPUT: IPv6 neighbour discovery";
    assert_eq!(plan.installed[0], expected);
    // Shoal's IPv6 rules are removed when no dual-stack network remains.
    let lines: Vec<String> = script.lines().map(str::to_owned).collect();
    let converged = IptablesTable::parse(&apply_script(UFW, &lines));
    assert!(
        converged
            .plan_filter(Some(&allow_rules), IP6TABLES)
            .script
            .is_none()
    );
    let cleanup = converged.plan_filter(Some(&self::allow_rules()), IP6TABLES);
    assert!(cleanup.script.expect("a change").contains("-X SHOAL-FORWARD"));
}
