//! The traffic that a host firewall must allow for the cluster, rendered as rule matches for `iptables` and
//! `nft`. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::IpNet;
use shoal_proto::net::overlay::{ENCRYPTED_PORT, WIREGUARD_PORT};
use shoal_proto::net::probe::PROBE_PORT;

use super::blocking_rules::NodePacket;
use crate::network::model::addressing::{FamilyAddressing, IpFamily};
use crate::network::model::naming::{self, DNS_PORT, WIREGUARD_DEVICE, fnv};
use crate::network::model::view::{self, View};

/// The tag at the start of a rule's comment that identifies the rule as Shoal's.
pub(super) const RULE_TAG: &str = "shoal";

/// A netfilter hook at which Shoal inserts rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FirewallHook {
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
pub struct AllowRules {
    /// This node's host address. `None` until the node has an overlay number.
    host: Option<Ipv4Addr>,
    /// The host addresses of the other nodes.
    peers: BTreeSet<Ipv4Addr>,
    pub(super) tunnel_port: u16,
    /// Whether this node is part of an encrypted network.
    uses_encryption: bool,
    /// Whether any network in the node's view has IPv6.
    has_ipv6: bool,
    /// The networks that are present on this node, by subnet. A dual-stack network has two entries.
    pub(super) networks: BTreeMap<IpNet, LocalNetwork>,
}

/// The name and devices of a network that is present on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LocalNetwork {
    pub(super) name: String,
    pub(super) bridge: String,
    /// The VXLAN device that carries the network to other nodes.
    pub(super) tunnel: &'static str,
}

/// One accept rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AcceptRule {
    /// The rule's matches in `iptables` or `nft` syntax.
    pub(super) matches: String,
    /// A description of the allowed traffic.
    pub(super) description: &'static str,
}

impl AcceptRule {
    /// Returns the rule's comment, which includes a hash of the matches. Rules are compared by comment,
    /// because the tools print matches in their own normalised form.
    pub(super) fn comment(&self) -> String {
        format!("{RULE_TAG} {:016x} {}", fnv(&self.matches), self.description)
    }
}

/// The ICMPv6 neighbour discovery types, by name and number. They are the IPv6 equivalent of ARP and are
/// never routed.
const NEIGHBOUR_DISCOVERY_TYPES: [(&str, u8); 2] =
    [("nd-neighbor-solicit", 135), ("nd-neighbor-advert", 136)];

const ABOUT_NEIGHBOUR_DISCOVERY: &str = "containers and the node find each other";
const ABOUT_DNS: &str = "containers ask for names";
const ABOUT_NODE_TRAFFIC: &str = "tunnel and probes of the nodes";
const ABOUT_CONTAINER_TRAFFIC: &str = "between containers of the cluster";
const ABOUT_REPLIES: &str = "answers";
const ABOUT_PUBLISHED_PORTS: &str = "published ports";

impl AllowRules {
    /// Derives the allow rules from a node's network view.
    #[must_use]
    pub fn from_view(view: &View) -> Self {
        let networks = view::local_networks(view).flat_map(|(id, network)| {
            let local = LocalNetwork {
                name: network.name.clone(),
                bridge: naming::bridge(id),
                tunnel: view::tunnel_for(view, id).device(),
            };
            FamilyAddressing::all(network.prefix)
                .map(move |family| (family.block(network.subnet), local.clone()))
        });
        Self {
            host: view.local_peer().map(|this| this.host),
            peers: view.remote_peers().map(|peer| peer.host).collect(),
            tunnel_port: view.overlay.port,
            uses_encryption: view::has_encrypted_network(view),
            has_ipv6: view.networks.values().any(|network| network.prefix.is_some()),
            networks: networks.collect(),
        }
    }

