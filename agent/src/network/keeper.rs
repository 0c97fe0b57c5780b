//! Network reconciler. Keeps the kernel's tunnels, routes, sysctls and nftables tables in line with the
//! latest view.
//!
//! A pass runs when the view changes, when the kernel reports a change to a managed object, and periodically.
//! Each pass:
//!
//! 1. Reserves the published ports on the host.
//! 2. Refreshes the cached kernel state if needed.
//! 3. Computes the desired state with `desired`, and applies the difference.
//! 4. Deletes the conntrack entries that point to removed tasks.
//! 5. Publishes its status.
//!
//! A full read of the kernel is slow, so the reconciler caches the state and updates the cache with each
//! operation it applies. A link event triggers a cheap read of devices and sysctls. Any other event that the
//! cache does not explain triggers a full read, which is rate-limited. A failed pass discards the cache and
//! is retried with exponential backoff.
//!
//! Operations that are needed although the desired state has not changed are repairs, and are reported to the
//! operator.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use shoal_proto::id::{ServiceId, TaskId};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::desired::desired;
use super::difference::difference;
use super::kernel::{Ended, Kernel, KernelError, Led, Sight, apply_all};
use super::led::{ended, led_to, open};
use super::leftovers::{stale_bridges, subnets_with_legacy_marks};
use super::mended::{IneffectiveRepairs, Mended, keep_in_mind};
use super::model::{Desired, Found, Op};
use super::ports::Ports;
use super::view::View;

/// Timing of the reconciler's reads and retries.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// Maximum time between two full reads of the kernel.
    pub look_ms: u64,
    /// Minimum time between two full reads, however many events arrive.
    pub pause_ms: u64,
    /// Initial retry delay after a failed pass. It doubles with each consecutive failure.
    pub retry_ms: u64,
    /// Maximum retry delay.
    pub retry_max_ms: u64,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            look_ms: 30_000,
            pause_ms: 500,
            retry_ms: 250,
            retry_max_ms: 8_000,
        }
    }
}

/// Maximum wait for a task to be removed from load balancing.
const ASIDE_MAX_MS: u64 = 5_000;
/// Maximum wait for a stopping task's external connections to finish, followed by the polling interval.
const DRAIN_MAX_MS: u64 = 2_000;
const DRAIN_LOOK_MS: u64 = 50;
/// Maximum wait for the reconciler to set up a bridge, tunnel or port.
const SETUP_MAX_MS: u64 = 3_000;
/// Maximum number of kernel events handled before the next pass.
const SIGHTS_MAX: usize = 1_024;

/// The state that the reconciler works towards.
#[derive(Debug, Clone, Default)]
pub enum Wish {
    /// No view has arrived yet, so the kernel is left unchanged.
    #[default]
    Unknown,
    /// Apply this view.
    Keep {
        /// The manager's view, corrected with the local state of tasks.
        view: Arc<View>,
        /// Index of the assignment set that the view belongs to.
        index: u64,
    },
    /// Remove all cluster state from the kernel.
    Clear,
}

/// Progress and problems of the reconciler.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Kept {
    /// Index of the latest assignment set that is fully applied.
    pub applied: u64,
    /// Index of the latest assignment set for which port reservation was attempted.
    pub held: u64,
    /// Errors from the last pass.
    pub problems: Vec<String>,
    /// Recent repairs of objects that another program removed, oldest first.
    pub mended: Vec<Mended>,
    /// Set while a repair keeps repeating without effect. The network may work regardless, so `applied` still advances.
    pub unsettled: Option<String>,
    /// The reason why a published port is unavailable, by service.
    pub ports: BTreeMap<ServiceId, String>,
    /// Local tasks that may still receive new connections.
    pub open: BTreeSet<TaskId>,
    /// Managed bridges that are configured.
    pub bridges: BTreeSet<String>,
    /// MTU of the plain tunnel, or 0 while it is unknown.
    pub mtu: u32,
    /// MTU of the encrypted tunnel, or 0 if that tunnel does not exist.
    pub sealed_mtu: u32,
    /// Whether all managed state has been removed from the kernel.
    pub cleared: bool,
}

