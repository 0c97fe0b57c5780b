//! Decides how many other replicas must serve before a task stops, and finds them. Only the live replica set counts.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::object::reason::{Reason, StopWait};
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::Task;

use super::exemption::requires_interruption;
use crate::draft::Draft;
use crate::orchestrator::moves::is_move;
use crate::orchestrator::presence::Presence;
use crate::orchestrator::probation;
use crate::seen::Witnesses;
use crate::state::State;
use crate::state::predicates::{accepts_connections, is_reachable, lost_since};

/// The witnesses to collect beyond those needed, so that one dead node does not delay a large service.
const SPARE_WITNESSES: usize = 4;

/// Returns the replicas that serve in place of `task`. Fails with the reason to wait if there are too few.
pub(super) fn find(
    draft: &mut Draft<'_>,
    service: &Service,
    task: &Task,
    reason: &Reason,
) -> Result<Witnesses, Reason> {
    let empties_slot = empties_slot(draft, service, task);
    let is_live = service.role_of(&task.plan) == TaskRole::Live;
    let is_replica = service.role_of(&task.plan) != TaskRole::Retired;
    let required = if empties_slot && is_replica && (*reason == Reason::Updated || is_move(reason)) {
        min_available(draft, service)
    } else {
        0
    };
    // A canary can always overlap with the other replicas, so nothing requires it to stop first.
    let may_interrupt = is_live || service.wants_no_replicas();
    if required == 0 && empties_slot && may_interrupt && requires_interruption(draft, service, reason) {
        return Ok(Witnesses::default());
    }
    let needed = usize::try_from(required.max(1)).unwrap_or(usize::MAX);
    let serving = serving_slots(draft, service, task, needed.saturating_add(SPARE_WITNESSES));
    let running = serving.len();
    if running < needed {
        return Err(match required {
            0 => StopWait::LastReplica.reason(&service.name),
            _ => Reason::MinAvailable {
                running: running as u64,
                required,
            },
        });
    }
    // A witness on the task's own node needs no roll call: if that node is dead, the stop changes nothing. But a node
    // without a session, as after an election, could not report a crash of the witness.
    let needs_call =
        |other: &&Task| other.plan.node != task.plan.node || draft.presence(other) == Presence::Silent;
    let nodes: Vec<_> = serving
        .into_iter()
        .filter(needs_call)
        .filter_map(|other| other.plan.node)
        .collect();
    let needed = needed.saturating_sub(running - nodes.len());
    Ok(Witnesses { nodes, needed })
}

/// Returns whether `task` is the only task of its slot that takes connections.
pub(super) fn empties_slot(draft: &Draft<'_>, service: &Service, task: &Task) -> bool {
    let mut slot = draft.state.tasks_of_slot(service.id, task.plan.slot);
    !slot.any(|other| other.id != task.id && takes_connections(draft, service, other))
}

/// Returns whether a task of the live set receives new connections, after this step's changes.
pub(super) fn takes_connections(draft: &Draft<'_>, service: &Service, task: &Task) -> bool {
    let task = draft.latest_task(task);
    accepts_connections(task)
        && is_reachable(draft.state, task)
        && service.role_of(&task.plan) == TaskRole::Live
}

/// Returns one task for each of up to `limit` slots that serve without `task`. Another slot on probation is likely to crash
/// again, so it stands in only for a task that is on probation too.
fn serving_slots<'s>(draft: &mut Draft<'s>, service: &Service, task: &Task, limit: usize) -> Vec<&'s Task> {
    let state = draft.state;
    let is_reliable = probation::has_passed(draft, service, task);
    let mut slots = BTreeMap::new();
    for other in state.tasks_of_service(service.id) {
        if slots.len() == limit {
            break;
        }
        if other.id != task.id
            && takes_connections(draft, service, other)
            && draft.presence(other) != Presence::Ending
            && (!is_reliable
                || other.plan.slot == task.plan.slot
                || probation::has_passed(draft, service, other))
        {
            slots.insert(other.plan.slot, &**other);
        }
    }
    slots.into_values().collect()
}

/// Returns the number of slots that `min_available` keeps running. Global tasks on lost nodes are not awaited.
fn min_available(draft: &Draft<'_>, service: &Service) -> u64 {
    if service.settings.min_available == 0 {
        return 0;
    }
    let is_awaited = |task: &Task| {
        draft.latest_task(task).plan.desired.wants_to_run() && lost_since(draft.state, task).is_none()
    };
    let slots = slot_count(draft.state, service, is_awaited);
    service.settings.min_available_of(slots)
}

/// Returns the replica count, or for a global service the number of slots with a task that `counts`.
pub(super) fn slot_count(state: &State, service: &Service, counts: impl Fn(&Task) -> bool) -> u64 {
    service.settings.mode.scale().unwrap_or_else(|| {
        let tasks = state.tasks_of_service(service.id).filter(|task| counts(task));
        tasks
            .map(|task| task.plan.slot)
            .collect::<BTreeSet<SlotKey>>()
            .len() as u64
    })
}
