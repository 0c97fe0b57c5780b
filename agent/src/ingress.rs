//! Runs and configures this node's ingress proxy, the program `shoal-ingress`.
//!
//! ```text
//! leader's update ----+                   +--> store       the keys, for the next agent process
//!                     +--> IngressState --+--> supervisor  the proxy's process and ports
//! routed services ----+        ^          +--> control     commands to each worker
//! (once in the kernel)         |          +--> the applied index, reports and metrics
//!                       workers' events
//! ```
//!
//! All parts share one watch channel. Until the agent has both an update and routed services, it leaves a running proxy
//! alone. `deploy/guide/internals/ingress.md` has the design.

mod child;
mod control;
mod liveness;
mod metrics;
mod state;
mod store;
mod supervisor;
mod systemd;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_proto::ingress::{ClosedPort, IngressReport, IngressUpdate};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use self::state::{IngressState, SharedIngress, wait_until};
use self::store::UpdateFiles;
use self::supervisor::{Launcher, ProxySupervisor};
use crate::channel::send_if_changed;
use crate::network::model::routed::RoutedServices;

const UPDATE_FILE: &str = "ingress.json";
/// The settings, which hold no secret, and so outlive the boot.
pub(crate) const SETTINGS_FILE: &str = "ingress-settings.json";
/// Maximum delay of an acknowledgement by the proxy. The leader waits 5 seconds by default.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time between two reports, so that a faulty proxy cannot flood the leader.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The event loop's side of the ingress. The proxy keeps running when this is dropped.
pub(crate) struct NodeIngress {
    state: SharedIngress,
    applied_index: watch::Sender<u64>,
    /// The ports that the proxy holds. The host's firewall must not open one that another process has.
    pub(crate) open_ports: watch::Receiver<Option<[u16; 2]>>,
    _task: AbortOnDropHandle<()>,
}

impl NodeIngress {
    /// Resumes from the files in `dir`, which must be on a tmpfs, or else from `settings_file`.
    pub(crate) fn start(dir: &Path, settings_file: PathBuf, applied_index: watch::Sender<u64>) -> Self {
        let launcher: Box<dyn Launcher> = match std::env::var_os("NOTIFY_SOCKET") {
            Some(_) => Box::new(systemd::SystemdLauncher),
            None => Box::new(child::ChildLauncher::new(dir)),
        };
        Self::start_with(launcher, dir, settings_file, applied_index)
    }

