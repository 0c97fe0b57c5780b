//! Re-exports the network view that the manager sends to each node, and adds the queries that only the agent
//! needs. A view lists the peers, networks, services and endpoints (task addresses) that are relevant to one
//! node.
//!
//! An endpoint's `mesh` is the network on which published ports and routes reach the task. It is the one with the
//! task's default route.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use shoal_proto::id::{NetworkId, NodeId, ServiceId, StackId, TaskId};
use shoal_proto::net::encryption::EncryptedPairs;
pub use shoal_proto::net::view::{
    Endpoint, EndpointState, ExternalAccess, Isolation, Overlay, Peer, Preview, TrafficEncryption, View,
    ViewNetwork, ViewService,
};

use super::TunnelKind;
use super::addressing::FamilyAddressing;

/// Returns the other nodes that have an overlay address, with that address.
pub fn overlay_peers(view: &View) -> impl Iterator<Item = (NodeId, &Peer, Ipv4Addr)> {
    let overlay_peers = view.peers.iter().filter(|(id, _)| **id != view.node);
    overlay_peers.filter_map(|(id, peer)| Some((*id, peer, peer.number.address_in(view.overlay.subnet)?)))
}

/// Returns the networks in which this node has an address block.
pub fn local_networks(view: &View) -> impl Iterator<Item = (NetworkId, &ViewNetwork)> {
    let local_networks = view.networks.iter();
    let local_networks = local_networks.filter(|(_, network)| network.blocks.contains_key(&view.node));
    local_networks.map(|(id, network)| (*id, network))
}

/// Returns the addresses of a task that a virtual IP or a published port can lead to. An isolated network has no
/// virtual IPs.
pub fn balanced_addresses(view: &View, endpoint: &Endpoint) -> impl Iterator<Item = Ipv4Addr> {
    endpoint.addresses.iter().filter_map(|(id, address)| {
        let is_isolated = view
            .networks
            .get(id)
            .is_some_and(|network| network.isolation == Isolation::Isolated);
        (!is_isolated || endpoint.mesh == Some(*id)).then_some(*address)
    })
}

pub fn has_encrypted_network(view: &View) -> bool {
    let mut networks = view.networks.values();
    networks.any(|network| network.encryption == TrafficEncryption::Encrypted)
}

/// Returns whether this node sends all its overlay traffic for `peer` through WireGuard.
pub fn encrypts_to(view: &View, peer: &Peer) -> bool {
    is_paired(view, view.overlay.encryption, peer)
}

/// Returns whether it does so, or is about to.
pub fn may_encrypt_to(view: &View, peer: &Peer) -> bool {
    is_paired(
        view,
        view.overlay.encryption.max(view.overlay.pending_encryption),
        peer,
    )
}

/// Returns whether this node and `peer` are one of `pairs`.
pub fn is_paired(view: &View, pairs: Option<EncryptedPairs>, peer: &Peer) -> bool {
    let local = pairs.zip(view.local_peer());
    local.is_some_and(|(pairs, local)| pairs.include(local.host, peer.host))
}

/// Returns whether this node needs WireGuard: for a network, for a peer, or to prove the path to one.
pub fn uses_wireguard(view: &View) -> bool {
    has_encrypted_network(view) || view.remote_peers().any(|peer| may_encrypt_to(view, peer))
}

/// Returns the tunnel for a network's packets. An unknown network uses the encrypted tunnel, so that its
/// traffic cannot leak.
pub fn tunnel_for(view: &View, network: NetworkId) -> TunnelKind {
    match view.networks.get(&network).map(|network| network.encryption) {
        Some(TrafficEncryption::Plaintext) => TunnelKind::Plain,
        Some(TrafficEncryption::Encrypted) | None => TunnelKind::Encrypted,
    }
}

/// Returns the other nodes that have a WireGuard key, with their addresses inside WireGuard.
pub fn encrypted_peers(view: &View) -> impl Iterator<Item = (NodeId, &Peer, Ipv4Addr)> {
    let overlay_peers = view.peers.iter().filter(|(id, _)| **id != view.node);
    overlay_peers.filter_map(|(id, peer)| {
        let address = peer.number.wireguard_address_in(view.overlay.subnet)?;
        peer.key.map(|_| (*id, peer, address))
    })
}

