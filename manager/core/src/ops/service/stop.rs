//! Stops a service by scaling it to zero, and starts it again by restoring its replica count.

use shoal_proto::id::ServiceId;
use shoal_proto::object::service::{SchedulingMode, Service};

use super::revise::{ReviseError, ReviseRequest, finish_plan, live_service, scale};
use super::{ServiceEffect, ServicePlan, scheduled};
use crate::orchestrator::depends::{is_decided_by_rollout, transitive};
use crate::state::Transaction;

/// Whether to stop or start a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunState {
    /// Scale to zero replicas.
    Stopped,
    /// Restore the replica count from before the stop.
    Started,
}

/// Plans to stop a service and save its replica count, or to restore that count. A count that was set while
/// the service was stopped is kept. The new tasks wait for their dependencies among the `starting` services.
///
/// Fails if the service is neither replicated nor a scheduled job.
pub fn set_run_state(
    request: &mut ReviseRequest<'_>,
    id: ServiceId,
    run_state: RunState,
    starting: &[&Service],
) -> Result<ServicePlan, ReviseError> {
    let before = live_service(request.state, id)?;
    if before.runs.is_some() {
        let service = scheduled::with_stopped(before, run_state == RunState::Stopped, request.now);
        return Ok(finish_plan(before, service, Transaction::new()));
    }
    let SchedulingMode::Replicated { replicas } = before.settings.mode else {
        return Err(ReviseError::NotReplicated(before.name.clone()));
    };
    let target = match run_state {
        RunState::Stopped => 0,
        RunState::Started => before.stopped_replicas.unwrap_or(replicas),
    };
    let mut planned = scale(request, id, target)?;
    if planned.effect == ServiceEffect::Unchanged {
        return Ok(planned);
    }
    // `scale` has cleared the saved count. Set it, and build a new transaction with that service.
    planned.service.stopped_replicas = (run_state == RunState::Stopped).then_some(replicas);
    // An optional dependency, or one whose update has failed, must not keep the service down.
    for dependency in transitive(request.state, before, |dependency| dependency.required) {
        let mut targets = starting
            .iter()
            .filter(|target| target.name.eq_ignore_ascii_case(&dependency.service));
        let is_awaited = targets.any(|target| !is_decided_by_rollout(before, target));
        if is_awaited && !planned.service.waits_for.contains(dependency) {
            planned.service.waits_for.push(dependency.clone());
        }
    }
    Ok(finish_plan(before, planned.service, Transaction::new()))
}
