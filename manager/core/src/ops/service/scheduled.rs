//! Plans an operator's requests on scheduled jobs: run, suspend and resume. [`crate::controllers::scheduled_job`] follows
//! their schedules.

use shoal_proto::id::ServiceId;
use shoal_proto::object::job::{JobAction, JobRun, JobRunState, JobRuns, JobStatus};
use shoal_proto::object::service::Service;
use shoal_proto::spec::schedule::Overlap;
use shoal_proto::time::Timestamp;

use super::ServicePlan;
use super::revise::{ReviseError, ReviseRequest, finish_plan, live_service};
use crate::orchestrator::job_run::{self, HISTORY_MAX};
use crate::state::Transaction;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JobActionError {
    #[error("service {0} has no schedule: to run it again, use `shoal service update --force {0}`")]
    NoSchedule(String),
    #[error("job {0} is still running: wait for it, or use `shoal job run --replace {0}`")]
    Active(String),
    #[error("job {0} was stopped with its stack: use `shoal stack start` first")]
    Stopped(String),
    #[error("job {0} cannot run while the restored cluster is paused: use `shoal cluster resume` first")]
    Paused(String),
}

/// Plans an operator's request. A suspended job can still be run by hand. `wall` is wall-clock time.
pub fn steer(
    request: &ReviseRequest<'_>,
    id: ServiceId,
    action: JobAction,
    wall: Timestamp,
) -> Result<ServicePlan, ReviseError> {
    let before = live_service(request.state, id)?;
    let (mut service, name) = (Service::clone(before), before.name.clone());
    let (Some(policy), Some(runs)) = (&before.settings.schedule, &mut service.runs) else {
        return Err(JobActionError::NoSchedule(name).into());
    };
    match action {
        JobAction::Suspend => runs.is_suspended = true,
        JobAction::Resume if runs.is_suspended => {
            (runs.is_suspended, runs.enabled_at) = (false, Some(request.now))
        }
        JobAction::Resume => {}
        _ if request.state.is_paused() => return Err(JobActionError::Paused(name).into()),
        _ if runs.is_stopped => return Err(JobActionError::Stopped(name).into()),
        JobAction::Run if before.active_run().is_some() && policy.overlap == Overlap::Skip => {
            return Err(JobActionError::Active(name).into());
        }
        JobAction::Run | JobAction::Replace => start(&mut service, wall, 0, request.now),
    }
    Ok(finish_plan(before, service, Transaction::new()))
}

/// Returns the job after a stop or a start of its stack. A stop ends the active run.
pub(super) fn with_stopped(service: &Service, is_stopped: bool, now: Timestamp) -> Service {
    let mut service = service.clone();
    if let Some(runs) = service.runs.as_mut().filter(|runs| runs.is_stopped != is_stopped) {
        (runs.is_stopped, runs.enabled_at) = (is_stopped, Some(now));
        job_run::end(&mut service, JobRunState::Stopped, None, now);
    }
    service
}

/// Starts a run in a new replica set, in place of any active run.
pub(crate) fn start(service: &mut Service, at: Timestamp, instants: u64, now: Timestamp) {
    job_run::end(service, JobRunState::Replaced, None, now);
    service.live_set += 1;
    service.job = Some(JobStatus::started(service.revision, now));
    let runs = service.runs.get_or_insert_default();
    record(runs, Some(service.live_set), JobRunState::Starting, at, instants);
}

/// Appends to the history. Consecutive skips or misses share a record, so that they do not push out the runs.
pub(crate) fn record(
    runs: &mut JobRuns,
    number: Option<u64>,
    state: JobRunState,
    at: Timestamp,
    instants: u64,
) {
    let history = &mut runs.history;
    let merged = history.pop_if(|last| last.number.is_none() && last.state == state);
    let instants = instants + merged.map_or(0, |merged| merged.instants);
    history.push(JobRun {
        number,
        at,
        instants,
        state,
        duration_ms: None,
        reason: None,
    });
    if history.len() > HISTORY_MAX {
        let is_first_the_latest_run = history.iter().rposition(|run| run.number.is_some()) == Some(0);
        history.remove(usize::from(is_first_the_latest_run));
    }
}
