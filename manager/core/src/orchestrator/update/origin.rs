//! Determines whether a task belongs to a rollout, from the task that it replaced and the reason.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::Task;

use crate::orchestrator::context::ServiceContext;
use crate::state::State;

/// Returns whether a rollout created the task.
pub(super) fn is_update_replacement(task: &Task) -> bool {
    matches!(task.plan.replaces(), Some((_, Reason::Updated)))
}

/// Returns whether a rollout created the task, and it has never run.
pub(super) fn is_unstarted_replacement(task: &Task) -> bool {
    is_update_replacement(task) && task.status.running_since.is_none()
}

/// Returns whether the task stands in for a rollout's task whose node was lost before it ran.
pub(super) fn replaces_lost_replacement(state: &State, task: &Task) -> bool {
    lost_predecessor(state, task).is_some_and(is_unstarted_replacement)
}

/// Returns whether an up-to-date task replaced an outdated task on a lost node. This happens when the
/// outdated template has no restart attempts left.
pub(in crate::orchestrator) fn replaces_lost_outdated(scope: &ServiceContext<'_>, task: &Task) -> bool {
    lost_predecessor(scope.state, task)
        .is_some_and(|old| !scope.is_up_to_date(old) && scope.is_up_to_date(task))
}

fn lost_predecessor<'s>(state: &'s State, task: &Task) -> Option<&'s Task> {
    match task.plan.replaces() {
        Some((old, Reason::NodeDown(_))) => state.task(old).map(AsRef::as_ref),
        _ => None,
    }
}
