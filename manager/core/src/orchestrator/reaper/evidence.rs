//! The ended tasks that decisions still read, and that therefore stay whatever the history limit is.
//!
//! | evidence | decides |
//! | --- | --- |
//! | the last task that started, of each of the last two templates | the blame for a failed start, and whether a rollback is safe |
//! | the newest task | why the slot is empty |
//! | the last crash | whether the slot has recovered |
//! | the last few failures of the newest task's template | the nodes to avoid |
//! | the tasks that an active one replaces, back to one that ran | whether it belongs to the rollout |
//!
//! A slot that is at rest has no evidence. Counts and durations of crashes are in the slot's `crash_record`.

use std::iter::successors;
use std::sync::Arc;

use shoal_proto::id::TaskId;
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::RolloutState;

use crate::draft::Draft;
use crate::orchestrator::job::is_completion_record;
use crate::scheduler::rejections::REJECTIONS_MAX;
use crate::state::predicates::{has_crashed, has_started, rollout_state};

/// Returns the evidence among the tasks of a desired slot, which must be sorted oldest first.
pub(super) fn among(draft: &Draft<'_>, tasks: &[&Arc<Task>]) -> Vec<TaskId> {
    let tasks: Vec<&Task> = tasks.iter().map(|task| draft.latest_task(task)).collect();
    if is_at_rest(draft, &tasks) {
        return Vec::new();
    }
    let newest_first = || tasks.iter().rev().copied();
    let template = |task: &Task| draft.state.revision(task.plan.revision).map(|it| it.digest);
    let started = || newest_first().filter(|task| has_started(task));
    let last = started().next();
    let previous = started().find(|task| Some(template(task)) != last.map(template));
    let crashed = started().find(|task| has_crashed(task));
    let newest = newest_first().next();
    let failed =
        newest_first().filter(|task| has_crashed(task) && Some(template(task)) == newest.map(template));
    let predecessor = |task: &&Task| {
        let (id, _) = task.plan.replaces()?;
        newest_first().find(|old| old.id == id)
    };
    let replaced = newest_first()
        .filter(|task| task.plan.desired.wants_to_run())
        .flat_map(|task| {
            let earlier = |old: &&Task| predecessor(old).filter(|_| !has_started(old));
            successors(predecessor(&task), earlier).take(REJECTIONS_MAX)
        });
    let runs = [newest, last, previous, crashed].into_iter().flatten();
    let evidence = runs.chain(failed.take(REJECTIONS_MAX)).chain(replaced);
    evidence.map(|task| task.id).collect()
}

/// Returns whether a slot runs or has completed, outside a rollout, and none of its revision's tasks has failed.
fn is_at_rest(draft: &Draft<'_>, tasks: &[&Task]) -> bool {
    let state = draft.state;
    let Some(newest) = tasks.last() else {
        return true;
    };
    let plan = &newest.plan;
    let slot = draft.slot(plan.service, plan.slot);
    let failed = slot.filter(|slot| slot.attempts_total > 0 || slot.crashes.is_some());
    let is_sound = |task: &&Task| {
        task.plan.desired.wants_to_run()
            && task.status.state == TaskState::Running
            && failed.is_none_or(|slot| slot.revision != task.plan.revision)
    };
    let service = state.service(plan.service);
    // An update may complete although the slot's new task has failed, and may then be retried.
    let is_updating = service.is_some_and(|service| {
        let is_outdated = |task: &&Task| is_sound(task) && task.plan.revision != service.revision;
        let is_left_behind =
            has_crashed(newest) && plan.revision == service.revision && tasks.iter().any(is_outdated);
        is_left_behind || rollout_state(service) != RolloutState::Completed
    });
    tasks.iter().any(|task| is_completion_record(state, task)) || (tasks.iter().any(is_sound) && !is_updating)
}