/// Handle to the network reconciler, which stops when the last handle is dropped. Cheap to clone.
#[derive(Clone)]
pub struct Keeper {
    kernel: Arc<dyn Kernel>,
    wishes: watch::Sender<Wish>,
    kept: watch::Receiver<Kept>,
}

impl Keeper {
    /// Spawns the reconciler.
    #[must_use]
    pub fn start(kernel: Arc<dyn Kernel>, pace: Pace) -> (Self, JoinHandle<()>) {
        let (wishes, wishes_seen) = watch::channel(Wish::default());
        let (kept, kept_seen) = watch::channel(Kept::default());
        let work = Work {
            kernel: Arc::clone(&kernel),
            wishes: wishes_seen,
            kept,
            ports: Ports::default(),
            found: None,
            before: None,
            in_force: None,
            mended: Vec::new(),
            ineffective: IneffectiveRepairs::default(),
            looked: None,
            due: Due::Nothing,
            retry_ms: pace.retry_ms,
            pace,
        };
        let keeper = Self {
            kernel,
            wishes,
            kept: kept_seen,
        };
        (keeper, tokio::spawn(work.run()))
    }

    /// Sets the target state.
    pub fn wish(&self, wish: Wish) {
        self.wishes.send_replace(wish);
    }

    /// Subscribes to the reconciler's status.
    #[must_use]
    pub fn kept(&self) -> watch::Receiver<Kept> {
        self.kept.clone()
    }

    /// Returns the reason why a published port of the service is unavailable on this node, if one is.
    pub async fn port_problem(&self, service: ServiceId) -> Option<String> {
        let wished = match &*self.wishes.borrow() {
            Wish::Keep { index, .. } => *index,
            _ => return None,
        };
        let kept = self.until(|kept| kept.held >= wished).await?;
        kept.ports.get(&service).cloned()
    }

    /// Waits for the MTU of the cluster networks. Returns `None` on timeout, or if there is no view to apply.
    pub async fn mtu(&self) -> Option<u32> {
        let known = self.until(|kept| kept.mtu > 0).await;
        known.map(|kept| kept.mtu)
    }

    /// Waits for the encrypted tunnel and returns whether it exists.
    pub async fn seals(&self) -> bool {
        self.until(|kept| kept.sealed_mtu > 0).await.is_some()
    }

    /// Waits until these bridges are configured, so that their tasks start with a working network.
    pub async fn carries(&self, bridges: &BTreeSet<String>) {
        let there = self.until(|kept| kept.bridges.is_superset(bridges)).await;
        if there.is_none() && self.keeps() {
            tracing::warn!(?bridges, "bridges are not set up yet");
        }
    }

    fn keeps(&self) -> bool {
        matches!(*self.wishes.borrow(), Wish::Keep { .. })
    }

    /// Waits for a status that satisfies the predicate. Returns `None` on timeout, or immediately if there is
    /// no view to apply.
    async fn until(&self, holds: impl FnMut(&Kept) -> bool) -> Option<Kept> {
        if !self.keeps() {
            return None;
        }
        let mut kept = self.kept.clone();
        let waited = tokio::time::timeout(Duration::from_millis(SETUP_MAX_MS), kept.wait_for(holds));
        Some(waited.await.ok()?.ok()?.clone())
    }

    /// Drains a task before it is stopped. Waits up to five seconds for its removal from load balancing, then
    /// up to two seconds for its external connections to close.
    pub async fn is_aside(&self, task: TaskId) {
        let mut kept = self.kept.clone();
        let aside = kept.wait_for(|kept| !kept.open.contains(&task));
        // A failing kernel update must not keep the task running.
        let most = Duration::from_millis(ASIDE_MAX_MS);
        let waited = tokio::time::timeout(most, aside).await.is_ok();
        if !waited {
            tracing::warn!(%task, "connections may still be led to a task that is stopped");
        }
        let Some(led) = self.led_to(task) else {
            return;
        };
        // Connections that outlast the timeout are cut when the task stops.
        let drained = async {
            while self
                .kernel
                .count_connections(&led)
                .await
                .is_ok_and(|count| count > 0)
            {
                tokio::time::sleep(Duration::from_millis(DRAIN_LOOK_MS)).await;
            }
        };
        let most = Duration::from_millis(DRAIN_MAX_MS);
        tokio::time::timeout(most, drained).await.ok();
    }

