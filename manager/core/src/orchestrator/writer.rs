//! Keeps shared storage at one writer. A node that is down may only be cut off, so its task may still be writing.
//!
//! Every start of a task passes `may_start`. The task stays prepared while a *rival* exists: another task on the
//! same storage that was allowed to start and has not ended. The rule reads only stored tasks, and a task that has not
//! ended is never deleted. It therefore holds whatever created the new task, and across leaders.
//!
//! | the rival ends when | recorded by |
//! | --- | --- |
//! | its agent reports that | the dispatcher |
//! | its lease has run out | [`lease`] |
//! | an operator runs `service update --interrupt` | `declare_ended` |
//! | an operator runs `node rm --force` | the slot reconciler or the reaper |
//!
//! [`storage`] decides which tasks the rule covers.

pub mod lease;
pub mod storage;

use std::sync::Arc;

use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::slot::stop_timeout_ms;
use crate::draft::Draft;
use crate::state::State;
use crate::state::predicates::{is_lost, is_reachable, is_unfinished, lost_since, node_of};
use crate::text;

/// Returns whether a task is the only writer of shared storage, was allowed to start, and is not known to have ended.
pub fn may_write(state: &State, task: &Task) -> bool {
    let plan = &task.plan;
    is_unfinished(task)
        && plan.desired != DesiredState::Ready
        && !plan.stopped_unstarted
        && plan.node.is_none_or(|node| state.node(node).is_some())
        && storage::is_sole_writer(state, task)
        && !was_overtaken(state, task)
}

/// Returns whether a later task of the slot has run since this one was lost, under an older release or other settings.
/// A wait could no longer keep the two apart.
fn was_overtaken(state: &State, task: &Task) -> bool {
    let mut slot = state.tasks_of_slot(task.plan.service, task.plan.slot);
    !task.plan.desired.wants_to_run()
        && !is_reachable(state, task)
        && slot
            .any(|other| other.meta.created_at > task.meta.created_at && other.status.running_since.is_some())
}

/// Returns the reason to wait for a writer whose node is down, or whose stop is overdue.
pub(crate) fn wait_for(state: &State, task: &Task, now: Timestamp) -> Option<Reason> {
    let node = node_of(state, task).filter(|_| is_unfinished(task))?;
    let is_unconfirmed = is_lost(node) || stop_deadline(state, task).is_some_and(|at| at <= now);
    (is_unconfirmed && may_write(state, task)).then(|| Reason::UnconfirmedWriter {
        service: text::service_name(state, task.plan.service),
        node: node.id,
        is_stopping: !is_lost(node),
        lease_ms: lease::enforced_ms(task),
    })
}

/// Describes the wait for a writer whose node is down.
pub fn describe_lost(state: &State, task: &Task) -> Option<String> {
    let reason = wait_for(state, task, lost_since(state, task)?)?;
    Some(text::reason(state, &reason))
}

fn stop_deadline(state: &State, task: &Task) -> Option<Timestamp> {
    Some(task.plan.stop_since? + stop_timeout_ms(state, task))
}

/// Returns whether a task may start. One with a lease is prepared first, so that its agent has confirmed the lease.
pub(super) fn may_start(draft: &Draft<'_>, task: &Task) -> bool {
    (task.plan.lease_ms == 0 || task.status.state >= TaskState::Ready) && rivals(draft, task).is_empty()
}

/// Gives a task that this step has created its lease, and keeps it prepared unless it may start.
pub(super) fn admit(draft: &mut Draft<'_>, id: TaskId) {
    let state = draft.state;
    if let Some(task) = draft.task_mut(id) {
        task.plan.lease_ms = lease::wanted_ms(state, task);
    }
    if draft.task(id).is_some_and(|task| !may_start(draft, task))
        && let Some(task) = draft.task_mut(id)
    {
        task.plan.desired = DesiredState::Ready;
    }
}

