//! Network reconciler. Keeps the kernel's tunnels, routes, sysctls and nftables tables in line with the
//! latest view: the networks, services, endpoints and peers that the manager sends to this node.
//!
//! A pass runs when the view changes, when the kernel reports a change to a managed object, and periodically.
//! Each pass:
//!
//! 1. Reserves the published ports on the host.
//! 2. Refreshes the cached kernel state if needed.
//! 3. Disables the networks that contain an address that the host depends on.
//! 4. Computes the desired state with `desired`, and applies the difference.
//! 5. Deletes the conntrack entries that point to removed tasks.
//! 6. Publishes its status.
//!
//! A full read of the kernel is slow, so the reconciler caches the state and updates the cache with each
//! operation it applies. A link event triggers a cheap read of devices and sysctls. Any other event that the
//! cache does not explain triggers a full read, which is rate-limited. A failed pass discards the cache and
//! is retried with exponential backoff.
//!
//! The cost of a pass grows with the view, so `batching` lets bursts of harmless changes share one.
//!
//! Operations that are needed although the desired state has not changed are repairs, and are reported to the
//! operator.
//!
//! Each view comes with the Raft index of its *assignment set*, the manager's list of this node's tasks. The
//! status reports the index that is applied, so that the agent can acknowledge it to the manager.
//!
//! The host firewalls and the WireGuard device have reconcilers of their own, in `firewall` and `wireguard`.

mod batching;
pub mod desired;
pub mod diff;
mod firewall;
mod flows;
mod handle;
mod leftovers;
pub(super) mod ports;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use shoal_proto::id::{ServiceId, TaskId};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::batching::batch_delay;
use self::desired::desired;
use self::diff::diff;
pub use self::firewall::{FirewallReader, FirewallReconciler};
use self::flows::{routable_tasks, served_udp_ports, stale_flows, with_spared};
pub use self::handle::NetworkReconciler;
use self::leftovers::{guard_bridges, stale_bridges};
use self::ports::{PortProblem, PortReservations};
pub use self::wireguard::WireguardReconciler;
use crate::channel::send_if_changed;
use crate::network::kernel::{Kernel, KernelError, KernelEvent, StaleFlows, apply_all};
use crate::network::model::conflicts::{Conflicts, ProtectedAddresses};
use crate::network::model::repairs::{IneffectiveRepairs, Repair, record_ops};
use crate::network::model::routed::{self, RoutedServices};
use crate::network::model::view::{SparedTasks, View};
use crate::network::model::{DesiredNetworkState, HostNetwork, NetworkOp, ObservedNetworkState, TunnelKind};
use crate::network::util::error_chain;

/// Timing of the reconciler's reads and retries.
#[derive(Debug, Clone, Copy)]
pub struct ReconcileTiming {
    /// Maximum time between two full reads of the kernel.
    pub resync_ms: u64,
    /// Minimum time between two full reads, however many events arrive.
    pub resync_min_ms: u64,
    /// Initial retry delay after a failed pass. It doubles with each consecutive failure.
    pub retry_ms: u64,
    /// Maximum retry delay.
    pub retry_max_ms: u64,
}

impl Default for ReconcileTiming {
    fn default() -> Self {
        Self {
            resync_ms: 30_000,
            resync_min_ms: 500,
            retry_ms: 250,
            retry_max_ms: 8_000,
        }
    }
}

/// Maximum number of kernel events handled before the next pass.
const EVENT_BATCH_MAX: usize = 1_024;
/// How long the events of containers' devices are collected for one pass. A start causes about ten, and the
/// kernel watcher has already set the mode of the new bridge port.
const CONTAINER_LINK_DELAY: Duration = Duration::from_millis(500);

/// The state that the reconciler works towards.
#[derive(Debug, Clone, Default)]
pub enum NetworkTarget {
    /// No view has arrived yet, so the kernel is left unchanged.
    #[default]
    Unknown,
    /// Apply this view.
    Apply {
        /// The manager's view, corrected with the local state of tasks.
        view: Arc<View>,
        /// Raft index of the assignment set that the view belongs to.
        index: u64,
        /// The tasks that the view avoids for a fault that may pass.
        spared: Arc<SparedTasks>,
    },
    /// Remove all cluster state from the kernel.
    Clear,
}

impl NetworkTarget {
    fn view(&self) -> Option<Arc<View>> {
        match self {
            Self::Apply { view, .. } => Some(Arc::clone(view)),
            Self::Unknown | Self::Clear => None,
        }
    }
}

