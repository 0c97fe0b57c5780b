//! Tasks. A task is one attempt to run a slot, which is the position of one replica of a service.
//!
//! A task is never restarted in place; a new task replaces it. Its desired state and its observed state both
//! only move forward. The managers write its plan (placement and desired state), and the agent reports its
//! status.

use std::fmt;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::id::{NetworkId, NodeId, RevisionId, ServiceId, TaskId};
use crate::level;
use crate::limits::LISTENING_PORTS_MAX;
use crate::object::Meta;
use crate::object::container_id::ContainerId;
use crate::object::data::DataMount;
use crate::object::image::ImagePin;
use crate::object::listen::AwaitedPorts;
use crate::object::reason::Reason;
use crate::object::service::SlotKey;
use crate::spec::generic::GenericResources;
use crate::time::Timestamp;

/// One attempt to run a slot. Every manager keeps all tasks in memory, so rarely used fields are boxed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// The task's ID. Never reused.
    pub id: TaskId,
    /// The plan's metadata. The status has its own version.
    pub meta: Meta,
    /// The desired state and placement, written by the leader and the API.
    pub plan: TaskPlan,
    /// The observed state. Updates from the agent are merged into it.
    pub status: TaskStatus,
}

/// The managers' decisions about a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPlan {
    /// The service that owns the task.
    pub service: ServiceId,
    /// The slot that the task fills.
    pub slot: SlotKey,
    /// The revision that holds the task's template.
    pub revision: RevisionId,
    /// The assigned node. Immutable once set.
    pub node: Option<NodeId>,
    pub desired: DesiredState,
    /// The predecessor on the same node from which this task takes over the reservation. The scheduler counts
    /// the pair once, and this task starts only after the predecessor's container is gone.
    #[serde(rename = "inherits")]
    pub inherits_from: Option<TaskId>,
    /// The task that this one replaces, and the reason for the replacement.
    pub replaces: Option<Box<(TaskId, Reason)>>,
    /// The restart delay, as its start time and its duration in milliseconds.
    pub start_after: Option<Box<(Timestamp, u64)>>,
    /// The reason why the task is waiting for a node, or why it stays on a node that is down or drained.
    /// `None` if the task is not blocked.
    pub pending: Option<Box<Reason>>,
    /// The reason for stopping the task. `None` while it should run.
    pub stop_reason: Option<Box<Reason>>,
    /// The time at which the desired state became `Shutdown` or `Remove`.
    pub stop_since: Option<Timestamp>,
    /// The task's address on each cluster network. Allocated together with the node, and immutable
    /// afterwards.
    #[serde(default)]
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    /// The progress of connection draining. Set when the task is removed from load balancing before it stops,
    /// and kept afterwards.
    #[serde(default)]
    #[serde(rename = "leaving")]
    pub connection_drain: Option<Box<ConnectionDrain>>,
    /// The generic resources allocated to the task. Allocated together with the node, and immutable
    /// afterwards.
    #[serde(default)]
    #[serde(rename = "given")]
    pub generic_resources: GenericResources,
    /// The destination of a move that an operator requested. The task keeps running until a replacement runs
    /// there. Cleared if the move is impossible.
    #[serde(default)]
    pub moves_to: Option<Box<NodeId>>,
    /// The replica set that the task belongs to. Immutable. See [`crate::object::release`].
    #[serde(default)]
    pub replica_set: u64,
    /// The ports that the task must listen on before it counts as running. Immutable.
    #[serde(default)]
    pub awaited_ports: Option<Box<AwaitedPorts>>,
    /// How long after its start a task that has never been healthy is not stopped for that. Immutable.
    #[serde(default)]
    pub start_grace_ms: u64,
    /// Whether the task's data is not kept for its service, because the task was scaled away as one of several replicas,
    /// or an operator has removed that data.
    #[serde(default)]
    pub disowns_data: bool,
    /// The length of the lease that the leader grants to the task. Zero if it needs none.
    #[serde(default)]
    pub lease_ms: u64,
    /// Whether the task was stopped while its desired state was `Ready`, so that it can never have run.
    #[serde(default)]
    pub stopped_unstarted: bool,
    /// Whether the service declares a TCP port with `expose:`. Immutable.
    #[serde(default)]
    pub declares_port: bool,
    /// The image that the task's version has run under a tag without a digest. Set together with the node.
    #[serde(default)]
    pub image_pin: Option<Box<ImagePin>>,
    /// The monitor period, if an update has created the task and the task must prove itself. Otherwise zero. Immutable.
    #[serde(default)]
    pub trial_ms: u64,
}