    /// Returns samples of the packets between this host and `other` that traverse the named hook.
    pub(super) fn sample_packets(&self, hook: &str, other: Ipv4Addr) -> Vec<NodePacket> {
        let Some(host) = self.host else {
            return Vec::new();
        };
        let (from, to) = match hook {
            "output" | "postrouting" => (host, other),
            _ => (other, host),
        };
        let packet = |port, state| NodePacket {
            from,
            to,
            port,
            state,
        };
        // Conntrack never sees an incoming VXLAN packet as the reply to an outgoing one, so its state is
        // always `new`.
        let tunnel = packet(self.tunnel_port, Some("new"));
        let wireguard = self.uses_encryption.then(|| packet(WIREGUARD_PORT, None));
        let probes = packet(PROBE_PORT, None);
        [tunnel, probes].into_iter().chain(wireguard).collect()
    }

    /// Returns whether the cluster has traffic in this IP family.
    pub(super) fn uses_family(&self, family: IpFamily) -> bool {
        family == IpFamily::V4 || self.has_ipv6
    }

    /// Returns the subnets of one family that are present on this node.
    pub(super) fn subnets(&self, family: IpFamily) -> impl Iterator<Item = &IpNet> {
        self.networks
            .keys()
            .filter(move |subnet| IpFamily::of(subnet.addr()) == family)
    }

    /// Returns the rules for a hook in `iptables` or `ip6tables` syntax, without comment and target.
    pub(super) fn for_iptables(&self, hook: FirewallHook, family: IpFamily) -> Vec<AcceptRule> {
        let rule = |description, matches: &str| AcceptRule {
            matches: matches.to_owned(),
            description,
        };
        if hook == FirewallHook::Prerouting {
            let subnets = self.subnets(family);
            return subnets
                .map(|subnet| rule(ABOUT_CONTAINER_TRAFFIC, &format!("-d {subnet} -i shl+")))
                .collect();
        }
        if hook == FirewallHook::Forward {
            return vec![
                rule(ABOUT_CONTAINER_TRAFFIC, "-i shl+ -o shl+"),
                rule(
                    ABOUT_REPLIES,
                    "-i shl+ -m conntrack --ctstate RELATED,ESTABLISHED",
                ),
                rule(
                    ABOUT_REPLIES,
                    "-o shl+ -m conntrack --ctstate RELATED,ESTABLISHED",
                ),
                rule(ABOUT_PUBLISHED_PORTS, "-o shl+ -m conntrack --ctstate DNAT"),
            ];
        }
        if family == IpFamily::V6 {
            // Traffic between nodes and DNS queries use IPv4, so IPv6 needs only neighbour discovery.
            let discovery = NEIGHBOUR_DISCOVERY_TYPES.map(|(_, number)| {
                let kind = format!("-m icmp6 --icmpv6-type {number} -m hl --hl-eq 255");
                rule(ABOUT_NEIGHBOUR_DISCOVERY, &format!("-i shl+ -p ipv6-icmp {kind}"))
            });
            return discovery.into();
        }
        let dns_rules = ["udp", "tcp"].map(|protocol| {
            let matches = format!("-i shl+ -p {protocol} -m {protocol} --dport {}", DNS_PORT);
            rule(ABOUT_DNS, &matches)
        });
        let ports = format!(
            "{},{PROBE_PORT}{}",
            self.tunnel_port,
            self.wireguard_port_suffix(",")
        );
        let over_wireguard = self.uses_encryption.then(|| {
            let ports = format!("{ENCRYPTED_PORT},{PROBE_PORT}");
            rule(
                ABOUT_NODE_TRAFFIC,
                &format!("-i {WIREGUARD_DEVICE} -p udp -m multiport --dports {ports}"),
            )
        });
        let nodes = self.peers.iter().map(|peer| {
            let matches = format!("-s {peer}/32 -p udp -m multiport --dports {ports}");
            rule(ABOUT_NODE_TRAFFIC, &matches)
        });
        dns_rules.into_iter().chain(nodes).chain(over_wireguard).collect()
    }

