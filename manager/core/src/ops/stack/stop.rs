//! Stops and starts a stack. A stopped service is scaled to zero and keeps its other settings. Starting it
//! restores its previous replica count.

use shoal_proto::object::service::{SchedulingMode, Service};
use shoal_proto::object::stack::Stack;

use super::history;
use super::planner::{StackCaller, StackPlan, StackPlanner};
use super::rollback::select_services;
use crate::ops::service::stop::{self, RunState};
use crate::ops::{ChangeKind, PlanContext, PlanError};

/// Stops or starts the named services, or all services if `services` is empty. Skips services that are neither
/// replicated nor scheduled, and warns that a stop leaves them running.
///
/// Fails if a name matches no service of the stack.
pub fn set_run_state(
    plan: &mut PlanContext<'_>,
    (stack, services): (&Stack, &[String]),
    run_state: RunState,
    caller: StackCaller<'_>,
) -> Result<StackPlan, PlanError> {
    let live = plan.state.live_services(stack.id);
    let selected = select_services(&stack.name, &live, services)?;
    let mut planner = StackPlanner::new(plan, caller, stack.id);
    let action = match run_state {
        RunState::Stopped => ChangeKind::Stopped,
        RunState::Started => ChangeKind::Started,
    };
    let selected = live
        .iter()
        .map(AsRef::as_ref)
        .filter(|service| selected.contains(&service.id));
    let is_starting =
        |service: &&Service| run_state == RunState::Started && service.stopped_replicas.is_some();
    let starting = Vec::from_iter(selected.clone().filter(is_starting));
    for service in selected {
        if service.runs.is_none() && !matches!(service.settings.mode, SchedulingMode::Replicated { .. }) {
            if run_state == RunState::Stopped {
                planner.warnings.push(format!(
                    "skipping service {}, which is global or a job: use `shoal service rm` to remove it",
                    service.name
                ));
            }
            continue;
        }
        planner.revise(plan.ids, (&service.name, action), |request| {
            stop::set_run_state(request, service.id, run_state, &starting)
        })?;
    }
    let newest = history::find(stack, 0)?.number;
    Ok(planner.finish(newest))
}

#[cfg(test)]
mod tests;
