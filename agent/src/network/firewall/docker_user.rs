//! Finds the operator's rules in `DOCKER-USER` that drop the cluster's own traffic. Does no I/O.
//!
//! `DOCKER-USER` sees every forwarded packet, so a rule that is meant for a published port can also match the
//! overlay. This module runs sample connections through the chain: one between tasks for each network,
//! direction and port that a rule mentions, and one from another node's proxy to each routed port. It reports a
//! rule only if it understands all of the rule's matches and no earlier rule may accept the packet.
//!
//! A rule that drops only the clients of a published port is the operator's choice, and is not reported here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use shoal_proto::object::service::Protocol;

use super::allow_rules::AllowRules;
use super::iptables::{DOCKER_USER, IptablesTable};
use super::rules::iptables::IpSets;
use super::rules::{Chains, Match, Outcome, Packet};
use crate::network::model::addressing::IpFamily;
use crate::network::probe::BlockedConnections;

/// Maximum number of destination ports that are sampled.
const SAMPLED_PORTS_MAX: usize = 32;
/// A sample port that represents all ports which no rule mentions.
const OTHER_PORT: u16 = 49_151;

/// Returns one message for each rule that drops the cluster's traffic, and the connections that fail. `program` names the
/// iptables variant.
pub(super) fn blocking_rules(
    table: &IptablesTable,
    allow_rules: &AllowRules,
    (program, family): (&str, IpFamily),
) -> (Vec<String>, BlockedConnections) {
    let chains = table.chains(DOCKER_USER, &IpSets::new());
    let ports = sampled_ports(&chains);
    let (mut blocking, mut blocked) = (BTreeMap::new(), BlockedConnections::default());
    for subnet in allow_rules.subnets(family) {
        let network = &allow_rules.networks[subnet];
        for packet in sample_packets(subnet.addr(), [&network.bridge, network.tunnel], &ports) {
            if let Outcome::Dropped(rule) = chains.run(DOCKER_USER, &packet) {
                // A connection's first packet and its replies pass in opposite directions.
                match (packet.input == Some(network.tunnel)) == (packet.state == Some("new")) {
                    true => blocked.inbound = true,
                    false => blocked.outbound = true,
                }
                blocking.entry(&rule.origin).or_insert_with(|| {
                    format!(
                        "drops traffic between tasks on network {}; limit the rule to the external interface with `-i`",
                        network.name
                    )
                });
            }
        }
        // The proxy reaches tasks over IPv4 only.
        let Some((overlay, proxy)) = allow_rules.remote_proxy.filter(|_| family == IpFamily::V4) else {
            continue;
        };
        for &port in &network.routed_ports {
            let packet = Packet {
                input: Some(network.tunnel),
                output: Some(&network.bridge),
                from: proxy.into(),
                to: subnet.addr(),
                protocol: Protocol::Tcp,
                port,
                state: Some("new"),
            };
            if let Outcome::Dropped(rule) = chains.run(DOCKER_USER, &packet) {
                blocked.inbound = true;
                blocking.entry(&rule.origin).or_insert_with(|| {
                    format!(
                        "drops the ingress proxy's connections to tasks on network {}; start {DOCKER_USER} with the rule \
                         `-s {overlay} -j RETURN`",
                        network.name
                    )
                });
            }
        }
    }
    let message = |(rule, effect)| format!("{program} rule `{rule}` {effect}");
    (blocking.into_iter().map(message).collect(), blocked)
}

/// Returns a packet for each direction between `devices`, each protocol, conntrack state and port.
fn sample_packets<'a>(address: IpAddr, devices: [&'a str; 2], ports: &BTreeSet<u16>) -> Vec<Packet<'a>> {
    let mut packets = Vec::new();
    for [input, output] in [devices, [devices[1], devices[0]]] {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            for state in ["new", "established"] {
                packets.extend(ports.iter().map(|&port| Packet {
                    input: Some(input),
                    output: Some(output),
                    from: address,
                    to: address,
                    protocol,
                    port,
                    state: Some(state),
                }));
            }
        }
    }
    packets
}