/// The progress of removing a task from load balancing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Leaving")]
pub struct ConnectionDrain {
    /// The time at which the task was withdrawn from new connections.
    pub since: Timestamp,
    /// The time at which every node that could send to the task had acknowledged the withdrawal or timed out.
    /// The drain period starts then.
    #[serde(rename = "quiet_since")]
    pub acked_at: Option<Timestamp>,
    /// The nodes that did not acknowledge in time.
    #[serde(rename = "unheard")]
    pub unacked: Vec<NodeId>,
}

impl TaskPlan {
    /// Returns the node on which this pending task makes room, and the tasks that must stop for that.
    pub fn displacement(&self) -> Option<(NodeId, &[TaskId])> {
        match self.pending.as_deref()? {
            Reason::Displacing { node, tasks } => Some((*node, tasks)),
            _ => None,
        }
    }

    /// Returns whether [`Self::disowns_data`] is final. A scale-down can be undone until the task begins to stop.
    pub fn has_disowned_data(&self) -> bool {
        self.disowns_data && (!self.desired.wants_to_run() || self.connection_drain.is_some())
    }

    /// Returns the stop reason of a task that had to make room for another.
    pub fn displaced_reason(&self) -> Option<&Reason> {
        let reason = self.stop_reason.as_deref();
        reason.filter(|reason| matches!(reason, Reason::Displaced(_)))
    }

    /// Creates the plan of an unscheduled task for a slot.
    pub const fn new(service: ServiceId, slot: SlotKey, revision: RevisionId, desired: DesiredState) -> Self {
        Self {
            service,
            slot,
            revision,
            node: None,
            desired,
            inherits_from: None,
            replaces: None,
            start_after: None,
            pending: None,
            stop_reason: None,
            stop_since: None,
            addresses: Vec::new(),
            connection_drain: None,
            generic_resources: GenericResources::new(),
            moves_to: None,
            replica_set: 0,
            awaited_ports: None,
            start_grace_ms: 0,
            disowns_data: false,
            lease_ms: 0,
            stopped_unstarted: false,
            declares_port: false,
            image_pin: None,
            trial_ms: 0,
        }
    }

    /// Returns the task that this one replaces, and the reason for the replacement.
    pub fn replaces(&self) -> Option<(TaskId, &Reason)> {
        self.replaces.as_deref().map(|(task, reason)| (*task, reason))
    }

    /// Returns the restart delay, as its start time and its duration in milliseconds.
    pub fn start_after(&self) -> Option<(Timestamp, u64)> {
        self.start_after.as_deref().copied()
    }
}

/// Returns whether a task's run was a failure, whatever its exit code. A task that is stopped as unhealthy may exit with 0,
/// and so does a server that puts itself in the background before it listens on its target ports.
pub fn is_failed_run(task: &Task) -> bool {
    let has_targets = (task.plan.awaited_ports.as_ref()).is_some_and(|awaited| !awaited.ports.is_empty());
    match task.status.state {
        TaskState::Failed => true,
        TaskState::Complete => has_targets && task.status.running_since.is_none(),
        _ => false,
    }
}

/// Returns whether `task` has yet to start after a successful run of `predecessor`, which the history may have lost.
pub fn awaits_next_run(task: &Task, predecessor: Option<&Task>) -> bool {
    let cause = task.plan.replaces().map(|(_, cause)| cause);
    matches!(
        cause,
        Some(Reason::TaskEnded {
            exit_code: Some(0),
            ..
        })
    ) && !task.status.state.is_terminal()
        && task.status.running_since.is_none()
        && !predecessor.is_some_and(is_failed_run)
}

