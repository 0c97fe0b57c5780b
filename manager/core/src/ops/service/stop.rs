//! Stops and starts a service. A replicated service is scaled to zero and keeps its count for the start. A global
//! service gets no slots while it is stopped, and a scheduled job starts no runs.

use shoal_proto::id::ServiceId;
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSpec};
use shoal_proto::time::Timestamp;

use super::revise::{ReviseError, ReviseRequest, finish_plan, live_service, scale, update};
use super::{ServicePlan, scheduled};
use crate::orchestrator::depends::{is_decided_by_rollout, transitive};
use crate::state::{State, Transaction};

/// Whether to stop or start a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunState {
    /// Stop all tasks.
    Stopped,
    /// Restore the replica count from before the stop.
    Started,
}

/// Plans to stop a service and save its replica count, or to restore that count. A count that was set while
/// the service was stopped is kept. The new tasks wait for their dependencies among the `starting` services.
///
/// Fails if the service is a job without a schedule.
pub fn set_run_state(
    request: &mut ReviseRequest<'_>,
    id: ServiceId,
    run_state: RunState,
    starting: &[&Service],
) -> Result<ServicePlan, ReviseError> {
    let before = live_service(request.state, id)?;
    let (mut service, is_stop) = (Service::clone(before), run_state == RunState::Stopped);
    let is_due = match run_state {
        RunState::Stopped => !before.wants_no_replicas(),
        RunState::Started => before.is_stopped(),
    };
    match before.settings.mode {
        _ if before.runs.is_some() => service = scheduled::with_stopped(before, is_stop, request.now),
        SchedulingMode::ReplicatedJob { .. } | SchedulingMode::GlobalJob => {
            return Err(ReviseError::NotReplicated(before.name.clone()));
        }
        _ if !is_due => {}
        _ if !is_stop => {
            if let Some(count) = before.settings.mode.scale().and(before.stopped_replicas) {
                service = scale(request, id, count)?.service;
            }
            start(request.state, &mut service, starting, request.now);
        }
        SchedulingMode::Replicated { replicas } => {
            service = scale(request, id, 0)?.service;
            service.stopped_replicas = Some(replicas);
        }
        SchedulingMode::Global => {
            service.stopped_replicas = Some(0);
            record_scaling(&mut service, request.now);
        }
    }
    Ok(finish_plan(before, service, Transaction::new()))
}

/// Returns the service with the replica count that a start would restore.
pub fn with_saved_count(service: &Service) -> Service {
    let mut service = service.clone();
    let saved = service.stopped_replicas.filter(|_| service.is_stopped());
    if let Some(mode) = saved.and_then(|count| service.settings.mode.scaled(count)) {
        service.settings.mode = mode;
    }
    service
}

/// Plans an update that also starts the service if it is stopped. A rollback of that update does not stop it again.
///
/// Fails like [`update`].
pub fn update_and_start(
    request: &mut ReviseRequest<'_>,
    id: ServiceId,
    spec: ServiceSpec,
    starting: &[&Service],
) -> Result<ServicePlan, ReviseError> {
    let before = live_service(request.state, id)?;
    let mut planned = update(request, id, spec)?;
    if !before.is_stopped() {
        return Ok(planned);
    }
    let mut service = scheduled::with_stopped(&planned.service, false, request.now);
    if before.stopped_replicas.is_some() {
        start(request.state, &mut service, starting, request.now);
        let earlier = [&mut service.rollback_settings, &mut service.previous_settings];
        for settings in earlier.into_iter().flatten() {
            if settings.mode == before.settings.mode {
                settings.mode = with_saved_count(before).settings.mode;
            }
        }
    }
    let effect = finish_plan(before, service.clone(), Transaction::new()).effect;
    planned
        .transaction
        .amend_service(before, |stored| stored.clone_from(&service));
    Ok(ServicePlan {
        service,
        effect,
        ..planned
    })
}

/// Ends the stop of a service that has its replica count again.
fn start(state: &State, service: &mut Service, starting: &[&Service], now: Timestamp) {
    service.stopped_replicas = None;
    record_scaling(service, now);
    // An optional dependency, or one whose update has failed, must not keep the service down.
    let mut waits_for = service.waits_for.clone();
    for dependency in transitive(state, service, |dependency| dependency.required) {
        let mut targets = starting
            .iter()
            .filter(|target| target.name.eq_ignore_ascii_case(&dependency.service));
        if targets.any(|target| !is_decided_by_rollout(service, target)) && !waits_for.contains(dependency) {
            waits_for.push(dependency.clone());
        }
    }
    service.waits_for = waits_for;
}

/// Records a stop or a start as a change of the replicas, which a global service has no count to show.
fn record_scaling(service: &mut Service, now: Timestamp) {
    service.settings_changed_at.insert("replicas".to_owned(), now);
}
