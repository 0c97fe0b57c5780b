//! Cluster networks: the spec, the subnet, per-node address blocks and quarantined addresses.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::id::{NetworkId, NodeId, StackId};
use crate::net::subnet::Subnet;
use crate::object::Meta;
use crate::time::Timestamp;

/// Prefix length of the smallest allowed subnet, which has 31 task addresses.
pub const SUBNET_PREFIX_MAX: u8 = 26;

/// Prefix length of the largest allowed subnet.
pub const SUBNET_PREFIX_MIN: u8 = 8;

/// Docker's network option for the MTU, in bytes. Operators set it to use a smaller MTU than the tunnel's.
pub const OPTION_MTU: &str = "com.docker.network.driver.mtu";

/// The reserved name of the built-in network that every cluster has. Tasks without another network attach to
/// it, so that they have a default route and can receive traffic on published ports.
pub const INGRESS_NAME: &str = "ingress";
/// The ingress network's name on each Engine, which is reserved too.
pub const INGRESS_ENGINE_NAME: &str = "shoal_ingress";

/// Docker's endpoint option for the interface name inside the container, such as `eth5`.
pub const OPTION_INTERFACE: &str = "com.docker.network.endpoint.ifname";

/// Returns the ID of the ingress network, which is the same in every cluster.
pub fn ingress_network() -> NetworkId {
    NetworkId::new(Timestamp::ZERO, 1)
}

/// The user-supplied configuration of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// The network's name. Unique in the cluster, ignoring case.
    pub name: String,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The driver as specified: `overlay` or `bridge`. Both create a cluster-wide network.
    pub driver: String,
    /// The driver options as specified.
    pub driver_options: BTreeMap<String, String>,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// Whether standalone containers may attach.
    pub attachable: bool,
    /// The requested subnet, such as `10.1.0.0/24`. If empty, the cluster allocates one.
    pub subnet: String,
    /// An address in the subnet that is never allocated. May be empty.
    pub gateway: String,
    /// Whether every endpoint also gets an IPv6 address from the cluster's prefix.
    #[serde(default)]
    pub ipv6: bool,
}

/// The driver option that enables encryption between nodes, as in Swarm's overlay driver.
pub const ENCRYPTED_OPTION: &str = "encrypted";

impl NetworkSpec {
    /// Returns whether traffic between nodes must be encrypted: the `encrypted` option is present and not
    /// explicitly false.
    pub fn is_encrypted(&self) -> bool {
        let option = self.driver_options.get(ENCRYPTED_OPTION);
        option.is_some_and(|value| is_truthy(value))
    }
}

/// Returns whether an option's value enables it. Any value does, except `false`, `0`, `no` and `off`.
pub fn is_truthy(value: &str) -> bool {
    !matches!(value.to_ascii_lowercase().as_str(), "false" | "0" | "no" | "off")
}

/// A network in the cluster state. Its spec and subnet are immutable, except that `ingress` can move.
///
/// The lower half of the subnet holds virtual IPs and task addresses. The upper half is divided into blocks
/// for the nodes that use the network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The network's ID. Never reused.
    pub id: NetworkId,
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The stack that owns the network, if any.
    pub stack: Option<StackId>,
    /// The user-supplied configuration.
    pub spec: NetworkSpec,
    /// The allocated subnet. Without one, tasks get no address on this network.
    #[serde(default)]
    pub subnet: Option<Subnet>,
    /// The block of each node that uses the network, from the upper half of the subnet.
    #[serde(default)]
    pub blocks: BTreeMap<NodeId, AddressBlock>,
    /// Quarantined addresses released by deleted objects, oldest first. Holds at most [`quarantine_max`]
    /// entries.
    #[serde(default)]
    #[serde(rename = "resting")]
    pub quarantined: Vec<QuarantinedAddress>,
}

/// The part of a network's subnet that is allocated to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Block")]
pub struct AddressBlock {
    /// The block's addresses. The first is the node's gateway, and the rest are for standalone containers on
    /// the node.
    pub subnet: Subnet,
    /// The time since which the node has had no task on the network. `None` while it has one.
    pub idle_since: Option<Timestamp>,
}

