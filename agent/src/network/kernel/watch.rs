//! Turns rtnetlink notifications about devices, addresses, neighbours, routes, rules and sysctls into kernel events.
//!
//! The watcher also sets the mode of each new port on a managed bridge. That must happen before the task
//! sends its first packet, so it cannot wait for the reconciler.
//!
//! Every packet between two local tasks must pass the ruleset, so a bridge port is isolated if
//! `bridge-nf-call-iptables` is 0, and in hairpin mode otherwise.
//!
//! With the setting at 0, the table `bridge shoal` also drops port-to-port traffic, which covers ports that appear
//! while no agent runs. That table matches addresses, because matching bridge names needs `nft_meta_bridge`, which some
//! kernels lack.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures::StreamExt as _;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinHandle;

use super::messages::TunnelIndexes;
use super::route_socket::{self, RouteHandle, send_request};
use super::{KernelError, KernelEvent, KernelObject, links, messages, sysctl};
use crate::network::model::required_port_mode;

const GROUPS: [MulticastGroup; 10] = [
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv6Rule,
    MulticastGroup::Ipv4Netconf,
    MulticastGroup::Ipv6Netconf,
];

/// `RTM_NEWNETCONF`, which `rtnetlink` does not parse.
const NEW_NETCONF: u16 = 80;
/// `NETCONFA_FORWARDING`.
const NETCONF_FORWARDING: u16 = 2;
/// `NETCONFA_RP_FILTER`.
const NETCONF_RP_FILTER: u16 = 3;

/// Spawns a task that sends events until the receiver is dropped.
pub(super) fn start(events: UnboundedSender<KernelEvent>) -> Result<JoinHandle<()>, KernelError> {
    let (connection, handle, mut notifications) = route_socket::open(&GROUPS)?;
    Ok(tokio::spawn(async move {
        let connection = tokio::spawn(connection);
        let mut watch = LinkWatcher {
            handle,
            bridges: BTreeSet::new(),
            devices: TunnelIndexes::new(),
        };
        watch.init().await;
        while let Some(Ok((message, _))) = notifications.next().await {
            for event in watch.handle_message(message).await {
                if events.send(event).is_err() {
                    connection.abort();
                    return;
                }
            }
        }
    }))
}

/// Converts notifications into events. Tracks the indexes of the managed devices, because notifications
/// identify a device by its index.
struct LinkWatcher {
    handle: RouteHandle,
    /// Indexes of the managed bridges.
    bridges: BTreeSet<u32>,
    devices: TunnelIndexes,
}

impl LinkWatcher {
    /// Finds the managed devices and sets the mode of the existing bridge ports.
    async fn init(&mut self) {
        let request = Message::GetLink(LinkMessage::default());
        let replies = send_request(&self.handle, request, NLM_F_DUMP, "devices").await;
        let existing = links::in_replies(replies.unwrap_or_default());
        for message in &existing {
            self.track_device(message);
        }
        for message in &existing {
            self.set_port(message).await;
        }
    }

    async fn handle_message(&mut self, message: NetlinkMessage<Message>) -> Vec<KernelEvent> {
        match message.payload {
            NetlinkPayload::InnerMessage(Message::NewLink(link)) => {
                // Port mode changes appear only in `AF_BRIDGE` messages, which lack the full settings.
                if link.header.interface_family == AddressFamily::Bridge {
                    let is_managed = self.is_managed_port(&link);
                    return is_managed.then(|| link_event(&link)).into_iter().collect();
                }
                self.track_device(&link);
                self.set_port(&link).await;
                vec![link_event(&link)]
            }
            NetlinkPayload::InnerMessage(Message::DelLink(link)) => {
                if link.header.interface_family == AddressFamily::Bridge {
                    return Vec::new();
                }
                self.bridges.remove(&link.header.index);
                self.devices.retain(|_, index| *index != link.header.index);
                vec![link_event(&link)]
            }
            NetlinkPayload::InnerMessage(Message::Other(other))
                if message.header.message_type == NEW_NETCONF && drops_traffic(other.payload()) =>
            {
                vec![KernelEvent::Sysctl]
            }
            NetlinkPayload::InnerMessage(other) => self.object_event(&other).into_iter().collect(),
            // The socket buffer overflowed.
            NetlinkPayload::Overrun(_) => vec![KernelEvent::Overrun],
            _ => Vec::new(),
        }
    }