    /// Returns the conntrack filter for the task's published-port connections, or `None` if the task has no
    /// address.
    fn led_to(&self, task: TaskId) -> Option<Led> {
        let wish = self.wishes.borrow();
        let Wish::Keep { view, .. } = &*wish else {
            return None;
        };
        led_to(view, task)
    }
}

/// How much kernel state the next pass must read, in ascending order of cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Nothing,
    Glance,
    Look,
}

struct Work {
    kernel: Arc<dyn Kernel>,
    wishes: watch::Receiver<Wish>,
    kept: watch::Sender<Kept>,
    ports: Ports,
    /// Cached kernel state. `None` forces a full read.
    found: Option<Found>,
    /// The last view that was applied.
    before: Option<View>,
    /// The desired state of that view.
    in_force: Option<Desired>,
    mended: Vec<Mended>,
    ineffective: IneffectiveRepairs,
    looked: Option<Instant>,
    due: Due,
    pace: Pace,
    retry_ms: u64,
}

impl Work {
    async fn run(mut self) {
        let mut sights = None;
        loop {
            if sights.is_none() {
                sights = self.watch();
            }
            let view = self.wished_view();
            let wait = self.round().await;
            let due = Instant::now() + wait;
            loop {
                tokio::select! {
                    changed = self.wishes.changed() => match changed {
                        Ok(()) if self.acknowledge_if_unchanged(view.as_ref()) => continue,
                        Ok(()) => {}
                        Err(_) => return,
                    },
                    sight = next(&mut sights) => self.take(sight, &mut sights),
                    () = tokio::time::sleep_until(due) => {}
                }
                break;
            }
        }
    }

    fn wished_view(&self) -> Option<Arc<View>> {
        match &*self.wishes.borrow() {
            Wish::Keep { view, .. } => Some(Arc::clone(view)),
            Wish::Unknown | Wish::Clear => None,
        }
    }

    /// Acknowledges new assignments without a pass if their view is already applied. The cost of a pass grows
    /// with the number of peers.
    fn acknowledge_if_unchanged(&self, applied: Option<&Arc<View>>) -> bool {
        let Wish::Keep { view, index } = self.wishes.borrow().clone() else {
            return false;
        };
        applied.is_some_and(|applied| Arc::ptr_eq(applied, &view))
            && self.kept.send_if_modified(|kept| {
                let is_settled = kept.problems.is_empty() && kept.ports.is_empty();
                if is_settled {
                    (kept.applied, kept.held) = (index, index);
                }
                is_settled
            })
    }

    fn watch(&mut self) -> Option<mpsc::UnboundedReceiver<Sight>> {
        let watching = self.kernel.watch();
        watching
            .inspect_err(|error| tracing::error!(error = chain(error), "kernel cannot be watched"))
            .ok()
    }

    /// Handles a kernel event and any others that are already queued.
    fn take(&mut self, sight: Option<Sight>, sights: &mut Option<mpsc::UnboundedReceiver<Sight>>) {
        let Some(first) = sight else {
            // The event channel closed, so events may have been missed.
            *sights = None;
            self.due = Due::Look;
            return;
        };
        let more = sights
            .iter_mut()
            .flat_map(|sights| std::iter::from_fn(|| sights.try_recv().ok()));
        for sight in std::iter::once(first).chain(more).take(SIGHTS_MAX) {
            let due = match sight {
                Sight::Links => Due::Glance,
                Sight::Ruleset | Sight::Missed => Due::Look,
                thing if self.found.as_ref().is_some_and(|found| found.explains(&thing)) => Due::Nothing,
                _ => Due::Look,
            };
            self.due = self.due.max(due);
        }
    }

