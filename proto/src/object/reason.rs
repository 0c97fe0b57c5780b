//! Structured reasons for decisions. They are stored on the affected object and shown to operators.
//!
//! A slot is the position of one replica, which successive tasks fill. A revision is one version of a
//! service's task template.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, TaskId};
use crate::level;
use crate::object::volume::describe_data;
use crate::spec::dependency::Condition;

/// The reason why a task is pending, stopped or replaced, or why an update is paused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// No node can run the task. Lists each obstacle with the number of nodes it excludes, highest count
    /// first.
    NoSuitableNode(Vec<(Obstacle, u32)>),
    /// The task is waiting for the restart delay to elapse.
    RestartDelay {
        /// The total delay, in milliseconds.
        delay_ms: u64,
    },
    /// The restart policy allows no further attempt.
    AttemptsExhausted {
        /// Attempts made.
        attempts: u64,
        max_attempts: u64,
    },
    /// The restart policy's condition does not call for a restart.
    #[serde(rename = "ConditionMet")]
    RestartNotRequired,
    /// The previous task exited on its own.
    TaskEnded {
        /// The exit code, if there was one.
        exit_code: Option<i64>,
        /// The message from the Engine or the agent.
        message: String,
    },
    /// The task's node is down.
    NodeDown(NodeId),
    /// The task's node was removed from the cluster.
    NodeRemoved(NodeId),
    /// The task's node is drained.
    NodeDrained(NodeId),
    /// The task is moving to this node in a rebalance.
    Rebalanced(NodeId),
    /// The node no longer meets the service's constraints. The obstacle is boxed to keep the enum small.
    NodeUnsuitable(NodeId, Box<Obstacle>),
    /// The host rebooted, which stopped its containers.
    HostRebooted,
    /// The Engine restarted without live-restore.
    EngineRestarted,
    /// The container was removed manually.
    ContainerGone,
    /// A newer revision replaces the task.
    Updated,
    /// The service was scaled down.
    ScaledDown,
    ServiceRemoved,
    /// Another task fills the slot.
    Superseded(TaskId),
    /// More slots failed than the update policy tolerates.
    TooManyFailures {
        /// The number of failed slots.
        failed: u64,
        /// The total number of slots.
        total: u64,
        /// The message of the most recent failure.
        last: String,
    },
    /// An operator paused or aborted the operation.
    Operator(String),
    /// A free-form message from another source, such as a registry.
    Other(String),
    /// A network has no free address for the task, or no free block for its node.
    NetworkFull {
        /// The network's name.
        network: String,
        /// The exhausted half of the subnet.
        part: NetworkPart,
        /// The number of allocated or quarantined addresses or blocks.
        used: u64,
        /// The total number of addresses or blocks.
        size: u64,
    },
    /// The service is waiting for a dependency.
    WaitsFor {
        /// The name of the dependency.
        service: String,
        /// The condition that the dependency must meet.
        condition: Condition,
        /// The reason why the condition cannot be met without intervention, if there is one.
        obstacle: Option<Box<Reason>>,
    },
    /// The task keeps running because stopping it would violate the service's `min_available`.
    MinAvailable {
        /// The number of the service's other tasks that are running.
        running: u64,
        /// The number that must be running.
        #[serde(rename = "wanted")]
        required: u64,
    },
    /// The task stops so that the volume with this name can move to another node.
    VolumeMoving(String),
    /// The leader aborted a canary or blue-green release because of this failure.
    ReleaseFailed(String),
    /// The task stops for a backup of the volume with this name.
    VolumeBackup(String),
    /// The task fits on `node` once `tasks` have stopped, and the orchestrator stops them for that.
    Displacing {
        node: NodeId,
        tasks: Vec<TaskId>,
    },
    /// The task stops to make room for the service with this name.
    Displaced(String),
    /// A task may still write to shared storage that allows only one writer.
    UnconfirmedWriter {
        /// The name of that task's service.
        service: String,
        node: NodeId,
        /// Whether the node is up and the task's stop is overdue. Otherwise the node is down.
        is_stopping: bool,
        /// The lease that ends the wait, or zero.
        lease_ms: u64,
    },
    /// The task should stop, but waits at the stop gate.
    StopWaits {
        /// The name of the task's service.
        service: String,
        wait: StopWait,
    },
}

