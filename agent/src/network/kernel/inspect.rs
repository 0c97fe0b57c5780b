//! Reads addresses, neighbours, routes and routing rules over netlink: the managed objects, and the host
//! state that they depend on.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::packet_route::neighbour::NeighbourMessage;
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::packet_route::rule::RuleMessage;
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use shoal_daemon::routes;

use super::links::{self, Links};
use super::linux::{LinuxKernel, is_unsupported};
use super::{KernelError, messages, sysctl};
use crate::network::dns::all_resolvers;
use crate::network::model::addressing::IpFamily;
use crate::network::model::conflicts::{AddressUse, ProtectedAddresses};
use crate::network::model::mtu::DEFAULT_UNDERLAY_MTU;
use crate::network::model::naming::DEVICE_PREFIX;
use crate::network::model::sysctls::{IPV6_FORWARDING, accept_ra};
use crate::network::model::{NdpProxy, ObservedNetworkState, TunnelKind};

/// The first 32 lines of `/proc/net/route`.
const ROUTE_TABLE_BYTES_MAX: u64 = 32 * 128;

/// The host's IP addresses.
#[derive(Debug, Default)]
pub(super) struct HostAddresses {
    /// Addresses of the tunnel devices.
    pub(super) tunnels: BTreeSet<(TunnelKind, IpNet)>,
    /// Indexes of the devices that have the link-local address for neighbour solicitations.
    pub(super) link_local: BTreeSet<u32>,
    /// The device index of every other address.
    pub(super) devices_by_address: BTreeMap<IpAddr, u32>,
    /// Every address with the index of its device. Two devices can hold the same address.
    pub(super) all: Vec<(u32, IpNet)>,
}

/// Returns the host's own addresses and its resolvers, along with the routers in `previous`. Only a full read finds
/// routers.
pub(super) fn protected_addresses(
    links: &Links,
    addresses: &HostAddresses,
    resolv_conf: &Path,
    previous: &ProtectedAddresses,
) -> ProtectedAddresses {
    let resolvers = all_resolvers(resolv_conf).into_iter();
    let mut protected: ProtectedAddresses = resolvers.map(|ip| (ip, AddressUse::Resolver)).collect();
    for (index, address) in &addresses.all {
        let device = links
            .names
            .get(index)
            .filter(|name| !name.starts_with(DEVICE_PREFIX));
        protected.extend(device.map(|name| (address.addr(), AddressUse::Device(name.clone()))));
    }
    let routers = previous.iter().filter(|(_, usage)| **usage == AddressUse::Router);
    protected.extend(routers.map(|(address, _)| (*address, AddressUse::Router)));
    protected
}

/// Returns the MTU of the device that has the node's address, or 0 if it is unknown.
///
/// Behind NAT there is no such device. The MTU of the default route's device is used then, capped to exclude
/// jumbo frames, which NAT gateways rarely pass.
pub(super) fn underlay_mtu(links: &Links, host_device: Option<u32>) -> u32 {
    let mtu = |index: u32| links.mtus.get(&index).copied();
    let default_route_mtu = || Some(mtu(default_route_device(links)?)?.min(DEFAULT_UNDERLAY_MTU));
    host_device
        .map_or_else(default_route_mtu, mtu)
        .unwrap_or_default()
}

/// Returns the names of the device that has the node's address and of the default route's device.
pub(super) fn uplinks(links: &Links, host_device: Option<u32>) -> BTreeSet<String> {
    let indexes = host_device.into_iter().chain(default_route_device(links));
    indexes
        .filter_map(|index| links.names.get(&index).cloned())
        .collect()
}

fn default_route_device(links: &Links) -> Option<u32> {
    // The table can be long. It is sorted by destination, so the default routes are near its start.
    let file = File::open("/proc/thread-self/net/route").ok()?;
    let table = std::io::read_to_string(file.take(ROUTE_TABLE_BYTES_MAX)).ok()?;
    let defaults = routes::entries(&table).filter(|route| route.mask.is_unspecified());
    let device = defaults.min_by_key(|route| route.metric)?.device;
    let (index, _) = links.names.iter().find(|(_, name)| *name == device)?;
    Some(*index)
}

impl LinuxKernel {
    pub(super) async fn links(&self) -> Result<Vec<LinkMessage>, KernelError> {
        let request = Message::GetLink(LinkMessage::default());
        Ok(links::in_replies(self.dump(request, "devices").await?))
    }