    fn start_with(
        launcher: Box<dyn Launcher>,
        dir: &Path,
        settings_file: PathBuf,
        applied_index: watch::Sender<u64>,
    ) -> Self {
        let state = SharedIngress::default();
        let files = UpdateFiles {
            update: dir.join(UPDATE_FILE),
            settings: settings_file,
        };
        if let Some(update) = files.load() {
            state.send_modify(|state| state.set_update(update));
        }
        let supervisor = ProxySupervisor::new(launcher, dir);
        let open_ports = supervisor.open_ports.subscribe();
        let task = tokio::spawn(run(state.clone(), supervisor, files, applied_index.clone()));
        Self {
            state,
            applied_index,
            open_ports,
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub(crate) fn handle(&self) -> IngressHandle {
        IngressHandle(self.state.clone())
    }

    /// Applies an update. One without settings stops the proxy, after a notice to load balancers.
    pub(crate) fn set_update(&self, update: IngressUpdate) {
        self.state.send_modify(|state| {
            if update.settings.is_some() || !state.give_notice() {
                state.set_update(update);
            }
        });
    }

    /// Stops the proxy without a notice, and deletes the keys.
    pub(crate) fn stop(&self) {
        self.state
            .send_modify(|state| state.set_update(IngressUpdate::default()));
    }

    /// Makes the health path fail, so that a load balancer stops sending clients before the host is gone.
    pub(crate) fn announce_shutdown(&self) {
        self.state.send_modify(IngressState::announce_shutdown);
    }

    /// Returns the ports to open in the host's firewall.
    pub(crate) fn firewall_ports(&self) -> Option<[u16; 2]> {
        let is_manual = self
            .state
            .borrow()
            .settings()
            .is_some_and(|settings| settings.manual_firewall);
        self.open_ports.borrow().filter(|_| !is_manual)
    }

    /// Passes the services of the assignment set `index` to the proxy, and then acknowledges that set.
    pub(crate) fn apply(&self, services: Option<RoutedServices>, index: u64) {
        // The leader deselects the node along with the last route, so an empty list is never meant for a proxy.
        let services = services.filter(|services| !services.is_empty());
        // Without a route there is nothing to serve, and a service may be waiting for the ports.
        if services.is_none() && self.state.borrow().notice_ends_at.is_some() {
            self.stop();
        }
        let is_selected = self.state.borrow().ports().is_some();
        match services.filter(|_| is_selected) {
            Some(services) => {
                _ = self
                    .state
                    .send_if_modified(|state| state.set_services(services, index))
            }
            None => _ = send_if_changed(&self.applied_index, index),
        }
    }

    /// Returns whether the proxy is stopped and the keys are deleted.
    pub(crate) fn is_cleared(&self) -> bool {
        self.state.borrow().is_cleared
    }
}

/// The session's side of the ingress.
#[derive(Clone)]
pub(crate) struct IngressHandle(SharedIngress);

impl IngressHandle {
    /// Returns the reason why the proxy cannot run, or else reports a recent hang.
    pub(crate) fn problem(&self) -> Option<String> {
        let state = self.0.borrow();
        let has_hung = state
            .hung_at
            .is_some_and(|at| at.elapsed() < liveness::REPORT_TIME);
        state.problem.clone().or_else(|| has_hung.then(liveness::report))
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.0.borrow().is_serving()
    }

    /// Renders the routes' traffic in Prometheus's text format.
    pub(crate) fn metrics(&self) -> String {
        self.0.borrow().metrics.to_string()
    }

    /// Returns the number of requests to each routed service, by name.
    pub(crate) fn requests(&self) -> BTreeMap<String, u64> {
        self.0.borrow().metrics.requests()
    }

    /// Returns the reports for a new session.
    pub(crate) fn reports(&self) -> IngressReports {
        IngressReports {
            state: self.0.clone(),
            sent: None,
            not_before: Instant::now(),
        }
    }
}

/// The source of one session's reports.
pub(crate) struct IngressReports {
    state: SharedIngress,
    /// Whether the proxy was serving at the last report, the sequence number of its update, and the closed ports.
    sent: Option<(bool, u64, Vec<ClosedPort>)>,
    not_before: Instant,
}

impl IngressReports {
    /// Waits until there is news for the leader. Cancelling the wait loses none.
    pub(crate) async fn next(&mut self) -> IngressReport {
        let status = |state: &IngressState| {
            Some((
                state.has_clients(),
                state.served_update,
                state.closed_ports.clone(),
            ))
        };
        wait_until(&self.state, |state| {
            status(state) != self.sent || !state.responses.is_empty()
        })
        .await;
        sleep_until(self.not_before).await;
        self.not_before = Instant::now() + REPORT_INTERVAL_MIN;
        let mut report = IngressReport::default();
        self.state.send_modify(|state| {
            self.sent = status(state);
            report = state.take_report();
        });
        report
    }
}

/// Alternates between running the proxy and cleaning up after it.
async fn run(
    state: SharedIngress,
    mut supervisor: ProxySupervisor,
    files: UpdateFiles,
    applied_index: watch::Sender<u64>,
) {
    wait_until(&state, |state| state.update.is_some()).await;
    loop {
        tokio::select! {
            biased;
            () = wait_until(&state, |state| state.ports().is_none()) => {}
            () = end_notice(&state) => {}
            () = save_updates(&state, &files) => {}
            () = acknowledge(&state, &applied_index) => {}
            () = supervisor.run(&state) => {}
        }
        files.delete();
        if let Err(error) = supervisor.stop().await {
            tracing::error!("cannot stop the ingress proxy: {error:#}");
        }
        state.send_modify(|state| state.is_cleared = state.ports().is_none());
        wait_until(&state, |state| !state.is_cleared).await;
    }
}

/// Deselects the node once its notice has ended. An update that selects it again cancels the notice.
async fn end_notice(state: &SharedIngress) {
    loop {
        let deadline = state.borrow().notice_ends_at;
        let changed = wait_until(state, |state| state.notice_ends_at != deadline);
        match deadline {
            None => changed.await,
            Some(deadline) if timeout_at(deadline, changed).await.is_ok() => {}
            Some(_) => return state.send_modify(|state| state.set_update(IngressUpdate::default())),
        }
    }
}

async fn save_updates(state: &SharedIngress, files: &UpdateFiles) {
    loop {
        let update = state.borrow().update.clone();
        if let Some(Err(error)) = update.as_deref().map(|update| files.save(update)) {
            tracing::error!(
                "{error:#}; after a restart, this agent needs a manager to configure the ingress proxy"
            );
        }
        wait_until(state, |state| state.update != update).await;
    }
}

/// Publishes the index of each assignment set once the proxy follows it, or has had the time to.
async fn acknowledge(state: &SharedIngress, applied_index: &watch::Sender<u64>) {
    let (mut acknowledged, mut awaited) = (0, 0);
    loop {
        wait_until(state, |state| {
            state.services.is_some() && state.index != acknowledged
        })
        .await;
        acknowledged = state.borrow().index;
        let sequence = state.borrow().sequence;
        if std::mem::replace(&mut awaited, sequence) != sequence {
            timeout(
                APPLY_TIMEOUT,
                wait_until(state, |state| state.has_applied(sequence)),
            )
            .await
            .ok();
        }
        send_if_changed(applied_index, acknowledged);
    }
}

#[cfg(test)]
mod tests;
