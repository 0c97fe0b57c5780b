//! Builds and parses rtnetlink link messages for tunnels, managed bridges and bridge ports. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use rtnetlink::packet_route::RouteNetlinkMessage as Message;
use rtnetlink::packet_route::link::{
    InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoPortKind, InfoVxlan, LinkAttribute, LinkFlags,
    LinkInfo, LinkMessage,
};

use crate::network::model::naming::{DEVICE_PREFIX, WIREGUARD_DEVICE};
use crate::network::model::{ObservedDevice, PortMode, TunnelKind, VxlanConfig, VxlanDevice};

/// Builds the message that creates a VXLAN device.
pub(super) fn tunnel(tunnel_kind: TunnelKind, device: &VxlanDevice) -> LinkMessage {
    let tunnel = device.tunnel;
    let mut info = vec![
        InfoVxlan::Id(tunnel.identifier),
        InfoVxlan::Local(tunnel.local),
        InfoVxlan::Port(tunnel.port),
        InfoVxlan::Learning(false),
    ];
    info.extend(tunnel.lower_device.map(InfoVxlan::Link));
    let mut message = LinkMessage::default();
    message.attributes = vec![
        LinkAttribute::IfName(tunnel_kind.device().to_owned()),
        LinkAttribute::Mtu(device.mtu),
        LinkAttribute::Address(tunnel.address.to_vec()),
        LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Vxlan),
            LinkInfo::Data(InfoData::Vxlan(info)),
        ]),
    ];
    message
}

/// Builds a message that refers to a device by name.
pub(super) fn named(name: &str) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::IfName(name.to_owned()));
    message
}

/// Builds the message that brings a device up.
pub(super) fn set_up(index: u32) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.header.flags = LinkFlags::Up;
    message.header.change_mask = LinkFlags::Up;
    message
}

/// Builds the message that takes a device down.
pub(super) fn set_down(index: u32) -> LinkMessage {
    let mut message = set_up(index);
    message.header.flags = LinkFlags::empty();
    message
}

/// Builds the message that sets a device's MTU.
pub(super) fn set_mtu(index: u32, mtu: u32) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.attributes.push(LinkAttribute::Mtu(mtu));
    message
}

/// Builds the message that sets the mode of a bridge port.
pub(super) fn set_port(index: u32, mode: PortMode) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    let settings = vec![
        InfoBridgePort::Isolated(mode == PortMode::Isolated),
        InfoBridgePort::HairpinMode(mode == PortMode::Hairpin),
    ];
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::PortKind(InfoPortKind::Bridge),
        LinkInfo::PortData(InfoPortData::BridgePort(settings)),
    ]));
    message
}

/// Returns the links in the replies to a `GetLink` request.
pub(super) fn in_replies(replies: Vec<Message>) -> Vec<LinkMessage> {
    let links = replies.into_iter().filter_map(|reply| match reply {
        Message::NewLink(link) => Some(link),
        _ => None,
    });
    links.collect()
}

/// Summary of the node's network devices.
#[derive(Debug, Default)]
pub(super) struct Links {
    /// Index and state of each tunnel device.
    pub(super) devices: BTreeMap<TunnelKind, (u32, ObservedDevice)>,
    /// Index of the WireGuard device, if it is up.
    pub(super) wireguard: Option<u32>,
    /// Managed bridges and their ports.
    pub(super) bridges: BTreeMap<String, BTreeSet<String>>,
    /// The managed bridges that are administratively down.
    pub(super) down_bridges: BTreeSet<String>,
    /// Indexes of the managed bridges.
    pub(super) indexes: BTreeMap<String, u32>,
    /// Names of all devices, by index.
    pub(super) names: BTreeMap<u32, String>,
    /// Modes of the managed bridges' ports.
    pub(super) ports: BTreeMap<String, PortMode>,
    /// MTUs of all devices, by index.
    pub(super) mtus: BTreeMap<u32, u32>,
}

