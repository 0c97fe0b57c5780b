//! Computes the desired kernel network state of a node from its view of the cluster: tunnel devices, routes,
//! policy rules, sysctls and nftables tables. Does no I/O.
//!
//! The view lists the peers, networks, services and endpoints (tasks) that the manager sends to this node.
//! Traffic to other nodes is routed through one of two VXLAN tunnels: the plain one, or the encrypted one
//! that runs over WireGuard. A node's *overlay address* is its address on the plain tunnel. A node's *block*
//! is its part of a network's subnet, which holds its gateway and its standalone containers.
//!
//! IPv6 needs more than a second run of the same code:
//!
//! - **Proxy NDP.** The kernel needs one entry per proxied address. A userspace responder would need none, but tasks would
//!   lose connectivity whenever it was down.
//! - **Link-local address.** Each bridge gets `fe80::5348` without duplicate address detection. The kernel's own address
//!   would still be tentative when the first task starts.
//! - **Forwarding.** `net.ipv6.conf.all.forwarding=1` makes a host ignore router advertisements. The agent first sets
//!   `accept_ra=2` on the node's own interface and on those with an advertised route. It skips this if forwarding was
//!   already on, because the host's configuration then accounts for it. Like `ip_forward`, both stay set after a leave.
//!   `ingress` is dual-stack, so a published port is enough to enable forwarding on every node. The setting does not
//!   survive a reboot, because a host that boots with it may never accept an advertisement. An Engine with the nftables
//!   backend then fails to restore dual-stack bridges, and the agent recreates their networks once forwarding is on.
//! - **Encrypted tunnel.** The IPv6 address of `shlvxe` has the upper half of the overlay subnet on-link, while its IPv4
//!   address is a /32. Linux rejects an IPv6 gateway that is on-link on another device, even with `onlink`.
//! - **Hosts without IPv6.** The agent checks once at startup, because containers keep the addresses that they were created
//!   with. It never enables IPv6. The tasks of such a host are left out of IPv6 pools and `AAAA` responses.
//! - **Small MTUs.** A network with an MTU below 1280 has no IPv6 on that node. The kernel would remove the addresses, and
//!   the Engine would reject the container.
//! - **Host addresses.** Each node reports its IPv6 addresses, so that peers masquerade its connections as they do in IPv4.
//! - **Published ports.** `0.0.0.0` and `::` each cover one family, as in the Engine. A port without an address is reserved
//!   in both if its tasks have IPv6, and a conflict in either makes it unavailable. Connections to `::1` are rejected,
//!   because IPv6 has no `route_localnet`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use shoal_proto::net::overlay::{ENCRYPTED_PORT, ENCRYPTED_VNI};

use crate::network::model::addressing::{FamilyAddressing, IpFamily};
use crate::network::model::mtu::tunnel_mtu;
pub use crate::network::model::mtu::{MIN_IPV6_MTU, encrypted_mtu};
use crate::network::model::naming;
use crate::network::model::sysctls::{sysctls, sysctls6};
use crate::network::model::view::{self, Peer, View};
use crate::network::model::{
    Bridging, DesiredNetworkState, HostNetwork, MarkMatch, NdpProxy, NextHop, RoutingAction, RoutingRule,
    TunnelKind, TunnelRoute, TunnelState, VxlanConfig, VxlanDevice, required_port_mode,
};
use crate::network::nftables::ruleset;

/// Id of the kernel's `main` routing table.
const MAIN_TABLE: u32 = 254;
/// Id of the kernel's `local` routing table.
const LOCAL_TABLE: u32 = 255;
/// Maximum number of addresses per node block that get an NDP proxy entry. The kernel needs one entry for
/// each address.
const PROXIED_BLOCK_ADDRESSES_MAX: u64 = 64;

/// Returns the desired state of all kernel objects that Shoal manages on this node. It is empty until the
/// manager has given the node an overlay number, from which its tunnel addresses derive.
pub fn desired(view: &View, local: &HostNetwork) -> DesiredNetworkState {
    let overlay = view.overlay.subnet;
    let Some(this_node) = view.local_peer() else {
        return DesiredNetworkState::default();
    };
    let Some(overlay_address) = this_node.number.address_in(overlay) else {
        return DesiredNetworkState::default();
    };
    let port_mode = required_port_mode(local.bridging);
    let ports = local.bridges.values().flatten();
    let encrypted = encrypted_tunnel(view, this_node, local);
    let mut tunnel_kinds = vec![TunnelKind::Plain];
    tunnel_kinds.extend(encrypted.device.map(|_| TunnelKind::Encrypted));
    let ruleset = ruleset::build(view, FamilyAddressing::V4);
    let ruleset = ruleset
        .with_resolver(local.resolver)
        .with_proxy(view, local.proxy_uid)
        .with_encrypted_peers(view, local)
        .with_zones(local.conntrack_zones)
        .with_conntrack_timeout(local.conntrack_timeout);
    let mut desired = DesiredNetworkState {
        local: (),
        plain: plain_tunnel(view, this_node, overlay_address, local),
        encrypted,
        routes: routes(view, FamilyAddressing::V4, overlay_address, &tunnel_kinds),
        rules: rules(view, IpFamily::V4),
        proxies: BTreeSet::new(),
        link_local: BTreeSet::new(),
        sysctls: sysctls(local, &tunnel_kinds),
        ports: ports.map(|port| (port.clone(), port_mode)).collect(),
        rulesets: [(IpFamily::V4, ruleset)].into(),
    };
    if let Some((addressing, dual)) = view::dual_stack(view) {
        desired.add_ipv6(&dual, addressing, overlay_address, local);
    }
    desired
}

