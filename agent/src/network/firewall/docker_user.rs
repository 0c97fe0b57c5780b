//! Finds the operator's rules in `DOCKER-USER` that drop traffic between tasks. Does no I/O.
//!
//! `DOCKER-USER` sees every forwarded packet, so a rule that is meant for a published port can also match the
//! overlay. This module runs sample task-to-task connections through the chain: one for each network,
//! direction and port that a rule mentions. It reports a rule only if it understands all of the rule's
//! matches and no earlier rule may accept the packet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;

use super::ChainResult;
use super::allow_rules::AllowRules;
use super::iptables::{DOCKER_USER, IptablesTable};
use crate::network::model::addressing::IpFamily;

/// Maximum depth of jumps that are followed.
const JUMP_DEPTH_MAX: usize = 8;
/// Maximum number of destination ports that are sampled.
const SAMPLED_PORTS_MAX: usize = 32;
/// A sample port that represents all ports which no rule mentions.
const OTHER_PORT: u16 = 49_151;

/// A sample packet between two tasks of one network.
#[derive(Debug, Clone, Copy)]
struct SamplePacket<'a> {
    input: &'a str,
    output: &'a str,
    /// Both the source and the destination.
    address: IpAddr,
    protocol: &'static str,
    port: u16,
    state: &'static str,
}

