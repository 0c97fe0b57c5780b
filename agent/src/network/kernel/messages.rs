//! Builds and parses rtnetlink messages for addresses, neighbours, routes and routing rules. No I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteNextHopAttribute, RouteProtocol, RouteScope,
    RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::{self, ROUTE_PROTOCOL};
use crate::network::model::{Mac, MarkMatch, NextHop, RoutingAction, RoutingRule, TunnelKind, TunnelRoute};

/// Indexes of the tunnel devices that exist.
pub(super) type TunnelIndexes = BTreeMap<TunnelKind, u32>;

/// Returns the tunnel with this device index.
pub(super) fn tunnel_at(devices: &TunnelIndexes, index: u32) -> Option<TunnelKind> {
    let mut devices = devices.iter();
    devices.find_map(|(tunnel_kind, device)| (*device == index).then_some(*tunnel_kind))
}

/// Converts an IP family to its netlink value.
pub(super) const fn family(ip_family: IpFamily) -> AddressFamily {
    match ip_family {
        IpFamily::V4 => AddressFamily::Inet,
        IpFamily::V6 => AddressFamily::Inet6,
    }
}

fn parse_family(address_family: AddressFamily) -> Option<IpFamily> {
    IpFamily::ALL
        .into_iter()
        .find(|family| self::family(*family) == address_family)
}

/// Builds an address message for a device.
pub(super) fn address(device: u32, interface: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(IpFamily::from_address(interface.addr()));
    if interface.addr().is_ipv6() {
        // Cluster addresses are unique, so skip duplicate address detection and make the address usable
        // immediately.
        message.header.flags = AddressHeaderFlags::NoDad;
    }
    message.header.prefix_len = interface.prefix_len();
    message.header.index = device;
    let address = interface.addr();
    message.attributes = vec![
        AddressAttribute::Local(address),
        AddressAttribute::Address(address),
    ];
    message
}

/// Returns the link-local address from which the node sends neighbour solicitations on a bridge.
pub(super) fn link_local() -> IpNet {
    IpNet::new_assert(naming::BRIDGE_LINK_LOCAL.into(), 64)
}

/// Returns whether the message describes that link-local address and it is no longer tentative.
pub(super) fn is_link_local(message: &AddressMessage) -> bool {
    let tentative = message.header.flags.contains(AddressHeaderFlags::Tentative);
    let address = AddressAttribute::Address(naming::BRIDGE_LINK_LOCAL.into());
    !tentative && message.attributes.contains(&address)
}

/// Parses the device index and the address. Returns `None` for IPv6 link-local addresses.
pub(super) fn parse_address(message: &AddressMessage) -> Option<(u32, IpNet)> {
    let find_address = |local| {
        message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::Local(address) if local => Some(*address),
            AddressAttribute::Address(address) if !local => Some(*address),
            _ => None,
        })
    };
    // For IPv6, the kernel sends `IFA_LOCAL` only if it differs from `IFA_ADDRESS`.
    let address = find_address(true).or_else(|| find_address(false))?;
    if matches!(address, IpAddr::V6(address) if address.is_unicast_link_local()) {
        return None;
    }
    let interface = IpNet::new(address, message.header.prefix_len).ok()?;
    Some((message.header.index, interface))
}

/// Builds a message for a permanent neighbour. A deletion needs no MAC address.
pub(super) fn neighbour(device: u32, address: IpAddr, mac: Option<Mac>) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(IpFamily::from_address(address));
    message.header.ifindex = device;
    message.header.state = NeighbourState::Permanent;
    let address = NeighbourAttribute::Destination(address.into());
    message.attributes.push(address);
    let mac = mac.map(|mac| NeighbourAttribute::LinkLayerAddress(mac.to_vec()));
    message.attributes.extend(mac);
    message
}

/// Builds a message for an NDP proxy entry on a bridge.
pub(super) fn proxy(bridge: u32, address: Ipv6Addr) -> NeighbourMessage {
    let mut message = neighbour(bridge, address.into(), None);
    message.header.flags = NeighbourFlags::Proxy;
    message
}

