//! Decides which runs are queued, and which of them begin.

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::backup::BackupSeries;
use shoal_proto::spec::backup::BackupMethod;
use shoal_proto::spec::schedule::Calendar;
use shoal_proto::time::Timestamp;

use super::source::data_nodes;
use crate::ops::backup::request::enqueue;
use crate::schedule;
use crate::state::{BackupPolicy, State, Transaction};

/// Maximum number of batches that run at once. A batch copies one volume at a time.
const BATCHES_MAX: usize = 4;
/// The same limit for one node, whose agent buffers each upload's parts.
const NODE_BATCHES_MAX: usize = 2;
/// Maximum number of series in one transaction.
const RECORDS_MAX: usize = 100;
/// Maximum number of series that outlive their setting.
const RETIRED_MAX: usize = 1_000;

/// The clocks of one decision.
#[derive(Clone, Copy)]
pub struct AgendaClock<'a> {
    pub calendar: &'a dyn Calendar,
    /// Cluster time, for deadlines.
    pub now: Timestamp,
    /// Wall-clock time, for schedules.
    pub wall_now: Timestamp,
}

/// One run, or the runs of one service that share a stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupBatch {
    service: Option<ServiceId>,
    node: Option<NodeId>,
    /// The names of the series.
    pub series: Vec<String>,
}

/// Creates and deletes series, queues the runs that are due, and releases the runs that no batch executes.
/// The caller repeats this until the transaction is empty.
pub fn records(state: &State, clock: AgendaClock<'_>, running: &[BackupBatch]) -> Transaction {
    let mut transaction = Transaction::new();
    if state.is_paused() {
        return transaction;
    }
    let mut subjects = state.backup_subjects();
    subjects.extend(state.all_backup_series().map(|series| series.subject.clone()));
    let retired = retired_series(state);
    for subject in subjects {
        let mut series = state.backup_series_or_new(&subject);
        if let Some(run) = series.run.as_mut().filter(|_| !is_running(running, &series.name)) {
            run.deadline = None;
            series.release(clock.now);
        }
        let policy = state.backup_policy(&subject);
        if let Some(policy) = policy {
            follow_schedule(&mut series, policy, clock);
        } else {
            (series.schedule, series.due_at, series.last_failure) = (None, None, None);
        }
        series
            .protected
            .take_if(|protected| state.backup_target(&protected.target).is_none());
        if policy.is_none() && series.run.is_none() && !retired.contains(series.name.as_str()) {
            transaction.delete(series);
        } else if state
            .backup_series(&series.name)
            .is_none_or(|stored| **stored != series)
        {
            transaction.put(series);
        }
        if transaction.changes.len() >= RECORDS_MAX {
            break;
        }
    }
    transaction
}

/// Returns the series that stay without a setting, because a target has their backups. `shoal why` needs them once the
/// volume is deployed again.
fn retired_series(state: &State) -> BTreeSet<&str> {
    let by_age: BTreeSet<_> = state
        .all_backup_series()
        .filter(|series| state.backup_policy(&series.subject).is_none())
        .filter_map(|series| {
            let last = series.last_success.as_ref()?;
            state
                .backup_target(&last.target)
                .map(|_| (last.ended_at, series.name.as_str()))
        })
        .collect();
    by_age
        .into_iter()
        .rev()
        .take(RETIRED_MAX)
        .map(|(_, name)| name)
        .collect()
}

fn is_running(running: &[BackupBatch], name: &str) -> bool {
    running
        .iter()
        .flat_map(|batch| &batch.series)
        .any(|series| series == name)
}

/// Handles the instant that is due. A missed instant runs however late, and one during another run is skipped.
fn follow_schedule(series: &mut BackupSeries, policy: BackupPolicy<'_>, clock: AgendaClock<'_>) {
    let AgendaClock {
        calendar,
        now,
        wall_now,
    } = clock;
    let Some(schedule) = policy.schedule else {
        (series.schedule, series.due_at) = (None, None);
        return;
    };
    if series.schedule.as_ref() != Some(schedule) {
        series.schedule = Some(schedule.clone());
        schedule::skip_past(calendar, schedule, &mut series.handled, wall_now);
    } else if let Some(instant) = schedule::due(calendar, schedule, &series.handled, wall_now) {
        schedule::mark_handled(calendar, schedule, &mut series.handled, instant);
        if series.run.is_none() {
            enqueue(series, policy.target, now);
        }
    } else {
        return;
    }
    series.due_at = calendar
        .next_after(schedule, wall_now)
        .map(|next| now + next.ms_since(wall_now));
}

/// Returns the next instant of any schedule.
pub fn next_instant(state: &State, clock: AgendaClock<'_>) -> Option<Timestamp> {
    let schedules: BTreeSet<_> = state
        .all_backup_series()
        .filter_map(|series| series.schedule.as_ref())
        .collect();
    schedules
        .into_iter()
        .filter_map(|schedule| clock.calendar.next_after(schedule, clock.wall_now))
        .min()
}

/// Returns the batch with the oldest queued run that may begin.
///
/// A service has one batch at a time, so that a stop does not end the command of another backup. So has the
/// cluster's state, because its backup is built in memory.
pub fn next_batch(state: &State, running: &[BackupBatch]) -> Option<BackupBatch> {
    if state.is_paused() || running.len() >= BATCHES_MAX {
        return None;
    }
    let service_of = |series: &BackupSeries| state.service_backing_up(&series.name).map(|service| service.id);
    let node_of =
        |series: &BackupSeries| data_nodes(state, state.service_backing_up(&series.name)?).pop_first();
    let has_room = |node| running.iter().filter(|batch| batch.node == node).count() < NODE_BATCHES_MAX;
    let stops = |series: &BackupSeries| {
        state
            .backup_policy(&series.subject)
            .is_some_and(|policy| policy.method == Some(&BackupMethod::Stop))
    };
    let ready: Vec<_> = state
        .all_backup_series()
        .filter(|series| series.run.is_some() && !is_running(running, &series.name))
        .filter(|series| running.iter().all(|batch| batch.service != service_of(series)))
        .filter(|series| has_room(node_of(series)))
        .collect();
    let first = ready
        .iter()
        .min_by_key(|series| series.run.as_ref().map(|run| run.queued_at))?;
    let service = service_of(first);
    let members = ready.iter().filter(|series| {
        series.name == first.name || (service_of(series) == service && stops(first) && stops(series))
    });
    Some(BackupBatch {
        service,
        node: node_of(first),
        series: members.map(|series| series.name.clone()).collect(),
    })
}