/// Progress and problems of the reconciler.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconcileStatus {
    /// Index of the latest assignment set that is fully applied.
    pub applied: u64,
    /// Index of the latest assignment set for which port reservation was attempted.
    pub ports_index: u64,
    /// Errors from the last pass.
    pub problems: Vec<String>,
    /// Recent repairs of objects that another program removed, oldest first.
    pub repairs: Vec<Repair>,
    /// Set while a repair keeps repeating without effect. The network may work regardless, so `applied` still
    /// advances.
    pub unsettled: Option<String>,
    /// The reason why a published port is unavailable, by service.
    pub ports: BTreeMap<ServiceId, PortProblem>,
    /// Local tasks that may still receive new connections.
    pub routable: BTreeSet<TaskId>,
    /// The routed services, with the ready tasks that the kernel can reach. `None` until a view is applied.
    pub routed: Option<RoutedServices>,
    /// Managed bridges that are configured.
    pub bridges: BTreeSet<String>,
    /// The addresses that no network may contain. `None` until the kernel has been read.
    pub protected: Option<Arc<ProtectedAddresses>>,
    /// MTU of the plain tunnel, or 0 while it is unknown.
    pub mtu: u32,
    /// MTU of the encrypted tunnel, or 0 if that tunnel does not exist.
    pub encrypted_mtu: u32,
    /// Whether all managed state has been removed from the kernel.
    pub cleared: bool,
}

/// How much kernel state the next pass must read, in ascending order of cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PendingRead {
    None,
    /// Only the devices and sysctls.
    Links,
    Full,
}

/// The state of the background task behind a `NetworkReconciler`.
struct ReconcileLoop {
    kernel: Arc<dyn Kernel>,
    targets: watch::Receiver<NetworkTarget>,
    status: watch::Sender<ReconcileStatus>,
    ports: PortReservations,
    /// Cached kernel state. `None` forces a full read.
    observed: Option<ObservedNetworkState>,
    /// The last view that was applied.
    applied_view: Option<View>,
    applied_spared: Arc<SparedTasks>,
    /// The host's state at that time, and the desired state that was computed from the two.
    applied_state: Option<(HostNetwork, Arc<DesiredNetworkState>)>,
    repairs: Vec<Repair>,
    ineffective: IneffectiveRepairs,
    last_full_read: Option<Instant>,
    /// The read that kernel events have made necessary.
    pending_read: PendingRead,
    timing: ReconcileTiming,
    /// The delay after the next failed pass.
    retry_ms: u64,
}

impl ReconcileLoop {
    /// Runs a pass after each new target, kernel event or timeout, until all handles are dropped.
    async fn run(mut self) {
        let mut events = None;
        loop {
            if events.is_none() {
                match self.kernel.watch() {
                    Ok(subscription) => events = Some(subscription),
                    Err(error) => {
                        tracing::error!(error = error_chain(&error), "cannot subscribe to kernel events")
                    }
                }
            }
            let view = self.targets.borrow().view();
            let wait = self.reconcile().await;
            let finished = Instant::now();
            let mut next_pass = finished + wait;
            loop {
                // Wait for a reason to run the next pass.
                tokio::select! {
                    changed = self.targets.changed() => match changed {
                        Ok(()) if self.acknowledge_if_unchanged(view.as_ref()) => continue,
                        Ok(()) => next_pass = next_pass.min(finished + self.postpone(view.as_deref())),
                        Err(_) => return,
                    },
                    event = next_event(&mut events) => {
                        let delay = self.handle_events(event, &mut events);
                        next_pass = next_pass.min(Instant::now() + delay);
                    }
                    () = tokio::time::sleep_until(next_pass) => break,
                }
                if next_pass <= Instant::now() {
                    break;
                }
            }
        }
    }

    /// Acknowledges new assignments without a pass if their view is already applied. The cost of a pass grows
    /// with the number of peers. Returns whether the assignments were acknowledged.
    fn acknowledge_if_unchanged(&self, applied: Option<&Arc<View>>) -> bool {
        let NetworkTarget::Apply { view, index, .. } = self.targets.borrow().clone() else {
            return false;
        };
        applied.is_some_and(|applied| Arc::ptr_eq(applied, &view))
            && self.status.send_if_modified(|status| {
                let is_settled = status.problems.is_empty() && status.ports.is_empty();
                if is_settled {
                    status.applied = index;
                    status.ports_index = index;
                }
                is_settled
            })
    }

    /// Returns how long the pass for a new target may wait. A target that can wait changes no port, so the tasks that
    /// wait for their ports are released.
    fn postpone(&self, applied: Option<&View>) -> Duration {
        let (Some(applied), NetworkTarget::Apply { view, index, .. }) =
            (applied, self.targets.borrow().clone())
        else {
            return Duration::ZERO;
        };
        let delay = batch_delay(applied, &view);
        if !delay.is_zero() {
            self.status
                .send_if_modified(|status| std::mem::replace(&mut status.ports_index, index) != index);
        }
        delay
    }

