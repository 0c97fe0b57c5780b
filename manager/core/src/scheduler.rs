//! The scheduler assigns a node to each task that lacks one, or records why no node is suitable.
//!
//! Tasks of the same revision are placed as a batch. The services with the highest priority go first, and
//! then those with the fewest choices (`scarcity`). Each assignment is counted before the next task is placed:
//!
//! 1. **Filter** (`filter`): exclude nodes that are unavailable, fail a constraint, lack a required
//!    volume, resource or host port, or hold a service to stay apart from (`separation`).
//! 2. **Rank** (`spread`): spread over the placement preferences, then prefer nodes with a responsive
//!    Engine and without repeated failures, with the fewest replicas of the service, and with the fewest tasks
//!    overall. Ties go to the lowest node id, so placement is deterministic.
//! 3. **Assign** (`place`): allocate addresses and generic resources, record volumes, and write the task to
//!    the draft.
//!
//! If no node passes the filters, `displacement` looks for tasks of a lower priority to stop. Otherwise `explain`
//! stores the aggregated obstacles on the task. `retry` later selects the pending tasks that are worth retrying.
//!
//! A *reservation* (CPU, memory, PIDs, host ports and generic resources) belongs to a slot. Its task holds it
//! until it is terminal, and `claims` then keeps it for the slot's next task. During an update, a replacement
//! may share its predecessor's reservation, so an update also works on a full cluster.
//!
//! `NodeCache` caches each node's usage between steps and indexes the nodes, so that most placements do not
//! visit every node. The scheduler never moves an assigned task. To move one, the orchestrator creates a
//! replacement.

pub mod claims;
pub mod colocation;
mod crowding;
pub mod data;
pub mod displacement;
pub mod explain;
pub mod filter;
pub mod generic;
mod node_cache;
mod node_index;
pub mod node_view;
mod order;
mod place;
pub(crate) mod rejections;
pub mod replacements;
pub mod reservation_reuse;
pub mod retry;
mod scarcity;
pub mod separation;
pub mod skew;
pub mod spread;
pub mod volumes;

pub use node_cache::{NodeCache, SuitabilityCache};
pub use place::{needs_node, place};
