//! Tracks tasks that are being replaced, so that spreading counts a slot with two active tasks once, on the
//! node of the new task. The per-node replica limit still counts both tasks, because both exist.

use std::collections::BTreeMap;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::task::Task;

use super::node_view::NodeView;
use crate::draft::Draft;
use crate::state::predicates::is_unfinished;

/// The number of a service's tasks on each node that are being replaced.
#[derive(Debug, Clone, Default)]
pub struct PendingReplacements {
    /// Tasks with a replacement that has a node.
    placed: BTreeMap<NodeId, u32>,
    /// Tasks with a replacement that has no node yet.
    unplaced: BTreeMap<NodeId, u32>,
}

/// Returns the node of the task's predecessor, if both tasks are active and do not share a reservation.
#[must_use]
pub fn vacated_node(draft: &Draft<'_>, task: &Task) -> Option<NodeId> {
    let (old, _) = task.plan.replaces()?;
    let is_active = |task: &Task| task.plan.desired.wants_to_run() && is_unfinished(task);
    let old = draft.task(old).filter(|old| is_active(old) && is_active(task))?;
    old.plan.node.filter(|_| task.plan.inherits_from != Some(old.id))
}

impl PendingReplacements {
    /// Counts the service's stored replacements, and those in `successors` that were created in this step.
    #[must_use]
    pub fn for_service(draft: &Draft<'_>, service: ServiceId, successors: &[TaskId]) -> Self {
        let stored = draft.state.replacements_of(service);
        let created = successors.iter().filter(|id| draft.state.task(**id).is_none());
        let mut replacements = Self::default();
        for id in stored.into_iter().chain(created.copied()) {
            let Some(task) = draft.task(id) else {
                continue;
            };
            let outgoing = match task.plan.node {
                Some(_) => &mut replacements.placed,
                None => &mut replacements.unplaced,
            };
            if let Some(node) = vacated_node(draft, task) {
                *outgoing.entry(node).or_default() += 1;
            }
        }
        replacements
    }

    /// Returns whether no task is being replaced.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.placed.is_empty() && self.unplaced.is_empty()
    }

    /// Returns whether any replacement had no node when the counts were taken.
    #[must_use]
    pub fn has_unplaced(&self) -> bool {
        !self.unplaced.is_empty()
    }

    /// Records that a replacement reused its predecessor's reservation, so the slot remains on `node`.
    pub fn record_reuse(&mut self, node: NodeId) {
        if let Some(unplaced) = self.unplaced.get_mut(&node) {
            *unplaced = unplaced.saturating_sub(1);
        }
    }

    /// Returns the number of the service's slots on a node. A slot with an unplaced replacement counts on the
    /// node of the old task.
    #[must_use]
    pub fn slots(&self, view: &NodeView, service: ServiceId) -> u32 {
        let placed = self.placed.get(&view.id()).copied().unwrap_or_default();
        view.replicas(service).saturating_sub(placed)
    }

    /// Returns the number of tasks that will leave `node` once their replacements run.
    #[must_use]
    pub fn outgoing(&self, node: NodeId) -> u32 {
        let count = |outgoing: &BTreeMap<NodeId, u32>| outgoing.get(&node).copied().unwrap_or_default();
        count(&self.placed) + count(&self.unplaced)
    }
}

#[cfg(test)]
mod tests;
