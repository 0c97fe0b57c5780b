//! Decides how many other replicas must serve before a task stops, and finds them. Only the live replica set counts.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::NodeId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::Task;

use super::StopWait;
use crate::draft::Draft;
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::moves::is_move;
use crate::orchestrator::update::tolerates;
use crate::orchestrator::{global, probation};
use crate::scheduler::displacement::has_replica;
use crate::seen::Witnesses;
use crate::state::State;
use crate::state::predicates::{accepts_connections, is_drained, is_reachable, lost_since, policy_of};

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
    let required = if empties_slot && (*reason == Reason::Updated || is_move(reason)) {
        min_available(draft, service)
    } else {
        0
    };
    // A canary can always overlap with the other replicas, so nothing requires it to stop first.
    let is_live = service.role_of(&task.plan) == TaskRole::Live;
    if required == 0 && empties_slot && is_live && requires_interruption(draft, service, reason) {
        return Ok(Witnesses::default());
    }
    let needed = usize::try_from(required.max(1)).unwrap_or(usize::MAX);
    let mut nodes = serving_slots(draft, service, task, needed.saturating_add(SPARE_WITNESSES));
    let running = nodes.len();
    if running < needed {
        return Err(match required {
            0 => StopWait::LastReplica.reason(service),
            _ => Reason::MinAvailable {
                running: running as u64,
                required,
            },
        });
    }
    // A witness on the task's own node needs no roll call: if that node is dead, the stop changes nothing. But a node
    // without a session, as after an election, could not report a crash of the witness.
    let can_report = |node| draft.seen.is_none_or(|seen| seen.is_reporting(node));
    nodes.retain(|node| Some(*node) != task.plan.node || !can_report(*node));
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

/// Returns the nodes of up to `limit` slots that serve without `task`. Another slot on probation is likely to crash
/// again, so it stands in only for a task that is on probation too.
fn serving_slots(draft: &mut Draft<'_>, service: &Service, task: &Task, limit: usize) -> Vec<NodeId> {
    let state = draft.state;
    let is_reliable = probation::has_passed(draft, service, task);
    let mut nodes = BTreeMap::new();
    for other in state.tasks_of_service(service.id) {
        if nodes.len() == limit {
            break;
        }
        if other.id != task.id
            && takes_connections(draft, service, other)
            && !draft.seen.is_some_and(|seen| seen.has_ended(other.id))
            && (!is_reliable
                || other.plan.slot == task.plan.slot
                || probation::has_passed(draft, service, other))
        {
            nodes.insert(other.plan.slot, other.plan.node);
        }
    }
    nodes.into_values().flatten().collect()
}

/// Returns the number of slots that `min_available` keeps running. One slot may always be down, or a task that cannot
/// overlap with its replacement could never be replaced. Global tasks on lost nodes are not awaited.
fn min_available(draft: &Draft<'_>, service: &Service) -> u64 {
    if service.settings.min_available == 0 {
        return 0;
    }
    let is_awaited = |task: &Task| {
        draft.latest_task(task).plan.desired.wants_to_run() && lost_since(draft.state, task).is_none()
    };
    let slots = slot_count(draft.state, service, is_awaited);
    service.settings.min_available.min(slots.saturating_sub(1))
}

/// Returns the replica count, or for a global service the number of slots with a task that `counts`.
fn slot_count(state: &State, service: &Service, counts: impl Fn(&Task) -> bool) -> u64 {
    service.settings.mode.scale().unwrap_or_else(|| {
        let tasks = state.tasks_of_service(service.id).filter(|task| counts(task));
        tasks
            .map(|task| task.plan.slot)
            .collect::<BTreeSet<SlotKey>>()
            .len() as u64
    })
}

/// Returns whether the operator's settings or command require this stop even if no other replica serves. These are
/// all exceptions to the guarantee.
fn requires_interruption(draft: &Draft<'_>, service: &Service, reason: &Reason) -> bool {
    let (state, replicas) = (draft.state, service.settings.mode.scale());
    match reason {
        Reason::Displaced(name) => state
            .service_named(name)
            .is_some_and(|other| !has_replica(draft, other.id)),
        Reason::VolumeMoving(_) | Reason::VolumeBackup(_) => true,
        Reason::ScaledDown => service.wants_no_replicas(),
        Reason::Updated => {
            let policy = policy_of(service);
            let has_failures = service
                .rollout
                .as_ref()
                .is_some_and(|rollout| rollout.failed_slots > 0);
            let is_desired = |task: &Task| {
                let slot = || state.slot(service.id, task.plan.slot);
                // A node that was down when the rollout began has no replica, and the command warned accordingly.
                let lost = lost_since(state, task).zip(service.rollout.as_ref());
                lost.is_none_or(|(since, rollout)| since > rollout.started_at)
                    && (task.plan.desired.wants_to_run()
                        || slot().is_some_and(|slot| slot.exhausted.is_some()))
            };
            policy.parallelism == 0
                || (has_failures && tolerates(policy, 1, 1))
                || policy.parallelism >= slot_count(state, service, is_desired)
        }
        _ if !is_move(reason) => false,
        _ if replicas.is_some() => replicas == Some(1),
        // A drain starts no global task elsewhere, so only an existing one is worth waiting for.
        Reason::NodeDrained(_) => global::nodes_in_use(state, service).all(is_drained),
        _ => {
            let scope = state
                .service(service.id)
                .and_then(|service| ServiceContext::new(state, service));
            scope.is_none_or(|scope| !global::has_node(&scope))
        }
    }
}