/// Builds the dump request for all NDP proxy entries.
pub(super) fn proxies() -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Inet6;
    message.header.flags = NeighbourFlags::Proxy;
    message
}

/// Parses the device index and address of an NDP proxy entry.
pub(super) fn parse_proxy(message: &NeighbourMessage) -> Option<(u32, Ipv6Addr)> {
    let proxy = message.header.flags.contains(NeighbourFlags::Proxy);
    match neighbour_address(message)? {
        IpAddr::V6(address) if proxy => Some((message.header.ifindex, address)),
        _ => None,
    }
}

/// Builds a message for a VXLAN forwarding database (FDB) entry.
pub(super) fn fdb_entry(device: u32, mac: Mac, host: Ipv4Addr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = device;
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Own;
    message.attributes = vec![
        NeighbourAttribute::LinkLayerAddress(mac.to_vec()),
        NeighbourAttribute::Destination(NeighbourAddress::Inet(host)),
    ];
    message
}

/// Parses the device index, IP address and MAC address of a permanent neighbour or of any FDB entry.
pub(super) fn parse_neighbour(message: &NeighbourMessage) -> Option<(u32, IpAddr, Mac)> {
    let learnt = message.header.state != NeighbourState::Permanent;
    if message.header.family != AddressFamily::Bridge && learnt {
        return None;
    }
    let mac = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => bytes.as_slice().try_into().ok(),
        _ => None,
    });
    Some((message.header.ifindex, neighbour_address(message)?, mac?))
}

/// Returns the address of a neighbour, or the remote host of an FDB entry.
pub(super) fn neighbour_address(message: &NeighbourMessage) -> Option<IpAddr> {
    message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => Some((*address).into()),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => Some((*address).into()),
        _ => None,
    })
}

/// Builds a message for a route through a device.
pub(super) fn route(device: u32, route: TunnelRoute) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(IpFamily::from_address(route.destination.addr()));
    message.header.destination_prefix_length = route.destination.prefix_len();
    message.header.protocol = RouteProtocol::from(ROUTE_PROTOCOL);
    // Table ids above 255 fit only in the attribute.
    message.header.table = u8::try_from(route.table).unwrap_or_default();
    let inet = |address| match address {
        IpAddr::V4(address) => RouteAddress::Inet(address),
        IpAddr::V6(address) => RouteAddress::Inet6(address),
    };
    message.attributes = vec![
        RouteAttribute::Table(route.table),
        RouteAttribute::Destination(inet(route.destination.addr())),
        RouteAttribute::Oif(device),
    ];
    match route.next_hop {
        NextHop::Via(gateway) => {
            message.header.kind = RouteType::Unicast;
            message.header.scope = RouteScope::Universe;
            if route.tunnel_kind == TunnelKind::Encrypted {
                // The gateway's subnet is on the WireGuard device, not on this one.
                message.header.flags = RouteFlags::OnLink;
            }
            message.attributes.push(RouteAttribute::Gateway(inet(gateway)));
        }
        NextHop::Local { source } => {
            message.header.kind = RouteType::Local;
            message.header.scope = RouteScope::Host;
            message.attributes.push(RouteAttribute::PrefSource(inet(source)));
        }
    }
    message
}

/// Parses a managed route through one of these devices. Returns `None` for any other route.
pub(super) fn parse_route(devices: &TunnelIndexes, message: &RouteMessage) -> Option<TunnelRoute> {
    if u8::from(message.header.protocol) != ROUTE_PROTOCOL {
        return None;
    }
    let mut table = u32::from(message.header.table);
    let family = parse_family(message.header.address_family)?;
    let unspecified = family.default_prefix().addr();
    let mut destination = unspecified;
    let (mut gateway, mut source, mut tunnel_kind) = (None, None, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Destination(address) => destination = route_address(address)?,
            RouteAttribute::Gateway(address) => gateway = route_address(address),
            RouteAttribute::Oif(index) => tunnel_kind = tunnel_at(devices, *index),
            RouteAttribute::PrefSource(address) => source = route_address(address),
            _ => {}
        }
    }
    let next_hop = match message.header.kind {
        // When the source address is deleted, the kernel clears it from the route but keeps the route.
        RouteType::Local => NextHop::Local {
            source: source.unwrap_or(unspecified),
        },
        _ => NextHop::Via(gateway?),
    };
    Some(TunnelRoute {
        tunnel_kind: tunnel_kind?,
        table,
        destination: IpNet::new(destination, message.header.destination_prefix_length).ok()?,
        next_hop,
    })
}

