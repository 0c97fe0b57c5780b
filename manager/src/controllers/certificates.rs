//! The controller that orders and renews certificates with ACME.
//!
//! `shoal_core::ops::certificate` decides which hosts are due. Each of them gets a job, which ends by storing a
//! certificate, a failure or the time of the next check. A job that the state no longer calls for is cancelled.

mod account;
mod diagnosis;
mod job;
mod transport;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::ops::certificate::{AcmeJob, active_ca, agenda, is_acme_unused};
use shoal_core::state::{State, Transaction};
use shoal_proto::object::ingress::AcmeSettings;
use shoal_proto::time::Timestamp;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use self::account::CaSession;
use self::job::HostJob;
use self::transport::AcmeTransport;
use super::ControllerContext;
use crate::clock::system_now;
use crate::commit::{Store, WriteContext};

/// Maximum number of hosts whose jobs run at once.
const JOBS_MAX: usize = 8;
/// Minimum interval between two looks at the state, so that a burst of writes is handled in one.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// Longest sleep before a due time, because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(60);
const COMMIT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Checks that the leader can fetch the CA's directory. It registers no account.
pub(crate) async fn check_directory(settings: &AcmeSettings) -> Result<(), String> {
    let url = &settings.directory;
    if !url.starts_with("https://") {
        return Err(format!(
            "invalid ACME directory {url:?}: expected a URL that starts with https://"
        ));
    }
    AcmeTransport::open(settings)
        .await
        .map(drop)
        .map_err(|error| error.detail)
}

pub(super) async fn run(context: ControllerContext) {
    let (store, mut jobs) = (&context.store, RunningJobs::default());
    loop {
        // Reap before reading the state, which then holds the results of the finished jobs.
        while jobs.tasks.try_join_next().is_some() {}
        jobs.by_host.retain(|_, task| !task.is_finished());
        let state = store.state();
        let due = agenda(&state, system_now());
        jobs.follow_settings(store, &state);
        jobs.follow_agenda(&context, &state, &due.jobs);
        if is_acme_unused(&state) {
            drop(state);
            store.wait_for(|state| active_ca(state).map(drop)).await;
            continue;
        }
        if !due.records.is_empty() {
            commit(store, "cert update", |state| agenda(state, system_now()).records).await;
            continue;
        }
        sleep(MIN_INTERVAL).await;
        tokio::select! {
            Some(_) = jobs.tasks.join_next() => {}
            () = wait_for_change(store, state) => {}
            () = sleep_until(due.wake_at) => {}
        }
    }
}

/// The jobs for one version of the ACME settings. Dropping it cancels them.
#[derive(Default)]
struct RunningJobs {
    session: Option<Arc<CaSession>>,
    tasks: JoinSet<()>,
    by_host: BTreeMap<String, AbortHandle>,
}

impl RunningJobs {
    fn follow_settings(&mut self, store: &Store, state: &State) {
        let settings = active_ca(state);
        if settings == self.session.as_ref().map(|session| &session.settings) {
            return;
        }
        *self = Self::default();
        self.session = settings.map(|settings| Arc::new(CaSession::new(store.clone(), settings.clone())));
        let has_account = state.ingress().is_some_and(|ingress| ingress.account.is_some());
        if let Some(session) = self.session.clone().filter(|_| has_account) {
            // Sends a changed email at once. After a failure, the next job sends it.
            self.tasks.spawn(async move { drop(session.account().await) });
        }
    }

    fn follow_agenda(&mut self, context: &ControllerContext, state: &State, due: &[(AcmeJob, String)]) {
        let Some(session) = &self.session else { return };
        for (host, task) in &self.by_host {
            if !due.iter().any(|(_, due)| due == host) {
                task.abort();
            }
        }
        for (kind, host) in due {
            if self.by_host.len() < JOBS_MAX
                && !self.by_host.contains_key(host)
                && let Some(record) = state.certificate(host)
            {
                let job = HostJob::new(context, session, record);
                self.by_host
                    .insert(host.clone(), self.tasks.spawn(job.run(*kind)));
            }
        }
    }
}

/// Waits until the state may have another agenda than `seen`.
async fn wait_for_change(store: &Store, mut seen: Arc<State>) {
    let mut applied = store.machine.applied();
    loop {
        let state = store.state();
        if state.is_paused() != seen.is_paused() || state.ingress_changed_since(&seen) {
            return;
        }
        seen = state;
        sleep(MIN_INTERVAL).await;
        applied.changed().await.ok();
    }
}

async fn sleep_until(wall_time: Option<Timestamp>) {
    match wall_time {
        Some(at) => sleep(Duration::from_millis(at.ms_since(system_now())).min(SLEEP_MAX)).await,
        None => std::future::pending().await,
    }
}

/// Retries a write until it succeeds, because a lost result would repeat a request to the CA.
async fn commit(store: &Store, action: &str, plan: impl Fn(&State) -> Transaction + Sync) {
    let context = WriteContext::for_leader(store, action.to_owned());
    while let Err(status) = store
        .write(&context, None, &mut |planning| Ok(plan(planning.state)))
        .await
    {
        tracing::warn!(
            action,
            error = status.message(),
            "cannot store ACME progress; retrying"
        );
        sleep(COMMIT_RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests;