/// Returns the IPv6 addressing and the dual-stack subset of a view, or `None` if no network has IPv6.
pub fn dual_stack(view: &View) -> Option<(FamilyAddressing, View)> {
    let prefix = view.overlay.prefix?;
    let mut dual_stack = view.clone();
    dual_stack.networks.retain(|_, network| network.prefix.is_some());
    if dual_stack.networks.is_empty() {
        return None;
    }
    let networks = &dual_stack.networks;
    let published = published_on_ipv6(view);
    // Tasks on hosts without IPv6 are reachable only over IPv4.
    let supports_ipv6 = |node: &NodeId| *node == view.node || has_ipv6(view, *node);
    dual_stack
        .endpoints
        .retain(|_, endpoint| supports_ipv6(&endpoint.node));
    for endpoint in dual_stack.endpoints.values_mut() {
        endpoint.addresses.retain(|id, _| networks.contains_key(id));
    }
    for (id, service) in &mut dual_stack.services {
        service.addresses.retain(|id, _| networks.contains_key(id));
        // A service without tasks keeps its ports if it has a virtual IP on a dual-stack network.
        let is_published = published.get(id).copied();
        if !is_published.unwrap_or(!service.addresses.is_empty()) {
            service.ports.clear();
        }
    }
    Some((FamilyAddressing::V6(prefix), dual_stack))
}

/// Returns whether each service's ports are published on IPv6. That depends on the network with its tasks'
/// default route, so services without tasks are omitted.
pub fn published_on_ipv6(view: &View) -> BTreeMap<ServiceId, bool> {
    let mut published = BTreeMap::new();
    for endpoint in view.endpoints.values() {
        if let Some(mesh) = endpoint.mesh {
            let network = view.networks.get(&mesh);
            let is_dual_stack = network.is_some_and(|network| network.prefix.is_some());
            *published.entry(endpoint.service).or_insert(false) |= is_dual_stack;
        }
    }
    published
}

/// Returns whether a node's host has IPv6.
pub fn has_ipv6(view: &View, node: NodeId) -> bool {
    let peer = view.peers.get(&node);
    peer.is_some_and(|peer| peer.ipv6.is_some())
}

/// Returns the endpoints on this node.
pub fn local_endpoints(view: &View) -> impl Iterator<Item = (TaskId, &Endpoint)> {
    let endpoints = view.endpoints.iter().map(|(id, endpoint)| (*id, endpoint));
    endpoints.filter(|(_, endpoint)| endpoint.node == view.node)
}

/// Returns the stack whose new tasks this endpoint reaches instead of the live ones. That is its own stack,
/// if the endpoint is a new task of a blue-green release or a one-shot task that tests the new ones.
pub fn preview_stack(view: &View, endpoint: &Endpoint) -> Option<StackId> {
    let service = view
        .services
        .get(&endpoint.service)
        .filter(|_| endpoint.is_preview)?;
    service.preview?.stack
}

/// Returns the stack whose standby tasks this endpoint reaches instead of the live ones. That is its own stack, if
/// the endpoint is on standby itself.
pub fn standby_stack(view: &View, endpoint: &Endpoint) -> Option<StackId> {
    endpoint.standby?;
    view.services.get(&endpoint.service)?.stack
}

/// The replica sets of a service. Outside a canary or blue-green release, every task is live.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaRole {
    /// The tasks that ordinary clients reach.
    Live,
    /// The new tasks before promotion.
    Preview,
    /// The old tasks of a blue-green stack after promotion.
    Standby,
}

/// Returns the replica set of an endpoint.
pub fn role(endpoint: &Endpoint) -> ReplicaRole {
    match (endpoint.is_preview, endpoint.standby) {
        (true, _) => ReplicaRole::Preview,
        (false, Some(_)) => ReplicaRole::Standby,
        (false, None) => ReplicaRole::Live,
    }
}

/// Returns whether an endpoint receives new connections from the clients of its replica set.
pub fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.standby.unwrap_or(endpoint.state) == EndpointState::Ready
}

/// Returns a copy of the view in which local tasks that accept no connections are marked not ready. This
/// takes effect without a round trip to the manager.
pub fn with_local_readiness(view: &View, accepts_connections: impl Fn(TaskId) -> bool) -> View {
    let mut view = view.clone();

    for (task, endpoint) in &mut view.endpoints {
        if endpoint.node == view.node && !accepts_connections(*task) {
            withdraw(endpoint);
        }
    }
    view
}

/// Tasks that get no new connections from this node but keep their UDP flows, each with its endpoint from before.
pub type SparedTasks = BTreeMap<TaskId, Endpoint>;

/// The addresses of the tasks that have ended while the managers list them as ready, by node.
pub type EndedTasks = BTreeMap<NodeId, BTreeSet<Ipv4Addr>>;

/// Returns the addresses of this node's ready endpoints whose tasks have ended.
pub fn ended_addresses(view: &View, has_ended: impl Fn(TaskId) -> bool) -> BTreeSet<Ipv4Addr> {
    let ended = local_endpoints(view).filter(|(task, endpoint)| is_ready(endpoint) && has_ended(*task));
    ended
        .filter_map(|(_, endpoint)| endpoint.addresses.values().next().copied())
        .collect()
}