/// A wait at the stop gate that `service update --interrupt` ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopWait {
    /// No other replica serves.
    LastReplica,
    /// The nodes of the other replicas do not respond.
    SilentWitnesses,
    /// A replica that moved earlier does not serve yet.
    EarlierMove,
    /// The drained node still runs tasks of other services.
    OtherServices,
}

impl StopWait {
    /// Returns the reason of a task of this service.
    pub fn reason(self, service: &str) -> Reason {
        Reason::StopWaits {
            service: service.to_owned(),
            wait: self,
        }
    }

    /// Returns the wait in a task's pending reason. A cluster below level 5 stores it as text.
    pub fn of(reason: &Reason, service: &str) -> Option<Self> {
        let mut all = [
            Self::LastReplica,
            Self::SilentWitnesses,
            Self::EarlierMove,
            Self::OtherServices,
        ]
        .into_iter();
        match reason {
            Reason::StopWaits { wait, .. } => Some(*wait),
            _ => all.find(|wait| wait.reason(service).storable_at(level::PREVIOUS) == *reason),
        }
    }
}

/// The words that identify [`Reason::UnconfirmedWriter`] in its text form, which a cluster below level 5 stores.
const MAY_STILL_WRITE: &str = "may still write to shared storage on node";

/// One half of a network's subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NetworkPart {
    /// The lower half, for tasks and virtual IPs.
    Tasks,
    /// The upper half, for per-node blocks.
    Nodes,
}

/// A reason why the scheduler cannot place a task on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Obstacle {
    /// The node is not ready.
    NotReady,
    /// The node is paused and accepts no new tasks.
    Paused,
    Drained,
    /// The node does not satisfy this placement constraint.
    Constraint(String),
    /// The node does not match the image's platform.
    Platform(String),
    /// The node has too little unreserved CPU.
    Cpu {
        /// The shortfall, in billionths of a core.
        missing_nano_cpus: u64,
    },
    /// The node has too little unreserved memory.
    Memory {
        /// The shortfall, in bytes.
        missing_bytes: u64,
    },
    /// The node has too few unreserved PIDs.
    Pids {
        /// The shortfall, in processes.
        missing: u64,
    },
    /// A host port is already in use.
    HostPort {
        port: u16,
        /// The task that uses the port, if known.
        holder: Option<TaskId>,
    },
    /// The node has reached `max_replicas_per_node`.
    MaxReplicas {
        /// The limit per node.
        limit: u64,
    },
    /// One of the task's volumes is on another node.
    VolumeElsewhere {
        /// The volume's name.
        volume: String,
        /// The node that holds the volume.
        node: NodeId,
    },
    /// The node lacks this log or volume driver.
    Plugin(String),
    /// The node has no agent, so it cannot run tasks.
    NoAgent,
    /// The node has too few free generic resources of one kind.
    #[serde(rename = "Things")]
    GenericResources {
        kind: String,
        /// The shortfall.
        missing: u64,
    },
    /// A generic resource requested by name is unavailable.
    #[serde(rename = "Thing")]
    NamedResource {
        kind: String,
        name: String,
        /// The task that holds the resource, or `None` if the node does not have it.
        holder: Option<TaskId>,
    },
    /// Placing the task on the node would exceed `max_skew` for the spread label.
    Skew {
        /// The node's value of the spread label.
        value: String,
        /// The resulting skew, in tasks.
        #[serde(rename = "ahead")]
        skew: u64,
        /// The maximum skew.
        limit: u64,
    },
    /// The node's agent is too old to support the task's spec.
    AgentTooOld {
        /// The compatibility level that the spec needs.
        level: u32,
    },
    /// The task needs the volume with this name, which is being moved.
    VolumeMoving(String),
    /// The task needs the volume with this name, which a backup is copying.
    VolumeBackup(String),
    /// An `apart_from` rule excludes the node.
    ApartFrom {
        /// The name of the other service.
        service: String,
        /// The rule's label, or empty if the other service is on the node itself.
        across: String,
    },
    /// The node is making room for the service with this name, which has a higher priority.
    KeptFor(String),
}

