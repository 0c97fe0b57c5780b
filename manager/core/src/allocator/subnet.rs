//! Allocates or validates the subnet of a new network. It must not overlap another network, the overlay
//! subnet, a node's address or a route on any host.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use shoal_proto::net::subnet::{InvalidSubnet, Subnet};
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::network::{
    INGRESS_NAME, Network, NetworkSpec, SUBNET_PREFIX_MAX, SUBNET_PREFIX_MIN, ingress_network,
};

use super::address::Usage;
use crate::state::State;

/// Prefix length of the ingress network's subnet, unless the pool is smaller.
const INGRESS_PREFIX: u8 = 16;

/// The reason that a network cannot get a subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubnetError {
    /// The subnet is not a valid IPv4 subnet.
    #[error("subnet of network {network}: {source}")]
    Invalid {
        /// The network's name.
        network: String,
        /// The parse error.
        source: InvalidSubnet,
    },
    /// The subnet is IPv6. IPv6 subnets are not configurable.
    #[error(
        "cannot use IPv6 subnet {subnet} for network {network}: IPv6 addresses are allocated from the \
         cluster's fd…/96 prefix; omit the subnet and pass --ipv6"
    )]
    Ipv6 {
        /// The network's name.
        network: String,
        /// The requested subnet.
        subnet: String,
    },
    /// The subnet is too small or too large.
    #[error(
        "subnet {subnet} of network {network} is out of range: the prefix must be /{SUBNET_PREFIX_MIN} to \
         /{SUBNET_PREFIX_MAX} (half of the subnet is for tasks, half for nodes)"
    )]
    OutOfRange {
        /// The network's name.
        network: String,
        /// The requested subnet.
        subnet: Subnet,
    },
    #[error(
        "gateway {gateway:?} of network {network} is not an address in its subnet {subnet}: omit the \
         gateway"
    )]
    GatewayOutsideSubnet {
        /// The network's name.
        network: String,
        /// The requested gateway.
        gateway: String,
        /// The network's subnet.
        subnet: Subnet,
    },
    /// The spec has a gateway but no subnet.
    #[error("network {network} has gateway {gateway:?} but no subnet: specify both or neither")]
    GatewayWithoutSubnet {
        /// The network's name.
        network: String,
        /// The requested gateway.
        gateway: String,
    },
    /// The subnet overlaps a range that is in use.
    #[error(
        "subnet {subnet} of network {network} overlaps {range}: choose another subnet{}",
        if network.as_str() == INGRESS_NAME { "" } else { ", or omit it" }
    )]
    Overlap {
        /// The network's name.
        network: String,
        /// The requested subnet.
        subnet: Subnet,
        range: UsedRange,
    },
    /// The first host or the overlay uses a part of every range that the ingress network could get.
    #[error(
        "the address pools have no subnet for network {INGRESS_NAME} that is clear of this host's addresses, gateway \
         and resolvers, and of the overlay subnet: pass another --address-pool"
    )]
    NoIngressSubnet,
    #[error(
        "no /{prefix} is free in the address pools ({pools}) for network {network}: {networks} of {size} \
         are used by networks{routes}; pass --subnet, or add a pool with `shoal cluster update \
         --address-pool`"
    )]
    Exhausted {
        /// The network's name.
        network: String,
        /// Prefix length of automatically allocated subnets.
        prefix: u8,
        /// The address pools, separated by commas.
        pools: String,
        /// Total number of subnets of that length in the pools.
        size: u64,
        /// Number of those subnets that overlap a network.
        networks: u64,
        /// Message fragment with the number of subnets that overlap a route or the overlay, and an example.
        /// Empty if there are none.
        routes: String,
    },
}

/// An address range that a new subnet must not overlap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UsedRange {
    /// The subnet of another network.
    Network {
        name: String,
        /// The network's subnet.
        subnet: Subnet,
    },
    Overlay(Subnet),
    /// A route on a host.
    Route {
        /// The hostname of the node that has the route.
        hostname: String,
        /// The route's destination.
        route: Subnet,
    },
    /// The address of a node.
    Node {
        hostname: String,
        address: Ipv4Addr,
    },
}

impl std::fmt::Display for UsedRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Network { name, subnet } => write!(f, "{subnet} of network {name}"),
            Self::Overlay(subnet) => write!(f, "the cluster's overlay subnet {subnet}"),
            Self::Route { hostname, route } => write!(f, "the route to {route} on node {hostname}"),
            Self::Node { hostname, address } => write!(f, "the address {address} of node {hostname}"),
        }
    }
}

