//! Wire conversions for network view changes.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use super::checks::{self, enumeration, id, ipv4, list, optional_id, port, strings};
use super::{FieldContext as _, InvalidField};
use crate::id::{InvalidId, NetworkId, NodeId, ServiceId, TaskId};
use crate::limits::{HOSTNAME_MAX, VIEW_ENTRIES_MAX};
use crate::net::overlay::OverlayNumber;
use crate::net::subnet::Subnet;
use crate::net::view::{
    Endpoint, EndpointState, ExternalAccess, Isolation, MapDiff, Overlay, Peer, TrafficEncryption,
    ViewChange, ViewNetwork, ViewService,
};
use crate::object::service::EndpointMode;
use crate::wire;

impl From<&ViewChange> for wire::NetworkView {
    fn from(change: &ViewChange) -> Self {
        Self {
            node: change.node.to_string(),
            overlay: change.overlay.as_ref().map(Into::into),
            peers: changed_to_wire(&change.peers),
            removed_peers: ids_to_wire(&change.peers.removed),
            networks: changed_to_wire(&change.networks),
            removed_networks: ids_to_wire(&change.networks.removed),
            services: changed_to_wire(&change.services),
            removed_services: ids_to_wire(&change.services.removed),
            endpoints: changed_to_wire(&change.endpoints),
            removed_endpoints: ids_to_wire(&change.endpoints.removed),
        }
    }
}

impl TryFrom<wire::NetworkView> for ViewChange {
    type Error = InvalidField;
    fn try_from(view: wire::NetworkView) -> Result<Self, InvalidField> {
        Ok(Self {
            node: id(&view.node, "node")?,
            overlay: view
                .overlay
                .map(Overlay::try_from)
                .transpose()
                .in_field("overlay")?,
            peers: map_diff(view.peers, &view.removed_peers, "peers")?,
            networks: map_diff(view.networks, &view.removed_networks, "networks")?,
            services: map_diff(view.services, &view.removed_services, "services")?,
            endpoints: map_diff(view.endpoints, &view.removed_endpoints, "endpoints")?,
        })
    }
}

fn changed_to_wire<K, V, W: for<'a> From<(&'a K, &'a V)>>(map_diff: &MapDiff<K, V>) -> Vec<W> {
    map_diff.changed.iter().map(W::from).collect()
}

fn ids_to_wire<K: ToString>(ids: &[K]) -> Vec<String> {
    ids.iter().map(ToString::to_string).collect()
}

fn map_diff<W, K, V>(changed: Vec<W>, removed: &[String], field: &str) -> Result<MapDiff<K, V>, InvalidField>
where
    (K, V): TryFrom<W, Error = InvalidField>,
    K: Ord + std::str::FromStr<Err = InvalidId>,
{
    let entries = changed.len() + removed.len();
    if entries > VIEW_ENTRIES_MAX {
        let problem = format!("has {entries} entries: the limit is {VIEW_ENTRIES_MAX}");
        return Err(InvalidField::new(field, problem));
    }
    let changed = changed.into_iter().map(<(K, V)>::try_from);
    let removed = removed.iter().map(|removed| id(removed, "removed"));
    Ok(MapDiff {
        changed: changed.collect::<Result<_, _>>().in_field(field)?,
        removed: removed.collect::<Result<_, _>>().in_field(field)?,
    })
}

impl From<&Overlay> for wire::Overlay {
    fn from(overlay: &Overlay) -> Self {
        Self {
            subnet: overlay.subnet.to_string(),
            identifier: overlay.vni,
            port: overlay.port.into(),
            prefix: overlay
                .prefix
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        }
    }
}

impl TryFrom<wire::Overlay> for Overlay {
    type Error = InvalidField;
    fn try_from(overlay: wire::Overlay) -> Result<Self, InvalidField> {
        Ok(Self {
            subnet: checks::subnet(&overlay.subnet, "subnet")?,
            vni: overlay.identifier,
            port: port(overlay.port, "port")?,
            prefix: checks::prefix(&overlay.prefix, "prefix")?,
        })
    }
}

impl From<(&NodeId, &Peer)> for wire::Peer {
    fn from((node, peer): (&NodeId, &Peer)) -> Self {
        Self {
            node: node.to_string(),
            number: peer.number.get().into(),
            host: peer.host.to_string(),
            name: peer.name.clone(),
            key: peer.key.map(|key| key.to_string()).unwrap_or_default(),
            ipv6: checks::host_ipv6_to_wire(peer.ipv6.as_ref()),
        }
    }
}

impl TryFrom<wire::Peer> for (NodeId, Peer) {
    type Error = InvalidField;
    fn try_from(peer: wire::Peer) -> Result<Self, InvalidField> {
        let number = u16::try_from(peer.number).unwrap_or_default();
        let number =
            OverlayNumber::new(number).map_err(|error| InvalidField::new("number", error.to_string()))?;
        // As lenient as the check of a node's description, or one odd hostname would invalidate every view.
        checks::bytes_at_most(&peer.name, HOSTNAME_MAX).in_field("name")?;
        let node = id(&peer.node, "node")?;
        Ok((
            node,
            Peer {
                number,
                host: ipv4(&peer.host, "host")?,
                name: peer.name,
                key: checks::wireguard_key(&peer.key, "key")?,
                ipv6: checks::host_ipv6(peer.ipv6, "ipv6")?,
            },
        ))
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
            closed: network.external_access == ExternalAccess::Blocked,
            apart: network.isolation == Isolation::Isolated,
            attachable: network.attachable,
            encrypted: network.encryption == TrafficEncryption::Encrypted,
            prefix: network
                .prefix
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        }
    }
}

