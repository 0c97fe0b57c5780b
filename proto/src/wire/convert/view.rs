//! Wire conversions for changes to a node's view: the peers, networks, services and tasks that the leader
//! sends to its agent. Each map entry is a message that includes its key.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire. `as b & c` sends it as two fields.
//! - `where check`: validates an incoming value.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use super::checks::{entry_count, max_bytes, max_entries, nonzero_port};
use super::field::Convert;
use super::{FieldContext as _, InvalidField};
use crate::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::limits::{HOSTNAME_MAX, VIEW_ENTRIES_MAX};
use crate::net::subnet::Subnet;
use crate::net::view::{Endpoint, MapDiff, Overlay, Peer, ViewChange, ViewNetwork, ViewService};
use crate::object::node::ADDRESSES_MAX;
use crate::object::target::{TargetOverride, TargetPorts};
use crate::wire;

messages! {
    ViewChange = NetworkView {
        node, overlay,
        peers as peers & removed_peers,
        networks as networks & removed_networks,
        services as services & removed_services,
        endpoints as endpoints & removed_endpoints,
    };
    Overlay = Overlay {
        subnet, vni as identifier, port where nonzero_port, prefix, encryption, pending_encryption,
        obeys_firewall, firewall_bypass,
    };
    TargetPorts = TargetPorts { overrides };
    TargetOverride = TargetOverride { frontend, port };
}

/// Sent as two lists: the changed entries, and the keys of the removed ones. `W` is the message for one
/// entry.
impl<K, V, W> Convert<(Vec<W>, Vec<String>)> for MapDiff<K, V>
where
    K: Ord + Convert<String>,
    W: for<'a> From<(&'a K, &'a V)>,
    (K, V): TryFrom<W, Error = InvalidField>,
{
    fn to_wire(&self) -> (Vec<W>, Vec<String>) {
        (self.changed.iter().map(W::from).collect(), self.removed.to_wire())
    }

    fn from_wire((changed, removed): (Vec<W>, Vec<String>), field: &str) -> Result<Self, InvalidField> {
        entry_count(changed.len() + removed.len(), VIEW_ENTRIES_MAX).in_field(field)?;
        let changed = changed.into_iter().map(<(K, V)>::try_from);
        let removed = removed.into_iter().map(|key| K::from_wire(key, "removed"));
        Ok(Self {
            changed: changed.collect::<Result<_, _>>().in_field(field)?,
            removed: removed.collect::<Result<_, _>>().in_field(field)?,
        })
    }
}

impl From<(&NodeId, &Peer)> for wire::Peer {
    fn from((node, peer): (&NodeId, &Peer)) -> Self {
        Self {
            node: node.to_string(),
            number: peer.number.to_wire(),
            host: peer.host.to_string(),
            name: peer.name.clone(),
            key: peer.key.to_wire(),
            ipv6: peer.ipv6.to_wire(),
            ipv4: peer.ipv4.to_wire(),
        }
    }
}

impl TryFrom<wire::Peer> for (NodeId, Peer) {
    type Error = InvalidField;
    fn try_from(peer: wire::Peer) -> Result<Self, InvalidField> {
        // This check must accept every hostname that a node's description may have. Otherwise one unusual
        // hostname would invalidate every view.
        max_bytes(HOSTNAME_MAX)(&peer.name).in_field("name")?;
        max_entries::<String>(ADDRESSES_MAX)(&peer.ipv4).in_field("ipv4")?;
        let node = Convert::from_wire(peer.node, "node")?;
        let value = Peer {
            number: Convert::from_wire(peer.number, "number")?,
            host: Convert::from_wire(peer.host, "host")?,
            name: peer.name,
            key: Convert::from_wire(peer.key, "key")?,
            ipv6: Convert::from_wire(peer.ipv6, "ipv6")?,
            ipv4: Convert::from_wire(peer.ipv4, "ipv4")?,
        };
        Ok((node, value))
    }
}

impl From<(&NetworkId, &ViewNetwork)> for wire::NetworkSeen {
    fn from((key, network): (&NetworkId, &ViewNetwork)) -> Self {
        let block = |(node, subnet): (&NodeId, &Subnet)| wire::BlockSeen {
            node: node.to_string(),
            subnet: subnet.to_string(),
        };
        Self {
            id: key.to_string(),
            name: network.name.clone(),
            subnet: network.subnet.to_string(),
            blocks: network.blocks.iter().map(block).collect(),
            closed: network.external_access.to_wire(),
            apart: network.isolation.to_wire(),
            attachable: network.attachable,
            encrypted: network.encryption.to_wire(),
            prefix: network.prefix.to_wire(),
        }
    }
}

impl TryFrom<wire::NetworkSeen> for (NetworkId, ViewNetwork) {
    type Error = InvalidField;
    fn try_from(network: wire::NetworkSeen) -> Result<Self, InvalidField> {
        let block = |block: wire::BlockSeen| {
            let node: NodeId = Convert::from_wire(block.node, "blocks.node")?;
            Ok((node, Convert::from_wire(block.subnet, "blocks.subnet")?))
        };
        let key = Convert::from_wire(network.id, "id")?;
        let blocks: Result<_, InvalidField> = network.blocks.into_iter().map(block).collect();
        let value = ViewNetwork {
            name: network.name,
            subnet: Convert::from_wire(network.subnet, "subnet")?,
            blocks: blocks?,
            external_access: Convert::from_wire(network.closed, "closed")?,
            isolation: Convert::from_wire(network.apart, "apart")?,
            attachable: network.attachable,
            encryption: Convert::from_wire(network.encrypted, "encrypted")?,
            prefix: Convert::from_wire(network.prefix, "prefix")?,
        };
        Ok((key, value))
    }
}

