//! The controller that backs up volumes and the cluster's state to buckets.
//!
//! [`shoal_core::ops::backup`] decides which runs are due and which begin. This loop commits those decisions and
//! spawns a task for each batch. It never waits for a bucket or an agent, so a new leader releases holds at once.

mod batch;
pub(crate) mod snapshot;
pub(crate) mod target;
mod transfer;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use shoal_core::ops::backup::agenda::{self, AgendaClock, BackupBatch};
use shoal_core::state::{State, Transaction};
use shoal_proto::calendar::SystemCalendar;
use shoal_proto::time::Timestamp;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::ControllerContext;
use crate::clock::system_now;
use crate::commit::{Store, WriteContext};

/// Minimum interval between two looks at the state, so that a burst of writes is handled in one.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// Longest sleep before an instant, because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(10);
const COMMIT_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) async fn run(context: ControllerContext) {
    let store = &context.store;
    let mut tasks = JoinSet::new();
    let mut batches: Vec<(BackupBatch, AbortHandle)> = Vec::new();
    loop {
        let is_used = |state: &State| {
            state.backup_targets().next().is_some() || state.all_backup_series().next().is_some()
        };
        store.wait_for(|state| is_used(state).then_some(())).await;
        // Reap before reading the state, which then holds the results of the finished batches.
        batches.retain(|(_, task)| !task.is_finished());
        let mut running: Vec<_> = batches.iter().map(|(batch, _)| batch.clone()).collect();
        let (state, clock) = (store.state(), read_clock(store));
        if !agenda::records(&state, clock, &running).is_empty() {
            commit(store, |state| agenda::records(state, read_clock(store), &running)).await;
            continue;
        }
        while let Some(batch) = agenda::next_batch(&state, &running) {
            let task = tasks.spawn(batch::execute(context.clone(), batch.series.clone()));
            running.push(batch.clone());
            batches.push((batch, task));
        }
        let next_instant = agenda::next_instant(&state, clock);
        tokio::select! {
            Some(_) = tasks.join_next() => {}
            () = wait_for_change(store, state) => {}
            () = sleep_between(clock.wall_now, next_instant) => {}
        }
    }
}

fn read_clock(store: &Store) -> AgendaClock<'static> {
    AgendaClock {
        calendar: &SystemCalendar,
        now: store.leader.now(),
        wall_now: system_now(),
    }
}

/// Waits until the state may have another agenda than `seen`.
async fn wait_for_change(store: &Store, mut seen: Arc<State>) {
    let mut applied = store.machine.applied();
    loop {
        sleep(MIN_INTERVAL).await;
        let state = store.state();
        if state.is_paused() != seen.is_paused() || state.backups_changed_since(&seen) {
            return;
        }
        seen = state;
        applied.changed().await.ok();
    }
}

/// Sleeps until the wall clock reaches `end`, or is set back before `start`.
async fn sleep_between(start: Timestamp, end: Option<Timestamp>) {
    let Some(end) = end else {
        return std::future::pending().await;
    };
    while (start..end).contains(&system_now()) {
        sleep(Duration::from_millis(end.ms_since(system_now())).min(SLEEP_MAX)).await;
    }
}

/// Retries a write until it succeeds, because a lost write could leave a service stopped.
async fn commit(store: &Store, plan: impl Fn(&State) -> Transaction + Sync) {
    let context = WriteContext::for_leader(store, "backup".to_owned());
    while let Err(status) = store
        .write(&context, None, &mut |planning| Ok(plan(planning.state)))
        .await
    {
        tracing::warn!(
            error = status.message(),
            "cannot store the progress of a backup; retrying"
        );
        sleep(COMMIT_RETRY_DELAY).await;
    }
}
