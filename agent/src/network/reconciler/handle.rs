//! The handle that starts the network reconciler and sets its target. Tasks use it to wait for their network before
//! they start, and to drain before they stop.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::ingress::proxy::REQUEST_DRAIN_MS;
use shoal_proto::object::service::HostPort;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::flows::{dnat_flows, is_relieved, proxy_flows};
use super::ports::{PortProblem, PortReservations};
use super::{NetworkTarget, PendingRead, ReconcileLoop, ReconcileStatus, ReconcileTiming};
use crate::network::kernel::{DnatFlows, Kernel};
use crate::network::model::conflicts::Conflicts;
use crate::network::model::naming;
use crate::network::model::repairs::IneffectiveRepairs;
use crate::network::model::view::View;

/// Maximum wait for a task to be removed from load balancing.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for a stopping task's external connections to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for the connections of ingress proxies, while other tasks serve.
const REQUEST_DRAIN_TIMEOUT: Duration = Duration::from_millis(REQUEST_DRAIN_MS);
/// Minimum interval between two counts of those connections.
const DRAIN_POLL: Duration = Duration::from_millis(50);
/// Maximum wait for the reconciler to set up a bridge, tunnel or port.
const SETUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Handle to the network reconciler, which stops when the last handle is dropped. Cheap to clone.
#[derive(Clone)]
pub struct NetworkReconciler {
    kernel: Arc<dyn Kernel>,
    targets: watch::Sender<NetworkTarget>,
    status: watch::Receiver<ReconcileStatus>,
}

impl NetworkReconciler {
    /// Spawns the reconciler.
    pub fn start(kernel: Arc<dyn Kernel>, timing: ReconcileTiming) -> (Self, JoinHandle<()>) {
        let (targets, targets_rx) = watch::channel(NetworkTarget::default());
        let (status, status_rx) = watch::channel(ReconcileStatus::default());
        let reconcile_loop = ReconcileLoop {
            kernel: Arc::clone(&kernel),
            targets: targets_rx,
            status,
            ports: PortReservations::default(),
            observed: None,
            applied_view: None,
            applied_spared: Arc::default(),
            applied_state: None,
            repairs: Vec::new(),
            ineffective: IneffectiveRepairs::default(),
            last_full_read: None,
            pending_read: PendingRead::None,
            retry_ms: timing.retry_ms,
            timing,
        };
        let reconciler = Self {
            kernel,
            targets,
            status: status_rx,
        };
        (reconciler, tokio::spawn(reconcile_loop.run()))
    }

    pub fn set_target(&self, target: NetworkTarget) {
        self.targets.send_replace(target);
    }

    /// Subscribes to the reconciler's status.
    pub fn status(&self) -> watch::Receiver<ReconcileStatus> {
        self.status.clone()
    }

    /// Returns the reason why a published port of the service is unavailable on this node, if one is.
    pub async fn port_problem(&self, service: ServiceId) -> Option<PortProblem> {
        let target_index = match &*self.targets.borrow() {
            NetworkTarget::Apply { index, .. } => *index,
            _ => return None,
        };
        let status = self.wait_for(|status| status.ports_index >= target_index).await?;
        status.ports.get(&service).cloned()
    }

    /// Returns the reason why the network of one of these bridges is disabled on this node, if one is. Call it before
    /// the Engine creates the bridges, which adds their routes.
    ///
    /// For a new bridge it first waits for the view to be applied. That turns on IPv6 forwarding, without which an
    /// Engine with the nftables backend creates no dual-stack network.
    pub async fn network_conflict(&self, bridges: &BTreeSet<String>) -> Option<String> {
        let NetworkTarget::Apply { view, index, .. } = self.targets.borrow().clone() else {
            return None;
        };
        self.wait_for(|status| status.applied >= index || status.bridges.is_superset(bridges))
            .await;
        let protected = self.status.borrow().protected.clone().unwrap_or_default();
        let mut conflicts = Conflicts::find(&view, &protected).networks.into_iter();
        conflicts.find_map(|(id, message)| bridges.contains(&naming::bridge(id)).then_some(message))
    }

    /// Waits for the MTU of the cluster networks. Returns `None` on timeout, or if there is no view to apply.
    pub async fn mtu(&self) -> Option<u32> {
        let known = self.wait_for(|status| status.mtu > 0).await;
        known.map(|status| status.mtu)
    }

    /// Waits for the encrypted tunnel and returns whether it exists.
    pub async fn wait_for_encryption(&self) -> bool {
        self.wait_for(|status| status.encrypted_mtu > 0).await.is_some()
    }

    /// Returns whether the kernel has this bridge now.
    pub fn has_bridge(&self, name: &str) -> bool {
        self.kernel.has_bridge(name)
    }

    /// Waits until these bridges are configured, so that their tasks start with a working network.
    pub async fn wait_for_bridges(&self, bridges: &BTreeSet<String>) {
        let configured = self.wait_for(|status| status.bridges.is_superset(bridges)).await;
        if configured.is_none() && self.targets.borrow().view().is_some() {
            tracing::warn!(?bridges, "bridges are not set up yet");
        }
    }

    /// Waits for a status that satisfies the predicate. Returns `None` on timeout, or immediately if there is
    /// no view to apply.
    async fn wait_for(&self, predicate: impl FnMut(&ReconcileStatus) -> bool) -> Option<ReconcileStatus> {
        if !matches!(*self.targets.borrow(), NetworkTarget::Apply { .. }) {
            return None;
        }
        let mut status = self.status.clone();
        let waited = timeout(SETUP_TIMEOUT, status.wait_for(predicate));
        Some(waited.await.ok()?.ok()?.clone())
    }

    /// Drains a task before it is stopped. Waits up to five seconds for its removal from load balancing, then
    /// up to two seconds for its external connections to close.
    ///
    /// The connections of ingress proxies get longer, if other tasks take the new requests in `leader_view`. Otherwise
    /// waiting would prolong an outage, or keep an unhealthy task in service.
    pub async fn drain(&self, task: TaskId, host_ports: &[HostPort], leader_view: Option<Arc<View>>) {
        let mut status = self.status.clone();
        let deregistered = status.wait_for(|status| !status.routable.contains(&task));
        // A failing kernel update must not keep the task running.
        if timeout(DEREGISTER_TIMEOUT, deregistered).await.is_err() {
            tracing::warn!(%task, "timed out removing a stopping task from load balancing; it may still receive connections");
        }
        let view = self.targets.borrow().view();
        let published = view.and_then(|view| dnat_flows(&view, task, host_ports));
        let proxied = leader_view.as_ref().and_then(|view| proxy_flows(view, task));
        let is_relieved = proxied.is_some() && leader_view.is_some_and(|view| is_relieved(&view, task));
        let limit = if is_relieved {
            REQUEST_DRAIN_TIMEOUT
        } else {
            DRAIN_TIMEOUT
        };
        tokio::join!(
            self.wait_until_closed(published, DRAIN_TIMEOUT),
            self.wait_until_closed(proxied, limit)
        );
    }

    /// Waits for the connections to close. Those that outlast the limit are cut when their task stops.
    async fn wait_until_closed(&self, flows: Option<DnatFlows>, limit: Duration) {
        let Some(flows) = flows else {
            return;
        };
        let started = Instant::now();
        let drained = async {
            while let Ok(1..) = self.kernel.count_connections(&flows).await {
                // Each count walks the conntrack table, so a long wait counts less often.
                tokio::time::sleep(DRAIN_POLL.max(started.elapsed() / 40)).await;
            }
        };
        timeout(limit, drained).await.ok();
    }
}
