//! The controller that orders and renews certificates with ACME.
//!
//! `shoal_core::controllers::certificate` decides which hosts are due. Each of them gets a job, which ends by storing a
//! certificate, a failure or the time of the next check. A job that the state no longer calls for is cancelled.

mod account;
mod diagnosis;
mod job;
mod transport;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::controllers::certificate::{AcmeError, AcmeErrorKind, AcmeJob, agenda, is_acme_unused};
use shoal_core::ops::ingress::active_ca;
use shoal_core::state::State;
use shoal_proto::object::certificate::AcmeFailureCause;
use shoal_proto::object::ingress::AcmeSettings;
use shoal_proto::time::Timestamp;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use self::account::CaSession;
use self::job::HostJob;
use self::transport::{AcmeTransport, PollTimes};
use super::{ControllerContext, MIN_INTERVAL, commit, wait_for_change};
use crate::clock::system_now;
use crate::commit::Store;

/// Maximum number of hosts whose jobs run at once.
const JOBS_MAX: usize = 8;
/// Longest sleep before a due time, because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(60);

/// Checks that the leader can fetch the CA's directory. It registers no account.
pub(crate) async fn check_directory(settings: &AcmeSettings) -> Result<(), AcmeError> {
    let url = &settings.directory;
    if !url.starts_with("https://") {
        let detail = format!("invalid ACME directory {url:?}: expected a URL that starts with https://");
        return Err(AcmeErrorKind::Refused.error(AcmeFailureCause::Other, detail));
    }
    AcmeTransport::open(settings, PollTimes::default())
        .await
        .map(drop)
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
            () = wait_for_change(store, state, State::ingress_changed_since) => {}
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
            self.tasks.spawn(async move {
                if let Err(error) = session.account().await {
                    tracing::warn!(%error, "cannot update the ACME account; the next order tries again");
                }
            });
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
                let job = HostJob::new(context, session, record).run(*kind);
                let job = context
                    .store
                    .leader
                    .supervisor()
                    .run_once("a certificate order", job);
                self.by_host.insert(host.clone(), self.tasks.spawn(job));
            }
        }
    }
}

async fn sleep_until(wall_time: Option<Timestamp>) {
    match wall_time {
        Some(at) => sleep(Duration::from_millis(at.ms_since(system_now())).min(SLEEP_MAX)).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
