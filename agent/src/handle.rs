//! The interface to a running event loop: commands go in, status reports and progress come out.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use shoal_proto::id::TaskId;
use shoal_proto::ingress::IngressUpdate;
use shoal_proto::net::view::EndpointState;
use shoal_proto::spec::container::Mount;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::engine::ContainerState;
use crate::ingress::IngressHandle;
use crate::lease::LeaseRenewals;
use crate::log_archive::LogArchive;
use crate::network::probe::Probes;
use crate::network::reconciler::FirewallReader;
use crate::network::wireguard;
use crate::reporter::Reporter;
use crate::task::ShutdownPhase;
use crate::task::assignments::{AssignmentUpdate, AssignmentVersion};
use crate::task::executor::longest_stop_grace_ms;
use crate::task::network::NetworkStatus;
use crate::task::reconcile::LocalState;
use crate::task::store::PersistedState;

/// A command for the event loop. All but `HostShutdown` come from a manager.
#[derive(Debug)]
pub enum ManagerCommand {
    /// Applies a complete or incremental assignment update.
    Update(Box<AssignmentUpdate>),
    /// Removes a task that is not in the assignments.
    Remove(TaskId),
    /// Keeps a task that is not in the assignments.
    Keep(TaskId),
    /// Replaces the settings and keys of the node's ingress proxy.
    Ingress(Box<IngressUpdate>),
    /// Records the epoch of a new session.
    Session(u64),
    /// Removes all of the cluster's containers, networks and files from this node.
    RemoveAll {
        /// Stops the tasks without their `pre_stop` hooks, and with the default grace period.
        forced: bool,
    },
    /// The host is shutting down. Sent by the daemon, not by a manager.
    HostShutdown(ShutdownPhase),
}

/// Status reports that the loop queues and the session sends to the manager.
#[derive(Default)]
pub struct Outbox {
    reporter: Mutex<Reporter>,
    /// Notified when there may be new reports.
    pub notify: Notify,
}

impl Outbox {
    /// Locks the report queue.
    pub fn reporter(&self) -> MutexGuard<'_, Reporter> {
        self.reporter.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the queued reports must be sent. Cancelling the wait restarts their delay.
    pub async fn due(&self) {
        let mut deadline = None;
        loop {
            let delay = self.reporter().max_delay();
            match delay {
                None => self.notify.notified().await,
                Some(Duration::ZERO) => return,
                Some(delay) => tokio::select! {
                    () = self.notify.notified() => {}
                    () = sleep_until(*deadline.get_or_insert(Instant::now() + delay)) => return,
                },
            }
        }
    }
}

/// A summary of the node's state, for sessions and for callers that wait on a condition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentProgress {
    /// Version of the newest accepted assignment set.
    pub accepted: AssignmentVersion,
    /// Number of this cluster's containers on the node.
    pub containers: usize,
    /// Number of running tasks.
    pub running: usize,
    /// Whether the Engine responds and has listed its containers.
    pub engine_reachable: bool,
    /// A message for each container that the Engine cannot inspect.
    pub unreadable: Vec<String>,
    /// Whether the node is leaving and all of the cluster's containers, networks and files are removed.
    pub cleared: bool,
    /// While the node is leaving, the longest stop grace period of its remaining tasks.
    pub leave_grace_ms: Option<u64>,
    /// The status of the node's network.
    pub network: NetworkStatus,
    /// Set while the host shuts down.
    pub shutdown: Option<ShutdownProgress>,
}

/// The work that remains before the host can shut down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShutdownProgress {
    /// Whether the network view still routes connections to a task on this node.
    pub(crate) routed: bool,
    /// Whether a container is running or an Engine call for a task is in progress.
    pub(crate) busy: bool,
    /// The longest grace period of the node's tasks, and at least the default.
    pub(crate) grace_ms: u64,
}

impl ShutdownProgress {
    pub(crate) fn from_state(local: &LocalState) -> Self {
        let routed = local.assignments.view.as_ref().is_some_and(|view| {
            let mut endpoints = view.endpoints.values();
            endpoints.any(|endpoint| endpoint.node == view.node && endpoint.state == EndpointState::Ready)
        });
        let mut containers = local.containers.values();
        let busy = containers.any(|container| container.state == ContainerState::Running)
            || local.records.values().any(|record| record.job.is_some());
        Self {
            routed,
            busy,
            grace_ms: longest_stop_grace_ms(local),
        }
    }
}

/// A handle to a running event loop. Cheap to clone.
#[derive(Clone)]
pub struct AgentHandle {
    pub(crate) commands: mpsc::UnboundedSender<ManagerCommand>,
    pub(crate) state: watch::Receiver<Arc<PersistedState>>,
    pub(crate) ingress: IngressHandle,
    pub(crate) leases: LeaseRenewals,
    pub(crate) logs: LogArchive,
    /// Reports for the manager.
    pub outbox: Arc<Outbox>,
    /// The node's current progress.
    pub progress: watch::Receiver<AgentProgress>,
    /// The Raft index of the newest assignment set that the kernel and the ingress proxy follow. It has its own
    /// channel, so that other progress does not wake the heartbeat thread.
    pub applied_index: watch::Receiver<u64>,
    /// Results of the reachability probes to other nodes.
    pub probes: Probes,
    /// The host firewall's verdicts on published ports.
    pub firewall: FirewallReader,
    /// The status of WireGuard encryption.
    pub wireguard: watch::Receiver<wireguard::WireguardStatus>,
}

impl AgentHandle {
    /// Queues a command for the loop.
    pub fn send(&self, command: ManagerCommand) {
        // The loop outlives every session, so the error can be ignored.
        self.commands.send(command).ok();
    }

    /// Returns a task's name for a message, or its id if the task is not assigned to this node.
    pub fn task_name(&self, task: TaskId) -> String {
        self.state.borrow().assignments.task_name(task)
    }

    /// Returns the mounts of a task that is assigned to this node.
    pub(crate) fn mounts(&self, task: TaskId) -> Vec<Mount> {
        let state = self.state.borrow();
        let assigned = state.assignments.tasks.get(&task);
        assigned
            .map(|assigned| assigned.template.container.mounts.clone())
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use shoal_proto::object::task::{TaskState, TaskStatus};

    use super::*;
    use crate::testing::task_id;

    fn record(outbox: &Outbox, state: TaskState) {
        let status = TaskStatus {
            state,
            ..TaskStatus::default()
        };
        outbox.reporter().record_task(task_id(1), &status);
        outbox.notify.notify_one();
    }

    #[tokio::test(start_paused = true)]
    async fn more_progress_does_not_postpone_a_report() {
        let outbox = Outbox::default();
        let mut due = pin!(outbox.due());
        for state in [TaskState::Preparing, TaskState::Starting] {
            record(&outbox, state);
            assert!(due.as_mut().now_or_never().is_none());
            let delay = outbox.reporter().max_delay().unwrap();
            tokio::time::sleep(delay * 2 / 3).await;
        }
        assert!(due.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn running_task_ends_the_delay() {
        let outbox = Outbox::default();
        let mut due = pin!(outbox.due());
        record(&outbox, TaskState::Starting);
        assert!(due.as_mut().now_or_never().is_none());
        record(&outbox, TaskState::Running);
        assert!(due.now_or_never().is_some());
    }
}