/// Returns the last 12 characters of a task id, which are random. Tables display this form.
pub fn short_id(task: TaskId) -> String {
    task.text()[13..].to_owned()
}

impl Obstacle {
    /// Describes the obstacle in a sentence about `count` nodes, which `nodes` names: `2 nodes are not
    /// ready`.
    fn sentence(&self, nodes: &str, count: u32) -> String {
        // For several nodes, a shortfall is the smallest one.
        let (is, has, does, needs) = match count {
            1 => ("is", "has", "does", "needs"),
            _ => ("are", "have", "do", "need at least"),
        };
        let in_use = |resource: String, holder: &Option<TaskId>| match holder {
            Some(task) if count == 1 => {
                format!("{resource} is in use by task {} on {nodes}", short_id(*task))
            }
            _ => format!("{resource} is in use on {nodes}"),
        };
        match self {
            Self::NotReady => format!("{nodes} {is} not ready"),
            Self::Paused => format!("{nodes} {is} paused"),
            Self::Drained => format!("{nodes} {is} drained"),
            Self::Constraint(text) => format!("{nodes} {does} not satisfy the constraint {text}"),
            Self::Platform(text) => format!("{nodes} {does} not match the platform {text}"),
            Self::Cpu { missing_nano_cpus } => {
                format!("{nodes} {needs} {:.2} more CPUs", *missing_nano_cpus as f64 / 1e9)
            }
            Self::Memory { missing_bytes } => {
                format!(
                    "{nodes} {needs} {} MiB more memory",
                    missing_bytes.div_ceil(1 << 20)
                )
            }
            Self::Pids { missing } => format!("{nodes} {needs} {missing} more pids"),
            Self::HostPort { port, holder } => in_use(format!("host port {port}"), holder),
            Self::MaxReplicas { limit } => format!("{nodes} {has} reached max_replicas_per_node {limit}"),
            Self::VolumeElsewhere { volume, node } => format!("{} is on node {node}", describe_data(volume)),
            Self::Plugin(name) => format!("{nodes} {does} not have the plugin {name}"),
            Self::NoAgent => format!("{nodes} {has} no agent"),
            Self::AgentTooOld { level } => format!("{nodes} {has} an agent older than level {level}"),
            Self::VolumeMoving(volume) => format!("volume {volume} is being moved"),
            Self::VolumeBackup(volume) => format!("volume {volume} is being backed up"),
            Self::ApartFrom { service, across } if across.is_empty() => {
                format!("{nodes} {has} a replica of {service}, which apart_from excludes")
            }
            Self::ApartFrom { service, across } => {
                format!(
                    "{nodes} {has} the same {across} as a replica of {service}, which apart_from excludes"
                )
            }
            Self::KeptFor(service) => format!("{nodes} {is} making room for {service}"),
            Self::GenericResources { kind, missing } => format!("{nodes} {needs} {missing} more {kind}"),
            Self::Skew { value, skew, limit } => {
                format!("{nodes} would raise the skew of {value:?} to {skew}, above max_skew {limit}")
            }
            Self::NamedResource { kind, name, holder } => match holder {
                Some(_) => in_use(format!("{kind} {name}"), holder),
                None => format!("{nodes} {does} not have {kind} {name}"),
            },
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence("the node", 1))
    }
}

impl fmt::Display for NetworkPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Tasks => "address for tasks",
            Self::Nodes => "address for nodes",
        })
    }
}

fn write_no_suitable_node(f: &mut fmt::Formatter<'_>, obstacles: &[(Obstacle, u32)]) -> fmt::Result {
    let sentences = obstacles.iter().map(|(obstacle, count)| match count {
        1 => obstacle.sentence("1 node", 1),
        _ => obstacle.sentence(&format!("{count} nodes"), *count),
    });
    write!(
        f,
        "no suitable node ({})",
        sentences.collect::<Vec<_>>().join("; ")
    )
}

const fn condition_phrase(condition: Condition) -> &'static str {
    match condition {
        Condition::Started => "to run",
        Condition::Healthy => "to be healthy",
        Condition::Completed => "to complete",
    }
}

impl Reason {
    /// Returns whether failures paused or rolled back a rollout, as opposed to an operator.
    pub const fn is_rollout_failure(&self) -> bool {
        matches!(self, Self::TooManyFailures { .. } | Self::ReleaseFailed(_))
    }

