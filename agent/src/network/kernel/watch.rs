//! Turns rtnetlink notifications about devices, addresses, neighbours, routes and rules into kernel events.
//!
//! The watcher also sets the mode of each new port on a managed bridge. That must happen before the task
//! sends its first packet, so it cannot wait for the reconciler.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures::StreamExt as _;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::{Handle, MulticastGroup};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinHandle;

use super::messages::TunnelIndexes;
use super::{KernelError, KernelEvent, KernelObject, links, messages, sysctl};
use crate::network::model::{PortMode, TunnelKind, required_port_mode};

const GROUPS: [MulticastGroup; 8] = [
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv6Rule,
];

/// Spawns a task that sends events until the receiver is dropped.
pub(super) fn start(events: UnboundedSender<KernelEvent>) -> Result<JoinHandle<()>, KernelError> {
    let (connection, handle, mut notifications) =
        rtnetlink::new_multicast_connection(&GROUPS).map_err(KernelError::Open)?;
    Ok(tokio::spawn(async move {
        let connection = tokio::spawn(connection);
        let mut watch = LinkWatcher {
            handle,
            bridges: BTreeSet::new(),
            devices: TunnelIndexes::new(),
        };
        watch.init().await;
        while let Some((message, _)) = notifications.next().await {
            for event in watch.handle_message(message).await {
                if events.send(event).is_err() {
                    connection.abort();
                    return;
                }
            }
        }
    }))
}

struct LinkWatcher {
    handle: Handle,
    /// Indexes of the managed bridges.
    bridges: BTreeSet<u32>,
    devices: TunnelIndexes,
}

impl LinkWatcher {
    /// Finds the managed devices and sets the mode of the existing bridge ports.
    async fn init(&mut self) {
        let all = self
            .send_request(Message::GetLink(LinkMessage::default()), NLM_F_DUMP)
            .await;
        for message in &all {
            self.track_device(message);
        }
        for message in &all {
            self.set_port(message).await;
        }
    }

    async fn handle_message(&mut self, message: NetlinkMessage<Message>) -> Vec<KernelEvent> {
        match message.payload {
            NetlinkPayload::InnerMessage(Message::NewLink(link)) => {
                // Port mode changes appear only in `AF_BRIDGE` messages, which lack the full settings.
                if link.header.interface_family == AddressFamily::Bridge {
                    let is_managed = self.is_managed_port(&link);
                    return is_managed.then_some(KernelEvent::Links).into_iter().collect();
                }
                self.track_device(&link);
                self.set_port(&link).await;
                vec![KernelEvent::Links]
            }
            NetlinkPayload::InnerMessage(Message::DelLink(link)) => {
                if link.header.interface_family == AddressFamily::Bridge {
                    return Vec::new();
                }
                self.bridges.remove(&link.header.index);
                self.devices.retain(|_, index| *index != link.header.index);
                vec![KernelEvent::Links]
            }
            NetlinkPayload::InnerMessage(other) => self.object_event(&other).into_iter().collect(),
            // The socket buffer overflowed.
            NetlinkPayload::Overrun(_) => vec![KernelEvent::Overrun],
            _ => Vec::new(),
        }
    }

    /// Converts a notification about a managed object into an event.
    fn object_event(&self, message: &Message) -> Option<KernelEvent> {
        Some(match message {
            Message::NewRoute(route) => {
                KernelEvent::Added(KernelObject::Route(messages::parse_route(&self.devices, route)?))
            }
            Message::DelRoute(route) => {
                KernelEvent::Removed(KernelObject::Route(messages::parse_route(&self.devices, route)?))
            }
            Message::NewRule(rule) => KernelEvent::Added(KernelObject::Rule(messages::parse_rule(rule)?)),
            Message::DelRule(rule) => KernelEvent::Removed(KernelObject::Rule(messages::parse_rule(rule)?)),
            Message::NewAddress(address) => {
                let (index, interface) = messages::parse_address(address)?;
                KernelEvent::Added(KernelObject::Address(self.tunnel_kind(index)?, interface))
            }
            Message::DelAddress(address) => {
                let (index, interface) = messages::parse_address(address)?;
                KernelEvent::Removed(KernelObject::Address(self.tunnel_kind(index)?, interface))
            }
            Message::NewNeighbour(neighbour) | Message::DelNeighbour(neighbour) => {
                let tunnel_kind = self.tunnel_kind(neighbour.header.ifindex)?;
                let added = matches!(message, Message::NewNeighbour(_));
                let bridge = neighbour.header.family == AddressFamily::Bridge;
                match (messages::parse_neighbour(neighbour), bridge) {
                    (Some((_, address, link)), false) if added => {
                        KernelEvent::Added(KernelObject::Neighbour(tunnel_kind, address, Some(link)))
                    }
                    // A neighbour that stops being permanent is reported as an update, but counts as removed.
                    (_, false) => KernelEvent::Removed(KernelObject::Neighbour(
                        tunnel_kind,
                        messages::neighbour_address(neighbour)?,
                        None,
                    )),
                    (found, _) => {
                        let (_, IpAddr::V4(host), link) = found? else {
                            return None;
                        };
                        let entry = KernelObject::Forwarding(tunnel_kind, link, host);
                        if added {
                            KernelEvent::Added(entry)
                        } else {
                            KernelEvent::Removed(entry)
                        }
                    }
                }
            }
            _ => return None,
        })
    }

    fn tunnel_kind(&self, index: u32) -> Option<TunnelKind> {
        messages::tunnel_at(&self.devices, index)
    }

    fn track_device(&mut self, link: &LinkMessage) {
        if links::is_managed_bridge(link) {
            self.bridges.insert(link.header.index);
        }
        let mut lanes = TunnelKind::ALL.into_iter();
        if let Some(tunnel_kind) = lanes.find(|tunnel_kind| links::name(link) == Some(tunnel_kind.device())) {
            self.devices.insert(tunnel_kind, link.header.index);
        }
    }

    fn is_managed_port(&self, link: &LinkMessage) -> bool {
        links::controller(link).is_some_and(|index| self.bridges.contains(&index))
    }

    /// Corrects the mode of a link if it is a port of a managed bridge.
    async fn set_port(&self, link: &LinkMessage) {
        let bridging = if self.is_managed_port(link) {
            sysctl::bridging().ok()
        } else {
            None
        };
        let Some(required) = bridging.map(required_port_mode) else {
            return;
        };
        if links::parse_port_mode(link) != required {
            self.set(link.header.index, required).await;
        }
    }

    async fn set(&self, index: u32, mode: PortMode) {
        // Errors are ignored. The port may be gone already, and the reconciler handles any other failure.
        self.send_request(Message::NewLink(links::set_port(index, mode)), NLM_F_ACK)
            .await;
    }

    async fn send_request(&self, message: Message, flags: u16) -> Vec<LinkMessage> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        let mut found = Vec::new();
        let Ok(mut responses) = self.handle.clone().request(request) else {
            return found;
        };
        while let Some(response) = responses.next().await {
            if let NetlinkPayload::InnerMessage(Message::NewLink(link)) = response.payload {
                found.push(link);
            }
        }
        found
    }
}
