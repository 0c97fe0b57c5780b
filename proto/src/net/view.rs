//! Network views: the part of the cluster's network state that one node needs.
//!
//! The leader computes a view for each node from the cluster state, and the node's agent configures the
//! host's networking from it. The agent first receives the full view and then incremental changes. This
//! module holds only the data types and the functions that compute and apply those changes.
//!
//! A *release* is a canary or blue-green update. Its new tasks are the *preview* endpoints until the release
//! is promoted, and the old tasks are the *live* ones. After promotion, the old tasks are on *standby*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use crate::id::{NetworkId, NodeId, ServiceId, StackId, TaskId};
use crate::net::encryption::EncryptedPairs;
use crate::net::ipv6_prefix::Ipv6Prefix;
use crate::net::overlay::{OVERLAY_PORT, OVERLAY_VNI, OverlayNumber};
use crate::net::subnet::Subnet;
use crate::net::wireguard_key::WireGuardKey;
use crate::object::port_set::PortSet;
use crate::object::service::{EndpointMode, IngressPort};
use crate::object::target::TargetPorts;
use crate::spec::route::Route;

/// The network state that is relevant to one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The cluster-wide overlay settings.
    pub overlay: Overlay,
    pub node: NodeId,
    /// All nodes, including this one. The leader has a view per node, and they share this map.
    pub peers: OrdMap<NodeId, Peer>,
    /// The networks that this node hosts or sends traffic to.
    pub networks: BTreeMap<NetworkId, ViewNetwork>,
    /// The services on those networks, including those without ready tasks.
    pub services: BTreeMap<ServiceId, ViewService>,
    /// The tasks of those services.
    pub endpoints: BTreeMap<TaskId, Endpoint>,
}

/// The network settings shared by all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlay {
    /// The subnet of the nodes' overlay addresses. A node's address is the network address plus its overlay
    /// number.
    pub subnet: Subnet,
    /// The VXLAN network identifier (VNI).
    #[serde(rename = "identifier")]
    pub vni: u32,
    /// The UDP port of the VXLAN tunnel.
    pub port: u16,
    /// The prefix from which the nodes' IPv6 overlay addresses are derived. `None` if the cluster has no IPv6
    /// prefix.
    #[serde(default)]
    pub prefix: Option<Ipv6Prefix>,
    /// The pairs of nodes that send all their overlay traffic through WireGuard.
    #[serde(default)]
    pub encryption: Option<EncryptedPairs>,
    /// The pairs that will do so, once the nodes have proven those paths.
    #[serde(default)]
    pub pending_encryption: Option<EncryptedPairs>,
    /// Whether a host's input rules also apply to its published ports. They do not until an upgrade is finished.
    #[serde(default)]
    pub obeys_firewall: bool,
    /// The published ports to which those rules do not apply.
    #[serde(default)]
    pub firewall_bypass: PortSet,
}

impl Overlay {
    /// Creates the settings of a cluster without IPv6 or encryption, whose published ports are all open.
    pub fn new(subnet: Subnet) -> Self {
        Self {
            subnet,
            vni: OVERLAY_VNI,
            port: OVERLAY_PORT,
            prefix: None,
            encryption: None,
            pending_encryption: None,
            obeys_firewall: false,
            firewall_bypass: PortSet::default(),
        }
    }
}

/// A node in a network view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The overlay number, which determines the node's overlay address, MAC address and packet mark.
    pub number: OverlayNumber,
    /// The host address at which other nodes reach the node.
    pub host: Ipv4Addr,
    /// The node's display name.
    pub name: String,
    /// The node's WireGuard public key. `None` while the node does not use WireGuard.
    #[serde(default)]
    pub key: Option<WireGuardKey>,
    /// The host's IPv6 addresses, which its processes use as source addresses. `None` if the host has no
    /// IPv6.
    #[serde(default)]
    pub ipv6: Option<BTreeSet<Ipv6Addr>>,
    /// The host's IPv4 addresses besides `host`. Only the node itself vouches for them, and several hosts may
    /// have the same one, so they must not admit or identify a sender.
    #[serde(default)]
    pub ipv4: Vec<Ipv4Addr>,
}

/// A cluster network in a network view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Network")]
pub struct ViewNetwork {
    /// The network's name, both for operators and in the Engine.
    pub name: String,
    /// The network's subnet, which is the same on all nodes.
    pub subnet: Subnet,
    /// The per-node address blocks, each holding the node's gateway (its first address) and standalone
    /// containers. Contains this node's block if it hosts the network, and the blocks of all nodes if the
    /// network is attachable.
    pub blocks: BTreeMap<NodeId, Subnet>,
    /// Whether tasks can reach destinations outside the cluster.
    #[serde(rename = "outside")]
    pub external_access: ExternalAccess,
    /// Whether tasks can reach each other by address.
    #[serde(rename = "inside")]
    pub isolation: Isolation,
    /// Whether standalone containers may attach.
    pub attachable: bool,
    /// Whether traffic between nodes is encrypted.
    #[serde(default)]
    #[serde(rename = "secrecy")]
    pub encryption: TrafficEncryption,
    /// The prefix from which the endpoints' IPv6 addresses are derived. `None` for an IPv4-only network.
    #[serde(default)]
    pub prefix: Option<Ipv6Prefix>,
}

