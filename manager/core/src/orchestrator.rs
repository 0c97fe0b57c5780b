//! The orchestrator creates and stops tasks until each service matches its spec.
//!
//! It is level-triggered. Creation, scaling, task failure, node drain, rolling update and leader change all
//! run the same function, `reconcile`, which compares the desired and the stored state of one service.
//! Progress is stored in tasks, slots and services, so a new leader continues where the old one stopped.
//!
//! A *slot* is one replica of a service. Slots are numbered in a replicated service and keyed by node in a
//! global service. A slot normally has one active task (a task with a desired state up to running or
//! complete), and two while that task is being replaced.
//!
//! ```text
//! data                       record the anonymous volumes and host paths that tasks have written to
//!   |
//! slot                       group the service's tasks by slot
//!   |
//! replicated, global, job    choose the slots to keep, create and remove
//!   |
//! release                    run a canary or blue-green release, and its tasks outside the live set
//!   |
//! update                     choose the outdated slots to replace now (not for jobs)
//!   |
//! slot_reconciler            create, start and stop the tasks of each slot
//!   |
//! writer                     keep the leases and the waits of the only writer of shared storage
//!   |
//! reaper                     delete old tasks, slots and revisions
//! ```
//!
//! A *step* is one reconcile pass of the leader. Every stage writes to the step's `Draft`, a buffer for a
//! limited number of changes. When it is full, the service requests another step. New tasks have no node:
//! the scheduler assigns one later in the same step.

pub mod blame;
pub mod capacity;
pub mod connection_drain;
pub mod context;
pub mod crash_loop;
pub(crate) mod crash_record;
mod data;
pub mod depends;
pub mod evict;
mod global;
pub mod job;
pub(crate) mod job_run;
pub mod listen;
pub mod moves;
mod presence;
pub(crate) mod probation;
pub mod reaper;
pub mod release;
mod replicated;
pub mod restart;
pub(crate) mod run_once;
pub mod slot;
pub mod slot_reconciler;
mod stop;
pub mod surge;
pub mod up_to_date;
pub mod update;
pub mod writer;

use std::sync::Arc;

use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, Service, SlotKey};
use shoal_proto::object::task::{DesiredState, Task};
use shoal_proto::object::update::RolloutState;

use crate::allocator::ingress_move;
use crate::draft::Draft;
use capacity::TentativeCapacity;
use context::ServiceContext;
use slot::SlotTasks;
use slot_reconciler::SlotReconciler;

use crate::state::predicates::{is_running, is_unfinished, rollout_state};

/// Interval at which a removed service checks whether its dependents have stopped.
const DEPENDENTS_POLL_MS: u64 = 250;

/// The slots that a service should have.
#[derive(Debug, Default)]
struct DesiredSlots {
    /// Existing slots to keep, sorted.
    kept: Vec<SlotKey>,
    /// Slots that need a new task.
    create: Vec<SlotKey>,
    /// Slots to remove, each with the reason.
    surplus: Vec<(SlotKey, SlotRemoval)>,
    /// Whether the step budget left some slots to be created in the next step.
    truncated: bool,
}

/// The reason why a slot is removed.
#[derive(Debug)]
enum SlotRemoval {
    /// The service was scaled down. The slot's tasks are deleted.
    ScaledDown,
    /// The node is drained or unsuitable. The slot's tasks remain in the task history.
    Stopped(Reason),
    /// The node was removed from the cluster. The slot's tasks are orphaned and deleted.
    NodeRemoved(Reason),
}

/// Reconciles one service and writes the resulting changes to `draft`.
pub fn reconcile(draft: &mut Draft<'_>, capacity: &mut TentativeCapacity, id: ServiceId) {
    let state = draft.state;
    let tasks = slot::tasks_by_slot(state, id);
    draft.grow_budget(tasks.len());
    if state
        .service(id)
        .is_some_and(|service| data::update_records(draft, service, &tasks))
    {
        return draft.wake_by(draft.now);
    }
    let kept = match state.service(id) {
        Some(service) if service.removed_at.is_none() => reconcile_live(draft, capacity, service, &tasks),
        _ => {
            remove_all_tasks(draft, id);
            Vec::new()
        }
    };
    writer::reconcile(draft, id, &tasks);
    reaper::reap(draft, id, &tasks, &kept);
}

