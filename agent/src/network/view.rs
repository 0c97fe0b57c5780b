//! Re-exports the network view that the manager sends to each node, and adds the queries that only the agent
//! needs.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
pub use shoal_proto::view::{
    Endpoint, EndpointState, Inside, Network, Outside, Overlay, Peer, Secrecy, Service, View,
};

use super::model::Lane;
use super::side::Side;

/// Returns the other nodes that have an overlay address, with that address.
pub fn others(view: &View) -> impl Iterator<Item = (NodeId, &Peer, Ipv4Addr)> {
    let others = view.peers.iter().filter(|(id, _)| **id != view.node);
    others.filter_map(|(id, peer)| Some((*id, peer, peer.number.address_in(view.overlay.subnet)?)))
}

/// Returns the networks in which this node has an address block.
pub fn carried(view: &View) -> impl Iterator<Item = (NetworkId, &Network)> {
    let carried = view.networks.iter();
    let carried = carried.filter(|(_, network)| network.blocks.contains_key(&view.node));
    carried.map(|(id, network)| (*id, network))
}

/// Returns whether the view contains an encrypted network.
#[must_use]
pub fn seals(view: &View) -> bool {
    let mut networks = view.networks.values();
    networks.any(|network| network.secrecy == Secrecy::Encrypted)
}

/// Returns the tunnel for a network's packets. An unknown network uses the encrypted tunnel, so that its
/// traffic cannot leak.
#[must_use]
pub fn lane(view: &View, network: NetworkId) -> Lane {
    match view.networks.get(&network).map(|network| network.secrecy) {
        Some(Secrecy::Open) => Lane::Open,
        Some(Secrecy::Encrypted) | None => Lane::Sealed,
    }
}

/// Returns the other nodes that have a WireGuard key, with their addresses inside WireGuard.
pub fn sealed_others(view: &View) -> impl Iterator<Item = (NodeId, &Peer, Ipv4Addr)> {
    let others = view.peers.iter().filter(|(id, _)| **id != view.node);
    others.filter_map(|(id, peer)| {
        let address = peer.number.sealed_address_in(view.overlay.subnet)?;
        peer.key.map(|_| (*id, peer, address))
    })
}

/// Returns the IPv6 addressing and the dual-stack subset of a view, or `None` if no network has IPv6.
#[must_use]
pub fn dual(view: &View) -> Option<(Side, View)> {
    let prefix = view.overlay.prefix?;
    let mut dual = view.clone();
    dual.networks.retain(|_, network| network.prefix.is_some());
    if dual.networks.is_empty() {
        return None;
    }
    let networks = &dual.networks;
    let answers = answers_in_ipv6(view);
    // Tasks on hosts without IPv6 are reachable only over IPv4.
    let carries = |node: &NodeId| *node == view.node || has_ipv6(view, *node);
    dual.endpoints.retain(|_, end| carries(&end.node));
    for end in dual.endpoints.values_mut() {
        end.addresses.retain(|network, _| networks.contains_key(network));
    }
    for (id, service) in &mut dual.services {
        service
            .addresses
            .retain(|network, _| networks.contains_key(network));
        let known = answers.get(id).copied();
        if !known.unwrap_or(!service.addresses.is_empty()) {
            service.ports.clear();
        }
    }
    Some((Side::V6(prefix), dual))
}

/// Returns whether each service's ports are published on IPv6. That depends on the network with its tasks'
/// default route, so services without tasks are omitted.
#[must_use]
pub fn answers_in_ipv6(view: &View) -> BTreeMap<ServiceId, bool> {
    let mut answers = BTreeMap::new();
    for end in view.endpoints.values() {
        if let Some(mesh) = end.mesh {
            let network = view.networks.get(&mesh);
            let here = network.is_some_and(|network| network.prefix.is_some());
            *answers.entry(end.service).or_insert(false) |= here;
        }
    }
    answers
}

/// Returns whether a node's host has IPv6.
#[must_use]
pub fn has_ipv6(view: &View, node: NodeId) -> bool {
    let peer = view.peers.get(&node);
    peer.is_some_and(|peer| peer.ipv6.is_some())
}

/// Returns the endpoints on this node.
pub fn own(view: &View) -> impl Iterator<Item = (TaskId, &Endpoint)> {
    let own = view.endpoints.iter().filter(|(_, end)| end.node == view.node);
    own.map(|(id, end)| (*id, end))
}

/// Returns a copy of the view in which local tasks that accept no connections are marked not ready. This
/// takes effect without a round trip to the manager.
#[must_use]
pub fn narrowed(view: &View, takes: impl Fn(TaskId) -> bool) -> View {
    let mut view = view.clone();
    let node = view.node;
    let own = view.endpoints.iter_mut().filter(|(_, end)| end.node == node);
    for (_, end) in own.filter(|(task, _)| !takes(**task)) {
        end.state = EndpointState::Aside;
    }
    view
}