    /// Converts a notification about a managed object into an event.
    fn object_event(&self, message: &Message) -> Option<KernelEvent> {
        let mut is_added = matches!(
            message,
            Message::NewRoute(_) | Message::NewRule(_) | Message::NewAddress(_) | Message::NewNeighbour(_)
        );
        let object = match message {
            Message::NewRoute(route) | Message::DelRoute(route) => {
                KernelObject::Route(messages::parse_route(&self.devices, route)?)
            }
            Message::NewRule(rule) | Message::DelRule(rule) => {
                KernelObject::Rule(messages::parse_rule(rule)?)
            }
            Message::NewAddress(address) | Message::DelAddress(address) => {
                let (index, interface) = messages::parse_address(address)?;
                let Some(tunnel_kind) = messages::tunnel_at(&self.devices, index) else {
                    // An address of the host or of a bridge may start or end a conflict.
                    return Some(KernelEvent::Links);
                };
                KernelObject::Address(tunnel_kind, interface)
            }
            Message::NewNeighbour(neighbour) | Message::DelNeighbour(neighbour) => {
                let kind = messages::tunnel_at(&self.devices, neighbour.header.ifindex)?;
                let mac = messages::parse_neighbour(neighbour).map(|(_, _, mac)| mac);
                match (neighbour.header.family, messages::neighbour_address(neighbour)?) {
                    (AddressFamily::Bridge, IpAddr::V4(host)) => KernelObject::Forwarding(kind, mac?, host),
                    (AddressFamily::Bridge, IpAddr::V6(_)) => return None,
                    (_, address) => {
                        // A neighbour that stops being permanent is reported as an update, but counts as
                        // removed.
                        is_added &= mac.is_some();
                        KernelObject::Neighbour(kind, address, mac.filter(|_| is_added))
                    }
                }
            }
            _ => return None,
        };
        let event = if is_added {
            KernelEvent::Added
        } else {
            KernelEvent::Removed
        };
        Some(event(object))
    }

    fn track_device(&mut self, link: &LinkMessage) {
        if links::is_managed_bridge(link) {
            self.bridges.insert(link.header.index);
        }
        if let Some(tunnel_kind) = links::tunnel_kind(link) {
            self.devices.insert(tunnel_kind, link.header.index);
        }
    }

    fn is_managed_port(&self, link: &LinkMessage) -> bool {
        links::controller(link).is_some_and(|index| self.bridges.contains(&index))
    }

    /// Corrects the mode of a link if it is a port of a managed bridge.
    async fn set_port(&self, link: &LinkMessage) {
        if self.is_managed_port(link)
            && let Ok(required) = sysctl::bridging().map(required_port_mode)
            && links::parse_port_mode(link) != required
        {
            let request = Message::NewLink(links::set_port(link.header.index, required));
            // Errors are ignored. The port may be gone already, and the reconciler handles any other failure.
            send_request(&self.handle, request, NLM_F_ACK, "port").await.ok();
        }
    }
}

/// Returns whether a netconf message's only setting turns forwarding off or makes the reverse path filter strict. That of
/// a new device lists all settings.
fn drops_traffic(payload: &[u8]) -> bool {
    // The family and the device's index take 12 bytes. An attribute has a length, a type and a value.
    let Some(&[_, _, first, second, a, b, c, d]) = payload.get(12..) else {
        return false;
    };
    let setting = (
        u16::from_ne_bytes([first, second]),
        i32::from_ne_bytes([a, b, c, d]),
    );
    matches!(setting, (NETCONF_FORWARDING, 0) | (NETCONF_RP_FILTER, 1))
}

/// Classifies a device by its name, because `AF_BRIDGE` messages lack the device kind.
fn link_event(link: &LinkMessage) -> KernelEvent {
    match links::name(link) {
        Some(name) if name.starts_with("veth") => KernelEvent::ContainerLink,
        _ => KernelEvent::Links,
    }
}