/// A released address that must not be reused yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Resting")]
pub struct QuarantinedAddress {
    pub address: Ipv4Addr,
    /// The time at which the quarantine ends.
    pub until: Timestamp,
}

/// Returns the maximum number of quarantined addresses in a subnet. This is a quarter of the task addresses,
/// so that quarantine cannot exhaust a network.
pub const fn quarantine_max(subnet: Subnet) -> usize {
    // Tasks use half of the subnet.
    (subnet.size() / 8) as usize
}

/// Returns the network that provides the default route of a container attached to all of `networks`.
/// Published ports reach the task on this network.
///
/// The choice follows the Engine (libnetwork's endpoint order in a sandbox): internal networks are skipped,
/// networks with IPv6 come first, and the name breaks ties.
pub fn default_route_network<'a>(networks: impl IntoIterator<Item = &'a Network>) -> Option<&'a Network> {
    let external = networks.into_iter().filter(|network| !network.spec.internal);
    external.min_by_key(|network| (!network.spec.ipv6, &network.spec.name))
}

impl Network {
    /// Returns the subnet to which the ingress network is moving. Its spec names a subnet only during a move.
    pub fn moving_to(&self) -> Option<Subnet> {
        let is_moving = self.id == ingress_network() && !self.spec.subnet.is_empty();
        is_moving.then(|| self.spec.subnet.parse().ok())?
    }

    /// Creates a network with no subnet or allocations.
    pub fn new(id: NetworkId, stack: Option<StackId>, spec: NetworkSpec) -> Self {
        Self {
            id,
            meta: Meta::default(),
            stack,
            spec,
            subnet: None,
            blocks: BTreeMap::new(),
            quarantined: Vec::new(),
        }
    }

    /// Returns the gateway address for containers on `node`, or `None` if the node has no block.
    pub fn gateway_of(&self, node: NodeId) -> Option<Ipv4Addr> {
        self.blocks.get(&node).map(|block| block.subnet.first())
    }

    /// Returns the part of the network that `node` needs. Omits other nodes' blocks, the idle time and the
    /// quarantined addresses.
    #[must_use]
    pub fn for_node(&self, node: NodeId) -> Self {
        let node_block = self.blocks.get(&node).map(|block| {
            let idle_since = None;
            (node, AddressBlock { idle_since, ..*block })
        });
        Self {
            blocks: node_block.into_iter().collect(),
            quarantined: Vec::new(),
            meta: self.meta.clone(),
            spec: self.spec.clone(),
            ..*self
        }
    }

    /// Returns whether both networks require the same configuration on a node. Ignores metadata and
    /// quarantined addresses.
    pub fn has_same_config(&self, other: &Self) -> bool {
        (self.id, self.stack, self.subnet) == (other.id, other.stack, other.subnet)
            && self.spec == other.spec
            && self.blocks == other.blocks
    }
}

#[cfg(test)]
mod tests {
    use super::{Network, NetworkSpec, default_route_network};
    use crate::id::NetworkId;
    use crate::time::Timestamp;

    #[test]
    fn default_route_prefers_ipv6_and_skips_internal_networks() {
        let network = |name: &str, internal, ipv6| {
            let spec = NetworkSpec {
                name: name.to_owned(),
                internal,
                ipv6,
                ..NetworkSpec::default()
            };
            Network::new(NetworkId::new(Timestamp::ZERO, 1), None, spec)
        };
        let [back, front] = ["back", "front"].map(|name| network(name, false, false));
        // By name alone, "a" would win and "z" would lose.
        let internal_a = network("a", true, true);
        let ipv6_z = network("z", false, true);
        let selected_name = |networks: &[&Network]| {
            default_route_network(networks.iter().copied()).map(|network| network.spec.name.clone())
        };
        assert_eq!(
            selected_name(&[&front, &back, &internal_a]).as_deref(),
            Some("back")
        );
        assert_eq!(selected_name(&[&front, &ipv6_z, &back]).as_deref(), Some("z"));
        assert_eq!(selected_name(&[&internal_a]), None);
    }
}