impl DesiredNetworkState {
    /// Adds the IPv6 state for `view`, which holds only the dual-stack networks. Skips tunnels with an MTU
    /// that is too small for IPv6.
    fn add_ipv6(
        &mut self,
        view: &View,
        addressing: FamilyAddressing,
        overlay_address: Ipv4Addr,
        local: &HostNetwork,
    ) {
        let fits_ipv6 = |tunnel: &TunnelState<VxlanDevice>| {
            tunnel.device.is_some_and(|device| device.mtu >= MIN_IPV6_MTU)
        };
        let mut tunnel_kinds = TunnelKind::ALL.to_vec();
        tunnel_kinds.retain(|kind| fits_ipv6(self.tunnel(*kind)));
        if !tunnel_kinds.contains(&TunnelKind::Plain) {
            return;
        }

        // Give each tunnel the IPv6 form of its addresses and neighbours.
        for tunnel_kind in &tunnel_kinds {
            let tunnel = self.tunnel_mut(*tunnel_kind);
            let to_ipv6 = |ip: &IpAddr| match ip {
                IpAddr::V4(ip) => addressing.address(*ip),
                IpAddr::V6(ip) => IpAddr::V6(*ip),
            };
            let length = match tunnel_kind {
                TunnelKind::Plain => view.overlay.subnet.prefix(),
                // Use the half of the overlay subnet that holds the encrypted addresses. IPv6 rejects a
                // gateway that is on-link on another device.
                TunnelKind::Encrypted => view.overlay.subnet.prefix() + 1,
            };
            let with_ipv6 = |interface: &IpNet| match interface {
                IpNet::V4(ipv4) => [*interface, addressing.with_prefix(ipv4.addr(), length)],
                IpNet::V6(_) => [*interface; 2],
            };
            tunnel.addresses = tunnel.addresses.iter().flat_map(with_ipv6).collect();
            let neighbours = tunnel.neighbours.iter();
            let neighbours: Vec<_> = neighbours.map(|(ip, mac)| (to_ipv6(ip), *mac)).collect();
            tunnel.neighbours.extend(neighbours);
        }

        self.routes
            .extend(routes(view, addressing, overlay_address, &tunnel_kinds));
        self.rules.extend(rules(view, addressing.family()));
        let in_view: BTreeSet<_> = view::local_networks(view)
            .map(|(id, _)| naming::bridge(id))
            .collect();
        let bridges = local.bridges.keys().filter(|bridge| in_view.contains(*bridge));
        self.link_local = bridges.cloned().collect();
        self.sysctls
            .extend(sysctls6(local, &tunnel_kinds, self.link_local.iter()));
        self.proxies = proxies(view, addressing, local);
        let ruleset = ruleset::build(view, addressing)
            .with_proxy(view, local.proxy_uid)
            .with_encrypted_peers(view, local)
            .with_zones(local.conntrack_zones)
            .with_conntrack_timeout(local.conntrack_timeout);
        self.rulesets.insert(addressing.family(), ruleset);
    }
}

