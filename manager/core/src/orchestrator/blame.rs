//! Decides whether a task's end is its own failure, or one of its node or registry.
//!
//! An agent cannot distinguish a wrong tag from a registry that is down, or a misspelt bind source from a disk that
//! is not mounted yet. The history can: a template that has run before is not the reason why its container cannot be
//! created or started now. The decision therefore reads no error text, and works with agents of every release.
//!
//! | the task                                      | blame          | uses an attempt | is replaced            |
//! | --------------------------------------------- | -------------- | --------------- | ---------------------- |
//! | exited, or failed its health check or a hook  | `Task`         | yes             | by the restart policy  |
//! | could not start, and its template never has   | `Task`         | yes             | by the restart policy  |
//! | could not start, but its template has run     | `Outside`      | no              | after a short backoff  |
//! | was rejected in an update, with no old task   | `Outside`      | no              | after a short backoff  |
//! | was ended by a reboot, the Engine or a person | `Interruption` | no              | at once                |

use shoal_proto::object::job::JobRunState;
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::{RestartCondition, SchedulingMode};
use shoal_proto::object::task::{Fault, Task, TaskState};
use shoal_proto::object::update::RolloutDirection;

use super::context::ServiceContext;
use super::slot::SlotTasks;
use super::{crash_loop, crash_record};
use crate::state::predicates::{could_not_start, has_started, is_starting};

/// Outside failures that last this long use one attempt of a scheduled run, which would otherwise block all later runs.
const SCHEDULED_RUN_PATIENCE_MS: u64 = 300_000;

/// The party that caused a task's end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blame {
    /// The task's process or its template.
    Task,
    /// The node or the registry kept the container from starting, and may do so again.
    Outside,
    /// A single event on the node ended the task.
    Interruption,
}

/// Classifies the end of a terminal task.
pub fn classify(scope: &ServiceContext<'_>, task: &Task) -> Blame {
    if task.status.fault == Fault::None {
        Blame::Interruption
    } else if could_not_start(task)
        && (is_restoring(scope, task)
            || (may_retry(scope, task)
                && (template_has_run(scope, task) || is_rejected_in_empty_slot(scope, task))))
    {
        Blame::Outside
    } else {
        Blame::Task
    }
}

/// Returns whether an ended task is evidence against the running rollout. An update to a new template fails even
/// through an outside fault, because the old version is the safer one. A return to that version has no alternative.
pub fn is_against_rollout(scope: &ServiceContext<'_>, task: &Task) -> bool {
    task.status.fault == Fault::Own && !(could_not_start(task) && is_restoring(scope, task))
}

/// Returns whether the running rollout waits in this slot for an outside fault to end.
pub fn holds_rollout(scope: &ServiceContext<'_>, slot_tasks: &SlotTasks<'_>) -> bool {
    slot_tasks.next.or(slot_tasks.main).is_some_and(|task| {
        let is_retry = is_starting(task) && crash_loop::outside_streak_of(scope.state, task).is_some();
        (could_not_start(task) || is_retry)
            && is_restoring(scope, task)
            && scope.task_node_state(task).is_valid()
    })
}

/// Returns whether the task is still being prepared, or has no node while one is down.
pub(super) fn waits_for_node_or_registry(task: &Task) -> bool {
    match task.plan.pending.as_deref() {
        Some(Reason::NoSuitableNode(obstacles)) => obstacles
            .iter()
            .any(|(obstacle, _)| *obstacle == Obstacle::NotReady),
        _ => task.plan.node.is_some() && task.status.state < TaskState::Ready,
    }
}

/// Returns whether the running rollout returns to an earlier template that worked, and the task has that template.
pub(super) fn is_restoring(scope: &ServiceContext<'_>, task: &Task) -> bool {
    let Some(rollout) = scope.running_rollout().filter(|_| scope.is_up_to_date(task)) else {
        return false;
    };
    // The older version's tasks may be long gone, so a lack of evidence is no objection.
    let has_failed_before = || {
        crash_record::of(scope.state, task).is_some_and(|it| !it.has_started && it.at < rollout.started_at)
    };
    let good = scope.service.good_revision;
    good.is_some_and(|good| scope.has_desired_template(good))
        || (rollout.direction == RolloutDirection::Rollback
            && (template_has_run(scope, task) || (good.is_some() && !has_failed_before())))
}

/// Returns whether a node could not prepare the only task of a slot, in a service that has worked. An update gave the new
/// template to a slot that was already down, perhaps through the same fault, so giving up would leave it down for good.
fn is_rejected_in_empty_slot(scope: &ServiceContext<'_>, task: &Task) -> bool {
    let mut slot = scope.state.tasks_of_slot(task.plan.service, task.plan.slot);
    task.status.state == TaskState::Rejected
        && scope.service.good_revision.is_some()
        && !slot.any(|other| other.id != task.id && other.plan.desired.wants_to_run())
}

fn may_retry(scope: &ServiceContext<'_>, task: &Task) -> bool {
    let service = scope.service;
    let streak = crash_loop::outside_streak_of(scope.state, task);
    let is_overdue =
        streak.is_some_and(|streak| streak.since + SCHEDULED_RUN_PATIENCE_MS <= task.status.since);
    let blocks_later_runs = service.runs.is_some() && (is_overdue || task.plan.revision != service.revision);
    service.settings.effective_restart().condition != RestartCondition::None && !blocks_later_runs
}

/// Returns whether a container of the task's template has started before.
fn template_has_run(scope: &ServiceContext<'_>, task: &Task) -> bool {
    let (state, service) = (scope.state, scope.service);
    let Some(revision) = state.revision(task.plan.revision) else {
        return false;
    };
    let restarts_a_container = matches!(
        task.plan.replaces().map(|(_, reason)| reason),
        Some(
            Reason::TaskEnded {
                exit_code: Some(_),
                ..
            } | Reason::EngineRestarted
                | Reason::ContainerGone
        )
    );
    let mut runs = service.runs.iter().flat_map(|runs| &runs.history);
    if restarts_a_container
        || crash_loop::outside_streak_of(state, task).is_some()
        || runs.any(|run| run.state == JobRunState::Complete && run.at >= revision.meta.created_at)
    {
        return true;
    }
    if service.settings.mode == SchedulingMode::GlobalJob {
        // A job must end, and this slot cannot move to the nodes on which the template has run.
        let mut tasks = state.tasks_of_slot(service.id, task.plan.slot);
        return tasks.any(|old| old.plan.revision == revision.id && has_started(old));
    }
    let is_same = |id| {
        state
            .revision(id)
            .is_some_and(|other| other.digest == revision.digest)
    };
    service.good_revision.is_some_and(is_same) || scope.started_revisions().iter().copied().any(is_same)
}