/// The observed state of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    /// The status version, incremented on every status change.
    pub version: u64,
    pub state: TaskState,
    /// The time at which the task entered this state, in the manager's cluster time.
    pub since: Timestamp,
    /// The time at which the task was first observed running. Kept after it ends, so that an update can
    /// detect an early failure.
    pub running_since: Option<Timestamp>,
    /// The node's session epoch at the time of the report.
    pub epoch: u64,
    /// A human-readable message from the agent.
    pub message: String,
    /// The reason why the task ended, if it has.
    pub reason: Option<Box<Reason>>,
    /// Whether the task caused its own end, which counts as a restart attempt.
    pub fault: Fault,
    /// Exit code of the container.
    pub exit_code: Option<i64>,
    /// The Engine's container ID.
    pub container: Option<ContainerId>,
    /// Whether the health check passes. `None` if the task has no health check.
    pub healthy: Option<bool>,
    /// The host ports that the Engine chose, as pairs of container port and node port.
    pub host_ports: Vec<(u16, u16)>,
    /// The TCP ports on which the task has listened in its own network namespace, other than on loopback, in ascending
    /// order. `None` if they are unknown.
    #[serde(default)]
    pub listening: Option<Vec<u16>>,
    /// The container's writable anonymous volumes and its bind mounts. Empty until the agent has looked at them.
    #[serde(default)]
    pub mounts: Vec<DataMount>,
    /// The length of the lease that the task's node enforces. Zero if it enforces none.
    #[serde(default)]
    pub lease_ms: u64,
    /// The Engine's ID of the container's image, if the template names it only by a tag that can move.
    #[serde(default)]
    pub image_id: Option<String>,
    /// Whether the agent stopped the task because its health check or a `post_start` hook failed.
    #[serde(default)]
    pub stopped_as_faulty: bool,
    /// Whether the task has run, and has yet to show that it still serves at the end of its trial. Kept after it ends.
    #[serde(default)]
    pub is_unconfirmed: bool,
    /// Whether the task has failed its trial, and is known to have changed none of its data.
    #[serde(default)]
    pub left_data_unchanged: bool,
    /// Whether the node's kernel could not execute the task's command, as with an image for another architecture.
    #[serde(default)]
    pub is_unexecutable: bool,
}

impl TaskStatus {
    /// Adds listening ports, up to [`LISTENING_PORTS_MAX`] in all. Returns whether the status has changed.
    pub fn add_listening(&mut self, ports: impl IntoIterator<Item = u16>) -> bool {
        let before = self.listening.as_ref().map(Vec::len);
        let known = self.listening.get_or_insert_default();
        for port in ports {
            if let Err(index) = known.binary_search(&port)
                && known.len() < LISTENING_PORTS_MAX
            {
                known.insert(index, port);
            }
        }
        before != Some(known.len())
    }

    /// Removes the fields that a cluster at `cluster_level` cannot store.
    #[must_use]
    pub fn for_level(mut self, cluster_level: u32) -> Self {
        if cluster_level < level::FIFTH {
            self.listening = None;
            self.mounts.clear();
            self.lease_ms = 0;
            self.image_id = None;
            self.stopped_as_faulty = false;
            self.is_unconfirmed = false;
            self.left_data_unchanged = false;
            self.is_unexecutable = false;
        }
        self
    }
}

/// The attribution of a task's end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The task caused it: it exited, failed its health check or could not start.
    #[default]
    Own,
    /// The cause was external: node loss, a reboot, an Engine restart, a drain or an operator.
    None,
}

/// The observed state of a task. Variants are in lifecycle order, and a task never returns to an earlier one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskState {
    /// Created, but not yet processed.
    #[default]
    New,
    /// Waiting for the scheduler to assign a node.
    Pending,
    Assigned,
    /// Received by the agent.
    Accepted,
    /// The agent is preparing the image, networks and secrets.
    Preparing,
    /// Prepared, and waiting for the manager's signal to start.
    Ready,
    /// Started, not yet healthy.
    Starting,
    /// Started, and healthy if it has a health check.
    Running,
    /// Exited with code 0.
    Complete,
    /// Stopped on request.
    Shutdown,
    /// Ended with an error.
    Failed,
    /// Could not start on this node.
    Rejected,
    /// The task's node is permanently gone.
    Orphaned,
}

/// The desired state of a task. Variants are in lifecycle order, and a task never returns to an earlier one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DesiredState {
    /// Prepare the task, but do not start it yet.
    Ready,
    /// Run the task.
    #[default]
    Running,
    /// Run the task to completion.
    Complete,
    /// Stop the task and keep it in the task history.
    Shutdown,
    /// Stop the task and delete it.
    Remove,
}

impl TaskState {
    /// Returns whether the task has ended.
    pub fn is_terminal(self) -> bool {
        self >= Self::Complete
    }

    /// Returns whether an agent's report of this state is written to the Raft log. Other reports only show progress.
    pub fn is_replicated(self) -> bool {
        self == Self::Ready || self >= Self::Running
    }
}

impl DesiredState {
    /// Returns whether the task should be running or ready to run.
    pub fn wants_to_run(self) -> bool {
        self <= Self::Complete
    }
}

impl fmt::Display for TaskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Orphaned => "orphaned",
        })
    }
}

impl fmt::Display for DesiredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ready => "ready",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Remove => "remove",
        })
    }
}
