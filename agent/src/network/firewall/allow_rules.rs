//! The traffic that a host firewall must allow for the cluster, rendered as rule matches for `iptables` and
//! `nft`. Does no I/O.
//!
//! `shl+` in `iptables` syntax and `shl*` in `nft` syntax match all of Shoal's devices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use shoal_proto::id::NetworkId;
use shoal_proto::net::overlay::{ENCRYPTED_PORT, WIREGUARD_PORT};
use shoal_proto::net::probe::PROBE_PORT;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::port_set::PortSet;

use shoal_proto::object::service::Protocol;

use super::rules::Packet;
use crate::network::model::addressing::{FamilyAddressing, IpFamily};
use crate::network::model::naming::{self, DNS_PORT, WIREGUARD_DEVICE, fnv};
use crate::network::model::routed;
use crate::network::model::view::{self, View};
use crate::network::util::join;

/// The tag at the start of a rule's comment that identifies the rule as Shoal's.
pub(super) const RULE_TAG: &str = "shoal";

/// A place at which Shoal inserts rules: the start of a netfilter hook, or the point before its default denial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FirewallHook {
    /// Before connection tracking, where Engine 28 and later drop packets that are routed straight to a
    /// container. The Engine exempts networks in `nat-unprotected` mode, but a network created by an older
    /// Engine lacks that mode and cannot be changed while it has containers.
    Prerouting,
    /// Packets addressed to the host.
    Input,
    /// Packets from the host, if iptables denies them by default.
    Output,
    /// Packets routed through the host.
    Forward,
    /// Clients of the ingress proxy, late in the input hook.
    Ingress,
    /// Clients of published ports, late in the forward hook.
    Published,
}

/// The parameters from which a node's firewall allow rules are generated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowRules {
    /// This node's host address. `None` until the node has an overlay number.
    host: Option<Ipv4Addr>,
    /// The host addresses of the other nodes.
    peers: BTreeSet<Ipv4Addr>,
    pub(super) tunnel_port: u16,
    /// Whether this node uses WireGuard.
    uses_encryption: bool,
    /// Whether any network in the node's view has IPv6.
    pub(super) has_ipv6: bool,
    /// Whether the cluster has routes, whose tasks reply to a proxy.
    has_proxy: bool,
    /// The overlay subnet, and an address in it from which another node's proxy connects.
    pub(super) remote_proxy: Option<(Subnet, Ipv4Addr)>,
    /// The TCP ports of the ingress proxy that the agent may open.
    pub(super) proxy_ports: Option<[u16; 2]>,
    /// The ports that the operator's own rules open for some clients only.
    restricted_ports: BTreeSet<u16>,
    /// The published ports that the host's input rules leave open, or `None` if those rules apply to no published port.
    pub(super) bypass: Option<PortSet>,
    /// The ports that this node publishes.
    pub(super) published: PortSet,
    /// The addresses of this node's standalone containers, whose ports the Engine publishes.
    pub(super) standalone: Vec<IpNet>,
    /// An address that stands for those of the tasks.
    pub(super) task_address: Option<Ipv4Addr>,
    /// An IPv6 address of this host, if it has one.
    host_ipv6: Option<Ipv6Addr>,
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
    /// The ports at which proxies reach this node's tasks on the network.
    pub(super) routed_ports: BTreeSet<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AcceptRule {
    /// The rule's matches in `iptables` or `nft` syntax.
    pub(super) matches: String,
    /// A description of the allowed traffic.
    pub(super) description: &'static str,
}

fn rule(description: &'static str, matches: &str) -> AcceptRule {
    let matches = matches.to_owned();
    AcceptRule { matches, description }
}

impl AcceptRule {
    /// Returns the rule's comment: its fingerprint, followed by its description.
    pub(super) fn comment(&self) -> String {
        format!("{} {}", self.fingerprint(), self.description)
    }

    /// Returns the tag and a hash of the matches. Rules are compared by fingerprint, because the tools print
    /// matches in their own normalised form.
    fn fingerprint(&self) -> String {
        format!("{RULE_TAG} {:016x}", fnv(&self.matches))
    }
}

/// Returns whether `comments` are those of `rules`, in order. Descriptions are ignored, so that rules
/// installed by a release with other wording stay in place.
pub(super) fn are_installed(rules: &[AcceptRule], comments: &[&str]) -> bool {
    let mut pairs = rules.iter().zip(comments);
    rules.len() == comments.len() && pairs.all(|(rule, comment)| comment.starts_with(&rule.fingerprint()))
}