/// The encryption mode for a network's traffic between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Secrecy")]
pub enum TrafficEncryption {
    /// Traffic is sent unencrypted.
    #[default]
    #[serde(rename = "Open")]
    Plaintext,
    /// Traffic is sent only through WireGuard, with no unencrypted fallback.
    Encrypted,
}

/// The access that tasks have to destinations outside their network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Outside")]
pub enum ExternalAccess {
    /// Tasks can reach every destination that the node can, and the cluster's published ports.
    #[serde(rename = "Reachable")]
    Allowed,
    /// Tasks have no external access: the network is internal.
    #[serde(rename = "Closed")]
    Blocked,
}

/// The connectivity between tasks on the same network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Inside")]
pub enum Isolation {
    /// Tasks can reach each other.
    #[serde(rename = "Together")]
    Connected,
    /// Tasks are isolated from each other. This applies to the ingress network, which only provides published
    /// ports and a default route.
    #[serde(rename = "Apart")]
    Isolated,
}

/// A service in a network view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewService {
    pub name: String,
    /// The DNS resolution mode of the name.
    pub mode: EndpointMode,
    /// The virtual IP on each network.
    pub addresses: BTreeMap<NetworkId, Ipv4Addr>,
    /// The DNS aliases on each network that the service's newest tasks use. A network without aliases has an
    /// empty entry.
    pub aliases: BTreeMap<NetworkId, Vec<String>>,
    /// The ports published on every node.
    pub ports: Vec<IngressPort>,
    /// The routing of a release that is not promoted yet.
    #[serde(default)]
    pub preview: Option<Preview>,
    /// The service's stack. `None` if it has none.
    #[serde(default)]
    pub stack: Option<StackId>,
    #[serde(default)]
    pub routes: Vec<Route>,
    /// The ports of earlier revisions, to which endpoints refer.
    #[serde(default)]
    pub earlier_ports: Vec<TargetPorts>,
}

impl ViewService {
    /// Returns the container ports on which a task serves the published ports and the routes.
    pub fn targets(&self, endpoint: &Endpoint) -> &TargetPorts {
        TargetPorts::select(&self.earlier_ports, endpoint.earlier_ports)
    }

    /// Returns whether the service has published ports or routes. Every view then has all of its endpoints.
    pub fn is_exposed(&self) -> bool {
        !self.ports.is_empty() || !self.routes.is_empty()
    }
}

/// The connections that go to a service's preview endpoints, besides those to its preview ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    /// The percentage of new connections to the virtual IPs and the published ports.
    pub weight: u32,
    /// The stack of a blue-green service. Preview endpoints of services with the same value reach each other,
    /// and not the live endpoints.
    pub stack: Option<StackId>,
}

/// A task in a network view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The service that owns the task.
    pub service: ServiceId,
    /// The slot number, if the service is replicated.
    pub slot: Option<u64>,
    /// The node that runs the task.
    pub node: NodeId,
    /// The task's address on each network.
    pub addresses: BTreeMap<NetworkId, Ipv4Addr>,
    /// The task's DNS aliases on each network.
    pub aliases: BTreeMap<NetworkId, Vec<String>>,
    /// The network on which the routing mesh reaches the task, which is the one with its default route.
    /// `None` if the service has neither published ports nor routes.
    #[serde(default)]
    pub mesh: Option<NetworkId>,
    /// Whether the task receives new connections.
    pub state: EndpointState,
    /// The DNS names that resolve only to this task: its hostname and its short container ID.
    #[serde(default)]
    pub names: Vec<String>,
    /// Whether the task belongs to the new set of a release that is not promoted yet, or checks that set.
    #[serde(default)]
    pub is_preview: bool,
    /// Whether the task's node is down and the cluster has given the task up. Connections to it are reset.
    #[serde(default)]
    pub is_lost: bool,
    /// Set while the task is on standby in a blue-green stack, to whether it receives new connections from the
    /// stack's standby tasks. Its `state`, which applies to all other clients, is then `NotReady`.
    #[serde(default)]
    pub standby: Option<EndpointState>,
    /// An index into [`ViewService::earlier_ports`]. `None` if the task has the ports of the current revision.
    #[serde(default)]
    pub earlier_ports: Option<u32>,
}

/// Whether an endpoint receives new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointState {
    /// The endpoint receives new connections.
    Ready,
    /// The endpoint has addresses but receives no new connections, because it is starting or draining.
    #[serde(rename = "Aside")]
    NotReady,
}

/// The difference between two views. Removals are explicit; an entry that is not mentioned stays unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ViewChange {
    pub node: NodeId,
    /// The overlay settings, if they changed.
    pub overlay: Option<Overlay>,
    /// The changes to nodes.
    pub peers: MapDiff<NodeId, Peer>,
    pub networks: MapDiff<NetworkId, ViewNetwork>,
    pub services: MapDiff<ServiceId, ViewService>,
    /// The changes to tasks.
    pub endpoints: MapDiff<TaskId, Endpoint>,
}

