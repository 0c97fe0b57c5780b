//! The traffic that a host firewall must allow for the cluster, rendered as rule matches for `iptables` and
//! `nft`. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use shoal_proto::overlay::{SEALED_PORT, WIREGUARD_PORT};
use shoal_proto::reach::PROBE_PORT;

use super::in_way::Packet;
use crate::network::dns;
use crate::network::ours::{self, WIREGUARD_DEVICE, fnv};
use crate::network::side::{Block, Family, Side};
use crate::network::view::{self, View};

/// The tag at the start of a rule's comment that identifies the rule as Shoal's.
pub(super) const MARK: &str = "shoal";

/// A netfilter hook at which Shoal inserts rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hook {
    /// Before connection tracking, where Engine 28 and later drop packets that are routed straight to a container. The
    /// Engine exempts networks in `nat-unprotected` mode, but a network created by an older Engine lacks that mode and
    /// cannot be changed while it has containers.
    Prerouting,
    /// Packets addressed to the host.
    Input,
    /// Packets routed through the host.
    Forward,
}

/// The parameters from which a node's firewall allow rules are generated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Openings {
    /// This node's host address. `None` until the node has an overlay number.
    host: Option<Ipv4Addr>,
    /// The host addresses of the other nodes.
    peers: BTreeSet<Ipv4Addr>,
    pub(super) tunnel_port: u16,
    /// Whether this node is part of an encrypted network.
    seals: bool,
    /// Whether any network in the node's view has IPv6.
    six: bool,
    /// The networks that are present on this node, by subnet. A dual-stack network has two entries.
    pub(super) networks: BTreeMap<Block, CarriedNetwork>,
}

/// The name and devices of a network that is present on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CarriedNetwork {
    pub(super) name: String,
    pub(super) bridge: String,
    /// The VXLAN device that carries the network to other nodes.
    pub(super) tunnel: &'static str,
}

/// One accept rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rule {
    /// The rule's matches in `iptables` or `nft` syntax.
    pub(super) matches: String,
    /// A description of the allowed traffic.
    pub(super) about: &'static str,
}

impl Rule {
    /// Returns the rule's comment, which includes a hash of the matches. Rules are compared by comment,
    /// because the tools print matches in their own normalised form.
    pub(super) fn comment(&self) -> String {
        format!("{MARK} {:016x} {}", fnv(&self.matches), self.about)
    }
}

/// The ICMPv6 neighbour discovery types, by name and number. They are the IPv6 equivalent of ARP and are
/// never routed.
const FINDING: [(&str, u8); 2] = [("nd-neighbor-solicit", 135), ("nd-neighbor-advert", 136)];

const NEIGHBOURS: &str = "containers and the node find each other";
const NAMES: &str = "containers ask for names";
const NODES: &str = "tunnel and probes of the nodes";
const WITHIN: &str = "between containers of the cluster";
const ANSWERS: &str = "answers";
const PORTS: &str = "published ports";

impl Openings {
    /// Derives the allow rules from a node's network view.
    #[must_use]
    pub fn of(view: &View) -> Self {
        Self {
            host: view.this().map(|this| this.host),
            peers: view.others().map(|peer| peer.host).collect(),
            tunnel_port: view.overlay.port,
            seals: view::seals(view),
            six: view.networks.values().any(|network| network.prefix.is_some()),
            networks: view::carried(view)
                .flat_map(|(id, network)| {
                    let carried = CarriedNetwork {
                        name: network.name.clone(),
                        bridge: ours::bridge(id),
                        tunnel: view::lane(view, id).device(),
                    };
                    let six = network.prefix.map(Side::V6);
                    let sides = [Some(Side::V4), six].into_iter().flatten();
                    sides.map(move |side| (side.block(network.subnet), carried.clone()))
                })
                .collect(),
        }
    }

    /// Returns samples of the packets between this host and `other` that traverse the named hook.
    pub(super) fn passing(&self, hook: &str, other: Ipv4Addr) -> Vec<Packet> {
        let Some(host) = self.host else {
            return Vec::new();
        };
        let (from, to) = match hook {
            "output" | "postrouting" => (host, other),
            _ => (other, host),
        };
        let packet = |port, state| Packet {
            from,
            to,
            port,
            state,
        };
        // Conntrack never sees an incoming VXLAN packet as the reply to an outgoing one, so its state is
        // always `new`.
        let tunnel = packet(self.tunnel_port, Some("new"));
        let sealed = self.seals.then(|| packet(WIREGUARD_PORT, None));
        let probes = packet(PROBE_PORT, None);
        [tunnel, probes].into_iter().chain(sealed).collect()
    }

    /// Returns whether the cluster has traffic in this IP family.
    pub(super) fn concern(&self, family: Family) -> bool {
        family == Family::V4 || self.six
    }

    /// Returns the subnets of one family that are present on this node.
    pub(super) fn subnets(&self, family: Family) -> impl Iterator<Item = &Block> {
        self.networks
            .keys()
            .filter(move |subnet| Family::of(subnet.first) == family)
    }

