//! Selects the pending tasks to retry, because most changes help none of them. The selection is conservative:
//! a task is skipped only if it certainly still does not fit.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::task::Task;

use super::NodeCache;
use super::filter::{PlacementRequest, VolumeBinding};
use super::reservation_reuse::ReservationReuse;
use crate::draft::Draft;

/// The changes since the last placement attempt. Valid only if no node or volume has changed.
#[derive(Debug)]
pub struct RetryTriggers<'n> {
    /// Services with any change.
    pub services: &'n BTreeSet<ServiceId>,
    /// Nodes on which a task released its reservation or stopped counting as a replica.
    pub freed_nodes: &'n BTreeSet<NodeId>,
}

/// Returns the pending tasks to retry: those of a changed service, those that may fit on a node with freed
/// capacity, those that any other task may unblock, and those that are pending for a reason other than `NoSuitableNode`.
pub fn tasks_to_retry(
    draft: &Draft<'_>,
    nodes: &NodeCache,
    pending: &BTreeSet<TaskId>,
    triggers: &RetryTriggers<'_>,
) -> BTreeSet<TaskId> {
    let mut cache = BTreeMap::new();
    let mut should_retry = |task: &Task| {
        let Some(Reason::NoSuitableNode(obstacles)) = task.plan.pending.as_deref() else {
            return true;
        };
        let is_of_other_service = |(obstacle, _): &(Obstacle, u32)| {
            matches!(obstacle, Obstacle::ApartFrom { .. } | Obstacle::KeptFor(_))
        };
        obstacles.iter().any(is_of_other_service)
            || draft.state.may_outrank(task.plan.service)
            || triggers.services.contains(&task.plan.service)
            || (!triggers.freed_nodes.is_empty()
                && may_fit(draft, nodes, task, triggers.freed_nodes, &mut cache))
    };
    let pending = pending.iter().filter_map(|id| draft.task(*id));
    pending
        .filter(|task| should_retry(task))
        .map(|task| task.id)
        .collect()
}

/// Returns whether a task fits on one of the `freed_nodes`, ignoring volume bindings. Caches the result for
/// identical requests. Only the scheduler can tell if the task may take claimed capacity.
fn may_fit(
    draft: &Draft<'_>,
    nodes: &NodeCache,
    task: &Task,
    freed_nodes: &BTreeSet<NodeId>,
    cache: &mut BTreeMap<(RevisionId, Option<TaskId>), bool>,
) -> bool {
    let Some(revision) = draft.state.revision(task.plan.revision) else {
        return true;
    };
    if nodes.has_claims(task.plan.service) {
        return true;
    }
    let old = ReservationReuse::for_task(draft, &revision.template, task).old();
    *cache.entry((revision.id, old)).or_insert_with(|| {
        let request = PlacementRequest::new(revision.service, revision.digest, &revision.template);
        let mut views = freed_nodes.iter().filter_map(|node| nodes.get(*node));
        views.any(|view| request.obstacle(view, &VolumeBinding::Free, old).is_none())
    })
}

#[cfg(test)]
mod tests;
