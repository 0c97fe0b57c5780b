//! The backend of `shoal why`: explains the current state of a task, service or node.
//!
//! An explanation has a one-line summary, supporting facts, a list of issues and a timeline, all derived from
//! the stored state. For a pending task, it also shows why each node rejects the task and suggests fixes.
//! Both come from running the scheduler's own filters on a scratch copy, so they agree with real placement.
//!
//! This module is read-only and never influences a scheduling decision.

pub mod fix;
mod generic;
mod job;
pub mod node;
pub mod placement;
pub mod remedy;
pub mod resource;
pub mod service;
pub mod task;
pub mod timeline;

use std::sync::Arc;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;
use shoal_proto::time::Timestamp;

use crate::scheduler::NodeCache;
use crate::state::State;
use crate::text;

pub use fix::Fix;
pub use placement::NodeFilterResult;
pub(crate) use text::duration;
pub use timeline::TimelineEntry;

/// Maximum number of slots, tasks or other items of one kind in an explanation.
pub const LISTED_MAX: usize = 100;

/// A read-only view of the cluster at one point in time, from which explanations are built.
#[derive(Debug)]
pub struct ExplainContext<'a> {
    state: &'a State,
    now: Timestamp,
    nodes: NodeCache,
}

/// The explanation of a task, service or node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Explanation {
    /// The object's name: `web.1`, `web` or a hostname.
    pub name: String,
    /// A one-line summary.
    pub summary: String,
    /// Supporting details, one line each.
    pub facts: Vec<String>,
    /// For a pending task, each node's filter result, fewest obstacles first.
    pub node_results: Vec<NodeFilterResult>,
    /// The number of nodes omitted from `node_results`.
    pub node_results_omitted: usize,
    /// Suggested fixes, least disruptive first.
    pub fixes: Vec<Fix>,
    /// The slots of a service, or the tasks related to a node, that are not in their desired state.
    pub issues: Vec<Issue>,
    /// The events that led to the current state, oldest first.
    pub causes: Vec<TimelineEntry>,
}

/// A slot or task that is not in its desired state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issue {
    /// The slot's name, such as `web.1`.
    pub name: String,
    /// The affected task, if there is one.
    pub task: Option<TaskId>,
    /// The affected node, if there is one.
    pub node: Option<NodeId>,
    /// A short state label, such as `pending`.
    pub status: String,
    /// The explanation for the operator.
    pub reason: String,
}

impl<'a> ExplainContext<'a> {
    /// Creates a context for `state` at cluster time `now`.
    #[must_use]
    pub fn new(state: &'a State, now: Timestamp) -> Self {
        Self {
            state,
            now,
            nodes: NodeCache::new(state),
        }
    }

    fn node_name(&self, id: NodeId) -> String {
        text::node_name(self.state, id)
    }

    /// Returns `web.1`, or `web.HOST` for a global service.
    fn slot_name(&self, service: &str, slot: SlotKey) -> String {
        match slot {
            SlotKey::Number(number) => format!("{service}.{number}"),
            SlotKey::Node(node) => format!("{service}.{}", self.node_name(node)),
        }
    }

    /// Returns a task's display name: `web.2`, or `log.h3` for a global service.
    #[must_use]
    pub fn task_name(&self, task: &shoal_proto::object::task::Task) -> String {
        let service = self.state.service(task.plan.service);
        let name = service.map_or_else(|| task.plan.service.to_string(), |service| service.name.clone());
        self.slot_name(&name, task.plan.slot)
    }

    pub(crate) fn state(&self) -> &'a State {
        self.state
    }

    pub(crate) const fn now(&self) -> Timestamp {
        self.now
    }

    /// Formats a reason with node names instead of ids.
    pub(crate) fn reason(&self, reason: &Reason) -> String {
        text::reason(self.state, reason)
    }

    fn task(&self, id: TaskId) -> Option<&'a Arc<shoal_proto::object::task::Task>> {
        self.state.task(id)
    }
}

#[cfg(test)]
mod tests;