    pub(super) async fn addresses(&self) -> Result<HostAddresses, KernelError> {
        let devices = self.tunnel_indexes().clone();
        let mut found = HostAddresses::default();
        // Dumps both address families.
        let request = AddressMessage::default();
        for message in self.dump(Message::GetAddress(request), "addresses").await? {
            let Message::NewAddress(message) = message else {
                continue;
            };
            let Some((index, interface)) = messages::parse_address(&message) else {
                if messages::is_link_local(&message) {
                    found.link_local.insert(message.header.index);
                }
                continue;
            };
            found.all.push((index, interface));
            match messages::tunnel_at(&devices, index) {
                Some(tunnel_kind) => drop(found.tunnels.insert((tunnel_kind, interface))),
                None => drop(found.devices_by_address.insert(interface.addr(), index)),
            }
        }
        Ok(found)
    }

    /// Returns the devices that would stop accepting router advertisements once IPv6 forwarding is enabled.
    /// Only the underlay device and devices with a route from an advertisement are considered.
    ///
    /// Returns an empty set if forwarding is already on, because the host's configuration then already
    /// accounts for it.
    pub(super) async fn devices_needing_accept_ra(
        &self,
        underlay: Option<u32>,
        names: &BTreeMap<u32, String>,
    ) -> Result<BTreeSet<String>, KernelError> {
        if sysctl::value(IPV6_FORWARDING).as_deref() != Some("0") {
            return Ok(BTreeSet::new());
        }
        let mut request = RouteMessage::default();
        request.header.address_family = AddressFamily::Inet6;
        let routes = self.dump(Message::GetRoute(request), "routes").await?;
        let advertised = routes.iter().filter_map(|message| match message {
            Message::NewRoute(route) => messages::advertised_route_device(route),
            _ => None,
        });
        let names = advertised.chain(underlay).filter_map(|index| names.get(&index));
        let accepts_ra = |name: &&String| sysctl::value(&accept_ra(name)).as_deref() == Some("1");
        Ok(names.filter(accepts_ra).cloned().collect())
    }

    /// Reads the tunnels' neighbour and FDB entries, and the NDP proxy entries of the managed bridges.
    pub(super) async fn read_neighbours(
        &self,
        observed: &mut ObservedNetworkState,
    ) -> Result<(), KernelError> {
        let devices = self.tunnel_indexes().clone();
        for family in [AddressFamily::Inet, AddressFamily::Inet6, AddressFamily::Bridge] {
            let mut request = NeighbourMessage::default();
            request.header.family = family;
            for message in self.dump(Message::GetNeighbour(request), "neighbours").await? {
                let Message::NewNeighbour(message) = message else {
                    continue;
                };
                let Some((index, address, mac)) = messages::parse_neighbour(&message) else {
                    continue;
                };
                let Some(tunnel_kind) = messages::tunnel_at(&devices, index) else {
                    continue;
                };
                let tunnel = observed.tunnel_mut(tunnel_kind);
                match (message.header.family, address) {
                    (AddressFamily::Bridge, IpAddr::V4(host)) => drop(tunnel.forwarding.insert(mac, host)),
                    (AddressFamily::Bridge, IpAddr::V6(_)) => {}
                    _ => drop(tunnel.neighbours.insert(address, mac)),
                }
            }
        }
        let request = Message::GetNeighbour(messages::proxies());
        for message in self.dump(request, "proxies").await? {
            if let Message::NewNeighbour(message) = message
                && let Some((index, address)) = messages::parse_proxy(&message)
                && let Some(bridge) = self.bridge_at(index)
            {
                observed.proxies.insert(NdpProxy { bridge, address });
            }
        }
        Ok(())
    }

    /// Reads the managed routes and routing rules, and the routers of the host's own routes.
    pub(super) async fn read_routing(&self, observed: &mut ObservedNetworkState) -> Result<(), KernelError> {
        let devices = self.tunnel_indexes().clone();
        let wireguard = observed.local.wireguard;
        let is_managed = |index: u32| {
            messages::tunnel_at(&devices, index).is_some()
                || wireguard == Some(index)
                || self.bridge_at(index).is_some()
        };
        for family in IpFamily::ALL.map(messages::family) {
            let mut request = RouteMessage::default();
            request.header.address_family = family;
            for message in self.dump(Message::GetRoute(request), "routes").await? {
                if let Message::NewRoute(message) = message {
                    observed.routes.extend(messages::parse_route(&devices, &message));
                    let hops = messages::next_hops(&message).into_iter();
                    let routers = hops.filter(|(index, _)| !is_managed(*index));
                    let routers = routers.map(|(_, address)| (address, AddressUse::Router));
                    observed.local.protected.extend(routers);
                }
            }
            let mut request = RuleMessage::default();
            request.header.family = family;
            let replies = match self.dump(Message::GetRule(request), "rules").await {
                // A kernel without policy routing has no rules.
                Err(error) if is_unsupported(&error) => Vec::new(),
                replies => replies?,
            };
            for message in replies {
                if let Message::NewRule(message) = message {
                    observed.rules.extend(messages::parse_rule(&message));
                }
            }
        }
        Ok(())
    }
}