/// Returns the ingress network of a new cluster, whose first host uses the ranges `on_host`. Its subnet is the first
/// /16 in the address pools (or a whole pool, if smaller) that overlaps neither these nor the overlay subnet.
///
/// If a route covers all the pools, as one to 10.0.0.0/8 may, the subnet only avoids the host's single addresses.
///
/// Fails if there is no such subnet.
pub fn ingress(cluster_spec: &ClusterSpec, on_host: &[Subnet]) -> Result<Network, SubnetError> {
    let first_clear_of = |prefix_min: u8| {
        let avoided = on_host.iter().filter(|range| range.prefix() >= prefix_min);
        let avoided: Vec<Subnet> = avoided.copied().chain([cluster_spec.overlay_subnet]).collect();
        let mut parts = cluster_spec.address_pools.iter().flat_map(|pool| {
            let prefix = pool.prefix().max(INGRESS_PREFIX);
            (0..pool.subnet_count(prefix)).filter_map(move |index| pool.nth_subnet(prefix, index))
        });
        parts.find(|part| !avoided.iter().any(|range| range.overlaps(*part)))
    };
    let subnet = first_clear_of(1).or_else(|| first_clear_of(32));
    let spec = NetworkSpec {
        name: INGRESS_NAME.to_owned(),
        ipv6: true,
        ..NetworkSpec::default()
    };
    Ok(Network {
        subnet: Some(subnet.ok_or(SubnetError::NoIngressSubnet)?),
        ..Network::new(ingress_network(), None, spec)
    })
}

/// Returns the subnet for a new network: the requested one, or else the next free subnet in the address
/// pools. The search starts after the newest network's subnet, so a recently released subnet is reused last.
///
/// Fails if the requested subnet or gateway is invalid, the subnet is out of range or in use, or the pools
/// are exhausted.
pub fn allocate(state: &State, spec: &NetworkSpec) -> Result<Subnet, SubnetError> {
    let ranges_in_use = used_ranges(state);
    if spec.subnet.is_empty() {
        if !spec.gateway.is_empty() {
            let (network, gateway) = (spec.name.clone(), spec.gateway.clone());
            return Err(SubnetError::GatewayWithoutSubnet { network, gateway });
        }
        return next_free(state, spec, &ranges_in_use);
    }
    let subnet = parse_requested(spec)?;
    match first_overlap(&ranges_in_use, subnet) {
        None => Ok(subnet),
        Some(range) => Err(SubnetError::Overlap {
            network: spec.name.clone(),
            subnet,
            range: range.clone(),
        }),
    }
}

/// Parses the requested subnet, and validates its size and gateway.
fn parse_requested(spec: &NetworkSpec) -> Result<Subnet, SubnetError> {
    let network = || spec.name.clone();
    if spec.subnet.contains(':') {
        let subnet = spec.subnet.clone();
        return Err(SubnetError::Ipv6 {
            network: network(),
            subnet,
        });
    }
    let subnet: Subnet = spec.subnet.parse().map_err(|source| SubnetError::Invalid {
        network: network(),
        source,
    })?;
    if !(SUBNET_PREFIX_MIN..=SUBNET_PREFIX_MAX).contains(&subnet.prefix()) {
        let network = network();
        return Err(SubnetError::OutOfRange { network, subnet });
    }
    let gateway: Option<Ipv4Addr> = spec.gateway.parse().ok();
    if !spec.gateway.is_empty() && !gateway.is_some_and(|gateway| subnet.contains(gateway)) {
        let gateway = spec.gateway.clone();
        return Err(SubnetError::GatewayOutsideSubnet {
            network: network(),
            gateway,
            subnet,
        });
    }
    Ok(subnet)
}

/// Returns the first free subnet of the address pools after the newest network's, wrapping around.
fn next_free(
    state: &State,
    spec: &NetworkSpec,
    ranges_in_use: &BTreeMap<Subnet, UsedRange>,
) -> Result<Subnet, SubnetError> {
    let cluster_spec = state.cluster_spec();
    let newest = state.networks().next_back().and_then(|network| network.subnet);
    let after_newest = candidates(cluster_spec)
        .skip_while(|candidate| Some(*candidate) != newest)
        .skip(1);
    after_newest
        .chain(candidates(cluster_spec))
        .find(|candidate| first_overlap(ranges_in_use, *candidate).is_none())
        .ok_or_else(|| exhausted(spec, cluster_spec, ranges_in_use))
}

/// Returns all subnets of the address pools, in order.
fn candidates(cluster_spec: &ClusterSpec) -> impl Iterator<Item = Subnet> + '_ {
    let prefix = cluster_spec.address_pool_prefix;
    cluster_spec.address_pools.iter().flat_map(move |pool| {
        (0..pool.subnet_count(prefix)).filter_map(move |index| pool.nth_subnet(prefix, index))
    })
}

