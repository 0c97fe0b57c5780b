//! Writes the `nft -f` commands that load the table `shoal-gate`. Does no I/O.

use std::fmt::Display;
use std::ops::RangeInclusive;

use shoal_proto::object::port_set::PortSet;
use shoal_proto::object::service::Protocol;

use super::policy::{InputPolicies, InputPolicy};
use crate::network::firewall::AllowRules;
use crate::network::firewall::rules::{Condition, Match, Rule, Verdict};
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::{GATE_TABLE, fnv};
use crate::network::util::join;

/// Selects the first packet of a connection that enters the cluster here. Those from tasks and other nodes' tunnels pass.
const FROM_OUTSIDE: &str = "ct state new ct status dnat oifname \"shl*\" iifname != \"shl*\"";

/// The base chain that exists while the host's firewall cannot be translated.
pub(super) const FALLBACK_CHAIN: &str = "fallback";

/// The table of one IP family.
pub(super) struct GateTable {
    /// The name of an empty chain that identifies the table's content.
    pub(super) version: String,
    /// The commands that replace the table.
    pub(super) commands: Vec<String>,
}

/// Returns the commands that remove a family's table, if it exists.
pub(super) fn removal(family: IpFamily) -> Vec<String> {
    let commands =
        ["add", "delete"].map(|verb| format!("{verb} table {} {GATE_TABLE}", family.nft_keyword()));
    commands.into()
}

/// Returns `None` if the family needs no table.
pub(super) fn table(
    policies: &InputPolicies,
    allow_rules: &AllowRules,
    family: IpFamily,
) -> Option<GateTable> {
    let ip = family.nft_keyword();
    let exemptions = exemptions(allow_rules, family)?;
    // Each firewall has a base chain of its own, because a packet must pass them all.
    let firewalls = policies
        .firewalls
        .iter()
        .filter(|firewall| firewall.family == family);
    let (mut chains, mut rules) = (Vec::new(), Vec::new());
    for (number, firewall) in firewalls.enumerate() {
        let name = |chain: &str| {
            format!(
                "f{number}-{}",
                firewall
                    .chains
                    .0
                    .keys()
                    .take_while(|other| *other != chain)
                    .count()
            )
        };
        chains.extend([
            format!("hook{number} {{ type filter hook forward priority -4; }}"),
            format!("f{number}"),
        ]);
        rules.push(format!("hook{number} {FROM_OUTSIDE} goto f{number}"));
        let own = [format!("jump {}", name(&firewall.base))]
            .into_iter()
            .chain(firewall.drops.then(|| "drop".to_owned()));
        rules.extend(
            exemptions
                .iter()
                .cloned()
                .chain(own)
                .map(|rule| format!("f{number} {rule}")),
        );
        for (chain, foreign) in &firewall.chains.0 {
            chains.push(name(chain));
            let texts = foreign.iter().flat_map(|rule| translate(firewall, rule, &name));
            rules.extend(texts.map(|text| format!("{} {text}", name(chain))));
        }
    }
    if chains.is_empty() {
        return None;
    }
    let version = format!("v{:016x}", fnv(&rules.concat()));
    let mut commands = removal(family);
    commands.push(format!("add table {ip} {GATE_TABLE}"));
    commands.extend(
        chains
            .iter()
            .chain([&version])
            .map(|chain| format!("add chain {ip} {GATE_TABLE} {chain}")),
    );
    commands.extend(
        rules
            .iter()
            .map(|rule| format!("add rule {ip} {GATE_TABLE} {rule}")),
    );
    Some(GateTable { version, commands })
}

