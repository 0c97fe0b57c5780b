//! A slot with two tasks counts once where tasks are to be even: where the new one is, or will be. A limit per node
//! counts both, for both are there. Looks only.

use std::collections::BTreeMap;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::task::Task;

use super::node_view::NodeView;
use crate::orchestrator::draft::Draft;
use crate::orchestrator::slot::is_open;

/// How many tasks of a service go from each node, because another takes their slot elsewhere.
#[derive(Debug, Clone, Default)]
pub struct Succession {
    /// The successor has its place.
    settled: BTreeMap<NodeId, u32>,
    /// The successor waits for one.
    waiting: BTreeMap<NodeId, u32>,
}

/// The node that a task takes its slot from: that of its predecessor, while both are wanted and do not share a place.
#[must_use]
pub fn left_by(draft: &Draft<'_>, task: &Task) -> Option<NodeId> {
    let (old, _) = task.plan.replaces()?;
    let lives = |task: &Task| task.plan.desired.wants_to_run() && is_open(task);
    let old = draft.task(old).filter(|old| lives(old) && lives(task))?;
    old.plan.node.filter(|_| task.plan.inherits != Some(old.id))
}

impl Succession {
    /// What the stored tasks of a service say, and those of these that were made in this step.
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

    /// Whether no task has a successor.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.settled.is_empty() && self.waiting.is_empty()
    }

    /// Whether a successor waits for a place.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// A successor came into the very place of its predecessor: its slot stays on the node.
    pub fn stays(&mut self, node: NodeId) {
        if let Some(waiting) = self.waiting.get_mut(&node) {
            *waiting = waiting.saturating_sub(1);
        }
    }

    /// Slots of the service that are on a node now: one whose new task waits for a place counts where the old one is.
    #[must_use]
    pub fn slots(&self, view: &NodeView, service: ServiceId) -> u32 {
        let settled = self.settled.get(&view.id()).copied().unwrap_or_default();
        view.copies(service).saturating_sub(settled)
    }

    /// Tasks that go from a node once their successors run elsewhere.
    #[must_use]
    pub fn going(&self, node: NodeId) -> u32 {
        let of = |going: &BTreeMap<NodeId, u32>| going.get(&node).copied().unwrap_or_default();
        of(&self.settled) + of(&self.waiting)
    }
}

#[cfg(test)]
#[path = "succession_test.rs"]
mod tests;
