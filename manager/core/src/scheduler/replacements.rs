//! Tracks tasks that are being replaced, so that spreading counts a slot (one replica) with two active tasks
//! once, on the node of the new task. The per-node replica limit still counts both tasks, because both exist.
//!
//! The counts here are subtracted from a node's replica count. Each replica set of a canary or blue-green
//! release is spread by itself, because only one of them will remain, so the tasks of other sets are
//! subtracted too.

use std::collections::BTreeMap;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::release::CHECK_SLOT;
use shoal_proto::object::task::Task;

use super::node_view::NodeView;
use crate::draft::Draft;
use crate::state::predicates::is_unfinished;

/// The number of a service's tasks on each node that are being replaced.
#[derive(Debug, Clone, Default)]
pub struct PendingReplacements {
    /// Tasks with a replacement that has a node, and tasks of other replica sets.
    placed: BTreeMap<NodeId, u32>,
    /// Tasks with a replacement that has no node yet.
    unplaced: BTreeMap<NodeId, u32>,
}

/// Returns the node of the task's predecessor, if both tasks are active and do not share a reservation.
pub fn vacated_node(draft: &Draft<'_>, task: &Task) -> Option<NodeId> {
    let (old, _) = task.plan.replaces()?;
    let old = draft.task(old).filter(|old| is_active(old) && is_active(task))?;
    old.plan.node.filter(|_| task.plan.inherits_from != Some(old.id))
}

/// Returns the node on which a task counts as a replica. A task that shares an active predecessor's reservation
/// does not count again.
fn counted_node(draft: &Draft<'_>, task: &Task) -> Option<NodeId> {
    let shared = task.plan.inherits_from.and_then(|old| draft.task(old));
    task.plan
        .node
        .filter(|_| is_active(task) && !shared.is_some_and(is_active))
}

/// Returns a task's replica set, and whether the task is that set's check, which is spread by itself.
fn set_of(task: &Task) -> (u64, bool) {
    (task.plan.replica_set, task.plan.slot == CHECK_SLOT)
}

fn is_active(task: &Task) -> bool {
    task.plan.desired.wants_to_run() && is_unfinished(task)
}

impl PendingReplacements {
    /// Counts the stored replacements in the service's live set.
    pub fn for_live_set(draft: &Draft<'_>, service: ServiceId) -> Self {
        let live_set = draft.state.service(service).map_or(0, |service| service.live_set);
        Self::count(draft, service, (live_set, false), &[])
    }

    /// Counts the replacements in the replica set of `member`: the stored ones, and those in `successors`
    /// that were created in this reconcile pass.
    pub fn for_set_of(draft: &Draft<'_>, member: &Task, successors: &[TaskId]) -> Self {
        Self::count(draft, member.plan.service, set_of(member), successors)
    }

    /// Counts the tasks to subtract when placing a task of `set`, which is a result of `set_of`.
    fn count(draft: &Draft<'_>, service: ServiceId, set: (u64, bool), successors: &[TaskId]) -> Self {
        let is_member = |task: &Task| set_of(task) == set;
        let stored = draft.state.replacements_of(service);
        let created = successors.iter().filter(|id| draft.state.task(**id).is_none());
        let mut replacements = Self::default();
        for id in stored.into_iter().chain(created.copied()) {
            let Some(task) = draft.task(id).filter(|task| is_member(task)) else {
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
        // Add the tasks of other replica sets. A service that was never updated has only one set.
        if draft
            .state
            .service(service)
            .is_some_and(|service| service.rollout.is_some())
        {
            let stored = draft.state.tasks_of_service(service).map(|task| task.id);
            let placed_now = draft
                .placed
                .iter()
                .map(|(id, _)| *id)
                .filter(|id| draft.state.task(*id).is_none());
            let tasks = stored.chain(placed_now).filter_map(|id| draft.task(id));
            let others = tasks.filter(|task| task.plan.service == service && !is_member(task));
            for node in others.filter_map(|task| counted_node(draft, task)) {
                *replacements.placed.entry(node).or_default() += 1;
            }
        }
        replacements
    }

    /// Returns whether no task is being replaced.
    pub fn is_empty(&self) -> bool {
        self.placed.is_empty() && self.unplaced.is_empty()
    }

    /// Returns whether any replacement had no node when the counts were taken.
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
    pub fn slots(&self, view: &NodeView, service: ServiceId) -> u32 {
        let placed = self.placed.get(&view.id()).copied().unwrap_or_default();
        view.replicas(service).saturating_sub(placed)
    }

    /// Returns the number of tasks that will leave `node` once their replacements run.
    pub fn outgoing(&self, node: NodeId) -> u32 {
        let count = |outgoing: &BTreeMap<NodeId, u32>| outgoing.get(&node).copied().unwrap_or_default();
        count(&self.placed) + count(&self.unplaced)
    }
}

#[cfg(test)]
mod tests;
