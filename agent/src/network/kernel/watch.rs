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

use super::messages::Devices;
use super::{KernelError, Sight, Thing, links, messages, sysctl};
use crate::network::model::{Lane, Port, right_port};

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
pub(super) fn start(sights: UnboundedSender<Sight>) -> Result<JoinHandle<()>, KernelError> {
    let (connection, handle, mut told) =
        rtnetlink::new_multicast_connection(&GROUPS).map_err(KernelError::Open)?;
    Ok(tokio::spawn(async move {
        let connection = tokio::spawn(connection);
        let mut watch = Watch {
            handle,
            bridges: BTreeSet::new(),
            devices: Devices::new(),
        };
        watch.begin().await;
        while let Some((message, _)) = told.next().await {
            for sight in watch.take(message).await {
                if sights.send(sight).is_err() {
                    connection.abort();
                    return;
                }
            }
        }
    }))
}

struct Watch {
    handle: Handle,
    /// Indexes of the managed bridges.
    bridges: BTreeSet<u32>,
    devices: Devices,
}

impl Watch {
    /// Finds the managed devices and sets the mode of the existing bridge ports.
    async fn begin(&mut self) {
        let all = self
            .ask(Message::GetLink(LinkMessage::default()), NLM_F_DUMP)
            .await;
        for message in &all {
            self.learn(message);
        }
        for message in &all {
            self.set_port(message).await;
        }
    }

    async fn take(&mut self, message: NetlinkMessage<Message>) -> Vec<Sight> {
        match message.payload {
            NetlinkPayload::InnerMessage(Message::NewLink(link)) => {
                // Port mode changes appear only in `AF_BRIDGE` messages, which lack the full settings.
                if link.header.interface_family == AddressFamily::Bridge {
                    let ours = self.is_port_of_ours(&link);
                    return ours.then_some(Sight::Links).into_iter().collect();
                }
                self.learn(&link);
                self.set_port(&link).await;
                vec![Sight::Links]
            }
            NetlinkPayload::InnerMessage(Message::DelLink(link)) => {
                if link.header.interface_family == AddressFamily::Bridge {
                    return Vec::new();
                }
                self.bridges.remove(&link.header.index);
                self.devices.retain(|_, index| *index != link.header.index);
                vec![Sight::Links]
            }
            NetlinkPayload::InnerMessage(other) => self.thing(&other).into_iter().collect(),
            // The socket buffer overflowed.
            NetlinkPayload::Overrun(_) => vec![Sight::Missed],
            _ => Vec::new(),
        }
    }

    /// Converts a notification about a managed object into an event.
    fn thing(&self, message: &Message) -> Option<Sight> {
        Some(match message {
            Message::NewRoute(route) => {
                Sight::Came(Thing::Route(messages::read_route(&self.devices, route)?))
            }
            Message::DelRoute(route) => {
                Sight::Went(Thing::Route(messages::read_route(&self.devices, route)?))
            }
            Message::NewRule(rule) => Sight::Came(Thing::Rule(messages::read_rule(rule)?)),
            Message::DelRule(rule) => Sight::Went(Thing::Rule(messages::read_rule(rule)?)),
            Message::NewAddress(address) => {
                let (index, interface) = messages::read_address(address)?;
                Sight::Came(Thing::Address(self.lane(index)?, interface))
            }
            Message::DelAddress(address) => {
                let (index, interface) = messages::read_address(address)?;
                Sight::Went(Thing::Address(self.lane(index)?, interface))
            }
            Message::NewNeighbour(neighbour) | Message::DelNeighbour(neighbour) => {
                let lane = self.lane(neighbour.header.ifindex)?;
                let came = matches!(message, Message::NewNeighbour(_));
                let bridge = neighbour.header.family == AddressFamily::Bridge;
                match (messages::read_neighbour(neighbour), bridge) {
                    (Some((_, address, link)), false) if came => {
                        Sight::Came(Thing::Neighbour(lane, address, Some(link)))
                    }
                    // A neighbour that stops being permanent is reported as an update, but counts as removed.
                    (_, false) => Sight::Went(Thing::Neighbour(
                        lane,
                        messages::neighbour_address(neighbour)?,
                        None,
                    )),
                    (found, _) => {
                        let (_, IpAddr::V4(host), link) = found? else {
                            return None;
                        };
                        let entry = Thing::Forwarding(lane, link, host);
                        if came {
                            Sight::Came(entry)
                        } else {
                            Sight::Went(entry)
                        }
                    }
                }
            }
            _ => return None,
        })
    }

    fn lane(&self, index: u32) -> Option<Lane> {
        messages::lane_of(&self.devices, index)
    }

    fn learn(&mut self, link: &LinkMessage) {
        if links::is_our_bridge(link) {
            self.bridges.insert(link.header.index);
        }
        let mut lanes = Lane::ALL.into_iter();
        if let Some(lane) = lanes.find(|lane| links::name(link) == Some(lane.device())) {
            self.devices.insert(lane, link.header.index);
        }
    }

    fn is_port_of_ours(&self, link: &LinkMessage) -> bool {
        links::controller(link).is_some_and(|index| self.bridges.contains(&index))
    }

    /// Corrects the mode of a link if it is a port of a managed bridge.
    async fn set_port(&self, link: &LinkMessage) {
        let bridging = if self.is_port_of_ours(link) {
            sysctl::bridging().ok()
        } else {
            None
        };
        let Some(right) = bridging.map(right_port) else {
            return;
        };
        if links::read_port(link) != right {
            self.set(link.header.index, right).await;
        }
    }

    async fn set(&self, index: u32, how: Port) {
        // Errors are ignored. The port may be gone already, and the reconciler handles any other failure.
        self.ask(Message::NewLink(links::set_port(index, how)), NLM_F_ACK)
            .await;
    }

    async fn ask(&self, message: Message, flags: u16) -> Vec<LinkMessage> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        let mut found = Vec::new();
        let Ok(mut answers) = self.handle.clone().request(request) else {
            return found;
        };
        while let Some(answer) = answers.next().await {
            if let NetlinkPayload::InnerMessage(Message::NewLink(link)) = answer.payload {
                found.push(link);
            }
        }
        found
    }
}
