//! Stops and starts a stack. A stopped service has no tasks and keeps its settings. Starting it restores its
//! previous replica count.

use shoal_proto::level;
use shoal_proto::object::job::JobState;
use shoal_proto::object::service::{SchedulingMode, Service};
use shoal_proto::object::stack::Stack;

use super::history;
use super::planner::{StackCaller, StackPlan, StackPlanner};
use super::rollback::select_services;
use crate::ops::service::stop::{self, RunState};
use crate::ops::{ChangeKind, ErrorKind, PlanContext, PlanError};

/// Stops or starts the named services, or all services if `services` is empty. A job without a schedule runs to
/// its end.
///
/// Fails if a name matches no service of the stack, or if the cluster's level cannot stop a global service.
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
        if let Some(job) = service.job.as_ref().filter(|_| service.runs.is_none()) {
            if run_state == RunState::Stopped && job.state == JobState::Running {
                planner.warnings.push(format!(
                    "job {0} is not stopped, and runs to its end: to cancel it, use `shoal service rm {0}`",
                    service.name
                ));
            }
            continue;
        }
        // An older manager would run the service again once it leads.
        if service.settings.mode == SchedulingMode::Global
            && run_state == RunState::Stopped
            && plan.state.level() < level::FIFTH
        {
            return Err(ErrorKind::FailedPrecondition.error(format!(
                "the global service {} cannot be stopped during an upgrade: run `shoal cluster upgrade --finish` \
                 first, or name the other services",
                service.name
            )));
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