/// Returns the commands that close all ports except those in `served` and `open`, and those that bypass the firewall. They
/// leave the table's other chains in force. An empty `served` keeps the list that an earlier agent has loaded.
pub(super) fn fallback(
    allow_rules: &AllowRules,
    served: &PortSet,
    open: &PortSet,
    family: IpFamily,
) -> Vec<String> {
    let table = format!("{} {GATE_TABLE}", family.nft_keyword());
    let mut commands = vec![
        format!("add table {table}"),
        format!("add chain {table} served"),
        format!("add chain {table} held"),
        format!("add chain {table} {FALLBACK_CHAIN} {{ type filter hook forward priority -4; }}"),
        format!("flush chain {table} held"),
        format!("flush chain {table} {FALLBACK_CHAIN}"),
        format!("add rule {table} {FALLBACK_CHAIN} {FROM_OUTSIDE} goto held"),
    ];
    if !served.0.is_empty() {
        commands.push(format!("flush chain {table} served"));
    }
    commands.extend(accept_ports(served).map(|rule| format!("add rule {table} served {rule}")));
    let mut rules = exemptions(allow_rules, family).unwrap_or_default();
    rules.extend(accept_ports(open).chain(["jump served", "drop"].map(str::to_owned)));
    commands.extend(rules.iter().map(|rule| format!("add rule {table} held {rule}")));
    commands
}

fn accept_ports(ports: &PortSet) -> impl Iterator<Item = String> {
    ports.ranges().into_iter().map(|range| {
        let (protocol, ports) = (range.protocol, range.numbers('-'));
        format!("meta l4proto {protocol} ct original proto-dst {ports} accept")
    })
}

/// Returns the rules for the connections that no firewall decides on, or `None` if that is all of them.
fn exemptions(allow_rules: &AllowRules, family: IpFamily) -> Option<Vec<String>> {
    let bypass = accept_ports(allow_rules.bypass.as_ref()?);
    let blocks = allow_rules
        .standalone
        .iter()
        .filter(|block| IpFamily::from_address(block.addr()) == family);
    let standalone = blocks.map(|block| format!("{} daddr {block} accept", family.nft_keyword()));
    Some(bypass.chain(standalone).collect())
}

/// Returns one rule for each protocol if there is a port, because nft derives the port's type from a single protocol.
fn translate(firewall: &InputPolicy, rule: &Rule, name: &impl Fn(&str) -> String) -> Vec<String> {
    let ip = firewall.family.nft_keyword();
    let (mut protocols, mut matches, mut has_port) = (&Protocol::ALL[..], String::new(), false);
    for Condition { test, is_negated } in &rule.conditions {
        let (field, value) = match test {
            Match::Protocol(listed) => {
                protocols = listed;
                continue;
            }
            Match::Input(pattern) => ("iifname".to_owned(), format!("\"{pattern}\"")),
            Match::Source(ranges) => (format!("{ip} saddr"), set(ranges)),
            Match::Destination(ranges) => (format!("ct original {ip} daddr"), set(ranges)),
            Match::Port(ranges) => {
                has_port = true;
                ("ct original proto-dst".to_owned(), set(ranges))
            }
            // An `InputPolicy` has none of these.
            Match::Output(_) | Match::State(_) | Match::Always(_) | Match::Usually(_) | Match::Unknown => {
                return Vec::new();
            }
        };
        matches.push_str(&format!(
            "{field} {}{value} ",
            if *is_negated { "!= " } else { "" }
        ));
    }
    let verdict = match &rule.verdict {
        Verdict::Accept => "accept".to_owned(),
        Verdict::Drop => "drop".to_owned(),
        Verdict::Return => "return".to_owned(),
        Verdict::Jump(chain) => format!("jump {}", name(chain)),
        Verdict::Goto(chain) => format!("goto {}", name(chain)),
    };
    if !has_port && protocols == Protocol::ALL {
        return vec![format!("{matches}{verdict}")];
    }
    protocols
        .iter()
        .map(|protocol| format!("meta l4proto {protocol} {matches}{verdict}"))
        .collect()
}

/// Formats ranges as a set. nft rejects ranges that overlap, so those are merged.
fn set<T: Ord + Copy + Display>(ranges: &[RangeInclusive<T>]) -> String {
    let mut ends = Vec::from_iter(ranges.iter().map(|range| (*range.start(), *range.end())));
    ends.sort_unstable();
    ends.dedup_by(|(first, last), (_, end)| {
        let overlaps = first <= end;
        if overlaps {
            *end = (*end).max(*last);
        }
        overlaps
    });
    let text = |(first, last): &(T, T)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    };
    format!("{{ {} }}", join(ends.iter().map(text), ", "))
}
