//! The background task that keeps Shoal's rules in the host firewalls and publishes their status. It follows
//! the kernel's notifications, and also polls, because legacy iptables sends none.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use shoal_proto::object::port_set::PortSet;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::channel::send_if_changed;
use crate::dockerd::ENGINE_PID;
use crate::network::firewall::{AllowRules, FirewallStatus, InputPolicies};
use crate::network::kernel::Kernel;
use crate::network::model::view::View;
use crate::network::probe::Probes;

/// Interval between two checks of the firewalls.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A firewall starts or reloads in several transactions. A check waits for a pause of this length, but only up to a limit.
const QUIET_PERIOD: Duration = Duration::from_millis(300);
const QUIET_WAIT_MAX: Duration = Duration::from_secs(2);
/// The number of requests that one check serves.
const REQUESTS_MAX: usize = 16;

/// The desired state of the host firewalls.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum DesiredFirewall {
    /// No network view has arrived yet, so existing rules stay unchanged.
    #[default]
    Unknown,
    /// Install and maintain these rules.
    Allow(AllowRules),
    /// Remove all of Shoal's rules.
    Clear,
}

/// Maintains Shoal's rules in the host firewalls until it is dropped. The rules then stay in place, because
/// the containers keep running.
#[derive(Debug)]
pub struct FirewallReconciler {
    desired_tx: watch::Sender<DesiredFirewall>,
    status: watch::Receiver<FirewallStatus>,
    reader: FirewallReader,
    _task: AbortOnDropHandle<()>,
}

/// Remembers which Engine process has had rules in iptables. A flush leaves no trace in the kernel, so a file carries that
/// fact across a restart of the agent. A later process may be configured to have no such rules.
struct EngineMark {
    file: PathBuf,
    pid: Option<String>,
}

impl EngineMark {
    fn load(file: PathBuf) -> Self {
        let pid = fs::read_to_string(&file).ok();
        Self { file, pid }
    }

    /// Records a check, and returns whether the running Engine has lost its rules.
    fn has_lost_rules(&mut self, has_rules: bool) -> bool {
        let pid = fs::read_to_string(ENGINE_PID).unwrap_or_default();
        let is_marked = self.pid.as_ref() == Some(&pid);
        if has_rules && !is_marked {
            if let Err(error) = fs::write(&self.file, &pid) {
                tracing::warn!(%error, "cannot write {}", self.file.display());
            }
            self.pid = Some(pid);
        }
        is_marked && !has_rules
    }
}

type PolicyRequest = oneshot::Sender<Option<Arc<InputPolicies>>>;

/// Requests the host's input rules from the background task. Cheap to clone.
#[derive(Debug, Clone)]
pub struct FirewallReader(mpsc::Sender<PolicyRequest>);

impl FirewallReader {
    /// Returns the rules as they are now, once they apply to the published ports. `None` if they cannot be read.
    pub async fn policies(&self) -> Option<Arc<InputPolicies>> {
        let (request, response) = oneshot::channel();
        self.0.send(request).await.ok()?;
        response.await.ok()?
    }
}