impl Links {
    /// Parses a full link dump.
    pub(super) fn parse(messages: &[LinkMessage]) -> Self {
        let mut links = Self::default();
        for message in messages {
            let Some(name) = name(message) else {
                continue;
            };
            let index = message.header.index;
            links.mtus.insert(index, mtu(message));
            links.names.insert(index, name.to_owned());
            if let Some(kind) = tunnel_kind(message) {
                links.devices.insert(kind, (index, device(message)));
            } else if name == WIREGUARD_DEVICE && message.header.flags.contains(LinkFlags::Up) {
                links.wireguard = Some(index);
            } else if is_managed_bridge(message) {
                links.indexes.insert(name.to_owned(), index);
                links.bridges.insert(name.to_owned(), BTreeSet::new());
                let is_down = !message.header.flags.contains(LinkFlags::Up);
                links.down_bridges.extend(is_down.then(|| name.to_owned()));
            }
        }
        // With all bridges known, a second pass finds their ports.
        for message in messages {
            let bridge = controller(message).and_then(|index| links.names.get(&index));
            let ports = bridge.and_then(|bridge| links.bridges.get_mut(bridge));
            let (Some(ports), Some(name)) = (ports, name(message)) else {
                continue;
            };
            ports.insert(name.to_owned());
            links.ports.insert(name.to_owned(), parse_port_mode(message));
        }
        links
    }
}

pub(super) fn tunnel_kind(message: &LinkMessage) -> Option<TunnelKind> {
    let mut kinds = TunnelKind::ALL.into_iter();
    kinds.find(|kind| name(message) == Some(kind.device()))
}

/// Returns whether the link is a bridge with Shoal's name prefix.
pub(super) fn is_managed_bridge(message: &LinkMessage) -> bool {
    let has_prefix = name(message).is_some_and(|name| name.starts_with(DEVICE_PREFIX));
    has_prefix && kind(message) == Some(&InfoKind::Bridge)
}

pub(super) fn name(message: &LinkMessage) -> Option<&str> {
    message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.as_str()),
        _ => None,
    })
}

/// Returns the link's MTU, or 0 if the message has none.
pub(super) fn mtu(message: &LinkMessage) -> u32 {
    let mtu = message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(*mtu),
        _ => None,
    });
    mtu.unwrap_or_default()
}

/// Returns the index of the bridge that the link is a port of.
pub(super) fn controller(message: &LinkMessage) -> Option<u32> {
    message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Controller(index) => Some(*index),
        _ => None,
    })
}

fn infos(message: &LinkMessage) -> impl Iterator<Item = &LinkInfo> {
    let infos = message.attributes.iter().filter_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    });
    infos.flatten()
}

pub(super) fn kind(message: &LinkMessage) -> Option<&InfoKind> {
    infos(message).find_map(|info| match info {
        LinkInfo::Kind(kind) => Some(kind),
        _ => None,
    })
}

/// Parses the mode of a bridge port.
pub(super) fn parse_port_mode(message: &LinkMessage) -> PortMode {
    let has = |setting: &InfoBridgePort| {
        infos(message).any(|info| match info {
            LinkInfo::PortData(InfoPortData::BridgePort(settings)) => settings.contains(setting),
            _ => false,
        })
    };
    let hairpin = has(&InfoBridgePort::HairpinMode(true));
    match (has(&InfoBridgePort::Isolated(true)), hairpin) {
        (true, false) => PortMode::Isolated,
        (false, true) => PortMode::Hairpin,
        _ => PortMode::Other,
    }
}

fn device(message: &LinkMessage) -> ObservedDevice {
    ObservedDevice {
        tunnel: parse_tunnel(message),
        mtu: mtu(message),
        up: message.header.flags.contains(LinkFlags::Up),
    }
}

fn parse_tunnel(message: &LinkMessage) -> Option<VxlanConfig> {
    let address = message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Address(bytes) => bytes.as_slice().try_into().ok(),
        _ => None,
    });
    let settings = infos(message).find_map(|info| match info {
        LinkInfo::Data(InfoData::Vxlan(settings)) => Some(settings),
        _ => None,
    })?;
    let (mut identifier, mut local, mut port, mut lower_device) = (None, None, None, None);
    for setting in settings {
        match setting {
            InfoVxlan::Id(number) => identifier = Some(*number),
            InfoVxlan::Local(address) => local = Some(*address),
            InfoVxlan::Port(number) => port = Some(*number),
            InfoVxlan::Link(index) => lower_device = Some(*index).filter(|index| *index != 0),
            // A device with MAC learning trusts any sender, so it is not a valid tunnel.
            InfoVxlan::Learning(true) => return None,
            _ => {}
        }
    }
    Some(VxlanConfig {
        identifier: identifier?,
        port: port?,
        // The kernel omits an unspecified address.
        local: local.unwrap_or(Ipv4Addr::UNSPECIFIED),
        address: address?,
        lower_device,
    })
}