impl From<(&ServiceId, &ViewService)> for wire::ServiceSeen {
    fn from((key, service): (&ServiceId, &ViewService)) -> Self {
        Self {
            id: key.to_string(),
            name: service.name.clone(),
            mode: service.mode.to_wire(),
            on: attachments_to_wire(&service.addresses, &service.aliases),
            ports: service.ports.to_wire(),
            preview: service.preview.to_wire(),
            stack: service.stack.to_wire(),
            routes: service.routes.to_wire(),
            earlier_ports: service.earlier_ports.to_wire(),
        }
    }
}

impl TryFrom<wire::ServiceSeen> for (ServiceId, ViewService) {
    type Error = InvalidField;
    fn try_from(service: wire::ServiceSeen) -> Result<Self, InvalidField> {
        let (addresses, aliases) = attachments_from_wire(service.on).in_field("on")?;
        let key = Convert::from_wire(service.id, "id")?;
        let value = ViewService {
            name: service.name,
            mode: Convert::from_wire(service.mode, "mode")?,
            addresses,
            aliases,
            ports: Convert::from_wire(service.ports, "ports")?,
            preview: Convert::from_wire(service.preview, "preview")?,
            stack: Convert::from_wire(service.stack, "stack")?,
            routes: Convert::from_wire(service.routes, "routes")?,
            earlier_ports: Convert::from_wire(service.earlier_ports, "earlier_ports")?,
        };
        Ok((key, value))
    }
}

impl From<(&TaskId, &Endpoint)> for wire::Endpoint {
    fn from((task, endpoint): (&TaskId, &Endpoint)) -> Self {
        let is_ready: bool = endpoint.state.to_wire();
        Self {
            task: task.to_string(),
            service: endpoint.service.to_string(),
            slot: endpoint.slot,
            node: endpoint.node.to_string(),
            on: attachments_to_wire(&endpoint.addresses, &endpoint.aliases),
            mesh: endpoint.mesh.to_wire(),
            // A preview task, the new task of a canary or blue-green release, has its readiness in a field of
            // its own.
            ready: is_ready && !endpoint.is_preview,
            preview_ready: endpoint.is_preview.then_some(is_ready),
            names: endpoint.names.clone(),
            lost: endpoint.is_lost,
            standby_ready: endpoint.standby.map(|state| state.to_wire()),
            earlier_ports: endpoint.earlier_ports,
        }
    }
}

impl TryFrom<wire::Endpoint> for (TaskId, Endpoint) {
    type Error = InvalidField;
    fn try_from(endpoint: wire::Endpoint) -> Result<Self, InvalidField> {
        let (addresses, aliases) = attachments_from_wire(endpoint.on).in_field("on")?;
        let task = Convert::from_wire(endpoint.task, "task")?;
        let standby = endpoint
            .standby_ready
            .map(|ready| Convert::from_wire(ready, "standby_ready"));
        let value = Endpoint {
            service: Convert::from_wire(endpoint.service, "service")?,
            slot: endpoint.slot,
            node: Convert::from_wire(endpoint.node, "node")?,
            addresses,
            aliases,
            mesh: Convert::from_wire(endpoint.mesh, "mesh")?,
            names: Convert::from_wire(endpoint.names, "names")?,
            state: Convert::from_wire(endpoint.preview_ready.unwrap_or(endpoint.ready), "ready")?,
            is_preview: endpoint.preview_ready.is_some(),
            is_lost: endpoint.lost,
            standby: standby.transpose()?,
            earlier_ports: endpoint.earlier_ports,
        };
        Ok((task, value))
    }
}

type Addresses = BTreeMap<NetworkId, Ipv4Addr>;
type Aliases = BTreeMap<NetworkId, Vec<String>>;

/// Merges addresses and aliases into one entry for each network that appears in either map.
fn attachments_to_wire(addresses: &Addresses, aliases: &Aliases) -> Vec<wire::OnNetwork> {
    let mut attachments: BTreeMap<NetworkId, wire::OnNetwork> = BTreeMap::new();
    for (network, address) in addresses {
        attachments.entry(*network).or_default().address = Some(address.to_string());
    }
    for (network, names) in aliases {
        attachments.entry(*network).or_default().names = Some(wire::Names { names: names.clone() });
    }
    for (network, attachment) in &mut attachments {
        attachment.network = network.to_string();
    }
    attachments.into_values().collect()
}

fn attachments_from_wire(attachments: Vec<wire::OnNetwork>) -> Result<(Addresses, Aliases), InvalidField> {
    let (mut addresses, mut aliases) = (Addresses::new(), Aliases::new());
    for item in attachments {
        let network = NetworkId::from_wire(item.network, "network")?;
        if let Some(address) = item.address {
            addresses.insert(network, Convert::from_wire(address, "address")?);
        }
        if let Some(names) = item.names {
            aliases.insert(network, Convert::from_wire(names.names, "names")?);
        }
    }
    Ok((addresses, aliases))
}