/// Reconciles a service that has not been removed. Returns the slots that the reaper must keep, sorted.
fn reconcile_live(
    draft: &mut Draft<'_>,
    capacity: &mut TentativeCapacity,
    service: &Arc<Service>,
    tasks: &[&Arc<Task>],
) -> Vec<SlotKey> {
    let state = draft.state;
    // A release may have switched this service together with another one, earlier in this step.
    let is_unchanged = !draft.services.contains_key(&service.id);
    let Some(scope) = ServiceContext::for_live_set(state, service).filter(|_| is_unchanged) else {
        return state.slots_of(service.id).map(|slot| slot.key).collect();
    };
    let mut slots = slot::classify_slots(&scope, &slot::live_tasks(service, tasks));
    if let Some(updated) = depends::remove_met(state, service, draft.now) {
        // A dependency was met. Reconcile the tasks in the next step, against the updated service.
        draft.put_service(updated);
        draft.wake_by(draft.now);
        return slots.keys().copied().collect();
    }
    if crash_loop::retry(draft, service) || stop_for_ingress_move(draft, tasks) {
        // The slots are reconciled in the next step, which sees these changes.
        draft.wake_by(draft.now);
        return slots.keys().copied().collect();
    }
    if service.is_stopped() && service.runs.is_none() && dependents_are_stopping(draft, service.id) {
        draft.wake_by(draft.now + DEPENDENTS_POLL_MS);
        return slots.keys().copied().collect();
    }
    let desired_slots = match &service.settings.mode {
        SchedulingMode::Replicated { replicas } => {
            replicated::desired_slots(draft, &scope, &slots, *replicas)
        }
        SchedulingMode::Global => global::desired_slots(&scope, &slots),
        SchedulingMode::ReplicatedJob { .. } | SchedulingMode::GlobalJob => {
            if !job_run::prepare(draft, service, tasks) {
                return state.slots_of(service.id).map(|slot| slot.key).collect();
            }
            return job::reconcile(draft, &scope, &slots);
        }
    };
    let mut desired_keys = desired_slots.kept;
    desired_keys.extend(desired_slots.create);
    desired_keys.sort_unstable();
    if release::reconcile(draft, &scope, &desired_keys, tasks) {
        return desired_keys;
    }
    // Stop the tasks of surplus slots.
    let has_several = slots.values().filter(|slot| slot.main.is_some()).nth(1).is_some();
    for (key, surplus) in &desired_slots.surplus {
        let is_recreated = desired_keys.binary_search(key).is_ok();
        if let Some(slot_tasks) = slots.get(key).filter(|_| !is_recreated) {
            if has_several {
                data::mark_one_of_several(draft, slot_tasks);
            }
            remove_slot(draft, slot_tasks, surplus);
        }
    }
    let surplus = desired_slots
        .surplus
        .iter()
        .filter(|(_, removal)| matches!(removal, SlotRemoval::ScaledDown));
    let surplus = surplus.filter_map(|(key, _)| slots.get(key));
    let abandoned = Vec::from_iter(
        surplus
            .filter(|slot| update::is_on_probation(draft, &scope, slot))
            .map(|slot| slot.key),
    );
    slots.set_keys(&desired_keys);
    slots.values().for_each(|slot| data::unmark_staying(draft, slot));
    let plan = update::plan(draft, capacity, &scope, &slots, &abandoned);
    if !plan.service_changed {
        SlotReconciler::new(draft, &scope, &plan).reconcile_all(slots.values(), desired_slots.truncated);
    }
    desired_keys
}

/// Stops the tasks that have an address on the ingress network while it moves. Returns whether there were any.
fn stop_for_ingress_move(draft: &mut Draft<'_>, tasks: &[&Arc<Task>]) -> bool {
    let Some(reason) = ingress_move::reason(draft.state) else {
        return false;
    };
    let mut has_stopped = false;
    for task in tasks
        .iter()
        .filter(|task| task.plan.desired.wants_to_run() && is_unfinished(task))
    {
        let mut networks = task.plan.addresses.iter().map(|(network, _)| *network);
        if networks.any(|network| network == ingress_network()) && !draft.is_full() {
            draft.stop(task.id, DesiredState::Shutdown, reason.clone());
            has_stopped = true;
        }
    }
    has_stopped
}

