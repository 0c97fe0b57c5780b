//! Starts the runs of scheduled jobs at the instants of their schedules.
//!
//! The handled instants and the runs are fields of the service. One write, guarded by the service's version,
//! therefore starts a run and uses up its instant. The orchestrator creates the tasks.
//!
//! `wall` is wall-clock time, which schedules follow. `now` is cluster time, which measures durations.

use std::collections::BTreeSet;

use shoal_proto::id::ServiceId;
use shoal_proto::object::job::JobRunState;
use shoal_proto::object::service::Service;
use shoal_proto::spec::schedule::{Calendar, JobSchedule, Overlap};
use shoal_proto::time::Timestamp;

use crate::ops::service::revise::live_service;
use crate::ops::service::scheduled::{record, start};
use crate::schedule;
use crate::state::State;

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