    /// Runs one reconcile pass and returns the delay until the next.
    async fn round(&mut self) -> Duration {
        let wish = self.wishes.borrow_and_update().clone();
        let (mut view, index) = match wish {
            Wish::Unknown => return Duration::from_millis(self.pace.look_ms),
            Wish::Clear => (None, None),
            Wish::Keep { view, index } => (Some(View::clone(&view)), Some(index)),
        };
        let ports = view
            .as_mut()
            .map(|view| self.ports.hold(view))
            .unwrap_or_default();
        if view.is_none() {
            self.ports = Ports::default();
        }
        let open = view.as_ref().map(open).unwrap_or_default();
        let held = index.unwrap_or_default();
        // Publish before changing the kernel, because a newly added task can receive connections as soon as
        // the first operation is applied.
        self.kept.send_if_modified(|kept| {
            let before = (
                kept.open.len(),
                kept.held,
                std::mem::replace(&mut kept.ports, ports.clone()),
            );
            kept.open.extend(&open);
            kept.held = held;
            before != (kept.open.len(), held, ports.clone())
        });
        let problems = match self.carry_out(view.as_ref()).await {
            Ok(problems) => problems,
            Err(error) => {
                // The cache may be only partly updated.
                self.found = None;
                vec![chain(&error)]
            }
        };
        tracing::debug!(index = held, problems = problems.len(), "view carried out");
        self.tell(Kept {
            applied: held,
            held,
            cleared: view.is_none() && problems.is_empty(),
            mtu: self.mtu(),
            sealed_mtu: self.sealed_mtu(),
            bridges: self.bridges(),
            mended: self.mended.clone(),
            unsettled: self.ineffective.problem(),
            problems,
            ports,
            open,
        });
        self.next_round()
    }

    /// Reads the kernel, computes the difference and applies it. Returns the errors of the operations that
    /// failed.
    async fn carry_out(&mut self, view: Option<&View>) -> Result<Vec<String>, KernelError> {
        let host = view.and_then(View::this).map(|this| this.host);
        let last_read = self.looked;
        self.look(host).await?;
        self.remove_stale_bridges(view).await;
        let found = self.found.as_mut().expect("it was looked");
        let wanted = view.map_or_else(Desired::default, |view| desired(view, &found.local));
        let ops = difference(&wanted, found);
        let begun = Instant::now();
        let failed = apply_all(self.kernel.as_ref(), &ops).await;
        if let Some(subnets) = view.and_then(|view| subnets_with_legacy_marks(view, &ops)) {
            let count = self.kernel.upgrade_marks(&subnets).await?;
            tracing::info!(count, "converted the connection marks of the previous release");
        }
        tracing::debug!(steps = ops.len(), failed = failed.len(), took = ?begun.elapsed(), "steps taken");
        if !failed.is_empty() {
            self.found = None;
            return Ok(refused(&failed));
        }
        ops.iter().for_each(|op| found.apply(op));
        if ops.is_empty() && self.looked != last_read {
            self.ineffective = IneffectiveRepairs::default();
        }
        // Operations are repairs if the desired state has not changed.
        if !ops.is_empty() && self.in_force.as_ref() == Some(&wanted) {
            self.verify_repair(host, &wanted, &ops).await?;
        }
        self.in_force = Some(wanted);
        let ended = ended(self.before.as_ref(), view);
        if ended != Ended::default() {
            match self.kernel.end_connections(&ended).await {
                Ok(count) => tracing::debug!(count, ?ended, "connections ended"),
                Err(error) => tracing::error!(error = chain(&error), "connections could not be ended"),
            }
        }
        self.before = view.cloned();
        self.ports.listen();
        Ok(Vec::new())
    }

    /// Deletes leftover bridges. A failure is only logged, so that it cannot hold up the other networks.
    async fn remove_stale_bridges(&mut self, view: Option<&View>) {
        // A bridge may belong to a network of a newer view.
        let is_current = !self.wishes.has_changed().unwrap_or(true);
        let Some(found) = self.found.as_mut().filter(|_| is_current) else {
            return;
        };
        for step in stale_bridges(view, &found.local) {
            tracing::info!(?step, "deleting a bridge that no network uses");
            match self.kernel.apply(&step).await {
                Ok(()) => found.apply(&step),
                Err(error) => tracing::warn!(error = chain(&error), "cannot delete the bridge"),
            }
        }
    }

    /// Reads the kernel back after a repair. Another program is blamed only if the repair had an effect.
    async fn verify_repair(
        &mut self,
        host: Option<Ipv4Addr>,
        wanted: &Desired,
        ops: &[Op],
    ) -> Result<(), KernelError> {
        let found = self.kernel.look(host).await?;
        if difference(wanted, &found) == ops {
            // The cached state stays, so that the repair repeats only after the next full read.
            self.ineffective.record(ops);
        } else {
            self.ineffective = IneffectiveRepairs::default();
            keep_in_mind(&mut self.mended, ops);
            self.found = Some(found);
        }
        Ok(())
    }

