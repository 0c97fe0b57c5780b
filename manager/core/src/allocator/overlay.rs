//! Allocates overlay numbers, which determine the nodes' addresses in the overlay subnet. The leader assigns
//! each node a number once. Allocation is round-robin, so the number of a removed node is reused last.

use std::collections::BTreeSet;

use shoal_proto::id::NodeId;
use shoal_proto::net::overlay::{ENCRYPTED_PREFIX_MAX, OVERLAY_NUMBER_MAX, OverlayNumber};
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::node::Node;

use super::subnet::{UsedRange, used_by_a_host};
use crate::state::{State, Transaction};

/// The overlay subnet has no free number for a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "overlay subnet {subnet} has no free address for node {name} (all {size} are in use): remove nodes, or \
     enlarge the cluster's overlay subnet"
)]
pub struct OverlayFull {
    /// The cluster's overlay subnet.
    pub subnet: Subnet,
    /// The node that got no number.
    pub node: NodeId,
    /// That node's name.
    pub name: String,
    /// Total count of numbers in the subnet.
    pub size: u16,
}

/// Returns a transaction that assigns a number to each of `nodes` that lacks one. The transaction is empty if there
/// is no such node.
///
/// Fails if the numbers run out.
pub fn allocate(state: &State, nodes: &BTreeSet<NodeId>) -> Result<Transaction, OverlayFull> {
    let mut transaction = Transaction::new();
    let Some(cluster) = state.cluster().filter(|_| !nodes.is_empty()) else {
        return Ok(transaction);
    };
    let subnet = cluster.spec.overlay_subnet;
    let size = size(subnet);
    let mut used_numbers: BTreeSet<u16> = state
        .nodes()
        .filter_map(|node| node.plan.overlay)
        .map(OverlayNumber::get)
        .collect();
    let mut last = cluster.last_overlay;
    for node in nodes.iter().filter_map(|id| state.node(*id)) {
        if node.plan.overlay.is_some() {
            continue;
        }
        let number = next_free(&used_numbers, last, size).ok_or_else(|| OverlayFull {
            subnet,
            node: node.id,
            name: node.name().into_owned(),
            size,
        })?;
        last = number.get();
        used_numbers.insert(last);
        let mut node = Node::clone(node);
        node.plan.overlay = Some(number);
        transaction.put(node);
    }
    if last != cluster.last_overlay {
        transaction.put(Cluster {
            last_overlay: last,
            ..Cluster::clone(cluster)
        });
    }
    Ok(transaction)
}

/// The reason that a subnet cannot be the overlay subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OverlayError {
    #[error("overlay subnet {subnet} overlaps {network_subnet} of network {network}: choose another")]
    Overlap {
        /// The requested overlay subnet.
        subnet: Subnet,
        network_subnet: Subnet,
        /// The network's name.
        network: String,
    },
    /// The subnet would hide an address or a route of a host.
    #[error("overlay subnet {subnet} overlaps {range}: choose another")]
    UsedByHost {
        /// The requested overlay subnet.
        subnet: Subnet,
        /// The host's address or route.
        range: UsedRange,
    },
    /// The subnet is too small for an existing node's number.
    #[error(
        "overlay subnet {subnet} is too small: it has {size} addresses, but node {node} uses address \
         number {number}; choose a larger subnet"
    )]
    TooSmall {
        /// The requested overlay subnet.
        subnet: Subnet,
        /// Number of usable addresses in the subnet.
        size: u16,
        /// The name of the node that does not fit.
        node: String,
        /// The node's overlay number.
        number: OverlayNumber,
    },
    /// The subnet is too small for the second address that each node needs for encrypted networks.
    #[error(
        "overlay subnet {subnet} is too small for network {network}, which is encrypted: nodes need a second address, \
         so it must be a /{ENCRYPTED_PREFIX_MAX} or larger"
    )]
    TooSmallForEncryption {
        subnet: Subnet,
        /// The encrypted network's name.
        network: String,
    },
}

/// Validates that `subnet` is large enough for the nodes' WireGuard addresses, which the encrypted `network`
/// needs.
///
/// Fails if the subnet is too small.
pub fn validate_encrypted(subnet: Subnet, network: &str) -> Result<(), OverlayError> {
    if subnet.prefix() <= ENCRYPTED_PREFIX_MAX {
        return Ok(());
    }
    Err(OverlayError::TooSmallForEncryption {
        subnet,
        network: network.to_owned(),
    })
}

/// Validates `subnet` as the cluster's overlay subnet.
///
/// Fails if it overlaps a network or a host, or is too small for a node's number or for an encrypted network.
pub fn validate_subnet(state: &State, subnet: Subnet) -> Result<(), OverlayError> {
    for network in state.networks() {
        if let Some(network_subnet) = network
            .subnet
            .filter(|network_subnet| network_subnet.overlaps(subnet))
        {
            let network = network.spec.name.clone();
            return Err(OverlayError::Overlap {
                subnet,
                network_subnet,
                network,
            });
        }
        if network.spec.is_encrypted() {
            validate_encrypted(subnet, &network.spec.name)?;
        }
    }
    if let Some(range) = used_by_a_host(state, subnet) {
        return Err(OverlayError::UsedByHost { subnet, range });
    }
    for node in state.nodes() {
        if let Some(number) = node.plan.overlay.filter(|number| number.get() > size(subnet)) {
            return Err(OverlayError::TooSmall {
                subnet,
                size: size(subnet),
                node: node.name().into_owned(),
                number,
            });
        }
    }
    Ok(())
}

/// Returns how many overlay numbers fit in `subnet`.
pub fn size(subnet: Subnet) -> u16 {
    let usable = subnet.size().saturating_sub(2);
    // In a /16, the highest number would have the broadcast address inside WireGuard.
    let highest = OVERLAY_NUMBER_MAX - u16::from(subnet.prefix() == ENCRYPTED_PREFIX_MAX);
    u16::try_from(usable).map_or(highest, |usable| usable.min(highest))
}

/// Returns the first number after `last` that is not taken, wrapping around from `size` to 1.
fn next_free(used_numbers: &BTreeSet<u16>, last: u16, size: u16) -> Option<OverlayNumber> {
    let after_last = last.saturating_add(1)..=size;
    after_last
        .chain(1..=last.min(size))
        .find(|number| !used_numbers.contains(number))
        .and_then(|number| OverlayNumber::new(number).ok())
}

#[cfg(test)]
mod tests;
