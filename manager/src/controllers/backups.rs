//! The controller that backs up volumes and the cluster's state to buckets.
//!
//! [`shoal_core::controllers::backup`] decides which runs are due and which begin. This loop commits those decisions and
//! spawns a task for each batch. It never waits for a bucket or an agent, so a new leader releases holds at once.

mod batch;
mod prune;
pub(crate) mod snapshot;
pub(crate) mod target;
mod transfer;
mod upload;

use std::time::Duration;

use shoal_core::controllers::backup::agenda::{self, AgendaClock, BackupBatch};
use shoal_core::state::{State, Transaction};
use shoal_proto::calendar::SystemCalendar;
use shoal_proto::time::Timestamp;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::{ControllerContext, wait_for_change};
use crate::clock::system_now;
use crate::commit::Store;

/// Longest sleep before an instant, because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(10);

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
            let work = batch::execute(context.clone(), batch.series.clone());
            let task = tasks.spawn(store.leader.supervisor().run_once("a backup", work));
            running.push(batch.clone());
            batches.push((batch, task));
        }
        let next_instant = agenda::next_instant(&state, clock);
        tokio::select! {
            Some(_) = tasks.join_next() => {}
            () = wait_for_change(store, state, State::backups_changed_since) => {}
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

/// Sleeps until the wall clock reaches `end`, or is set back before `start`.
async fn sleep_between(start: Timestamp, end: Option<Timestamp>) {
    let Some(end) = end else {
        return std::future::pending().await;
    };
    while (start..end).contains(&system_now()) {
        sleep(Duration::from_millis(end.ms_since(system_now())).min(SLEEP_MAX)).await;
    }
}

async fn commit(store: &Store, plan: impl Fn(&State) -> Transaction + Sync) {
    super::commit(store, "backup", plan).await;
}