    /// Returns whether the restart policy gives a task that ended for this reason no successor.
    pub const fn is_final(&self) -> bool {
        matches!(self, Self::AttemptsExhausted { .. } | Self::RestartNotRequired)
    }

    /// Returns the reason itself, or its text if a cluster of this level cannot store its kind.
    pub fn storable_at(self, level: u32) -> Self {
        match level::missing_at(level, &self) {
            Some(_) => Self::Other(self.to_string()),
            None => self,
        }
    }

    /// Returns whether this is [`Self::UnconfirmedWriter`] or its text form.
    pub fn is_writer_wait(&self) -> bool {
        match self {
            Self::Other(text) => text.contains(MAY_STILL_WRITE),
            other => matches!(other, Self::UnconfirmedWriter { .. }),
        }
    }

    /// Formats the reason with node names. `node_name` returns `None` for an unknown node, which is then
    /// shown by its id, as `Display` shows every node.
    pub fn describe(&self, node_name: impl Fn(NodeId) -> Option<String>) -> String {
        let text = self.to_string();
        // Free-form reasons also contain ids, so the text is searched instead of the fields.
        let mut described = text.clone();
        for token in text.split(|c: char| !c.is_ascii_alphanumeric()) {
            if let Ok(id) = token.parse::<NodeId>()
                && let Some(name) = node_name(id)
            {
                described = described.replace(token, &name);
            }
        }
        described
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSuitableNode(obstacles) if obstacles.is_empty() => {
                write!(f, "no suitable node: the cluster has no nodes")
            }
            Self::NoSuitableNode(obstacles) => write_no_suitable_node(f, obstacles),
            Self::RestartDelay { delay_ms } => {
                write!(f, "waiting {:.1} s before restarting", *delay_ms as f64 / 1e3)
            }
            Self::AttemptsExhausted {
                attempts,
                max_attempts,
            } => write!(f, "not restarted: {attempts} of {max_attempts} attempts made"),
            Self::RestartNotRequired => write!(f, "not restarted: the restart condition does not require it"),
            // The agent's message already includes the exit code where it is relevant.
            Self::TaskEnded { message, .. } if !message.is_empty() => write!(f, "{message}"),
            Self::TaskEnded {
                exit_code: Some(code),
                ..
            } => write!(f, "task ended with exit code {code}"),
            Self::TaskEnded { exit_code: None, .. } => write!(f, "task ended"),
            Self::NodeDown(node) => write!(f, "node {node} is down"),
            Self::NodeRemoved(node) => write!(f, "node {node} was removed"),
            Self::NodeDrained(node) => write!(f, "node {node} is drained"),
            Self::Rebalanced(node) => write!(f, "moving to node {node} to rebalance load"),
            Self::NodeUnsuitable(node, obstacle) => write_unsuitable(f, *node, obstacle),
            Self::HostRebooted => write!(f, "host was rebooted"),
            Self::EngineRestarted => write!(f, "engine restarted without live-restore"),
            Self::ContainerGone => write!(f, "container was removed manually"),
            Self::Updated => write!(f, "replaced by a newer revision"),
            Self::ScaledDown => write!(f, "service was scaled down"),
            Self::ServiceRemoved => write!(f, "service was removed"),
            Self::VolumeMoving(name) => {
                let data = describe_data(name);
                write!(f, "stopped to move {data}, or to use another copy of it")
            }
            Self::VolumeBackup(volume) => write!(f, "stopped to back up volume {volume}"),
            Self::Displacing { node, .. } => write_displacing(f, *node),
            Self::UnconfirmedWriter {
                service,
                node,
                is_stopping,
                lease_ms,
            } => write_unconfirmed_writer(f, (service, *node), *is_stopping, *lease_ms),
            Self::StopWaits { service, wait } => write_stop_wait(f, service, *wait),
            Self::Displaced(service) => write!(f, "displaced by {service}, which has a higher priority"),
            Self::ReleaseFailed(failure) => write!(f, "the release failed: {failure}"),
            Self::Superseded(task) => write!(f, "superseded by task {}", short_id(*task)),
            Self::TooManyFailures { failed, total, last } => {
                write!(f, "{failed} of {total} slots failed: {last}")
            }
            Self::Operator(text) | Self::Other(text) => write!(f, "{text}"),
            Self::NetworkFull {
                network,
                part,
                used,
                size,
            } => write!(
                f,
                "network {network} has no {part} left, {used} of {size} are used: move services to another \
                 network, or recreate it with a larger --subnet"
            ),
            Self::MinAvailable { running, required } => write!(
                f,
                "min_available is {required}, and stopping this task would leave {running} running"
            ),
            Self::WaitsFor {
                service,
                condition,
                obstacle,
            } => write_waits_for(f, service, *condition, obstacle.as_deref()),
        }
    }
}