/// The ICMPv6 neighbour discovery types, by name and number. They are the IPv6 equivalent of ARP and are
/// never routed.
const NEIGHBOUR_DISCOVERY_TYPES: [(&str, u8); 2] =
    [("nd-neighbor-solicit", 135), ("nd-neighbor-advert", 136)];

// Descriptions of the allowed traffic, for rule comments and `shoal network doctor`.
const NDP: &str = "IPv6 neighbour discovery";
const DNS: &str = "DNS queries from containers";
const NODES: &str = "tunnels and probes between nodes";
const CONTAINERS: &str = "traffic between containers";
const REPLIES: &str = "established connections";
const PUBLISHED: &str = "published ports";
const PROXY: &str = "the ingress proxy";

fn routed_ports(view: &View, network: NetworkId) -> BTreeSet<u16> {
    let tasks = view::local_endpoints(view).filter(|(_, task)| task.mesh == Some(network));
    let ports = tasks.filter_map(|(_, task)| Some(routed::ports(view.services.get(&task.service)?, task)));
    ports.flatten().collect()
}

impl AllowRules {
    /// Derives the allow rules from a node's network view.
    pub fn from_view(view: &View) -> Self {
        let networks = view::local_networks(view).flat_map(|(id, network)| {
            let local = LocalNetwork {
                name: network.name.clone(),
                bridge: naming::bridge(id),
                tunnel: view::tunnel_for(view, id).device(),
                routed_ports: routed_ports(view, id),
            };
            FamilyAddressing::all(network.prefix)
                .map(move |family| (family.block(network.subnet), local.clone()))
        });
        let attachable = view::local_networks(view).filter(|(_, network)| network.attachable);
        let standalone = attachable.flat_map(|(_, network)| {
            FamilyAddressing::all(network.prefix).map(|family| family.block(network.blocks[&view.node]))
        });
        let ports = view.services.values().flat_map(|service| &service.ports);
        let subnet = view.networks.values().next().map(|network| network.subnet);
        Self {
            host: view.local_peer().map(|peer| peer.host),
            peers: view.remote_peers().map(|peer| peer.host).collect(),
            tunnel_port: view.overlay.port,
            uses_encryption: view::uses_wireguard(view),
            has_ipv6: view.networks.values().any(|network| network.prefix.is_some()),
            networks: networks.collect(),
            has_proxy: view.services.values().any(|service| !service.routes.is_empty()),
            remote_proxy: view::overlay_peers(view)
                .next()
                .map(|(_, _, address)| (view.overlay.subnet, address)),
            proxy_ports: None,
            restricted_ports: BTreeSet::new(),
            bypass: view
                .overlay
                .obeys_firewall
                .then(|| view.overlay.firewall_bypass.clone()),
            published: PortSet(ports.map(|port| (port.protocol, port.published_port)).collect()),
            standalone: standalone.collect(),
            task_address: Some(subnet.unwrap_or(view.overlay.subnet).first()),
            host_ipv6: view
                .local_peer()
                .and_then(|peer| peer.ipv6.as_ref()?.first().copied()),
        }
    }

    /// Returns an address at which clients reach this host.
    pub(super) fn host_address(&self, family: IpFamily) -> Option<IpAddr> {
        match family {
            IpFamily::V4 => self.host.map(IpAddr::V4),
            IpFamily::V6 => self.host_ipv6.map(IpAddr::V6),
        }
    }

    /// Also admits clients to these ports of the ingress proxy.
    #[must_use]
    pub fn with_proxy(self, proxy_ports: Option<[u16; 2]>) -> Self {
        Self { proxy_ports, ..self }
    }

    /// Adds the ports that local tasks publish in host mode, which the view lacks.
    #[must_use]
    pub fn with_host_ports(mut self, ports: &PortSet) -> Self {
        self.published.0.extend(&ports.0);
        self
    }

    /// Leaves these ports to the operator's rules.
    pub(super) fn leaving_ports(&self, ports: &BTreeSet<u16>) -> Self {
        let mut rules = self.clone();
        rules.restricted_ports.extend(ports);
        rules
    }