    /// Handles a kernel event and any others that are already queued. Returns how long the next pass may wait.
    fn handle_events(
        &mut self,
        event: Option<KernelEvent>,
        events: &mut Option<mpsc::UnboundedReceiver<KernelEvent>>,
    ) -> Duration {
        let Some(first) = event else {
            // The event channel closed, so events may have been missed.
            *events = None;
            self.pending_read = PendingRead::Full;
            return Duration::ZERO;
        };
        let more = events
            .iter_mut()
            .flat_map(|events| std::iter::from_fn(|| events.try_recv().ok()));
        let batch = std::iter::once(first).chain(more).take(EVENT_BATCH_MAX);
        batch
            .map(|event| self.schedule_read(&event))
            .min()
            .unwrap_or_default()
    }

    /// Records the read that an event needs, if any, and returns how long the next pass may wait.
    fn schedule_read(&mut self, event: &KernelEvent) -> Duration {
        let (read, delay) = match (event, &self.observed) {
            (KernelEvent::ContainerLink, _) => (PendingRead::Links, CONTAINER_LINK_DELAY),
            (KernelEvent::Links, _) => (PendingRead::Links, Duration::ZERO),
            // A pass is still needed: `verify_repair` may have cached this change without repairing it.
            (_, Some(observed)) if event.is_consistent_with(observed) => (PendingRead::None, Duration::ZERO),
            _ => (PendingRead::Full, Duration::ZERO),
        };
        self.pending_read = self.pending_read.max(read);
        delay
    }

    /// Runs one reconcile pass and returns the delay until the next.
    async fn reconcile(&mut self) -> Duration {
        let target = self.targets.borrow_and_update().clone();
        let (mut view, index, spared) = match target {
            NetworkTarget::Unknown => return Duration::from_millis(self.timing.resync_ms),
            NetworkTarget::Clear => (None, 0, Arc::default()),
            NetworkTarget::Apply { view, index, spared } => (Some(View::clone(&view)), index, spared),
        };

        // Reserve the published ports. Unavailable ports are removed from the view.
        let port_problems = match &mut view {
            Some(view) => self.ports.reserve(view),
            None => {
                self.ports = PortReservations::default();
                BTreeMap::new()
            }
        };
        let routable = view.as_ref().map(routable_tasks).unwrap_or_default();
        // Publish before changing the kernel, because a newly added task can receive connections as soon as
        // the first operation is applied.
        let mut status = self.status.borrow().clone();
        status.ports = port_problems.clone();
        status.ports_index = index;
        status.routable.extend(&routable);
        send_if_changed(&self.status, status);

        let problems = match self.apply_view(view.as_mut(), spared).await {
            Ok(problems) => problems,
            Err(error) => {
                // The cache may be only partly updated.
                self.observed = None;
                vec![error_chain(&error)]
            }
        };
        tracing::debug!(index, problems = problems.len(), "network reconcile finished");

        // Publish the result.
        let observed = self.observed.as_ref();
        let mtu = |kind| Some(observed?.tunnel(kind).device?.mtu);
        let bridges = observed
            .into_iter()
            .flat_map(|observed| observed.local.bridges.keys());
        let previous = self.status.borrow().clone();
        let mut status = ReconcileStatus {
            applied: index,
            ports_index: index,
            cleared: view.is_none() && problems.is_empty(),
            mtu: mtu(TunnelKind::Plain).unwrap_or(previous.mtu),
            encrypted_mtu: mtu(TunnelKind::Encrypted).unwrap_or_default(),
            bridges: bridges.cloned().collect(),
            protected: previous.protected,
            repairs: self.repairs.clone(),
            unsettled: self.ineffective.problem(),
            problems,
            ports: port_problems,
            routable,
            routed: view.as_ref().map(|view| Arc::new(routed::services(view))),
        };
        if !status.problems.is_empty() {
            // After a failure, the previous state may still be in effect.
            status.applied = previous.applied;
            status.routable.extend(previous.routable);
            status.routed = view
                .zip(previous.routed)
                .map(|(view, known)| Arc::new(routed::without_new_tasks(&view, &known)));
        }
        send_if_changed(&self.status, status);
        self.next_delay()
    }