    /// Returns the minimum time between two full reads. It is longer while repairs have no effect.
    fn pause_ms(&self) -> u64 {
        match self.ineffective.problem() {
            Some(_) => self.pace.retry_max_ms,
            None => self.pace.pause_ms,
        }
    }

    /// Refreshes the cached kernel state with a partial or a full read, if one is due.
    async fn look(&mut self, host: Option<Ipv4Addr>) -> Result<(), KernelError> {
        let since = self.looked.map(|looked| looked.elapsed());
        let after = |ms| since.is_none_or(|since| since >= Duration::from_millis(ms));
        let due = std::mem::replace(&mut self.due, Due::Nothing);
        let pause_ms = self.pause_ms();
        if let Some(found) = self.found.as_mut() {
            let devices = (found.open.device, found.sealed.device);
            if due >= Due::Glance {
                self.kernel.glance(host, found).await?;
            }
            // Deleting a tunnel device also deletes its addresses, neighbours and routes, so a changed device
            // needs a full read.
            let same = devices == (found.open.device, found.sealed.device);
            if same && due < Due::Look && !after(self.pace.look_ms) {
                return Ok(());
            }
            if same && !after(pause_ms) {
                self.due = Due::Look;
                return Ok(());
            }
        }
        self.found = None;
        self.found = Some(self.kernel.look(host).await?);
        self.looked = Some(Instant::now());
        Ok(())
    }

    fn bridges(&self) -> BTreeSet<String> {
        let bridges = self.found.iter().flat_map(|found| found.local.bridges.keys());
        bridges.cloned().collect()
    }

    fn mtu(&self) -> u32 {
        let device = self.found.as_ref().and_then(|found| found.open.device);
        device.map_or(self.kept.borrow().mtu, |device| device.mtu)
    }

    fn sealed_mtu(&self) -> u32 {
        let device = self.found.as_ref().and_then(|found| found.sealed.device);
        device.map_or(0, |device| device.mtu)
    }

    fn tell(&mut self, now: Kept) {
        self.kept.send_if_modified(|kept| {
            let mut next = now;
            if !next.problems.is_empty() {
                // After a failure, the previous state may still be in effect.
                next.applied = kept.applied;
                next.open.extend(&kept.open);
            }
            let changed = *kept != next;
            *kept = next;
            changed
        });
    }

    fn next_round(&mut self) -> Duration {
        let kept = self.kept.borrow();
        for problem in &kept.problems {
            tracing::error!(problem, "network of this node is not as it should be");
        }
        if !kept.problems.is_empty() || !kept.ports.is_empty() {
            let wait = Duration::from_millis(self.retry_ms);
            self.retry_ms = (self.retry_ms * 2).min(self.pace.retry_max_ms);
            return wait;
        }
        self.retry_ms = self.pace.retry_ms;
        let wait_ms = if self.due == Due::Look {
            self.pause_ms()
        } else {
            self.pace.look_ms
        };
        Duration::from_millis(wait_ms)
    }
}

/// Receives the next kernel event. Never completes if there is no subscription.
async fn next(sights: &mut Option<mpsc::UnboundedReceiver<Sight>>) -> Option<Sight> {
    match sights {
        Some(sights) => sights.recv().await,
        None => std::future::pending().await,
    }
}

/// Returns the distinct error messages. If a kernel feature is missing, the follow-up errors about missing
/// objects and sysctls are omitted.
fn refused(failed: &[(&Op, KernelError)]) -> Vec<String> {
    let lacks = failed
        .iter()
        .any(|(_, error)| matches!(error, KernelError::Lacks(_)));
    let follows =
        |error: &KernelError| matches!(error, KernelError::Missing { .. } | KernelError::Setting { .. });
    let told = failed.iter().filter(|(_, error)| !(lacks && follows(error)));
    let told: BTreeSet<String> = told.map(|(_, error)| chain(error)).collect();
    told.into_iter().collect()
}

/// Formats an error and its causes on one line.
fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

#[cfg(test)]
#[path = "keeper_test.rs"]
mod tests;