    /// Describes each port of the proxy that `firewall` leaves to the operator's rules, for the status output.
    pub(super) fn describe_restricted(&self, firewall: &str) -> Vec<String> {
        let ports = self
            .proxy_ports
            .iter()
            .flatten()
            .filter(|port| self.restricted_ports.contains(port));
        let describe =
            |port| format!("{firewall}: port {port} is open only to the addresses that your own rules allow");
        ports.map(describe).collect()
    }

    /// Joins the ports of the proxy that Shoal opens, if there are any.
    fn ingress_ports(&self, separator: &str) -> Option<String> {
        let ports = self
            .proxy_ports?
            .into_iter()
            .filter(|port| !self.restricted_ports.contains(port));
        Some(join(ports, separator)).filter(|ports| !ports.is_empty())
    }

    /// Returns samples of the packets between this host and `peer` that traverse the named hook.
    pub(super) fn sample_packets(&self, hook: &str, peer: Ipv4Addr) -> Vec<Packet<'static>> {
        let Some(host) = self.host else {
            return Vec::new();
        };
        let (from, to) = match hook {
            "output" | "postrouting" => (host, peer),
            _ => (peer, host),
        };
        let packet = |port, state| Packet {
            input: None,
            output: None,
            from: from.into(),
            to: to.into(),
            protocol: Protocol::Udp,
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
        family == IpFamily::V4 || self.has_ipv6 || self.proxy_ports.is_some()
    }

    /// Returns the subnets of one family that are present on this node.
    pub(super) fn subnets(&self, family: IpFamily) -> impl Iterator<Item = &IpNet> {
        self.networks
            .keys()
            .filter(move |subnet| IpFamily::from_address(subnet.addr()) == family)
    }

    /// Returns the rules for a hook in `iptables` or `ip6tables` syntax, without comment and target.
    pub(super) fn for_iptables(&self, hook: FirewallHook, family: IpFamily) -> Vec<AcceptRule> {
        let mut rules = match (hook, family) {
            (FirewallHook::Prerouting, _) => {
                let to_subnet = |subnet| rule(CONTAINERS, &format!("-d {subnet} -i shl+"));
                self.subnets(family).map(to_subnet).collect()
            }
            (FirewallHook::Forward, _) => vec![
                rule(CONTAINERS, "-i shl+ -o shl+"),
                rule(REPLIES, "-i shl+ -m conntrack --ctstate RELATED,ESTABLISHED"),
                rule(
                    REPLIES,
                    "-o shl+ -m conntrack --ctstate RELATED,ESTABLISHED --ctdir REPLY",
                ),
            ],
            (FirewallHook::Published, _) => vec![rule(PUBLISHED, "-o shl+ -m conntrack --ctstate DNAT")],
            (FirewallHook::Output, _) => {
                let ports = self.node_ports(",");
                let to_peer = |peer| {
                    rule(
                        NODES,
                        &format!("-d {peer}/32 -p udp -m multiport --dports {ports}"),
                    )
                };
                let to_peers = self.peers.iter().filter(|_| family == IpFamily::V4).map(to_peer);
                to_peers.chain([rule(CONTAINERS, "-o shl+")]).collect()
            }
            (FirewallHook::Ingress, _) => {
                let to_host = |ports| {
                    rule(
                        PROXY,
                        &format!("-p tcp -m multiport --dports {ports} -m addrtype --dst-type LOCAL"),
                    )
                };
                Vec::from_iter(self.ingress_ports(",").map(to_host))
            }
            // Traffic between nodes and DNS queries use IPv4, so IPv6 needs only neighbour discovery.
            (FirewallHook::Input, IpFamily::V6) => {
                let discovery = NEIGHBOUR_DISCOVERY_TYPES.map(|(_, number)| {
                    let kind = format!("-m icmp6 --icmpv6-type {number} -m hl --hl-eq 255");
                    rule(NDP, &format!("-i shl+ -p ipv6-icmp {kind}"))
                });
                discovery.into()
            }
            (FirewallHook::Input, IpFamily::V4) => {
                let dns = |protocol| format!("-i shl+ -p {protocol} -m {protocol} --dport {DNS_PORT}");
                let mut rules = vec![rule(DNS, &dns("udp")), rule(DNS, &dns("tcp"))];
                let udp = "-p udp -m multiport --dports";
                let ports = self.node_ports(",");
                for peer in &self.peers {
                    rules.push(rule(NODES, &format!("-s {peer}/32 {udp} {ports}")));
                }
                let over_wireguard = format!("-i {WIREGUARD_DEVICE} {udp} {}", self.wireguard_ports(","));
                rules.extend(self.uses_encryption.then(|| rule(NODES, &over_wireguard)));
                rules
            }
        };
        if hook == FirewallHook::Input && self.has_proxy {
            rules.push(rule(PROXY, "-i shl+ -m conntrack --ctstate RELATED,ESTABLISHED"));
        }
        rules
    }