/// Returns the NDP proxy entries for the node's bridges: virtual IPs, containers on other nodes, and local
/// containers on isolated ports.
fn proxies(view: &View, addressing: FamilyAddressing, local: &HostNetwork) -> BTreeSet<NdpProxy> {
    let proxied = view.endpoints.values().filter(|endpoint| {
        // A local task that its neighbours reach directly responds to solicitations itself.
        endpoint.node != view.node || local.bridging == Bridging::Plain
    });
    let tasks = proxied.flat_map(|endpoint| &endpoint.addresses);
    let virtual_ips = view.services.values().flat_map(|service| &service.addresses);
    let addresses = tasks
        .chain(virtual_ips)
        .map(|(network, address)| (*network, *address));
    let standalone = view.networks.iter().flat_map(|(id, network)| {
        let blocks = network.blocks.iter();
        let blocks = blocks.filter(|(node, _)| **node != view.node || local.bridging == Bridging::Plain);
        blocks.flat_map(|(node, block)| {
            // Skip this node's gateway, for which the kernel responds without a proxy entry.
            let first = u64::from(*node == view.node);
            let addresses =
                (first..block.size().min(PROXIED_BLOCK_ADDRESSES_MAX)).filter_map(|nth| block.nth(nth));
            addresses.map(|address| (*id, address))
        })
    });
    let proxies = addresses.chain(standalone).filter_map(|(network, address)| {
        let bridge = naming::bridge(network);
        let IpAddr::V6(address) = addressing.address(address) else {
            return None;
        };
        local
            .bridges
            .contains_key(&bridge)
            .then_some(NdpProxy { bridge, address })
    });
    proxies.collect()
}

/// Returns the shared VXLAN tunnel, with a static neighbour and FDB entry for each peer. If the two nodes encrypt their
/// traffic, the FDB entry leads into WireGuard, whether or not that is up.
fn plain_tunnel(
    view: &View,
    this_node: &Peer,
    overlay_address: Ipv4Addr,
    local: &HostNetwork,
) -> TunnelState<VxlanDevice> {
    let peers = || view::overlay_peers(view);
    let remote = |peer: &Peer| match view::encrypts_to(view, peer) {
        true => peer.number.wireguard_address_in(view.overlay.subnet),
        false => Some(peer.host),
    };
    let length = view.overlay.subnet.prefix();
    TunnelState {
        device: Some(VxlanDevice {
            tunnel: VxlanConfig {
                identifier: view.overlay.vni,
                port: view.overlay.port,
                local: if local.behind_nat {
                    Ipv4Addr::UNSPECIFIED
                } else {
                    this_node.host
                },
                address: this_node.number.mac(),
                lower_device: None,
            },
            mtu: tunnel_mtu(local.underlay_mtu),
        }),
        addresses: BTreeSet::from([IpNet::new_assert(overlay_address.into(), length)]),
        neighbours: peers()
            .map(|(_, peer, ip)| (ip.into(), peer.number.mac()))
            .collect(),
        forwarding: peers()
            .filter_map(|(_, peer, _)| Some((peer.number.mac(), remote(peer)?)))
            .collect(),
    }
}

/// Returns the encrypted tunnel. It has no device if the node has no encrypted network or WireGuard is not
/// up, and such traffic is then not sent at all.
fn encrypted_tunnel(view: &View, this_node: &Peer, local: &HostNetwork) -> TunnelState<VxlanDevice> {
    if !view::has_encrypted_network(view) {
        return TunnelState::default();
    }
    let address = this_node.number.wireguard_address_in(view.overlay.subnet);
    let (Some(address), Some(wireguard_index)) = (address, local.wireguard) else {
        return TunnelState::default();
    };
    let peers = || view::encrypted_peers(view);
    TunnelState {
        device: Some(VxlanDevice {
            tunnel: VxlanConfig {
                identifier: ENCRYPTED_VNI,
                port: ENCRYPTED_PORT,
                local: address,
                address: this_node.number.mac(),
                lower_device: Some(wireguard_index),
            },
            mtu: encrypted_mtu(tunnel_mtu(local.underlay_mtu)),
        }),
        addresses: BTreeSet::from([IpNet::new_assert(address.into(), 32)]),
        neighbours: peers()
            .map(|(_, peer, ip)| (ip.into(), peer.number.mac()))
            .collect(),
        forwarding: peers().map(|(_, peer, ip)| (peer.number.mac(), ip)).collect(),
    }
}