/// One match of a rule, without its negation.
#[derive(Debug)]
enum RuleMatch<'a> {
    /// `-i`: an interface name, or a prefix followed by `+`.
    Input(&'a str),
    /// `-o`, in the same form.
    Output(&'a str),
    /// `-s` or `-d`.
    Address(IpNet),
    Protocol(&'a str),
    Ports(Vec<RangeInclusive<u16>>),
    /// Conntrack states, separated by commas.
    States(&'a str),
}

/// A rule as `iptables-save` prints it.
#[derive(Debug)]
struct SavedRule<'a> {
    chain: &'a str,
    text: &'a str,
    /// Each match, or `None` if it is not supported, and whether it is negated.
    matches: Vec<(Option<RuleMatch<'a>>, bool)>,
    target: &'a str,
}

/// `DOCKER-USER` and the chains that it jumps to.
struct UserChains<'a>(BTreeMap<&'a str, Vec<SavedRule<'a>>>);

/// Returns one message for each rule that drops traffic between tasks. `program` names the iptables variant.
pub(super) fn blocking_rules(
    table: &IptablesTable,
    allow_rules: &AllowRules,
    (program, family): (&str, IpFamily),
) -> Vec<String> {
    let chains = UserChains::parse(table);
    let ports = chains.sampled_ports();
    let mut blocking = BTreeMap::new();
    for subnet in allow_rules.subnets(family) {
        let network = &allow_rules.networks[subnet];
        for packet in sample_packets(subnet.addr(), [&network.bridge, network.tunnel], &ports) {
            if let ChainResult::Dropped(rule) = chains.run(DOCKER_USER, &packet, 0) {
                blocking.entry((rule.chain, rule.text)).or_insert(&network.name);
            }
        }
    }
    let message = |((chain, text), network)| {
        format!(
            "{program} rule `-A {chain} {text}` drops traffic between tasks on network {network}; limit the rule to \
             the external interface with `-i`"
        )
    };
    blocking.into_iter().map(message).collect()
}

/// Returns a packet for each direction between `devices`, each protocol, conntrack state and port.
fn sample_packets<'a>(
    address: IpAddr,
    devices: [&'a str; 2],
    ports: &BTreeSet<u16>,
) -> Vec<SamplePacket<'a>> {
    let mut packets = Vec::new();
    for [input, output] in [devices, [devices[1], devices[0]]] {
        for protocol in ["tcp", "udp"] {
            for state in ["NEW", "ESTABLISHED"] {
                packets.extend(ports.iter().map(|&port| SamplePacket {
                    input,
                    output,
                    address,
                    protocol,
                    port,
                    state,
                }));
            }
        }
    }
    packets
}

impl<'a> UserChains<'a> {
    fn parse(table: &'a IptablesTable) -> Self {
        let mut chains = BTreeMap::new();
        let mut pending = vec![DOCKER_USER];
        while let Some(chain) = pending.pop() {
            if chains.contains_key(chain) {
                continue;
            }
            let parse = |text: &'a String| SavedRule::parse(chain, text);
            let rules: Vec<_> = table.rules(chain).iter().map(parse).collect();
            pending.extend(rules.iter().map(|rule| rule.target));
            chains.insert(chain, rules);
        }
        Self(chains)
    }

    /// Returns the first port of each range that a rule mentions, and `OTHER_PORT`.
    fn sampled_ports(&self) -> BTreeSet<u16> {
        let matches = self.0.values().flatten().flat_map(|rule| &rule.matches);
        let ranges = matches.flat_map(|(condition, _)| match condition {
            Some(RuleMatch::Ports(ranges)) => ranges.as_slice(),
            _ => &[],
        });
        let mentioned: BTreeSet<u16> = ranges.map(|range| *range.start()).collect();
        let sampled = mentioned.into_iter().take(SAMPLED_PORTS_MAX);
        sampled.chain([OTHER_PORT]).collect()
    }

    /// Runs a packet through a chain, following jumps.
    fn run(&self, chain: &str, packet: &SamplePacket<'_>, depth: usize) -> ChainResult<&SavedRule<'a>> {
        if depth == JUMP_DEPTH_MAX {
            return ChainResult::Passed;
        }
        for rule in self.0.get(chain).into_iter().flatten() {
            // Targets such as LOG are parsed as empty chains.
            let is_jump = self.0.get(rule.target).is_some_and(|rules| !rules.is_empty());
            match (rule.applies_to(packet), rule.target) {
                (Some(false), _) => {}
                (Some(true), "DROP" | "REJECT") => return ChainResult::Dropped(rule),
                (Some(true), "RETURN") => return ChainResult::Returned,
                (Some(true), target) if is_jump => match self.run(target, packet, depth + 1) {
                    ChainResult::Returned => {}
                    result => return result,
                },
                // The rule may let the packet through, so a later drop is uncertain.
                (_, target) if is_jump || ["ACCEPT", "RETURN"].contains(&target) => {
                    return ChainResult::Passed;
                }
                _ => {}
            }
        }
        ChainResult::Returned
    }
}

impl<'a> SavedRule<'a> {
    fn parse(chain: &'a str, text: &'a str) -> Self {
        let mut rule = Self {
            chain,
            text,
            matches: Vec::new(),
            target: "",
        };
        let mut tokens = text.split_whitespace();
        let mut negated = false;
        while let Some(option) = tokens.next() {
            if option == "!" {
                negated = true;
                continue;
            }
            let value = tokens.next().unwrap_or_default();
            match option {
                "-m" => {}
                "--comment" => skip_quoted(value, &mut tokens),
                "-j" | "-g" => {
                    // A goto does not come back, which is not modelled: treat it as an accept.
                    rule.target = if option == "-j" { value } else { "ACCEPT" };
                    break;
                }
                _ => rule.matches.push((RuleMatch::parse(option, value), negated)),
            }
            negated = false;
        }
        // An unknown option may take any number of values, so the loop can miss the target.
        if rule.target.is_empty()
            && let Some((_, target)) = text.rsplit_once(" -j ")
        {
            rule.target = target.split(' ').next().unwrap_or_default();
        }
        rule
    }

    /// Returns whether the rule matches the packet, or `None` if that depends on an unsupported match.
    fn applies_to(&self, packet: &SamplePacket<'_>) -> Option<bool> {
        let mut result = Some(true);
        for (condition, negated) in &self.matches {
            match condition.as_ref().map(|known| known.matches_packet(packet)) {
                Some(matched) if matched == *negated => return Some(false),
                Some(_) => {}
                None => result = None,
            }
        }
        result
    }
}

/// Consumes the rest of a quoted value that starts with the token `first`.
fn skip_quoted<'a>(first: &str, tokens: &mut impl Iterator<Item = &'a str>) {
    let closes = |token: &str| token.ends_with('"') && !token.ends_with("\\\"");
    if first.strip_prefix('"').is_some_and(|rest| !closes(rest)) {
        tokens.find(|token| closes(token));
    }
}

impl<'a> RuleMatch<'a> {
    fn parse(option: &str, value: &'a str) -> Option<Self> {
        let range = |text: &str| {
            let (first, last) = text.split_once(':').unwrap_or((text, text));
            Some(first.parse().ok()?..=last.parse().ok()?)
        };
        Some(match option {
            "-i" => Self::Input(value),
            "-o" => Self::Output(value),
            "-s" | "-d" => Self::Address(value.parse().ok()?),
            "-p" => Self::Protocol(value),
            "--dport" | "--dports" => Self::Ports(value.split(',').map(range).collect::<Option<_>>()?),
            "--ctstate" | "--state" => Self::States(value),
            _ => return None,
        })
    }

    fn matches_packet(&self, packet: &SamplePacket<'_>) -> bool {
        let is_device = |pattern: &str, device: &str| match pattern.strip_suffix('+') {
            Some(prefix) => device.starts_with(prefix),
            None => device == pattern,
        };
        match self {
            Self::Input(pattern) => is_device(pattern, packet.input),
            Self::Output(pattern) => is_device(pattern, packet.output),
            Self::Address(block) => block.contains(&packet.address),
            Self::Protocol(protocol) => *protocol == packet.protocol,
            Self::Ports(ranges) => ranges.iter().any(|range| range.contains(&packet.port)),
            Self::States(states) => states.split(',').any(|state| state == packet.state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{AllowRules, IpFamily, IptablesTable, blocking_rules};
    use crate::network::testing::view;

    /// Returns the rules that are reported for a `DOCKER-USER` chain with these rules. The node has one
    /// network, 10.128.16.0/20, on devices named `shl*`. The chain `deny` logs and drops every packet.
    fn reported(rules: &[&str]) -> Vec<String> {
        let mut saved: Vec<_> = rules
            .iter()
            .map(|rule| format!("-A DOCKER-USER {rule}"))
            .collect();
        saved.push("-A deny -j LOG --log-prefix \"denied: \"\n-A deny -j DROP".to_owned());
        let table = IptablesTable::parse(&saved.join("\n"));
        let messages = blocking_rules(
            &table,
            &AllowRules::from_view(&view(2, 1)),
            ("iptables", IpFamily::V4),
        );
        messages
            .iter()
            .map(|message| message.split('`').nth(1).unwrap().to_owned())
            .collect()
    }

    #[test]
    fn reports_a_rule_that_drops_overlay_traffic() {
        for rule in [
            "-j DROP",
            "! -s 192.0.2.2/32 -j DROP",
            "! -i eth1 -m comment --comment \"not -i eth0\" -j REJECT --reject-with icmp-port-unreachable",
            "-d 10.0.0.0/8 -p tcp -m tcp --dport 5432 -j DROP",
            "-p udp -m multiport --dports 53,8000:8100 -m conntrack --ctstate NEW -j DROP",
        ] {
            assert_eq!(reported(&[rule]), [format!("-A DOCKER-USER {rule}")]);
        }
        let established = "-m conntrack --ctstate RELATED,ESTABLISHED -j RETURN";
        assert_eq!(reported(&[established, "-j deny"]), ["-A deny -j DROP"]);
    }

    #[test]
    fn ignores_harmless_and_unsupported_rules() {
        let cases: [&[&str]; 8] = [
            &["-i eth0 ! -s 192.0.2.2/32 -j DROP"],
            &["! -i shl+ -j deny"],
            &["-s 198.51.100.0/24 -j DROP"],
            &["-m conntrack --ctstate INVALID -j DROP"],
            &["-m set --match-set banned src -j DROP"],
            &["-m set --match-set allowed src -j RETURN", "-j DROP"],
            &["-s 10.0.0.0/8 -j RETURN", "-j DROP"],
            &[
                "-s 10.0.0.0/8 -p tcp -m multiport --dports 80,443 -j ACCEPT",
                "-p tcp -m tcp --dport 443 -j DROP",
            ],
        ];
        for rules in cases {
            assert_eq!(reported(rules), Vec::<String>::new(), "{rules:?}");
        }
    }
}