/// Returns the writers that `task` must wait for, in its own service and in removed ones. A task whose end this step
/// records still counts, because that change may be rejected.
fn rivals(draft: &Draft<'_>, task: &Task) -> Vec<Arc<Task>> {
    let (state, plan) = (draft.state, &task.plan);
    if !storage::may_be_sole_writer(state, task) {
        return Vec::new();
    }
    let services = state.services();
    let services = services.filter(|service| service.id == plan.service || service.removed_at.is_some());
    let stored = services.flat_map(|service| state.tasks_of_service(service.id));
    let changed = draft
        .tasks
        .values()
        .filter(|other| other.plan.service == plan.service);
    // In a scale-down to one replica, the stop gate keeps the others until that one serves.
    let is_other_replica = |other: &Task| {
        other.plan.service == plan.service
            && other.plan.slot != plan.slot
            && other.plan.desired.wants_to_run()
            && is_reachable(state, other)
    };
    // The agent itself starts a task only after the one whose reservation it inherits is gone.
    let is_rival = |other: &&Arc<Task>| {
        other.id != task.id
            && plan.inherits_from != Some(other.id)
            && may_write(state, other)
            && !is_other_replica(other)
            && storage::is_contended(state, other, task)
    };
    stored.chain(changed).filter(is_rival).cloned().collect()
}

/// Updates the leases of a service's `tasks`, and the stored reasons of those that wait for a rival.
pub(super) fn reconcile(draft: &mut Draft<'_>, service: ServiceId, tasks: &[&Arc<Task>]) {
    let has_lease = draft
        .state
        .service(service)
        .is_some_and(|it| it.settings.lease_ms > 0);
    for stored in tasks.iter().filter(|task| is_unfinished(task)) {
        if has_lease || stored.plan.lease_ms > 0 {
            lease::reconcile(draft, stored);
        }
        let is_waiting = stored.plan.pending.as_deref().is_some_and(Reason::is_writer_wait);
        if stored.plan.node.is_some() && (is_waiting || stored.plan.desired == DesiredState::Ready) {
            record_wait(draft, stored);
        }
    }
}

/// Stores or clears the reason why a prepared task waits for a rival. Any other reason is kept.
fn record_wait(draft: &mut Draft<'_>, stored: &Task) {
    let (state, now) = (draft.state, draft.now);
    let task = draft.latest_task(stored);
    let has_other_reason = task
        .plan
        .pending
        .as_deref()
        .is_some_and(|reason| !reason.is_writer_wait());
    let rivals = match task.plan.desired {
        DesiredState::Ready => rivals(draft, task),
        _ => Vec::new(),
    };
    if rivals
        .iter()
        .any(|rival| rival.plan.service != stored.plan.service)
    {
        draft.waiting_services.insert(stored.plan.service);
    }
    let deadlines = rivals.iter().filter_map(|rival| stop_deadline(state, rival));
    if let Some(at) = deadlines.filter(|at| *at > now).min() {
        draft.wake_by(at);
    }
    if !has_other_reason {
        let reason = rivals.iter().find_map(|rival| wait_for(state, rival, now));
        draft.set_pending(stored.id, reason);
    }
}

/// Records, on an operator's word, that the unconfirmed writers of a service have ended. They
/// include those of removed services with the same name, which no name selects any longer.
pub(crate) fn declare_ended(draft: &mut Draft<'_>, service: &Service, operator: &str) {
    let (state, now) = (draft.state, draft.now);
    let is_namesake =
        |other: &Service| other.removed_at.is_some() && other.name.eq_ignore_ascii_case(&service.name);
    let services = state
        .services()
        .filter(|other| other.id == service.id || is_namesake(other));
    let tasks = services.flat_map(|service| state.tasks_of_service(service.id));
    for task in tasks.filter(|task| wait_for(state, task, now).is_some()) {
        let reason = Reason::Operator(format!("declared stopped by {operator}"));
        draft.orphan(task.id, reason.clone());
        draft.stop(task.id, DesiredState::Shutdown, reason);
    }
}

#[cfg(test)]
mod tests;