fn write_unsuitable(f: &mut fmt::Formatter<'_>, node: NodeId, obstacle: &Obstacle) -> fmt::Result {
    let cause = obstacle.sentence("it", 1);
    write!(f, "node {node} is no longer suitable: {cause}")
}

fn write_displacing(f: &mut fmt::Formatter<'_>, node: NodeId) -> fmt::Result {
    write!(
        f,
        "waiting for tasks of lower priority to make room on node {node}"
    )
}

fn write_stop_wait(f: &mut fmt::Formatter<'_>, name: &str, wait: StopWait) -> fmt::Result {
    let cause = match wait {
        StopWait::LastReplica => "the last serving replica keeps running until another one serves",
        StopWait::SilentWitnesses => "the task keeps running until the nodes of the other replicas respond",
        StopWait::EarlierMove => "the task moves once the other replicas serve",
        StopWait::OtherServices => "a global task keeps running until the node's other tasks have moved",
    };
    write!(
        f,
        "{cause}; see `shoal why {name}`, or risk an outage with `shoal service update --interrupt {name}`"
    )
}

fn write_unconfirmed_writer(
    f: &mut fmt::Formatter<'_>,
    (service, node): (&str, NodeId),
    is_stopping: bool,
    lease_ms: u64,
) -> fmt::Result {
    write!(f, "{service} {MAY_STILL_WRITE} {node}")?;
    let command = format!("`shoal service update --interrupt {service}`");
    match (is_stopping, lease_ms) {
        (true, _) => write!(
            f,
            ", where it does not stop; once it can no longer write, run {command}"
        ),
        (false, 0) => write!(
            f,
            ", which is down; once that host is off, run {command}; for automatic failover, set x-shoal.lease"
        ),
        (false, _) => write!(
            f,
            ", which is down; waiting for its lease of {} s to run out",
            lease_ms.div_ceil(1_000)
        ),
    }
}

fn write_waits_for(
    f: &mut fmt::Formatter<'_>,
    service: &str,
    condition: Condition,
    obstacle: Option<&Reason>,
) -> fmt::Result {
    write!(f, "waiting for {service} {}", condition_phrase(condition))?;
    obstacle.map_or(Ok(()), |cause| {
        write!(f, ", which requires intervention: {cause}")
    })
}

#[cfg(test)]
mod tests {
    use super::{Obstacle, Reason, short_id};
    use crate::id::{NodeId, TaskId};
    use crate::time::Timestamp;

    #[test]
    fn each_obstacle_is_a_sentence_with_its_node_count() {
        let node = NodeId::new(Timestamp::from_ms(1), 1);
        let volume = "data".to_owned();
        let reason = Reason::NoSuitableNode(vec![
            (Obstacle::VolumeElsewhere { volume, node }, 3),
            (Obstacle::NotReady, 2),
            (
                Obstacle::Memory {
                    missing_bytes: 1 << 20,
                },
                2,
            ),
            (Obstacle::Paused, 1),
        ]);
        assert_eq!(
            reason.describe(|id| (id == node).then(|| "h3".to_owned())),
            "no suitable node (volume data is on node h3; 2 nodes are not ready; 2 nodes need at least 1 MiB \
             more memory; 1 node is paused)"
        );
    }

    #[test]
    fn task_ids_are_short() {
        let task = TaskId::new(Timestamp::from_ms(1), 1);
        assert_eq!(short_id(task), "000000000001");
        assert_eq!(
            Reason::Superseded(task).to_string(),
            "superseded by task 000000000001"
        );
    }
}
