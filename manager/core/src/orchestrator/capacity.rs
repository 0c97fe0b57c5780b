//! Gives the orchestrator access to node capacity, so that a rolling update can predict whether a new task
//! would be placed.
//!
//! The orchestrator borrows the scheduler's node cache (each node with its current usage) for one *step*,
//! which is one reconcile pass of the leader. Its reservations are tentative and assign no task to a node.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::object::task::{Task, TaskPlan, TaskStatus};
use shoal_proto::time::Timestamp;

use crate::scheduler::NodeCache;
use crate::scheduler::node_view::TaskDemand;
use crate::state::State;

/// The nodes as they were before the step, plus tentative reservations.
#[derive(Debug)]
pub struct TentativeCapacity {
    pub(super) nodes: NodeCache,
    /// The node of each tentative reservation.
    claimed: Vec<NodeId>,
}

impl TentativeCapacity {
    /// Takes over the node cache until [`Self::into_nodes`] is called.
    pub fn new(nodes: NodeCache) -> Self {
        Self {
            nodes,
            claimed: Vec::new(),
        }
    }

    /// Returns the node cache, with all tentative reservations undone.
    pub fn into_nodes(mut self, state: &State) -> NodeCache {
        self.nodes.refresh(state, &self.claimed.into_iter().collect());
        self.nodes
    }

    /// Reserves capacity on a node for a task that does not exist yet, so that no other slot counts on the same
    /// capacity.
    pub(super) fn reserve(&mut self, node: NodeId, plan: TaskPlan, demand: &TaskDemand, now: Timestamp) {
        // The cache counts tasks, so build a placeholder. The number of reservations makes its id unique.
        let task = Task {
            id: TaskId::new(now, self.claimed.len() as u128),
            meta: Meta::default(),
            plan,
            status: TaskStatus::default(),
        };
        self.claimed.push(node);
        self.nodes.change(node, |view| view.add(&task, demand));
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::SlotKey;
    use shoal_proto::object::task::{DesiredState, TaskPlan};
    use shoal_proto::spec::resources::Resources;

    use super::{TaskDemand, TentativeCapacity};
    use crate::fixture::{Fixture, TestService};
    use crate::scheduler::NodeCache;

    #[test]
    fn tentative_reservations_are_undone() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let TestService { id: web, revision } = fixture.service("web", 1);
        let mut capacity = TentativeCapacity::new(NodeCache::new(&fixture.state));
        let demand = TaskDemand {
            resources: Resources {
                memory_bytes: 1 << 30,
                ..Resources::default()
            },
            ..TaskDemand::default()
        };
        let free_gib = |nodes: &NodeCache| nodes.get(node).unwrap().free(None).memory_bytes >> 30;
        // The fixture's node has 8 GiB, and each reservation takes one.
        for expected_gib in [7, 6] {
            let plan = TaskPlan::new(web, SlotKey::Number(expected_gib), revision, DesiredState::Ready);
            capacity.reserve(node, plan, &demand, fixture.now);
            assert_eq!(free_gib(&capacity.nodes), expected_gib);
        }
        assert_eq!(free_gib(&capacity.into_nodes(&fixture.state)), 8);
    }
}