/// Marks the tasks that have ended or are behind a broken path as not ready, if their replica set has a ready task that this
/// node can reach. Otherwise they stay, because a peer whose agent is stopped responds to no probe, but still serves.
///
/// Returns the marked tasks, except the ended ones and those on the peers with a `lasting` fault.
pub fn avoid_unreachable(
    view: &mut View,
    broken: &BTreeSet<(NodeId, TunnelKind)>,
    lasting: &BTreeSet<NodeId>,
    ended: &EndedTasks,
) -> SparedTasks {
    let mut spared = SparedTasks::new();
    if broken.is_empty() && ended.is_empty() {
        return spared;
    }
    let has_ended = |endpoint: &Endpoint| {
        let mut addresses = endpoint.addresses.values();
        (ended.get(&endpoint.node)).is_some_and(|ended| addresses.any(|address| ended.contains(address)))
    };
    let ready = view.endpoints.iter().filter(|(_, endpoint)| is_ready(endpoint));
    let (unreachable, reachable): (Vec<_>, Vec<_>) = ready.partition(|(_, endpoint)| {
        let mut networks = endpoint.addresses.keys();
        has_ended(endpoint)
            || networks.any(|network| broken.contains(&(endpoint.node, tunnel_for(view, *network))))
    });
    let replica_set = |endpoint: &Endpoint| (endpoint.service, role(endpoint));
    let served: BTreeSet<_> = reachable
        .iter()
        .map(|(_, endpoint)| replica_set(endpoint))
        .collect();
    let avoided = unreachable
        .iter()
        .filter(|(_, endpoint)| served.contains(&replica_set(endpoint)));
    let avoided: BTreeSet<TaskId> = avoided.map(|(task, _)| **task).collect();
    for (task, endpoint) in view
        .endpoints
        .iter_mut()
        .filter(|(task, _)| avoided.contains(task))
    {
        if !lasting.contains(&endpoint.node) && !has_ended(endpoint) {
            spared.insert(*task, endpoint.clone());
        }
        withdraw(endpoint);
    }
    spared
}

fn withdraw(endpoint: &mut Endpoint) {
    endpoint.state = EndpointState::NotReady;
    endpoint.standby = endpoint.standby.and(Some(EndpointState::NotReady));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{EndedTasks, EndpointState, TunnelKind, avoid_unreachable, ended_addresses, is_ready};
    use crate::network::testing::{node, put_task, view};

    #[test]
    fn task_that_its_node_reports_as_ended_gets_no_connection() {
        let view_of = |local| {
            let mut cluster = view(3, 1);
            cluster.node = node(local);
            for (task, node) in [(1, 2), (2, 3)] {
                put_task(&mut cluster, (task, 1, 1, node), EndpointState::Ready);
            }
            cluster
        };
        let ended = EndedTasks::from([(node(2), ended_addresses(&view_of(2), |_| true))]);
        let mut cluster = view_of(1);
        let spared = avoid_unreachable(&mut cluster, &BTreeSet::new(), &BTreeSet::new(), &ended);
        let ready = cluster.endpoints.into_values().filter(is_ready);
        assert_eq!(Vec::from_iter(ready.map(|endpoint| endpoint.node)), [node(3)]);
        assert!(spared.is_empty());
    }

    #[test]
    fn unreachable_tasks_are_avoided_while_their_service_has_others() {
        let ready_slots = |broken: &[(u8, TunnelKind)]| {
            let mut cluster = view(3, 1);
            for (task, service, node) in [(1, 1, 2), (2, 1, 3), (3, 2, 3)] {
                put_task(&mut cluster, (task, service, 1, node), EndpointState::Ready);
            }
            let broken = broken.iter().map(|(number, tunnel)| (node(*number), *tunnel));
            avoid_unreachable(
                &mut cluster,
                &broken.collect(),
                &BTreeSet::new(),
                &EndedTasks::new(),
            );
            let ready = cluster.endpoints.into_values().filter(is_ready);
            ready.filter_map(|endpoint| endpoint.slot).collect::<Vec<_>>()
        };
        assert_eq!(ready_slots(&[(3, TunnelKind::Plain)]), [1, 3]);
        assert_eq!(ready_slots(&[(3, TunnelKind::Encrypted)]), [1, 2, 3]);
        assert_eq!(
            ready_slots(&[(2, TunnelKind::Plain), (3, TunnelKind::Plain)]),
            [1, 2, 3]
        );
    }
}
