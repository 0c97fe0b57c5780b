//! The interface to a running event loop: commands go in, status reports and progress come out.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use shoal_proto::id::TaskId;
use tokio::sync::{Notify, mpsc, watch};

use crate::daemon::shutdown::ShutdownProgress;
use crate::network::probe::Probes;
use crate::network::{NetworkStatus, wireguard};
use crate::session::reporter::Reporter;
use crate::task::ShutdownPhase;
use crate::task::assignments::{AssignmentUpdate, AssignmentVersion};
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
}

/// A summary of the node's state, for heartbeats and for callers that wait on a condition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentProgress {
    /// Version of the newest accepted assignment set.
    pub accepted: AssignmentVersion,
    /// Raft index of the newest assignment set for which the kernel's network is configured.
    pub applied: u64,
    /// Number of this cluster's containers on the node.
    pub containers: usize,
    /// Number of running tasks.
    pub running: usize,
    /// Whether the Engine responds and the container cache is in sync with it.
    pub engine_reachable: bool,
    /// Whether the node is leaving and all of the cluster's containers, networks and files are removed.
    pub cleared: bool,
    /// While the node is leaving, the longest stop grace period of its remaining tasks.
    pub leave_grace_ms: Option<u64>,
    /// The status of the node's network.
    pub network: NetworkStatus,
    /// Set while the host shuts down.
    pub shutdown: Option<ShutdownProgress>,
}

/// A handle to a running event loop. Cheap to clone.
#[derive(Clone)]
pub struct AgentHandle {
    pub(super) commands: mpsc::UnboundedSender<ManagerCommand>,
    pub(super) state: watch::Receiver<Arc<PersistedState>>,
    /// Reports for the manager.
    pub outbox: Arc<Outbox>,
    /// The node's current progress.
    pub progress: watch::Receiver<AgentProgress>,
    /// Results of the reachability probes to other nodes.
    pub probes: Probes,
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
    #[must_use]
    pub fn task_name(&self, task: TaskId) -> String {
        self.state.borrow().assignments.task_name(task)
    }
}