/// Returns the device index and the address of each next hop of a route.
pub(super) fn next_hops(message: &RouteMessage) -> Vec<(u32, IpAddr)> {
    let gateway = message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => route_address(address),
        _ => None,
    });
    let path_gateway = |attribute: &RouteNextHopAttribute| match attribute {
        RouteNextHopAttribute::Gateway(address) => route_address(address),
        _ => None,
    };
    let mut hops = Vec::new();
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => hops.extend(gateway.map(|ip| (*index, ip))),
            RouteAttribute::MultiPath(paths) => hops.extend(paths.iter().filter_map(|path| {
                Some((
                    path.interface_index,
                    path.attributes.iter().find_map(path_gateway)?,
                ))
            })),
            _ => {}
        }
    }
    hops
}

fn route_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    }
}

/// Returns the device index of a route that was learned from a router advertisement.
pub(super) fn advertised_route_device(message: &RouteMessage) -> Option<u32> {
    let oif = |attribute: &RouteAttribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    };
    let is_advertised = message.header.protocol == RouteProtocol::Ra;
    is_advertised
        .then(|| message.attributes.iter().find_map(oif))
        .flatten()
}

/// Builds a message for a policy routing rule.
pub(super) fn rule(rule: &RoutingRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family(rule.family);
    message.attributes = vec![
        RuleAttribute::Priority(rule.preference),
        RuleAttribute::Protocol(RouteProtocol::from(ROUTE_PROTOCOL)),
    ];
    if let Some(mark) = rule.mark {
        let mark = [
            RuleAttribute::FwMark(mark.value),
            RuleAttribute::FwMask(mark.mask),
        ];
        message.attributes.extend(mark);
    }
    let input_device = rule.input_device.clone().map(RuleAttribute::IifName);
    message.attributes.extend(input_device);
    match rule.action {
        RoutingAction::Table(table) => {
            message.header.action = RuleAction::ToTable;
            message.attributes.push(RuleAttribute::Table(table));
        }
        RoutingAction::Goto(preference) => {
            message.header.action = RuleAction::Goto;
            message.attributes.push(RuleAttribute::Goto(preference));
        }
        RoutingAction::Nop => message.header.action = RuleAction::Nop,
    }
    message
}

/// Parses a managed routing rule. Returns `None` for any other rule.
pub(super) fn parse_rule(message: &RuleMessage) -> Option<RoutingRule> {
    let (mut preference, mut input_name, mut protocol) = (0, None, 0);
    let (mut mark, mut mask, mut table, mut goto_target) = (0, None, 0, 0);
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(number) => preference = *number,
            RuleAttribute::Protocol(number) => protocol = u8::from(*number),
            RuleAttribute::IifName(name) => input_name = Some(name.clone()),
            RuleAttribute::FwMark(bits) => mark = *bits,
            RuleAttribute::FwMask(bits) => mask = Some(*bits),
            RuleAttribute::Table(number) => table = *number,
            RuleAttribute::Goto(number) => goto_target = *number,
            _ => {}
        }
    }
    if protocol != ROUTE_PROTOCOL {
        return None;
    }
    let action = match message.header.action {
        RuleAction::ToTable => RoutingAction::Table(table),
        RuleAction::Goto => RoutingAction::Goto(goto_target),
        _ => RoutingAction::Nop,
    };
    Some(RoutingRule {
        family: parse_family(message.header.family)?,
        preference,
        input_device: input_name,
        mark: mask.map(|mask| MarkMatch { value: mark, mask }),
        action,
    })
}

#[cfg(test)]
mod tests;
