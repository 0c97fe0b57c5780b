//! Orders the tasks that leave a node. Replicas that cannot overlap with their replacements move one at a time.
//! Global tasks stop last, because the others may need them, for example to ship their logs.

use shoal_proto::id::NodeId;
use shoal_proto::object::reason::{Reason, StopWait};
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};

use super::witnesses::{empties_slot, takes_connections};
use crate::draft::Draft;
use crate::orchestrator::crash_loop;
use crate::orchestrator::moves::is_move;
use crate::orchestrator::slot::stop_timeout_ms;
use crate::state::predicates::{is_between_runs, is_global, is_reachable};

/// Fails if other tasks must move before `task` stops.
pub(super) fn check(
    draft: &mut Draft<'_>,
    service: &Service,
    task: &Task,
    reason: &Reason,
) -> Result<(), StopWait> {
    if is_global(service) {
        if matches!(reason, Reason::NodeDrained(node) if has_leaving_task(draft, *node)) {
            draft.waiting_services.insert(service.id);
            return Err(StopWait::OtherServices);
        }
    } else if is_move(reason) && empties_slot(draft, service, task) && has_starting_slot(draft, service, task)
    {
        return Err(StopWait::EarlierMove);
    }
    Ok(())
}

/// Returns whether another slot does not serve now, but can be expected to.
fn has_starting_slot(draft: &Draft<'_>, service: &Service, task: &Task) -> bool {
    let state = draft.state;
    state.tasks_of_service(service.id).any(|other| {
        other.plan.slot != task.plan.slot
            && other.plan.desired.wants_to_run()
            && service.role_of(&other.plan) == TaskRole::Live
            && is_reachable(state, other)
            && !takes_connections(draft, service, other)
            && !is_between_runs(state, other)
            && empties_slot(draft, service, other)
            && draft
                .slot(service.id, other.plan.slot)
                .and_then(crash_loop::detect)
                .is_none()
    })
}

/// Returns whether a drained node runs a replicated task that is stopping, or that has another node to move to.
fn has_leaving_task(draft: &mut Draft<'_>, node: NodeId) -> bool {
    let state = draft.state;
    let mut running = state.tasks_on_node(node).filter(|task| {
        task.status.state == TaskState::Running && matches!(task.plan.slot, SlotKey::Number(_))
    });
    running.any(|task| match task.plan.stop_since {
        Some(since) => !draft.is_due(since + stop_timeout_ms(state, task)),
        None => {
            let mut slot = state.tasks_of_slot(task.plan.service, task.plan.slot);
            !slot.any(|task| matches!(task.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_))))
        }
    })
}