    /// Returns the rules for a hook in `nft` syntax. `family` is `None` for an `inet` table.
    pub(super) fn for_nft(&self, hook: FirewallHook, family: Option<IpFamily>) -> Vec<AcceptRule> {
        let rule = |description, matches: String| AcceptRule { matches, description };
        if hook == FirewallHook::Prerouting {
            let family = family.unwrap_or(IpFamily::V4);
            let matches = |subnet| format!("iifname \"shl*\" {} daddr {subnet}", family.nft_keyword());
            return self
                .subnets(family)
                .map(|subnet| rule(ABOUT_CONTAINER_TRAFFIC, matches(subnet)))
                .collect();
        }
        if hook == FirewallHook::Forward {
            let replies = "ct state established,related";
            return vec![
                rule(
                    ABOUT_CONTAINER_TRAFFIC,
                    "iifname \"shl*\" oifname \"shl*\"".to_owned(),
                ),
                rule(ABOUT_REPLIES, format!("iifname \"shl*\" {replies}")),
                rule(ABOUT_REPLIES, format!("oifname \"shl*\" {replies}")),
                rule(
                    ABOUT_PUBLISHED_PORTS,
                    "oifname \"shl*\" ct status dnat".to_owned(),
                ),
            ];
        }
        let discovery = (family != Some(IpFamily::V4) && self.has_ipv6).then(|| {
            let kinds = NEIGHBOUR_DISCOVERY_TYPES.map(|(name, _)| name).join(", ");
            let discovery = format!("iifname \"shl*\" icmpv6 type {{ {kinds} }} ip6 hoplimit 255");
            rule(ABOUT_NEIGHBOUR_DISCOVERY, discovery)
        });
        let input_rules = (family != Some(IpFamily::V6)).then(|| self.ipv4_input_for_nft());
        discovery
            .into_iter()
            .chain(input_rules.into_iter().flatten())
            .collect()
    }

    /// Returns the IPv4 input rules, which allow DNS queries from containers, and tunnels and probes from
    /// other nodes.
    fn ipv4_input_for_nft(&self) -> Vec<AcceptRule> {
        let rule = |description, matches: String| AcceptRule { matches, description };
        let dns_match = format!(
            "iifname \"shl*\" meta l4proto {{ tcp, udp }} th dport {}",
            DNS_PORT
        );
        let mut rules = vec![rule(ABOUT_DNS, dns_match)];
        if !self.peers.is_empty() {
            let peers: Vec<_> = self.peers.iter().map(ToString::to_string).collect();
            let peers = peers.join(", ");
            let ports = format!(
                "{}, {PROBE_PORT}{}",
                self.tunnel_port,
                self.wireguard_port_suffix(", ")
            );
            rules.push(rule(
                ABOUT_NODE_TRAFFIC,
                format!("ip saddr {{ {peers} }} udp dport {{ {ports} }}"),
            ));
        }
        if self.uses_encryption {
            let ports = format!("{ENCRYPTED_PORT}, {PROBE_PORT}");
            let over_wireguard = format!("iifname \"{WIREGUARD_DEVICE}\" udp dport {{ {ports} }}");
            rules.push(rule(ABOUT_NODE_TRAFFIC, over_wireguard));
        }
        rules
    }

    /// Returns the WireGuard port with a leading separator, or an empty string if this node uses no
    /// encryption.
    fn wireguard_port_suffix(&self, separator: &str) -> String {
        let port = self
            .uses_encryption
            .then(|| format!("{separator}{WIREGUARD_PORT}"));
        port.unwrap_or_default()
    }
}

/// Joins the distinct descriptions of `rules` for the status output.
pub(super) fn describe(rules: &[AcceptRule]) -> String {
    let mut description: Vec<_> = rules.iter().map(|rule| rule.description).collect();
    description.dedup();
    description.join(", ")
}