/// The changes to one of a view's maps.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(bound = "K: Ord + Deserialize<'de>, V: Deserialize<'de>")]
pub struct MapDiff<K, V> {
    /// The added or modified entries.
    pub changed: BTreeMap<K, V>,
    /// The keys of the removed entries.
    pub removed: Vec<K>,
}

impl View {
    /// Creates an empty view.
    pub fn new(node: NodeId, overlay: Overlay) -> Self {
        Self {
            overlay,
            node,
            peers: OrdMap::new(),
            networks: BTreeMap::new(),
            services: BTreeMap::new(),
            endpoints: BTreeMap::new(),
        }
    }

    /// Returns this node's entry, or `None` if the managers have not sent its overlay number yet.
    pub fn local_peer(&self) -> Option<&Peer> {
        self.peers.get(&self.node)
    }

    /// Returns all nodes except this one.
    pub fn remote_peers(&self) -> impl Iterator<Item = &Peer> {
        let remote_peers = self.peers.iter().filter(|(id, _)| **id != self.node);
        remote_peers.map(|(_, peer)| peer)
    }

    /// Returns the changes that turn this view into `later`.
    pub fn diff(&self, later: &Self) -> ViewChange {
        ViewChange {
            node: later.node,
            overlay: (self.overlay != later.overlay).then(|| later.overlay.clone()),
            peers: self.diff_peers(&later.peers),
            networks: MapDiff::between(&self.networks, &later.networks),
            services: MapDiff::between(&self.services, &later.services),
            endpoints: MapDiff::between(&self.endpoints, &later.endpoints),
        }
    }

    /// Returns the changes that turn this view's peers into `later`.
    pub fn diff_peers(&self, later: &OrdMap<NodeId, Peer>) -> MapDiff<NodeId, Peer> {
        let mut changes = MapDiff::default();
        for item in self.peers.diff(later) {
            match item {
                DiffItem::Add(id, peer) | DiffItem::Update { new: (id, peer), .. } => {
                    changes.changed.insert(*id, peer.clone());
                }
                DiffItem::Remove(id, _) => changes.removed.push(*id),
            }
        }
        changes
    }

    pub fn apply(&mut self, change: ViewChange) {
        if let Some(overlay) = change.overlay {
            self.overlay = overlay;
        }
        for id in &change.peers.removed {
            self.peers.remove(id);
        }
        self.peers.extend(change.peers.changed);
        change.networks.apply_to(&mut self.networks);
        change.services.apply_to(&mut self.services);
        change.endpoints.apply_to(&mut self.endpoints);
    }
}

impl ViewChange {
    pub fn empty(node: NodeId) -> Self {
        Self {
            node,
            overlay: None,
            peers: MapDiff::default(),
            networks: MapDiff::default(),
            services: MapDiff::default(),
            endpoints: MapDiff::default(),
        }
    }

    /// Creates a change that contains all of `view`, for a node that has no view yet.
    pub fn full(view: &View) -> Self {
        Self {
            node: view.node,
            overlay: Some(view.overlay.clone()),
            peers: MapDiff {
                changed: view.peers.clone().into_iter().collect(),
                removed: Vec::new(),
            },
            networks: MapDiff::full(&view.networks),
            services: MapDiff::full(&view.services),
            endpoints: MapDiff::full(&view.endpoints),
        }
    }

    /// Builds a view by applying the change to an empty one. Returns `None` if the change lacks the overlay
    /// settings.
    pub fn into_view(mut self) -> Option<View> {
        let mut view = View::new(self.node, self.overlay.take()?);
        view.apply(self);
        Some(view)
    }

    /// Returns whether the change has no effect.
    pub fn is_empty(&self) -> bool {
        self.overlay.is_none()
            && self.peers.is_empty()
            && self.networks.is_empty()
            && self.services.is_empty()
            && self.endpoints.is_empty()
    }
}

impl<K: Ord + Copy, V: Clone + PartialEq> MapDiff<K, V> {
    /// Returns the changes that turn `old` into `new`.
    pub fn between(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Self {
        let changed = new.iter().filter(|(key, value)| old.get(key) != Some(value));
        let removed = old.keys().filter(|key| !new.contains_key(key));
        Self {
            changed: changed.map(|(key, value)| (*key, value.clone())).collect(),
            removed: removed.copied().collect(),
        }
    }

    /// Returns changes that add every entry of `map`.
    fn full(map: &BTreeMap<K, V>) -> Self {
        Self {
            changed: map.clone(),
            removed: Vec::new(),
        }
    }

    /// Returns whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }

    /// Applies the changes to a map. A key that is both removed and changed stays in the map.
    pub fn apply_to(self, map: &mut BTreeMap<K, V>) {
        if map.is_empty() {
            *map = self.changed;
            return;
        }
        for key in self.removed {
            map.remove(&key);
        }
        map.extend(self.changed);
    }
}

impl<K, V> Default for MapDiff<K, V> {
    fn default() -> Self {
        Self {
            changed: BTreeMap::new(),
            removed: Vec::new(),
        }
    }
}