/// Starts the replacement tasks that were assigned a node in this step, unless they have to wait.
pub fn promote_placed(draft: &mut Draft<'_>) {
    draft.placed.sort_unstable();
    for (id, _) in draft.placed.clone() {
        if may_start(draft, id) {
            draft.promote(id);
        }
    }
}

/// Returns whether a prepared replacement may start now: its restart delay is over, and its predecessor has
/// stopped or may overlap with it.
fn may_start(draft: &Draft<'_>, id: TaskId) -> bool {
    let Some(task) = draft
        .task(id)
        .filter(|task| task.plan.desired == DesiredState::Ready)
    else {
        return false;
    };
    let Some((old, reason)) = task.plan.replaces() else {
        return false;
    };
    let Some(old) = draft.task(old) else {
        return false;
    };
    if restart::delayed_until(task, draft.now).is_some() {
        return false;
    }
    if !old.plan.desired.wants_to_run() {
        return slot::blocking_predecessor(draft, task).is_none();
    }
    let Some(service) = draft.state.service(task.plan.service) else {
        return false;
    };
    let paused = rollout_state(service) == RolloutState::Paused;
    surge::may_start_first(draft.state, service, (old, task), reason) && !paused && is_unfinished(old)
}

/// Stops all tasks of a surplus slot.
fn remove_slot(draft: &mut Draft<'_>, slot_tasks: &SlotTasks<'_>, surplus: &SlotRemoval) {
    let (desired, reason) = match surplus {
        SlotRemoval::ScaledDown => (DesiredState::Remove, Reason::ScaledDown),
        SlotRemoval::Stopped(reason) => (DesiredState::Shutdown, reason.clone()),
        SlotRemoval::NodeRemoved(reason) => (DesiredState::Remove, reason.clone()),
    };
    for task in &slot_tasks.all {
        if draft.is_full() {
            return draft.wake_by(draft.now);
        }
        if matches!(surplus, SlotRemoval::NodeRemoved(_)) {
            draft.orphan(task.id, reason.clone());
        }
        draft.stop(task.id, desired, reason.clone());
    }
}

/// Stops the tasks of a removed service without draining connections, once its dependents have stopped.
fn remove_all_tasks(draft: &mut Draft<'_>, service: ServiceId) {
    if dependents_are_stopping(draft, service) {
        return draft.wake_by(draft.now + DEPENDENTS_POLL_MS);
    }
    let tasks: Vec<&Arc<Task>> = draft.state.tasks_of_service(service).collect();
    for task in tasks {
        if draft.is_full() {
            return draft.wake_by(draft.now);
        }
        draft.stop(task.id, DesiredState::Remove, Reason::ServiceRemoved);
    }
}

/// Returns whether a dependent service that was removed together with this one, or is stopped like it, still has a
/// running task. Tasks past their stop timeout are ignored.
fn dependents_are_stopping(draft: &Draft<'_>, id: ServiceId) -> bool {
    let state = draft.state;
    let Some(service) = state.service(id) else {
        return false;
    };
    let members = service
        .stack
        .into_iter()
        .flat_map(|stack| state.stack_services(stack));
    let others = members.filter(|other| other.id != id);
    let is_stopping = |task: &Arc<Task>| {
        let is_overdue = task
            .plan
            .stop_since
            .is_some_and(|since| since + slot::stop_timeout_ms(state, task) <= draft.now);
        is_running(state, task) && !is_overdue
    };
    others
        .filter(|other| {
            other.removed_at == service.removed_at && (other.removed_at.is_some() || other.is_stopped())
        })
        .filter(|other| state.tasks_of_service(other.id).any(is_stopping))
        .flat_map(|other| depends::transitive(state, other, |_| true))
        .any(|dependency| dependency.service.eq_ignore_ascii_case(&service.name))
}