/// Returns the routes to remote tasks and blocks through their nodes, local routes for virtual IPs, and a
/// return-path table for each peer. Encrypted networks are routed only through the encrypted tunnel.
fn routes(
    view: &View,
    addressing: FamilyAddressing,
    overlay_address: Ipv4Addr,
    tunnel_kinds: &[TunnelKind],
) -> BTreeSet<TunnelRoute> {
    let address_of = |tunnel_kind, peer: &Peer| {
        let address = match tunnel_kind {
            TunnelKind::Plain => peer.number.address_in(view.overlay.subnet),
            TunnelKind::Encrypted => peer.number.wireguard_address_in(view.overlay.subnet),
        };
        address.map(|address| addressing.address(address))
    };
    // Returns `None` for this node, and if the tunnel of the network is unavailable.
    let route_via_node = |network, node, destination: IpNet| {
        let tunnel_kind = view::tunnel_for(view, network);
        let peer = view.peers.get(node)?;
        if *node == view.node || !tunnel_kinds.contains(&tunnel_kind) {
            return None;
        }
        let next_hop = NextHop::Via(address_of(tunnel_kind, peer)?);
        Some(TunnelRoute {
            tunnel_kind,
            table: MAIN_TABLE,
            destination,
            next_hop,
        })
    };
    let tasks = view.endpoints.values().flat_map(|endpoint| {
        let addresses = endpoint.addresses.iter();
        addresses.filter_map(move |(network, address)| {
            route_via_node(*network, &endpoint.node, addressing.host_prefix(*address))
        })
    });
    let blocks = view.networks.iter().flat_map(|(id, network)| {
        let blocks = network.blocks.iter();
        blocks.filter_map(move |(node, block)| route_via_node(*id, node, addressing.block(*block)))
    });
    // A connection to a virtual IP that no rule translates is delivered locally, where it is rejected.
    let services = view.services.values();
    let virtual_ips = services.flat_map(|service| service.addresses.values());
    let local_routes = virtual_ips.map(|virtual_ip| TunnelRoute {
        tunnel_kind: TunnelKind::Plain,
        table: LOCAL_TABLE,
        destination: addressing.host_prefix(*virtual_ip),
        next_hop: NextHop::Local {
            source: addressing.address(overlay_address),
        },
    });
    // One table per peer and tunnel, with a default route through that peer. `rules` selects the table.
    let return_routes = view::overlay_peers(view).flat_map(|(_, peer, _)| {
        let tunnel_kinds = tunnel_kinds.iter();
        tunnel_kinds.filter_map(move |tunnel_kind| {
            Some(TunnelRoute {
                tunnel_kind: *tunnel_kind,
                table: naming::routing_table(*tunnel_kind, peer.number),
                destination: addressing.family().default_prefix(),
                next_hop: NextHop::Via(address_of(*tunnel_kind, peer)?),
            })
        })
    });
    tasks
        .chain(blocks)
        .chain(local_routes)
        .chain(return_routes)
        .collect()
}

/// Returns the policy rules that send a task's replies back through the node where the connection entered,
/// over WireGuard for encrypted networks. Only marked packets traverse the rules for each bridge and node.
/// All others evaluate two rules. In order of preference:
///
/// ```text
/// UNMARKED        no mark             goto END
/// ENTER           from each bridge    goto PLAIN or ENCRYPTED
/// LEAVE                               goto END
/// PLAIN                               nop
/// PLAIN_NODE      each peer's mark    look up the peer's plain table
/// PLAIN_LEAVE                         goto END
/// ENCRYPTED                           nop
/// ENCRYPTED_NODE  each peer's mark    look up the peer's encrypted table
/// END                                 nop
/// ```
fn rules(view: &View, family: IpFamily) -> BTreeSet<RoutingRule> {
    let rule = |preference, action| RoutingRule {
        family,
        preference,
        input_device: None,
        mark: None,
        action,
    };
    let marked = |preference, (value, mask), action| RoutingRule {
        mark: Some(MarkMatch { value, mask }),
        ..rule(preference, action)
    };
    let to_end = RoutingAction::Goto(naming::RULE_END);
    // Packets from a bridge jump to the section of rules for the tunnel that its network uses.
    let enter = view::local_networks(view).map(|(id, _)| {
        let section = match view::tunnel_for(view, id) {
            TunnelKind::Plain => naming::RULE_PLAIN,
            TunnelKind::Encrypted => naming::RULE_ENCRYPTED,
        };
        RoutingRule {
            input_device: Some(naming::bridge(id)),
            ..rule(naming::RULE_ENTER, RoutingAction::Goto(section))
        }
    });
    let mut sections = vec![(TunnelKind::Plain, naming::RULE_PLAIN_NODE)];
    if view::has_encrypted_network(view) {
        sections.push((TunnelKind::Encrypted, naming::RULE_ENCRYPTED_NODE));
    }
    // In each section, a peer's connection mark selects the table that routes through that peer.
    let nodes = view::overlay_peers(view).flat_map(|(_, peer, _)| {
        sections.iter().map(move |&(kind, preference)| {
            let table = RoutingAction::Table(naming::routing_table(kind, peer.number));
            marked(preference, (naming::mark(peer.number), naming::MARK_MASK), table)
        })
    });
    let fixed = [
        marked(naming::RULE_UNMARKED, (0, u32::MAX), to_end),
        rule(naming::RULE_LEAVE, to_end),
        rule(naming::RULE_PLAIN, RoutingAction::Nop),
        rule(naming::RULE_PLAIN_LEAVE, to_end),
        rule(naming::RULE_ENCRYPTED, RoutingAction::Nop),
        rule(naming::RULE_END, RoutingAction::Nop),
    ];
    enter.chain(nodes).chain(fixed).collect()
}
