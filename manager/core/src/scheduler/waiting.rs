//! Selects the pending tasks to retry, because most changes help none of them. The selection is conservative:
//! a task is skipped only if it certainly still does not fit.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::reason::Reason;
use shoal_proto::task::Task;

use super::Nodes;
use super::filter::{Binding, Request};
use super::heir::Heir;
use crate::orchestrator::draft::Draft;

/// The changes since the last placement attempt. Valid only if no node or volume has changed.
#[derive(Debug)]
pub struct News<'n> {
    /// Services with any change.
    pub services: &'n BTreeSet<ServiceId>,
    /// Nodes on which a task released its reservation or stopped counting as a replica.
    pub gained: &'n BTreeSet<NodeId>,
}

/// Returns the pending tasks to retry: those of a changed service, those that may fit on a node with freed
/// capacity, and those that are pending for a reason other than `NoSuitableNode`.
#[must_use]
pub fn worth_trying(
    draft: &Draft<'_>,
    nodes: &Nodes,
    waiting: &BTreeSet<TaskId>,
    news: &News<'_>,
) -> BTreeSet<TaskId> {
    let mut taken = BTreeMap::new();
    let mut is_worth = |task: &Task| {
        let lacked_a_node = matches!(task.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_)));
        !lacked_a_node
            || news.services.contains(&task.plan.service)
            || (!news.gained.is_empty() && might_be_taken(draft, nodes, (task, news.gained), &mut taken))
    };
    let waiting = waiting.iter().filter_map(|id| draft.task(*id));
    waiting
        .filter(|task| is_worth(task))
        .map(|task| task.id)
        .collect()
}

/// Returns whether a task fits on one of the `gained` nodes, ignoring volume bindings. Caches the result for
/// identical requests.
fn might_be_taken(
    draft: &Draft<'_>,
    nodes: &Nodes,
    (task, gained): (&Task, &BTreeSet<NodeId>),
    taken: &mut BTreeMap<(RevisionId, Option<TaskId>), bool>,
) -> bool {
    let Some(revision) = draft.state.revision(task.plan.revision) else {
        return true;
    };
    let old = Heir::of(draft, &revision.template, task).old();
    *taken.entry((revision.id, old)).or_insert_with(|| {
        let request = Request::of(revision.service, revision.digest, &revision.template);
        let mut views = gained.iter().filter_map(|node| nodes.get(*node));
        views.any(|view| request.obstacle(view, &Binding::Free, old).is_none())
    })
}

#[cfg(test)]
#[path = "waiting_test.rs"]
mod tests;