/// Returns how many subnets of the address pools are unavailable, or `None` if there are no pools.
pub fn usage(state: &State) -> Option<Usage> {
    let cluster_spec = state.cluster_spec();
    let ranges_in_use = used_ranges(state);
    let (mut used, mut size) = (0, 0);
    for candidate in candidates(cluster_spec) {
        size += 1;
        used += u64::from(first_overlap(&ranges_in_use, candidate).is_some());
    }
    (size > 0).then_some(Usage { used, size })
}

/// Builds the error for exhausted pools, with counts of what occupies the pools' subnets.
fn exhausted(
    spec: &NetworkSpec,
    cluster_spec: &ClusterSpec,
    ranges_in_use: &BTreeMap<Subnet, UsedRange>,
) -> SubnetError {
    let (mut size, mut networks, mut others) = (0, 0, 0);
    let mut example = None;
    for candidate in candidates(cluster_spec) {
        size += 1;
        match first_overlap(ranges_in_use, candidate) {
            Some(UsedRange::Network { .. }) => networks += 1,
            Some(other) => {
                others += 1;
                example.get_or_insert(other);
            }
            None => {}
        }
    }
    let pools: Vec<String> = cluster_spec
        .address_pools
        .iter()
        .map(ToString::to_string)
        .collect();
    SubnetError::Exhausted {
        network: spec.name.clone(),
        prefix: cluster_spec.address_pool_prefix,
        pools: pools.join(", "),
        size,
        networks,
        routes: example.map_or_else(String::new, |example| {
            format!(", {others} overlap other ranges such as {example}")
        }),
    }
}

/// Returns every range that a new network must not overlap. Default routes are ignored.
fn used_ranges(state: &State) -> BTreeMap<Subnet, UsedRange> {
    let overlay = state.cluster_spec().overlay_subnet;
    let mut ranges_in_use = BTreeMap::from([(overlay, UsedRange::Overlay(overlay))]);
    for node in state.nodes() {
        let description = node.status.description.as_ref();
        let routes = description.map_or(&[][..], |description| &description.routes);
        for route in routes.iter().filter(|route| route.prefix() > 0) {
            ranges_in_use.entry(*route).or_insert_with(|| UsedRange::Route {
                hostname: node.name().into_owned(),
                route: *route,
            });
        }
        if let Some(IpAddr::V4(address)) = node.status.addr.map(|address| address.to_canonical())
            && let Ok(single) = Subnet::new(address, 32)
        {
            let hostname = node.name().into_owned();
            ranges_in_use.insert(single, UsedRange::Node { hostname, address });
        }
    }
    for network in state.networks() {
        for subnet in network.subnet.into_iter().chain(network.moving_to()) {
            let name = network.spec.name.clone();
            ranges_in_use.insert(subnet, UsedRange::Network { name, subnet });
        }
    }
    ranges_in_use
}

/// Returns the address or the route of a host that overlaps `subnet`, if any.
pub fn used_by_a_host(state: &State, subnet: Subnet) -> Option<UsedRange> {
    let mut ranges = used_ranges(state);
    ranges.retain(|range, user| match user {
        UsedRange::Node { .. } => true,
        // A wider route stays usable outside the subnet.
        UsedRange::Route { .. } => range.prefix() >= subnet.prefix(),
        UsedRange::Network { .. } | UsedRange::Overlay(_) => false,
    });
    first_overlap(&ranges, subnet).cloned()
}

/// Describes the network or the overlay subnet that contains a host's `address`, and how to move it. Returns `None`
/// if there is none.
pub fn covering(state: &State, address: Ipv4Addr) -> Option<String> {
    let overlay = state.cluster_spec().overlay_subnet;
    if overlay.contains(address) {
        return Some(format!("{}: {OVERLAY_REMEDY}", UsedRange::Overlay(overlay)));
    }
    state.networks().find_map(|network| {
        let subnet = network.subnet.filter(|subnet| subnet.contains(address))?;
        Some(format!(
            "{subnet} of network {}: {}",
            network.spec.name,
            remedy(network)
        ))
    })
}

/// How to move the overlay subnet away from a host's addresses.
pub(super) const OVERLAY_REMEDY: &str = "move it with `shoal cluster update --overlay-subnet SUBNET`";

/// Returns how to move a network away from a host's addresses.
pub(super) fn remedy(network: &Network) -> &'static str {
    match network.id == ingress_network() {
        true => "move it with `shoal cluster update --ingress-subnet SUBNET`",
        false => "recreate the network with another --subnet",
    }
}

/// Returns a range that overlaps `subnet`. Prefers networks, because an operator can change them more easily
/// than host routes.
fn first_overlap(ranges_in_use: &BTreeMap<Subnet, UsedRange>, subnet: Subnet) -> Option<&UsedRange> {
    let overlapping = ranges_in_use.iter().filter(|(other, _)| other.overlaps(subnet));
    overlapping
        .map(|(_, range)| range)
        .min_by_key(|range| !matches!(range, UsedRange::Network { .. }))
}

#[cfg(test)]
mod tests;
