//! Allocates address blocks from the upper half of a network's subnet, one for each node with tasks on the
//! network.
//!
//! The first address of a block is the node's gateway. On an attachable network, the other addresses are for
//! standalone containers on that node.

use shoal_proto::id::NodeId;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::{AddressBlock, Network};
use shoal_proto::object::reason::NetworkPart;
use shoal_proto::time::Timestamp;

use super::{NetworkFull, QUARANTINE_MS};
use crate::state::State;

/// Range of host bits in a block of an attachable network (4 to 16 addresses).
const ATTACHABLE_BITS: std::ops::RangeInclusive<u8> = 2..=4;

/// Returns the prefix length of the network's blocks. If the network is not attachable, a node needs only its
/// gateway address.
pub fn prefix(network: &Network, subnet: Subnet) -> u8 {
    if !network.spec.attachable {
        return 32;
    }
    // A block is 1/256 of the subnet, limited to `ATTACHABLE_BITS`.
    let bits = 24_u8.saturating_sub(subnet.prefix());
    32 - bits.clamp(*ATTACHABLE_BITS.start(), *ATTACHABLE_BITS.end())
}

/// Returns the number of blocks in `subnet`. The broadcast address is never a block on its own.
pub fn size(network: &Network, subnet: Subnet) -> u64 {
    let prefix = prefix(network, subnet);
    let half = subnet.subnet_count(prefix) / 2;
    if prefix == 32 { half - 1 } else { half }
}

/// Returns the first free block after the highest allocated one, wrapping around. Returns `None` if the
/// network has no subnet.
///
/// Fails if every block is allocated.
pub fn next_free(network: &Network) -> Result<Option<Subnet>, NetworkFull> {
    let Some(subnet) = network.subnet else {
        return Ok(None);
    };
    let (prefix, size) = (prefix(network, subnet), size(network, subnet));
    // The index of the first block in the upper half. `start` is relative to it.
    let first = subnet.subnet_count(prefix) / 2;
    let allocated = || network.blocks.values().map(|block| block.subnet);
    let index_of =
        |block: Subnet| (block.first().to_bits() - subnet.first().to_bits()) >> (32 - u32::from(prefix));
    let start = allocated()
        .max()
        .map_or(0, |block| u64::from(index_of(block)) - first + 1);
    let is_free = |block: &Subnet| {
        allocated().all(|other| !other.overlaps(*block)) && !contains_gateway(network, *block)
    };
    (0..size)
        .filter_map(|step| subnet.nth_subnet(prefix, first + (start + step) % size))
        .find(is_free)
        .map(Some)
        .ok_or_else(|| NetworkFull::new(network, NetworkPart::Nodes, network.blocks.len() as u64, size))
}

fn contains_gateway(network: &Network, block: Subnet) -> bool {
    let gateway = network.spec.gateway.parse();
    gateway.is_ok_and(|gateway| block.contains(gateway))
}

/// Returns whether exactly the nodes with tasks on the network have a block and no block is marked idle. If
/// so, there are no blocks to allocate or release.
pub fn is_reconciled(state: &State, network: &Network) -> bool {
    let active_nodes = state
        .nodes_on_network(network.id)
        .filter(|node| state.node(*node).is_some());
    let is_idle = |block: &AddressBlock| block.idle_since.is_some();
    !network.blocks.values().any(is_idle) && network.blocks.keys().copied().eq(active_nodes)
}

/// Allocates a block to each node that has tasks on the network, and releases the blocks of nodes that were
/// removed or have had no task on it for [`QUARANTINE_MS`]. Returns the time when the next idle block expires.
///
/// On an attachable network a node keeps its block until the node is removed, because standalone containers
/// may use it.
///
/// Fails if no block is left for a node. The changes made up to that point remain in `network`.
pub fn reconcile(
    state: &State,
    network: &mut Network,
    has_new_task: impl Fn(NodeId) -> bool,
    now: Timestamp,
) -> Result<Option<Timestamp>, NetworkFull> {
    let (id, attachable) = (network.id, network.spec.attachable);
    let mut wake_at: Option<Timestamp> = None;
    let active_nodes: Vec<NodeId> = state.nodes_on_network(id).collect();
    network.blocks.retain(|node, block| {
        if state.node(*node).is_none() {
            return false;
        }
        if attachable || active_nodes.binary_search(node).is_ok() || has_new_task(*node) {
            block.idle_since = None;
            return true;
        }
        let until = *block.idle_since.get_or_insert(now) + QUARANTINE_MS;
        if until > now {
            wake_at = Some(wake_at.map_or(until, |at| at.min(until)));
        }
        until > now
    });
    for node in active_nodes {
        if state.node(node).is_some() {
            allocate(network, node)?;
        }
    }
    Ok(wake_at)
}

/// Ensures that `node` has a block and clears the block's idle mark. Has no effect if the network has no
/// subnet.
///
/// Fails if every block is allocated.
pub fn allocate(network: &mut Network, node: NodeId) -> Result<(), NetworkFull> {
    if let Some(block) = network.blocks.get_mut(&node) {
        block.idle_since = None;
        return Ok(());
    }
    if let Some(subnet) = next_free(network)? {
        let block = AddressBlock {
            subnet,
            idle_since: None,
        };
        network.blocks.insert(node, block);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
