//! Garbage collection: deletes terminal tasks beyond the history limit, unused slots and revisions, and
//! removed services. A task that may still be running on a cluster node is never deleted.
//!
//! A *slot* is one replica, and a *revision* is one version of a service's task template. Deletions go to the
//! `Draft`, which buffers the changes of one step (reconcile pass).

mod evidence;

use std::sync::Arc;

use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::CHECK_REVISION_NUMBER;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{DesiredState, Task};

use super::job;
use super::slot::tasks_in;
use crate::draft::Draft;
use crate::scheduler::claims;
use crate::state::ObjectKey;
use crate::state::predicates::is_unfinished;

/// Garbage-collects one service. `tasks` must hold all of its tasks, sorted by slot. The records of
/// `desired_slots`, which must be sorted, are kept.
pub fn reap(draft: &mut Draft<'_>, service: ServiceId, tasks: &[&Arc<Task>], desired_slots: &[SlotKey]) {
    let state = draft.state;
    let spec = state.cluster_spec();
    for slot_tasks in tasks.chunk_by(|task, next| task.plan.slot == next.plan.slot) {
        if draft.is_full() {
            return draft.wake_by(draft.now);
        }
        let is_desired = desired_slots.binary_search(&slot_tasks[0].plan.slot).is_ok();
        reap_slot(draft, slot_tasks, spec.task_history_limit as usize, is_desired);
    }
    // Delete the record of an unwanted slot once it has no task left.
    for slot in state
        .slots_of(service)
        .filter(|slot| desired_slots.binary_search(&slot.key).is_err())
    {
        let mut slot_tasks = tasks_in(tasks, slot.key).iter();
        if slot_tasks.all(|task| draft.deleted.contains(&ObjectKey::Task(task.id))) {
            draft.delete(ObjectKey::Slot(service, slot.key));
        }
    }
    match state.service(service) {
        Some(stored) if stored.removed_at.is_some() => {
            delete_removed_service(draft, stored, tasks.is_empty())
        }
        Some(stored) => {
            reap_revisions(draft, stored, spec.revision_history_limit as usize);
            reap_check_revisions(draft, stored);
        }
        None => {}
    }
}

/// Deletes or orphans the stopped tasks of one slot, keeping `limit` terminal tasks as history. An older one stays
/// if the slot still claims its reservation, or if it is [`evidence`].
fn reap_slot(draft: &mut Draft<'_>, tasks: &[&Arc<Task>], limit: usize, is_desired: bool) {
    let mut history = Vec::new();
    // Skip building the history if the slot cannot exceed the limit.
    let may_exceed = tasks.len() > limit;
    for task in tasks {
        let id = task.id;
        // Prefer this step's version of the task to the stored one.
        let task = draft.tasks.get(&id).unwrap_or(task);
        if task.plan.desired.wants_to_run() {
            continue;
        }
        let node = task.plan.node;
        let node_removed = node.is_some_and(|node| draft.state.node(node).is_none());
        if task.plan.desired == DesiredState::Remove
            && (!is_unfinished(task) || node_removed || node.is_none())
        {
            draft.delete(ObjectKey::Task(id));
        } else if is_unfinished(task) {
            if let Some(node) = node.filter(|_| node_removed) {
                draft.orphan(id, Reason::NodeRemoved(node));
            }
        } else if may_exceed && !job::is_completion_record(draft.state, task) {
            history.push((task.status.since, id));
        }
    }
    history.sort_unstable();
    let surplus = history.len().saturating_sub(limit);
    let evidence = match is_desired && surplus > 0 {
        true => evidence::among(draft, tasks),
        false => Vec::new(),
    };
    for (_, id) in history.into_iter().take(surplus) {
        if !evidence.contains(&id) && !claims::is_anchor(draft.state, id) {
            draft.delete(ObjectKey::Task(id));
        }
    }
}

/// Deletes a removed service once its last task is deleted. Revisions in its stack's history are kept for a
/// rollback.
fn delete_removed_service(draft: &mut Draft<'_>, service: &Arc<Service>, no_tasks: bool) {
    if !no_tasks {
        return;
    }
    let state = draft.state;
    let is_unreferenced = |id| state.stack_retaining(id).is_none();
    for revision in state
        .all_revisions_of(service.id)
        .filter(|revision| is_unreferenced(revision.id))
    {
        draft.deleted.insert(ObjectKey::Revision(revision.id));
    }
    draft.delete(ObjectKey::Service(service.id));
}

/// Deletes the revisions older than the newest `limit`, unless the service, a task or a stack refers to them.
fn reap_revisions(draft: &mut Draft<'_>, service: &Arc<Service>, limit: usize) {
    let surplus = draft.state.revisions_of(service.id).count().saturating_sub(limit);
    if surplus == 0 {
        return;
    }
    let is_referenced = |id: RevisionId| {
        let rollout = service.rollout.as_ref().map(|rollout| [rollout.from, rollout.to]);
        let referenced = [
            Some(service.revision),
            Some(service.task_revision()),
            service.previous_revision,
            service.good_revision,
        ];
        referenced.contains(&Some(id))
            || rollout.is_some_and(|ends| ends.contains(&id))
            || draft.state.tasks_of_revision(id).next().is_some()
            || draft.state.stack_retaining(id).is_some()
    };
    let old = draft.state.revisions_of(service.id).take(surplus);
    let old = old.map(|revision| revision.id).filter(|id| !is_referenced(*id));
    let old: Vec<RevisionId> = old.collect();
    for id in old {
        draft.delete(ObjectKey::Revision(id));
    }
}

/// Deletes the revisions that hold the check templates of earlier canary or blue-green releases, once their
/// tasks are gone. Their number is 0, so they sort first.
fn reap_check_revisions(draft: &mut Draft<'_>, service: &Service) {
    let state = draft.state;
    let revisions = state.all_revisions_of(service.id);
    for revision in revisions.take_while(|revision| revision.number == CHECK_REVISION_NUMBER) {
        let key = ObjectKey::Revision(revision.id);
        if state.referrer(&key).is_none() {
            draft.delete(key);
        }
    }
}

/// Returns whether all of these tasks are terminal.
pub fn all_terminal<'t>(mut tasks: impl Iterator<Item = &'t Arc<Task>>) -> bool {
    !tasks.any(|task| is_unfinished(task))
}

#[cfg(test)]
mod tests;