    /// Returns the rules for a hook in `iptables` or `ip6tables` syntax, without comment and target.
    pub(super) fn for_iptables(&self, hook: Hook, family: Family) -> Vec<Rule> {
        let rule = |about, matches: &str| Rule {
            matches: matches.to_owned(),
            about,
        };
        if hook == Hook::Prerouting {
            let subnets = self.subnets(family);
            return subnets
                .map(|subnet| rule(WITHIN, &format!("-d {subnet} -i shl+")))
                .collect();
        }
        if hook == Hook::Forward {
            return vec![
                rule(WITHIN, "-i shl+ -o shl+"),
                rule(ANSWERS, "-i shl+ -m conntrack --ctstate RELATED,ESTABLISHED"),
                rule(ANSWERS, "-o shl+ -m conntrack --ctstate RELATED,ESTABLISHED"),
                rule(PORTS, "-o shl+ -m conntrack --ctstate DNAT"),
            ];
        }
        if family == Family::V6 {
            // Traffic between nodes and DNS queries use IPv4, so IPv6 needs only neighbour discovery.
            let find = FINDING.map(|(_, number)| {
                let kind = format!("-m icmp6 --icmpv6-type {number} -m hl --hl-eq 255");
                rule(NEIGHBOURS, &format!("-i shl+ -p ipv6-icmp {kind}"))
            });
            return find.into();
        }
        let ask = ["udp", "tcp"].map(|protocol| {
            let matches = format!("-i shl+ -p {protocol} -m {protocol} --dport {}", dns::PORT);
            rule(NAMES, &matches)
        });
        let ports = format!("{},{PROBE_PORT}{}", self.tunnel_port, self.sealed(","));
        let inside = self.seals.then(|| {
            let ports = format!("{SEALED_PORT},{PROBE_PORT}");
            rule(
                NODES,
                &format!("-i {WIREGUARD_DEVICE} -p udp -m multiport --dports {ports}"),
            )
        });
        let nodes = self.peers.iter().map(|peer| {
            let matches = format!("-s {peer}/32 -p udp -m multiport --dports {ports}");
            rule(NODES, &matches)
        });
        ask.into_iter().chain(nodes).chain(inside).collect()
    }

    /// Returns the rules for a hook in `nft` syntax. `family` is `None` for an `inet` table.
    pub(super) fn for_nft(&self, hook: Hook, family: Option<Family>) -> Vec<Rule> {
        let rule = |about, matches: String| Rule { matches, about };
        if hook == Hook::Prerouting {
            let family = family.unwrap_or(Family::V4);
            let matches = |subnet| format!("iifname \"shl*\" {} daddr {subnet}", family.word());
            return self
                .subnets(family)
                .map(|subnet| rule(WITHIN, matches(subnet)))
                .collect();
        }
        if hook == Hook::Forward {
            let answers = "ct state established,related";
            return vec![
                rule(WITHIN, "iifname \"shl*\" oifname \"shl*\"".to_owned()),
                rule(ANSWERS, format!("iifname \"shl*\" {answers}")),
                rule(ANSWERS, format!("oifname \"shl*\" {answers}")),
                rule(PORTS, "oifname \"shl*\" ct status dnat".to_owned()),
            ];
        }
        let find = (family != Some(Family::V4) && self.six).then(|| {
            let kinds = FINDING.map(|(name, _)| name).join(", ");
            let find = format!("iifname \"shl*\" icmpv6 type {{ {kinds} }} ip6 hoplimit 255");
            rule(NEIGHBOURS, find)
        });
        let calls = (family != Some(Family::V6)).then(|| self.calls_for_nft());
        find.into_iter().chain(calls.into_iter().flatten()).collect()
    }

    /// Returns the IPv4 input rules, which allow DNS queries from containers, and tunnels and probes from
    /// other nodes.
    fn calls_for_nft(&self) -> Vec<Rule> {
        let rule = |about, matches: String| Rule { matches, about };
        let names = format!(
            "iifname \"shl*\" meta l4proto {{ tcp, udp }} th dport {}",
            dns::PORT
        );
        let mut rules = vec![rule(NAMES, names)];
        if !self.peers.is_empty() {
            let peers: Vec<_> = self.peers.iter().map(ToString::to_string).collect();
            let peers = peers.join(", ");
            let ports = format!("{}, {PROBE_PORT}{}", self.tunnel_port, self.sealed(", "));
            rules.push(rule(
                NODES,
                format!("ip saddr {{ {peers} }} udp dport {{ {ports} }}"),
            ));
        }
        if self.seals {
            let ports = format!("{SEALED_PORT}, {PROBE_PORT}");
            let inside = format!("iifname \"{WIREGUARD_DEVICE}\" udp dport {{ {ports} }}");
            rules.push(rule(NODES, inside));
        }
        rules
    }

    /// Returns the WireGuard port with a leading separator, or an empty string if this node uses no
    /// encryption.
    fn sealed(&self, behind: &str) -> String {
        let port = self.seals.then(|| format!("{behind}{WIREGUARD_PORT}"));
        port.unwrap_or_default()
    }
}

/// Joins the distinct descriptions of `rules` for the status output.
pub(super) fn told(rules: &[Rule]) -> String {
    let mut about: Vec<_> = rules.iter().map(|rule| rule.about).collect();
    about.dedup();
    about.join(", ")
}