    /// Returns the rules for a hook in `nft` syntax. `family` is `None` for an `inet` table.
    pub(super) fn for_nft(&self, hook: FirewallHook, family: Option<IpFamily>) -> Vec<AcceptRule> {
        match hook {
            FirewallHook::Prerouting => {
                let family = family.unwrap_or(IpFamily::V4);
                let ip = family.nft_keyword();
                let to_subnet = |subnet| rule(CONTAINERS, &format!("iifname \"shl*\" {ip} daddr {subnet}"));
                self.subnets(family).map(to_subnet).collect()
            }
            FirewallHook::Forward => vec![
                rule(CONTAINERS, "iifname \"shl*\" oifname \"shl*\""),
                rule(REPLIES, "iifname \"shl*\" ct state established,related"),
                rule(
                    REPLIES,
                    "oifname \"shl*\" ct state established,related ct direction reply",
                ),
            ],
            FirewallHook::Published => vec![rule(PUBLISHED, "oifname \"shl*\" ct status dnat")],
            FirewallHook::Ingress => {
                let ports = self.ingress_ports(", ");
                Vec::from_iter(ports.map(|ports| rule(PROXY, &format!("tcp dport {{ {ports} }}"))))
            }
            FirewallHook::Input => self.input_for_nft(family),
            FirewallHook::Output => Vec::new(),
        }
    }

    /// Returns the input rules, which allow neighbour discovery and DNS queries from containers, tunnels
    /// and probes from other nodes, and the replies of tasks to the ingress proxy.
    fn input_for_nft(&self, family: Option<IpFamily>) -> Vec<AcceptRule> {
        let mut rules = Vec::new();
        if self.has_proxy {
            rules.push(rule(PROXY, "iifname \"shl*\" ct state established,related"));
        }
        if family != Some(IpFamily::V4) && self.has_ipv6 {
            let kinds = NEIGHBOUR_DISCOVERY_TYPES.map(|(name, _)| name).join(", ");
            let matches = format!("iifname \"shl*\" icmpv6 type {{ {kinds} }} ip6 hoplimit 255");
            rules.push(rule(NDP, &matches));
        }
        if family == Some(IpFamily::V6) {
            return rules;
        }
        let matches = format!("iifname \"shl*\" meta l4proto {{ tcp, udp }} th dport {DNS_PORT}");
        rules.push(rule(DNS, &matches));
        if !self.peers.is_empty() {
            let (peers, ports) = (join(&self.peers, ", "), self.node_ports(", "));
            let matches = format!("ip saddr {{ {peers} }} udp dport {{ {ports} }}");
            rules.push(rule(NODES, &matches));
        }
        if self.uses_encryption {
            let ports = self.wireguard_ports(", ");
            let matches = format!("iifname \"{WIREGUARD_DEVICE}\" udp dport {{ {ports} }}");
            rules.push(rule(NODES, &matches));
        }
        rules
    }

    /// Joins the UDP ports at which this node receives packets inside WireGuard.
    fn wireguard_ports(&self, separator: &str) -> String {
        join([ENCRYPTED_PORT, self.tunnel_port, PROBE_PORT], separator)
    }

    /// Joins the UDP ports at which this node receives packets from other nodes.
    fn node_ports(&self, separator: &str) -> String {
        let ports = [self.tunnel_port, PROBE_PORT];
        let wireguard = self.uses_encryption.then_some(WIREGUARD_PORT);
        join(ports.into_iter().chain(wireguard), separator)
    }
}

/// Joins the distinct descriptions of `rules` for the status output.
pub(super) fn describe(rules: &[AcceptRule]) -> String {
    let mut description: Vec<_> = rules.iter().map(|rule| rule.description).collect();
    description.dedup();
    description.join(", ")
}