/// Returns the first port of each range that a rule mentions, and `OTHER_PORT`.
fn sampled_ports(chains: &Chains) -> BTreeSet<u16> {
    let conditions = chains.rules_below(DOCKER_USER).flat_map(|rule| &rule.conditions);
    let ranges = conditions.flat_map(|condition| match &condition.test {
        Match::Port(ranges) => ranges.as_slice(),
        _ => &[],
    });
    let mentioned: BTreeSet<u16> = ranges.map(|range| *range.start()).collect();
    let sampled = mentioned.into_iter().take(SAMPLED_PORTS_MAX);
    sampled.chain([OTHER_PORT]).collect()
}

#[cfg(test)]
mod tests {
    use super::{AllowRules, IpFamily, IptablesTable, blocking_rules};
    use crate::network::testing::{routed_view, view};

    /// Returns the rules that are reported for a `DOCKER-USER` chain with these rules. The node has one
    /// network, 10.128.16.0/20, on devices named `shl*`. The chain `deny` logs and drops every packet.
    fn reported(rules: &[&str]) -> Vec<String> {
        let mut saved: Vec<_> = rules
            .iter()
            .map(|rule| format!("-A DOCKER-USER {rule}"))
            .collect();
        saved.push("-A deny -j LOG --log-prefix \"denied: \"\n-A deny -j DROP".to_owned());
        let table = IptablesTable::parse(&saved.join("\n"));
        let (messages, _) = blocking_rules(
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
    fn finds_the_direction_of_the_dropped_connections() {
        let allow_rules = AllowRules::from_view(&view(2, 1));
        let tunnel = allow_rules.networks.values().next().unwrap().tunnel;
        for (matches, expected) in [
            (String::new(), (true, true)),
            (format!("-i {tunnel} -m conntrack --ctstate NEW"), (true, false)),
            (format!("-o {tunnel} -m conntrack --ctstate NEW"), (false, true)),
            (format!("-i {tunnel}"), (true, true)),
            ("-i eth0".to_owned(), (false, false)),
        ] {
            let table = IptablesTable::parse(&format!("-A DOCKER-USER {matches} -j DROP"));
            let (_, blocked) = blocking_rules(&table, &allow_rules, ("iptables", IpFamily::V4));
            assert_eq!((blocked.inbound, blocked.outbound), expected, "{matches}");
        }
    }

    #[test]
    fn reports_ufw_docker_only_if_its_subnets_leave_out_the_clusters_own() {
        let messages = |trusted: &str, routed_tasks: u8| {
            let table = IptablesTable::parse(&format!(
                "-A DOCKER-USER -j ufw-user-forward\n\
                 -A DOCKER-USER -m conntrack --ctstate RELATED,ESTABLISHED -j RETURN\n\
                 -A DOCKER-USER -s {trusted} -j RETURN\n\
                 -A DOCKER-USER -d 10.128.0.0/16 -m conntrack --ctstate NEW -j deny\n\
                 -A deny -j DROP"
            ));
            let allow_rules = AllowRules::from_view(&routed_view(routed_tasks));
            blocking_rules(&table, &allow_rules, ("iptables", IpFamily::V4))
                .0
                .concat()
        };
        assert_eq!(messages("10.0.0.0/8", 1), "", "only outside clients are dropped");
        assert_eq!(messages("10.128.0.0/16", 0), "", "no proxy connects to this node");
        assert_eq!(
            messages("10.128.0.0/16", 1),
            "iptables rule `-A deny -j DROP` drops the ingress proxy's connections to tasks on network net1; start \
             DOCKER-USER with the rule `-s 10.255.0.0/16 -j RETURN`"
        );
        assert!(messages("172.16.0.0/12", 1).contains("drops traffic between tasks"));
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
