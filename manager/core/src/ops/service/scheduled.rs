//! Starts the runs of scheduled jobs, at the instants of their schedules and at an operator's request.
//!
//! The handled instants and the runs are fields of the service. One write, guarded by the service's version,
//! therefore starts a run and uses up its instant. The orchestrator creates the tasks.
//!
//! `wall` is wall-clock time, which schedules follow. `now` is cluster time, which measures durations.

use std::collections::BTreeSet;

use shoal_proto::id::ServiceId;
use shoal_proto::object::job::{JobAction, JobRun, JobRunState, JobRuns, JobStatus};
use shoal_proto::object::service::Service;
use shoal_proto::spec::schedule::{Calendar, JobSchedule, Overlap};
use shoal_proto::time::Timestamp;

use super::ServicePlan;
use super::revise::{ReviseError, ReviseRequest, finish_plan, live_service};
use crate::orchestrator::job_run::{self, HISTORY_MAX};
use crate::schedule;
use crate::state::{State, Transaction};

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

/// The time at which each scheduled job is next examined. It is a cache: a new leader starts with an empty one.
#[derive(Debug, Default)]
pub struct Timetable {
    last_state: State,
    last_wall: Timestamp,
    queue: BTreeSet<(Timestamp, ServiceId)>,
}

impl Timetable {
    /// Returns the new versions of the jobs that are due. A job stays due until its version is committed.
    pub fn step(
        &mut self,
        state: &State,
        calendar: &dyn Calendar,
        wall: Timestamp,
        now: Timestamp,
    ) -> Vec<Service> {
        if wall < self.last_wall {
            *self = Self::default();
        }
        if state.is_paused() {
            return Vec::new();
        }
        self.last_wall = wall;
        let older = std::mem::replace(&mut self.last_state, state.clone());
        let changed = state.services_since(&older).filter_map(|(_, new)| Some(new?.id));
        let mut examined: BTreeSet<ServiceId> = changed.collect();
        while self.wake_at().is_some_and(|at| at <= wall) {
            examined.extend(self.queue.pop_first().map(|(_, id)| id));
        }
        let mut due = Vec::new();
        for service in examined.into_iter().filter_map(|id| live_service(state, id).ok()) {
            let is_enabled = service.runs.as_ref().is_some_and(|runs| runs.is_enabled());
            let Some(policy) = service.settings.schedule.as_ref().filter(|_| is_enabled) else {
                continue;
            };
            let mut updated = Service::clone(service);
            follow_schedule(&mut updated, policy, calendar, wall, now);
            if updated == **service {
                self.queue.extend(
                    calendar
                        .next_after(&policy.schedule, wall)
                        .map(|at| (at, service.id)),
                );
            } else {
                self.queue.insert((wall, service.id));
                due.push(updated);
            }
        }
        due
    }

    /// Returns the wall-clock time of the next step, unless the state changes or the clock steps back before.
    pub fn wake_at(&self) -> Option<Timestamp> {
        self.queue.first().map(|(at, _)| *at)
    }
}

/// Runs, skips or misses the instant that is due, if there is one.
fn follow_schedule(
    service: &mut Service,
    policy: &JobSchedule,
    calendar: &dyn Calendar,
    wall: Timestamp,
    now: Timestamp,
) {
    let must_skip = service.active_run().is_some() && policy.overlap == Overlap::Skip;
    let (cron, runs) = (&policy.schedule, service.runs.get_or_insert_default());
    if let Some(enabled_at) = runs.enabled_at.take() {
        let enabled_at = Timestamp::from_ms(wall.as_ms().saturating_sub(now.ms_since(enabled_at)));
        schedule::skip_past(calendar, cron, &mut runs.handled, enabled_at);
    }
    let Some(instant) = schedule::due(calendar, cron, &runs.handled, wall) else {
        return;
    };
    if wall.ms_since(instant) > policy.deadline_ms {
        if runs.last_missed.replace(instant) != Some(instant) {
            record(runs, None, JobRunState::Missed, instant, 1);
        }
        return;
    }
    schedule::mark_handled(calendar, cron, &mut runs.handled, instant);
    if must_skip {
        record(runs, None, JobRunState::Skipped, instant, 1);
    } else {
        start(service, instant, 1, now);
    }
}

/// Plans an operator's request. A suspended job can still be run by hand.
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
fn start(service: &mut Service, at: Timestamp, instants: u64, now: Timestamp) {
    job_run::end(service, JobRunState::Replaced, None, now);
    service.live_set += 1;
    service.job = Some(JobStatus::started(service.revision, now));
    let runs = service.runs.get_or_insert_default();
    record(runs, Some(service.live_set), JobRunState::Starting, at, instants);
}

/// Appends to the history. Consecutive skips or misses share a record, so that they do not push out the runs.
fn record(runs: &mut JobRuns, number: Option<u64>, state: JobRunState, at: Timestamp, instants: u64) {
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
