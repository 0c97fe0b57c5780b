//! Creates and stops the extra tasks of a canary or blue-green release: those outside the service's *live
//! set*, which is the replica set that serves its traffic.
//!
//! | role | meaning | handling |
//! | --- | --- | --- |
//! | preview | in the new set, before promotion | as many as the step needs; replaced if its node is lost |
//! | standby | in the old set, after promotion | kept while it runs, but never replaced |
//! | retired | in a set that was replaced or aborted | stopped; if it had traffic, once the live set has proved to serve |
//! | check | tests the new set | see the `check` module |
//!
//! Each of these replica sets has at most one active task per slot (replica). None of these tasks is
//! restarted under the restart policy, and none counts for `min_available`.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{CHECK_SLOT, TaskRole};
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::object::update::RolloutDirection;

use super::super::context::{ServiceContext, TaskNodeState};
use super::super::restart;
use super::check;
use crate::draft::{Draft, NewTask};
use crate::state::State;
use crate::state::predicates::{accepts_connections, is_reachable, is_unfinished};

/// Returns the number of new tasks that the current step of the service's release needs.
fn new_set_size(service: &Service) -> usize {
    let replicas = service.settings.mode.scale().unwrap_or_default();
    let release = service.unpromoted_release();
    let size = release.map_or(0, |release| release.policy.replicas_at(release.step, replicas));
    usize::try_from(size).unwrap_or(usize::MAX)
}

/// Returns the number of the service's tasks in this role that could take connections.
pub(super) fn count_serving(state: &State, service: &Service, role: TaskRole) -> usize {
    let is_serving = |task: &&Arc<Task>| {
        service.role_of(&task.plan) == role && accepts_connections(task) && is_reachable(state, task)
    };
    state.tasks_of_service(service.id).filter(is_serving).count()
}

/// Returns whether the new set has the running tasks that the current step needs.
pub fn is_new_set_up(state: &State, service: &Service) -> bool {
    count_serving(state, service, TaskRole::Preview) >= new_set_size(service)
}

/// Reconciles all tasks outside the live set. `slots` are the sorted desired slots of the live set.
pub(super) fn reconcile(
    draft: &mut Draft<'_>,
    scope: &ServiceContext<'_>,
    slots: &[SlotKey],
    tasks: &[&Arc<Task>],
) {
    let (mut previews, mut check_task) = (BTreeMap::new(), None);
    for task in tasks.iter().map(|task| &***task) {
        let role = scope.service.role_of(&task.plan);
        if role == TaskRole::Live {
            continue;
        }
        if draft.is_full() {
            return draft.wake_by(draft.now);
        }
        if task.plan.slot != CHECK_SLOT && slots.binary_search(&task.plan.slot).is_err() {
            draft.stop(task.id, DesiredState::Remove, Reason::ScaledDown);
            continue;
        }
        match role {
            _ if !task.plan.desired.wants_to_run() => {}
            TaskRole::Preview => drop(previews.insert(task.plan.slot, task)),
            TaskRole::Check => check_task = Some(task),
            TaskRole::Standby if task.status.state == TaskState::Running => keep(draft, scope, task),
            // The remaining tasks are retired, or on standby and no longer running.
            _ if is_unfinished(task) => draft.stop(
                task.id,
                DesiredState::Shutdown,
                retirement_reason(scope.service, task),
            ),
            _ => draft.stop(task.id, DesiredState::Shutdown, restart::end_reason(task)),
        }
    }
    reconcile_new_set(draft, scope, slots, &previews);
    check::reconcile(draft, scope, check_task);
}

fn retirement_reason(service: &Service, task: &Task) -> Reason {
    match &service.rollout {
        Some(rollout)
            if rollout.direction == RolloutDirection::Rollback && rollout.from == task.plan.revision =>
        {
            Reason::Other("its release was aborted or rolled back".to_owned())
        }
        _ => Reason::Updated,
    }
}

/// Grows or shrinks the new set to the size of the current step. `previews` are its active tasks.
fn reconcile_new_set(
    draft: &mut Draft<'_>,
    scope: &ServiceContext<'_>,
    slots: &[SlotKey],
    previews: &BTreeMap<SlotKey, &Task>,
) {
    let service = scope.service;
    let Some(release) = service.unpromoted_release() else {
        return;
    };
    let size = new_set_size(service);
    for (index, task) in previews.values().enumerate() {
        if index < size {
            keep(draft, scope, task);
        } else {
            draft.stop(task.id, DesiredState::Remove, Reason::ScaledDown);
        }
    }
    // Create no task while the service waits for its dependencies.
    if !service.waits_for.is_empty() {
        return;
    }
    let empty = slots.iter().filter(|slot| !previews.contains_key(slot));
    for slot in empty.take(size.saturating_sub(previews.len())) {
        if draft.is_full() {
            return draft.wake_by(draft.now);
        }
        draft.create(NewTask {
            service: service.id,
            replica_set: release.other_set,
            slot: *slot,
            revision: service.revision,
            desired: DesiredState::Running,
            replaces: None,
            start_after: None,
        });
    }
}

/// Keeps a task in its set, unless it has ended or cannot stay on its node.
fn keep(draft: &mut Draft<'_>, scope: &ServiceContext<'_>, task: &Task) {
    match scope.task_node_state(task) {
        _ if !is_unfinished(task) => draft.stop(task.id, DesiredState::Shutdown, restart::end_reason(task)),
        TaskNodeState::Valid => {
            // The task may have waited at the stop gate.
            if task.plan.node.is_some() && task.plan.desired != DesiredState::Ready {
                draft.set_pending(task.id, None);
            }
            draft.cancel_drain(task.id);
        }
        TaskNodeState::Lost(reason)
        | TaskNodeState::MustLeave(reason)
        | TaskNodeState::NodeRemoved(reason) => {
            draft.stop(task.id, DesiredState::Shutdown, reason);
        }
    }
}
