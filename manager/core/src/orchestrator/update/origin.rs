//! Determines whether a task belongs to a rollout, from the task that it replaced and the reason.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::Task;

use crate::orchestrator::context::ServiceContext;
use crate::state::State;
use crate::state::predicates::node_of;

/// Returns whether a rollout created the task.
pub(super) fn is_update_replacement(task: &Task) -> bool {
    matches!(task.plan.replaces(), Some((_, Reason::Updated)))
}

/// Returns whether the task got its template from this rollout, or from an earlier attempt at the same update.
pub(super) fn has_rollout_template(scope: &ServiceContext<'_>, task: &Task) -> bool {
    task.plan.revision == scope.desired.id
        || (scope.unfinished_update().is_some()
            && scope.has_desired_template(task.plan.revision)
            && scope.has_new_template())
}

/// Returns whether the task is a rollout's first task in its slot, or stands in for tasks that were lost with their
/// nodes before they ran, back to that first task.
pub(super) fn is_rollout_task(scope: &ServiceContext<'_>, task: &Task) -> bool {
    let mut attempts = std::iter::successors(Some(task), |task| {
        lost_predecessor(scope.state, task).filter(|lost| lost.status.running_since.is_none())
    });
    attempts.any(|task| {
        is_update_replacement(task)
            || replaces_lost_outdated(scope, task)
            || is_on_added_node(scope, task)
            || (task.plan.replaces.is_none() && scope.began_empty())
    })
}

/// Returns whether the task is the first of a global service on a node that only the update's placement allows.
fn is_on_added_node(scope: &ServiceContext<'_>, task: &Task) -> bool {
    let obstacle = || {
        scope
            .request(scope.unfinished_update()?.from)?
            .suitability_obstacle(node_of(scope.state, task)?)
    };
    scope.is_global() && task.plan.replaces.is_none() && obstacle().is_some()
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
