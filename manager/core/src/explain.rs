//! The backend of `shoal why`: explains the current state of a task, service or node.
//!
//! An explanation has a one-line summary, supporting facts, a list of issues and a timeline, all derived from
//! the stored state. For a pending task, it also shows why each node rejects the task and suggests fixes.
//! Both come from running the scheduler's own filters on a scratch copy, so they agree with real placement.
//!
//! This module is read-only and never influences a scheduling decision.

mod copies;
pub(crate) mod data;
mod fix;
mod generic;
mod job;
mod neighbours;
mod node;
mod placement;
mod recovery;
pub mod remedy;
pub mod resource;
pub mod restore;
mod route;
mod service;
pub mod task;
mod timeline;
mod writer;

use shoal_proto::id::{NodeId, RevisionId, TaskId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::Task;
use shoal_proto::object::update::{Rollout, RolloutDirection};
use shoal_proto::time::Timestamp;

use crate::scheduler::NodeCache;
use crate::state::State;
use crate::status::StatusEvaluator;
use crate::text;

pub use placement::NodeFilterResult;
pub use remedy::Fix;
pub use timeline::TimelineEntry;

/// Maximum number of slots, tasks or other items of one kind in an explanation.
pub const LISTED_MAX: usize = 100;

/// Maximum number of task names in one sentence.
const TASK_NAMES_MAX: usize = 5;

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
    /// The timeline: the events that led to the current state, oldest first.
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
    /// The explanation for the operator. It does not repeat the state, which is printed beside it.
    pub reason: String,
}

impl Explanation {
    /// Stores the first `LISTED_MAX` issues, and a fact that counts the rest.
    fn set_issues(&mut self, mut issues: Vec<Issue>) {
        if issues.len() > LISTED_MAX {
            let total = issues.len();
            self.facts.push(format!(
                "only {LISTED_MAX} of the {total} affected tasks are listed"
            ));
            issues.truncate(LISTED_MAX);
        }
        self.issues = issues;
    }
}

impl<'a> ExplainContext<'a> {
    /// Creates a context for `state` at cluster time `now`.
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

    /// Returns a task's display name: `web.2`, or `log.h3` for a global service.
    pub fn task_name(&self, task: &Task) -> String {
        text::task_name(self.state, task)
    }

    /// Lists tasks by name. Beyond `TASK_NAMES_MAX`, the rest are counted.
    fn task_names(&self, tasks: &[TaskId]) -> String {
        let name = |id: &TaskId| {
            let task = self.state.task(*id);
            task.map_or_else(|| text::short_id(*id), |task| self.task_name(task))
        };
        let mut names: Vec<String> = tasks.iter().take(TASK_NAMES_MAX).map(name).collect();
        if tasks.len() > TASK_NAMES_MAX {
            names.push(format!("{} more", tasks.len() - TASK_NAMES_MAX));
        }
        text::list(&names)
    }

    /// Returns a revision's number, or 0 if the revision was pruned.
    fn revision_number(&self, id: RevisionId) -> u64 {
        self.state.revision(id).map_or(0, |revision| revision.number)
    }

    /// Names a rollout, such as `update from service revision 1 to 2`. A rollback creates a new revision, so its
    /// name includes the earlier revision that has the same template.
    fn rollout_name(&self, rollout: &Rollout) -> String {
        let (from, to) = (
            self.revision_number(rollout.from),
            self.revision_number(rollout.to),
        );
        let name = format!(
            "{} from service revision {from} to {to}",
            text::rollout_kind(rollout.direction)
        );
        let copy = self.state.revision(rollout.to);
        let original = copy
            .filter(|_| rollout.direction == RolloutDirection::Rollback)
            .and_then(|copy| {
                let mut revisions = self.state.revisions_of(copy.service);
                revisions.rfind(|earlier| earlier.number < to && earlier.template == copy.template)
            });
        match original {
            Some(original) => format!("{name} (a copy of {})", original.number),
            None => name,
        }
    }

    fn reason(&self, reason: &Reason) -> String {
        text::reason(self.state, reason)
    }

    const fn status(&self) -> StatusEvaluator<'a> {
        StatusEvaluator::new(self.state, self.now)
    }
}

#[cfg(test)]
mod tests;
