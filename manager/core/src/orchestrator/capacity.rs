//! Gives the orchestrator access to node capacity, so that it can predict whether a task would be placed.
//!
//! The leader moves its node cache into the draft and takes it back before scheduling. Reservations made in
//! between are tentative and assign no task to a node.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::object::task::{Task, TaskPlan, TaskStatus};

use super::Draft;
use crate::scheduler::NodeCache;
use crate::scheduler::node_view::TaskDemand;

impl Draft<'_> {
    /// Returns the nodes as they were before the step, plus tentative reservations. Builds them from the
    /// state if no cache was attached.
    pub(crate) fn nodes(&self) -> &NodeCache {
        self.nodes.get_or_init(|| NodeCache::new(self.state))
    }

    /// Attaches an existing node cache to the draft, until `detach_nodes` is called.
    pub(crate) fn attach_nodes(&mut self, nodes: NodeCache) {
        self.nodes = nodes.into();
    }

    /// Detaches and returns the node cache, with all tentative reservations undone.
    pub(crate) fn detach_nodes(&mut self) -> NodeCache {
        let mut nodes = self.nodes.take().unwrap_or_default();
        let claimed = std::mem::take(&mut self.claimed).into_iter().collect();
        nodes.refresh(self.state, &claimed);
        nodes
    }

    /// Tentatively reserves capacity on a node for a task that does not exist yet, so that no other slot
    /// counts on the same capacity.
    pub(crate) fn reserve_tentatively(&mut self, node: NodeId, plan: TaskPlan, demand: &TaskDemand) {
        let task = Task {
            id: TaskId::new(self.now, self.claimed.len() as u128),
            meta: Meta::default(),
            plan,
            status: TaskStatus::default(),
        };
        self.claimed.push(node);
        if let Some(nodes) = self.nodes.get_mut() {
            nodes.change(node, |view| view.add(&task, demand));
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::SlotKey;
    use shoal_proto::object::task::{DesiredState, TaskPlan};
    use shoal_proto::spec::resources::Resources;

    use super::{Draft, TaskDemand};
    use crate::fixture::Fixture;
    use crate::ids::IdSource;
    use crate::scheduler::NodeCache;

    #[test]
    fn tentative_reservations_are_undone_on_detach() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let (web, revision) = fixture.service("web", 1);
        let mut ids = IdSource::from_seed(7);
        let mut draft = Draft::new(&fixture.state, &mut ids, fixture.now);
        draft.attach_nodes(NodeCache::new(&fixture.state));
        let demand = TaskDemand {
            resources: Resources {
                memory_bytes: 1 << 30,
                ..Resources::default()
            },
            ..TaskDemand::default()
        };
        let free = |nodes: &NodeCache| nodes.get(node).unwrap().free(None).memory_bytes >> 30;
        for left in [7, 6] {
            let plan = TaskPlan::new(web, SlotKey::Number(left), revision, DesiredState::Ready);
            draft.reserve_tentatively(node, plan, &demand);
            assert_eq!(free(draft.nodes()), left);
        }
        assert_eq!(free(&draft.detach_nodes()), 8);
    }
}
