//! Finds the nodes that rejected a slot's recent tasks, for example for a failed pull, a missing bind source, a taken
//! port or an image for another architecture.
//!
//! The slot's next task goes to the best node that has not rejected it. Once there is none, or after a few
//! rejections, the slot visits the nodes in id order, so it reaches every node that fits.

use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::task::Task;

use crate::state::State;
use crate::state::predicates::{could_not_start, has_crashed};

/// The number of rejections after which a slot visits the nodes in order.
pub(crate) const REJECTIONS_MAX: usize = 5;

/// Returns the node of each task of this slot and template that was rejected since such a task last started,
/// oldest first.
pub(super) fn rejecting_nodes(state: &State, task: &Task) -> Vec<NodeId> {
    if task.plan.replaces.is_none() {
        return Vec::new();
    }
    let digest = |task: &Task| state.revision(task.plan.revision).map(|revision| revision.digest);
    let tries = || {
        let tasks = state.tasks_of_slot(task.plan.service, task.plan.slot);
        tasks.filter(|other| digest(other) == digest(task))
    };
    let started = tries()
        .filter(|other| !is_rejected(other))
        .filter_map(|other| Some((other.status.running_since?, other.id)))
        .max();
    let is_recent = |other: &&Arc<Task>| is_rejected(other) && Some((other.status.since, other.id)) > started;
    let mut rejected: Vec<_> = tries().filter(is_recent).collect();
    rejected.sort_by_key(|other| (other.status.since, other.id));
    rejected.iter().filter_map(|other| other.plan.node).collect()
}

/// The Engine starts the container of an image for another architecture, so that task has an exit code, and may even
/// have been reported as running.
fn is_rejected(task: &Task) -> bool {
    could_not_start(task) || (has_crashed(task) && task.status.is_unexecutable)
}

/// Returns whether a failed task is one of the last few failures of its slot's newest revision. The reaper keeps those
/// whatever the history limit is.
pub(super) fn is_among_last_failures(state: &State, task: &Task) -> bool {
    let later = || {
        let tasks = state.tasks_of_slot(task.plan.service, task.plan.slot);
        tasks.filter(|other| other.id > task.id)
    };
    later().all(|other| other.plan.revision == task.plan.revision)
        && later().filter(|other| has_crashed(other)).count() < REJECTIONS_MAX
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::task::TaskState;

    use super::rejecting_nodes;
    use crate::fixture::Fixture;

    #[test]
    fn exec_format_error_is_a_rejection_even_if_the_task_was_seen_running() {
        for is_unexecutable in [true, false] {
            let mut fixture = Fixture::new();
            let (nodes, web) = ([fixture.node(), fixture.node()], fixture.service("web", 1));
            let failed = nodes.map(|node| {
                fixture.now = fixture.now + 1_000;
                fixture.task_with(web, 1, Some(node), |task| {
                    task.status.state = TaskState::Failed;
                    task.status.running_since = Some(task.status.since);
                    task.status.exit_code = Some(255);
                    task.status.is_unexecutable = is_unexecutable;
                })
            });
            let next = fixture.task_with(web, 1, None, |task| {
                task.status.state = TaskState::New;
                let reason = Reason::TaskEnded {
                    exit_code: Some(255),
                    message: String::new(),
                };
                task.plan.replaces = Some(Box::new((failed[1], reason)));
            });
            let expected = if is_unexecutable {
                nodes.to_vec()
            } else {
                Vec::new()
            };
            assert_eq!(rejecting_nodes(&fixture.state, &fixture.get_task(next)), expected);
        }
    }
}