    /// Reads the kernel, computes the difference and applies it. Returns the errors of the operations that
    /// failed.
    async fn apply_view(
        &mut self,
        mut view: Option<&mut View>,
        spared: Arc<SparedTasks>,
    ) -> Result<Vec<String>, KernelError> {
        let host = view.as_deref().and_then(View::local_peer).map(|local| local.host);
        let last_read = self.last_full_read;
        self.refresh(host).await?;
        if let Some(view) = view.as_deref_mut() {
            self.disable_conflicts(host, view).await?;
        }
        let view = view.as_deref();
        self.remove_stale_bridges(view).await;
        let observed = self.observed.as_mut().expect("refresh has read the kernel state");
        let local = observed.local.clone();
        let wanted = match &self.applied_state {
            Some((applied_local, state)) if *applied_local == local && self.applied_view.as_ref() == view => {
                Arc::clone(state)
            }
            _ => Arc::new(view.map(|view| desired(view, &local)).unwrap_or_default()),
        };

        let ops = diff(&wanted, observed);
        let started = Instant::now();
        let failed = apply_all(self.kernel.as_ref(), &ops).await;
        tracing::debug!(ops = ops.len(), failed = failed.len(), took = ?started.elapsed(), "applied network operations");
        if !failed.is_empty() {
            self.observed = None;
            return Ok(failure_messages(&failed));
        }
        ops.iter().for_each(|op| observed.apply(op));

        // A full read found nothing to repair, so any earlier repairs have settled.
        if ops.is_empty() && self.last_full_read != last_read {
            self.ineffective = IneffectiveRepairs::default();
        }
        // Operations are repairs if the desired state has not changed.
        let is_repair = !ops.is_empty()
            && self
                .applied_state
                .as_ref()
                .is_some_and(|(_, state)| *state == wanted);
        if is_repair {
            self.verify_repair(host, &wanted, &ops).await?;
        }
        self.applied_state = Some((local, wanted));

        self.delete_stale_flows(view, &spared, is_repair).await;
        self.applied_view = view.cloned();
        self.applied_spared = spared;
        // Without a table, a listening port would accept connections that are never served.
        if view.and_then(View::local_peer).is_some() {
            self.ports.listen();
        }
        Ok(Vec::new())
    }

    /// Deletes the conntrack entries of tasks that were removed or stopped being ready, and those that bypass new rules.
    async fn delete_stale_flows(&mut self, view: Option<&View>, spared: &SparedTasks, is_repair: bool) {
        let applied = self.applied_view.as_ref();
        let served_before = served_udp_ports(applied.filter(|_| !is_repair));
        let before = applied.map(|applied| with_spared(applied, &self.applied_spared));
        let after = view.map(|view| with_spared(view, spared));
        let stale = StaleFlows {
            opened_udp_ports: &served_udp_ports(view) - &served_before,
            ..stale_flows(before.as_deref(), after.as_deref())
        };
        if stale != StaleFlows::default() {
            match self.kernel.delete_connections(&stale).await {
                Ok(count) => tracing::debug!(count, ?stale, "deleted stale conntrack entries"),
                Err(error) => tracing::error!(
                    error = error_chain(&error),
                    "failed to delete stale conntrack entries"
                ),
            }
        }
    }

    /// Removes the networks that contain a protected address from the view, and takes their bridges down. A failed
    /// change of a bridge is only logged, because the Engine may be deleting that bridge.
    async fn disable_conflicts(
        &mut self,
        host: Option<Ipv4Addr>,
        view: &mut View,
    ) -> Result<(), KernelError> {
        let local = &self
            .observed
            .as_ref()
            .expect("refresh has read the kernel state")
            .local;
        let mut status = self.status.borrow().clone();
        status.protected = Some(Arc::new(local.protected.clone()));
        send_if_changed(&self.status, status);

        let conflicts = Conflicts::find(view, &local.protected);
        let ops = guard_bridges(view, &conflicts, local);
        conflicts.remove_from(view);
        if ops.is_empty() {
            return Ok(());
        }
        tracing::info!(?ops, "changing the state of bridges");
        for (op, error) in apply_all(self.kernel.as_ref(), &ops).await {
            tracing::warn!(?op, error = error_chain(&error), "cannot change the bridge");
        }
        // A bridge that goes down loses its link-local address and its proxy entries.
        self.observed = None;
        self.refresh(host).await
    }

    /// Deletes leftover bridges. A failure is only logged, so that it cannot hold up the other networks.
    async fn remove_stale_bridges(&mut self, view: Option<&View>) {
        // A bridge may belong to a network of a newer view.
        if self.targets.has_changed().unwrap_or(true) {
            return;
        }
        let Some(observed) = self.observed.as_mut() else {
            return;
        };
        for op in stale_bridges(view, &observed.local) {
            tracing::info!(?op, "deleting a bridge that no network uses");
            match self.kernel.apply(&op).await {
                Ok(()) => observed.apply(&op),
                Err(error) => tracing::warn!(error = error_chain(&error), "cannot delete the bridge"),
            }
        }
    }

