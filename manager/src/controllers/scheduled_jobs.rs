//! The controller that starts the runs of scheduled jobs. It supplies the wall clock and the time zones to
//! `shoal_core::controllers::scheduled_job`, which decides.

use std::time::Duration;

use futures::future::join_all;
use shoal_core::controllers::scheduled_job::Timetable;
use shoal_core::state::{Proposal, Transaction};
use shoal_proto::calendar::SystemCalendar;
use shoal_proto::object::Actor;
use shoal_proto::object::service::Service;
use tokio::time::sleep;

use super::ControllerContext;
use crate::clock::system_now;
use crate::commit::Store;
use crate::state_machine::new_cause;

const SLEEP_MIN_MS: u64 = 200;
/// The longest time for which a step of the wall clock or a changed job goes unnoticed.
const SLEEP_MAX_MS: u64 = 1_000;
/// The time that a new leader gives the agents to report the runs that ended while there was no leader.
const REPORTS_GRACE_MS: u64 = 4_000;
const PROPOSALS_MAX: usize = 64;

pub(super) async fn run(ControllerContext { store, .. }: ControllerContext) {
    let (mut applied, mut timetable) = (store.machine.applied(), Timetable::default());
    let informed_at = store.leader.now() + REPORTS_GRACE_MS;
    loop {
        applied.mark_unchanged();
        let (state, now) = (store.state(), store.leader.now());
        let mut due = timetable.step(&state, &SystemCalendar, system_now(), now);
        if now < informed_at {
            due.retain(|job| {
                state
                    .service(job.id)
                    .is_some_and(|stored| stored.active_run().is_none())
            });
        }
        for jobs in due.chunks(PROPOSALS_MAX) {
            join_all(jobs.iter().map(|job| propose(&store, job))).await;
        }
        let wait_ms = timetable.wake_at().map(|at| at.ms_since(system_now()));
        sleep(Duration::from_millis(
            wait_ms.unwrap_or(0).clamp(SLEEP_MIN_MS, SLEEP_MAX_MS),
        ))
        .await;
        if wait_ms.is_none() {
            applied.changed().await.ok();
        }
    }
}

/// After a conflict or an error, the timetable returns the job again.
async fn propose(store: &Store, job: &Service) {
    let mut transaction = Transaction::new();
    transaction.put(job.clone());
    let cause = new_cause(Actor::Leader, format!("schedule of job {}", job.name));
    let proposal = Proposal::new(store.leader.now(), cause, vec![transaction]);
    if let Err(status) = store.queue.propose(None, proposal).await {
        tracing::warn!(
            job = job.name,
            error = status.message(),
            "cannot start a scheduled run; retrying"
        );
    }
}
