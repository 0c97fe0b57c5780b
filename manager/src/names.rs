//! Names for the ids in messages and log lines.

use shoal_core::state::State;
use shoal_proto::id::NodeId;

/// Returns a node's hostname, or its id if the node has no name yet or was removed.
pub(crate) fn node_name(state: &State, id: NodeId) -> String {
    state
        .node(id)
        .map_or_else(|| id.to_string(), |node| node.name().into_owned())
}