    /// Reads the kernel back after a repair. Another program is blamed only if the repair had an effect.
    async fn verify_repair(
        &mut self,
        host: Option<Ipv4Addr>,
        wanted: &DesiredNetworkState,
        ops: &[NetworkOp],
    ) -> Result<(), KernelError> {
        let observed = self.kernel.inspect(host).await?;
        let remaining = diff(wanted, &observed);
        if remaining == ops {
            // The cached state stays, so that the repair repeats only after the next full read.
            self.ineffective.record(ops);
        } else {
            self.ineffective = IneffectiveRepairs::default();
            record_ops(&mut self.repairs, ops);
            self.observed = Some(observed);
            // The read found new drift. Its event matches the cache now, so it causes no read itself.
            if !remaining.is_empty() {
                self.pending_read = PendingRead::Full;
            }
        }
        Ok(())
    }

    /// Returns the minimum time between two full reads. It is longer while repairs have no effect.
    fn resync_min_ms(&self) -> u64 {
        match self.ineffective.problem() {
            Some(_) => self.timing.retry_max_ms,
            None => self.timing.resync_min_ms,
        }
    }

    /// Refreshes the cached kernel state with a partial or a full read, if one is due.
    async fn refresh(&mut self, host: Option<Ipv4Addr>) -> Result<(), KernelError> {
        let since = self.last_full_read.map(|last_full_read| last_full_read.elapsed());
        let older_than = |ms| since.is_none_or(|since| since >= Duration::from_millis(ms));
        let pending_read = std::mem::replace(&mut self.pending_read, PendingRead::None);
        let resync_min_ms = self.resync_min_ms();
        if let Some(observed) = self.observed.as_mut() {
            let devices = (observed.plain.device, observed.encrypted.device);
            if pending_read >= PendingRead::Links {
                self.kernel.inspect_links(host, observed).await?;
            }
            // Deleting a tunnel device also deletes its addresses, neighbours and routes, so a changed device
            // needs a full read.
            let unchanged = devices == (observed.plain.device, observed.encrypted.device);
            if unchanged && pending_read < PendingRead::Full && !older_than(self.timing.resync_ms) {
                return Ok(());
            }
            // Full reads are rate-limited, so postpone this one.
            if unchanged && !older_than(resync_min_ms) {
                self.pending_read = PendingRead::Full;
                return Ok(());
            }
        }
        // If the read fails, the cache stays empty.
        self.observed = None;
        self.observed = Some(self.kernel.inspect(host).await?);
        self.last_full_read = Some(Instant::now());
        Ok(())
    }

    /// Logs the pass's errors and returns the delay until the next pass. Backs off while there are errors or
    /// unavailable ports.
    fn next_delay(&mut self) -> Duration {
        let status = self.status.borrow();
        for problem in &status.problems {
            tracing::error!(problem, "network reconcile failed");
        }
        if !status.problems.is_empty() || !status.ports.is_empty() {
            let wait = Duration::from_millis(self.retry_ms);
            self.retry_ms = (self.retry_ms * 2).min(self.timing.retry_max_ms);
            return wait;
        }
        self.retry_ms = self.timing.retry_ms;
        let wait_ms = if self.pending_read == PendingRead::Full {
            self.resync_min_ms()
        } else {
            self.timing.resync_ms
        };
        Duration::from_millis(wait_ms)
    }
}

/// Receives the next kernel event. Never completes if there is no subscription.
async fn next_event(events: &mut Option<mpsc::UnboundedReceiver<KernelEvent>>) -> Option<KernelEvent> {
    match events {
        Some(events) => events.recv().await,
        None => std::future::pending().await,
    }
}

/// Returns the distinct error messages. If a kernel feature is missing, the follow-up errors about missing
/// objects and sysctls are omitted.
fn failure_messages(failed: &[(&NetworkOp, KernelError)]) -> Vec<String> {
    let lacks_feature = failed
        .iter()
        .any(|(_, error)| matches!(error, KernelError::MissingFeature(_)));
    let is_follow_up =
        |error: &KernelError| matches!(error, KernelError::Missing(_) | KernelError::Sysctl(..));
    let reported = failed
        .iter()
        .filter(|(_, error)| !(lacks_feature && is_follow_up(error)));
    let reported: BTreeSet<String> = reported.map(|(_, error)| error_chain(error)).collect();
    reported.into_iter().collect()
}

#[cfg(test)]
mod tests;
