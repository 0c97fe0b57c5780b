//! Tracks tasks that are being replaced, so that spreading counts a slot with two active tasks once, on the
//! node of the new task. The per-node replica limit still counts both tasks, because both exist.

use std::collections::BTreeMap;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::task::Task;

use super::node_view::NodeView;
use crate::orchestrator::draft::Draft;
use crate::orchestrator::slot::is_open;

/// The number of a service's tasks on each node that are being replaced.
#[derive(Debug, Clone, Default)]
pub struct Succession {
    /// Tasks with a replacement that has a node.
    settled: BTreeMap<NodeId, u32>,
    /// Tasks with a replacement that has no node yet.
    waiting: BTreeMap<NodeId, u32>,
}

/// Returns the node of the task's predecessor, if both tasks are active and do not share a reservation.
#[must_use]
pub fn left_by(draft: &Draft<'_>, task: &Task) -> Option<NodeId> {
    let (old, _) = task.plan.replaces()?;
    let lives = |task: &Task| task.plan.desired.wants_to_run() && is_open(task);
    let old = draft.task(old).filter(|old| lives(old) && lives(task))?;
    old.plan.node.filter(|_| task.plan.inherits != Some(old.id))
}

impl Succession {
    /// Counts the service's stored replacements, and those in `successors` that were created in this step.
    #[must_use]
    pub fn of(draft: &Draft<'_>, service: ServiceId, successors: &[TaskId]) -> Self {
        let stored = draft.state.successors_of(service);
        let made = successors.iter().filter(|id| draft.state.task(**id).is_none());
        let mut found = Self::default();
        for id in stored.into_iter().chain(made.copied()) {
            let Some(task) = draft.task(id) else {
                continue;
            };
            let going = match task.plan.node {
                Some(_) => &mut found.settled,
                None => &mut found.waiting,
            };
            if let Some(node) = left_by(draft, task) {
                *going.entry(node).or_default() += 1;
            }
        }
        found
    }

    /// Returns whether no task is being replaced.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.settled.is_empty() && self.waiting.is_empty()
    }

    /// Returns whether any replacement had no node when the counts were taken.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Records that a replacement reused its predecessor's reservation, so the slot remains on `node`.
    pub fn stays(&mut self, node: NodeId) {
        if let Some(waiting) = self.waiting.get_mut(&node) {
            *waiting = waiting.saturating_sub(1);
        }
    }

    /// Returns the number of the service's slots on a node. A slot with an unplaced replacement counts on the
    /// node of the old task.
    #[must_use]
    pub fn slots(&self, view: &NodeView, service: ServiceId) -> u32 {
        let settled = self.settled.get(&view.id()).copied().unwrap_or_default();
        view.copies(service).saturating_sub(settled)
    }

    /// Returns the number of tasks that will leave `node` once their replacements run.
    #[must_use]
    pub fn going(&self, node: NodeId) -> u32 {
        let of = |going: &BTreeMap<NodeId, u32>| going.get(&node).copied().unwrap_or_default();
        of(&self.settled) + of(&self.waiting)
    }
}

#[cfg(test)]
#[path = "succession_test.rs"]
mod tests;