impl FirewallReconciler {
    /// Spawns the background task on the current tokio runtime. The task changes no rules until `set_view` or
    /// `clear` is called. While probes to other nodes fail, it also searches for rules that block them.
    ///
    /// `engine_mark` is a file that must outlast the agent, but not a reboot.
    pub fn start(kernel: Arc<dyn Kernel>, probes: Probes, engine_mark: PathBuf) -> Self {
        let (desired_tx, desired_rx) = watch::channel(DesiredFirewall::default());
        let (status_tx, status) = watch::channel(FirewallStatus::default());
        let (reader, requests) = mpsc::channel(REQUESTS_MAX);
        let task = tokio::spawn(run(
            kernel,
            probes,
            desired_rx,
            (status_tx, requests),
            engine_mark,
        ));
        Self {
            desired_tx,
            status,
            reader: FirewallReader(reader),
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Sets the desired rules to those that a node needs for this view, the ingress proxy and its host-mode ports.
    pub fn set_view(&self, view: &Arc<View>, proxy_ports: Option<[u16; 2]>, host_ports: &PortSet) {
        let allow_rules = AllowRules::from_view(view).with_proxy(proxy_ports);
        let desired = DesiredFirewall::Allow(allow_rules.with_host_ports(host_ports));
        send_if_changed(&self.desired_tx, desired);
    }

    /// Requests the removal of all of Shoal's rules.
    pub fn clear(&self) {
        send_if_changed(&self.desired_tx, DesiredFirewall::Clear);
    }

    pub fn reader(&self) -> FirewallReader {
        self.reader.clone()
    }

    pub fn status(&self) -> watch::Receiver<FirewallStatus> {
        self.status.clone()
    }
}

/// Syncs the firewalls whenever they or the desired state change, and at least every `POLL_INTERVAL`.
async fn run(
    kernel: Arc<dyn Kernel>,
    probes: Probes,
    mut desired_rx: watch::Receiver<DesiredFirewall>,
    (status_tx, mut requests): (watch::Sender<FirewallStatus>, mpsc::Receiver<PolicyRequest>),
    engine_mark: PathBuf,
) {
    let mut waiting = Vec::<PolicyRequest>::new();
    let mut engine_mark = EngineMark::load(engine_mark);
    loop {
        let desired = desired_rx.borrow_and_update().clone();
        if desired != DesiredFirewall::Unknown {
            // `None` removes all rules.
            let allow_rules = match &desired {
                DesiredFirewall::Allow(allow_rules) => Some(allow_rules),
                DesiredFirewall::Unknown | DesiredFirewall::Clear => None,
            };
            let mut status = kernel.sync_firewall(allow_rules).await;
            if engine_mark.has_lost_rules(status.has_engine_rules) && status.denies_forwarding {
                let problem = "the Docker Engine's firewall rules were flushed, so tasks reach nothing outside the cluster; run \
                               `systemctl restart docker`";
                status.problems.push(problem.to_owned());
            }
            probes.set_blocked(status.blocked);
            let failing_hosts = probes.unhealthy_hosts();
            // Listing whole tables can be slow, so do it only while probes fail.
            if !failing_hosts.is_empty()
                && let Some(allow_rules) = allow_rules
            {
                let blocking = kernel.blocking_rules(allow_rules, &failing_hosts).await;
                status.problems.extend(blocking);
            }
            // A later failure must not stop the load balancing of the ports that serve.
            let was_checked = status_tx.borrow().is_checked;
            status.is_checked = allow_rules.is_some() && (was_checked || !status.may_leak);
            publish(&status_tx, status);
        }
        for request in waiting.drain(..) {
            // The requester may have given up.
            request.send(status_tx.borrow().policies.clone()).ok();
        }

        tokio::select! {
            // An error means that the handle was dropped.
            changed = desired_rx.changed() => if changed.is_err() { return },
            1.. = requests.recv_many(&mut waiting, REQUESTS_MAX) => {}
            () = finished_change(&*kernel) => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Waits until a program has changed the host's firewall, and seems to have finished.
async fn finished_change(kernel: &dyn Kernel) {
    kernel.firewall_changed().await;
    let quiet = async { while timeout(QUIET_PERIOD, kernel.firewall_changed()).await.is_ok() {} };
    timeout(QUIET_WAIT_MAX, quiet).await.ok();
}

/// Publishes the status, and logs the problems and rules that are new since the previous check.
fn publish(status_tx: &watch::Sender<FirewallStatus>, status: FirewallStatus) {
    let old = send_if_changed(status_tx, status.clone());
    for problem in status.problems.iter().filter(|new| !old.problems.contains(new)) {
        tracing::warn!("{problem}");
    }
    for rules in status.installed.iter().filter(|new| !old.installed.contains(new)) {
        tracing::info!("installed host firewall rules: {rules}");
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::Arc;

    use shoal_proto::object::port_set::PortSet;

    use super::{FirewallReconciler, POLL_INTERVAL, QUIET_PERIOD};
    use crate::network::firewall::FirewallStatus;
    use crate::network::kernel::fake::FakeKernel;
    use crate::network::probe::Probes;
    use crate::network::testing::view;

    #[tokio::test(start_paused = true)]
    async fn ports_wait_for_the_first_pass_that_cannot_leak() {
        let kernel = Arc::new(FakeKernel::default());
        let reconciler = FirewallReconciler::start(kernel.clone(), Probes::default(), PathBuf::new());
        reconciler.set_view(&Arc::new(view(1, 1)), None, &PortSet::default());
        for (may_leak, is_checked) in [(true, false), (false, true), (true, true)] {
            kernel.set_firewall(FirewallStatus {
                may_leak,
                ..FirewallStatus::default()
            });
            tokio::time::sleep(POLL_INTERVAL * 2).await;
            let status = reconciler.status().borrow().clone();
            assert_eq!((status.may_leak, status.is_checked), (may_leak, is_checked));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn change_is_checked_once_it_has_ended() {
        let kernel = Arc::new(FakeKernel::default());
        let reconciler = FirewallReconciler::start(kernel.clone(), Probes::default(), PathBuf::new());
        reconciler.set_view(&Arc::new(view(1, 1)), None, &PortSet::default());
        for _ in 0..4 {
            tokio::time::sleep(QUIET_PERIOD / 2).await;
            assert!(!reconciler.status().borrow().denies_forwarding);
            kernel.set_firewall(FirewallStatus {
                denies_forwarding: true,
                ..FirewallStatus::default()
            });
        }
        tokio::time::sleep(QUIET_PERIOD * 2).await;
        assert!(reconciler.status().borrow().denies_forwarding);
    }

    #[tokio::test(start_paused = true)]
    async fn flush_of_the_engines_rules_is_reported_after_a_restart() {
        let (dir, kernel) = (tempfile::tempdir().unwrap(), Arc::new(FakeKernel::default()));
        // Each step is a new agent. The first finds an Engine that has never had rules.
        for (has_engine_rules, problems) in [(false, 0), (true, 0), (false, 1), (true, 0)] {
            kernel.set_firewall(FirewallStatus {
                has_engine_rules,
                denies_forwarding: true,
                ..FirewallStatus::default()
            });
            let reconciler =
                FirewallReconciler::start(kernel.clone(), Probes::default(), dir.path().join("mark"));
            reconciler.set_view(&Arc::new(view(1, 1)), None, &PortSet::default());
            tokio::time::sleep(POLL_INTERVAL).await;
            let status = reconciler.status().borrow().clone();
            assert_eq!(status.problems.len(), problems, "{status:?}");
        }
    }
}