impl TryFrom<wire::NetworkSeen> for (NetworkId, ViewNetwork) {
    type Error = InvalidField;
    fn try_from(network: wire::NetworkSeen) -> Result<Self, InvalidField> {
        let block = |block: wire::BlockSeen| {
            let node: NodeId = id(&block.node, "blocks.node")?;
            Ok((node, checks::subnet(&block.subnet, "blocks.subnet")?))
        };
        let key = id(&network.id, "id")?;
        let blocks: Result<_, InvalidField> = network.blocks.into_iter().map(block).collect();
        Ok((
            key,
            ViewNetwork {
                name: network.name,
                subnet: checks::subnet(&network.subnet, "subnet")?,
                blocks: blocks?,
                external_access: if network.closed {
                    ExternalAccess::Blocked
                } else {
                    ExternalAccess::Allowed
                },
                isolation: if network.apart {
                    Isolation::Isolated
                } else {
                    Isolation::Connected
                },
                attachable: network.attachable,
                encryption: if network.encrypted {
                    TrafficEncryption::Encrypted
                } else {
                    TrafficEncryption::Plaintext
                },
                prefix: checks::prefix(&network.prefix, "prefix")?,
            },
        ))
    }
}

impl From<(&ServiceId, &ViewService)> for wire::ServiceSeen {
    fn from((key, service): (&ServiceId, &ViewService)) -> Self {
        Self {
            id: key.to_string(),
            name: service.name.clone(),
            mode: wire::EndpointMode::from(service.mode).into(),
            on: attachments_to_wire(&service.addresses, &service.aliases),
            ports: service.ports.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<wire::ServiceSeen> for (ServiceId, ViewService) {
    type Error = InvalidField;
    fn try_from(service: wire::ServiceSeen) -> Result<Self, InvalidField> {
        let (addresses, aliases) = attachments_from_wire(service.on).in_field("on")?;
        let key = id(&service.id, "id")?;
        Ok((
            key,
            ViewService {
                name: service.name,
                mode: enumeration::<wire::EndpointMode, EndpointMode>(service.mode, "mode")?,
                addresses,
                aliases,
                ports: list(service.ports, "ports")?,
            },
        ))
    }
}

impl From<(&TaskId, &Endpoint)> for wire::Endpoint {
    fn from((task, endpoint): (&TaskId, &Endpoint)) -> Self {
        Self {
            task: task.to_string(),
            service: endpoint.service.to_string(),
            slot: endpoint.slot,
            node: endpoint.node.to_string(),
            on: attachments_to_wire(&endpoint.addresses, &endpoint.aliases),
            mesh: endpoint.mesh.map(|network| network.to_string()),
            ready: endpoint.state == EndpointState::Ready,
            names: endpoint.names.clone(),
        }
    }
}

impl TryFrom<wire::Endpoint> for (TaskId, Endpoint) {
    type Error = InvalidField;
    fn try_from(endpoint: wire::Endpoint) -> Result<Self, InvalidField> {
        let (addresses, aliases) = attachments_from_wire(endpoint.on).in_field("on")?;
        let task = id(&endpoint.task, "task")?;
        Ok((
            task,
            Endpoint {
                service: id(&endpoint.service, "service")?,
                slot: endpoint.slot,
                node: id(&endpoint.node, "node")?,
                addresses,
                aliases,
                mesh: optional_id(endpoint.mesh, "mesh")?,
                names: super::checks::strings(endpoint.names, "names")?,
                state: if endpoint.ready {
                    EndpointState::Ready
                } else {
                    EndpointState::NotReady
                },
            },
        ))
    }
}

type Addresses = BTreeMap<NetworkId, Ipv4Addr>;
type Aliases = BTreeMap<NetworkId, Vec<String>>;

/// Merges addresses and aliases into one entry for each network that appears in either map.
fn attachments_to_wire(addresses: &Addresses, aliases: &Aliases) -> Vec<wire::OnNetwork> {
    let mut attachments: BTreeMap<NetworkId, wire::OnNetwork> = BTreeMap::new();
    let entry = |network: &NetworkId| wire::OnNetwork {
        network: network.to_string(),
        ..wire::OnNetwork::default()
    };
    for (network, address) in addresses {
        attachments
            .entry(*network)
            .or_insert_with(|| entry(network))
            .address = Some(address.to_string());
    }
    for (network, names) in aliases {
        attachments
            .entry(*network)
            .or_insert_with(|| entry(network))
            .names = Some(wire::Names { names: names.clone() });
    }
    attachments.into_values().collect()
}

fn attachments_from_wire(attachments: Vec<wire::OnNetwork>) -> Result<(Addresses, Aliases), InvalidField> {
    let (mut addresses, mut aliases) = (Addresses::new(), Aliases::new());
    for item in attachments {
        let network = id(&item.network, "network")?;
        if let Some(address) = item.address {
            addresses.insert(network, ipv4(&address, "address")?);
        }
        if let Some(names) = item.names {
            aliases.insert(network, strings(names.names, "names")?);
        }
    }
    Ok((addresses, aliases))
}
