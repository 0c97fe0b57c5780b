//! Response types of the client, and their conversion from protobuf messages.

use std::collections::BTreeMap;
use std::fmt::Display;

use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::object::Meta;
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::content::{Content, ContentVersion};
use shoal_proto::object::convergence::{ObservedTask, ServiceProgress};
use shoal_proto::object::health::{Health, Problem, ServiceHealth};
use shoal_proto::object::network::Network;
use shoal_proto::object::node::Node;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{HostPort, Revision, Service, ServiceSpec, SlotKey};
use shoal_proto::object::stack::Stack;
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::{Approval, RolloutState};
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;

/// The status of the cluster and its managers.
#[derive(Debug, Clone)]
pub struct ClusterStatus {
    pub id: String,
    pub spec: ClusterSpec,
    /// The version of the cluster object, which holds the settings.
    pub version: u64,
    /// The status of each manager.
    pub managers: Vec<ManagerRow>,
    /// The Raft index of the response.
    pub index: u64,
    /// The age of a stale response in milliseconds. Zero if the leader responded.
    pub age_ms: u64,
    /// The number of ready nodes and the total.
    pub nodes: (u64, u64),
    pub services: u64,
    /// The number of running tasks.
    pub tasks_running: u64,
    /// How many more manager failures the quorum tolerates.
    pub tolerated_manager_failures: u64,
    /// Warnings to show to the user.
    pub warnings: Vec<String>,
    /// Whether the cluster can absorb the loss of any one node. `None` if the manager does not report it.
    pub spare: Option<super::simulate::SpareCapacity>,
    /// Whether managers need the unlock key to start.
    pub autolock: bool,
    /// Why some traffic between nodes is still in clear text, against the setting.
    pub encryption_wait: Option<String>,
    /// The root CA and its rotation status.
    pub ca: super::CaStatus,
    /// The cluster's compatibility level.
    pub level: u64,
    /// Set while scheduling is paused after a restore.
    pub paused: Option<wire::PausedRestore>,
    /// Overall health, or `None` in a brief status.
    pub health: Option<Health>,
    /// The objects that need attention, most severe first.
    pub problems: Vec<Problem>,
    /// Set in a stale status if the manager cannot reach a quorum.
    pub quorum_lost: bool,
    /// The heartbeat period in effect, which exceeds the default setting in a large cluster.
    pub heartbeat_period_ms: u64,
}

/// The status of one manager.
#[derive(Debug, Clone)]
pub struct ManagerRow {
    /// The node ID.
    pub node: String,
    pub hostname: String,
    /// The address as `host:port`.
    pub addr: String,
    /// Whether it is the Raft leader.
    pub leader: bool,
    /// Whether the leader can reach it.
    pub reachable: bool,
    /// Whether it is a Raft voter rather than a learner.
    pub voter: bool,
    /// Whether its disk is full, in which case it does not count towards the quorum.
    pub disk_full: bool,
    /// Its Shoal version, or `unknown`.
    pub version: String,
}

/// A row of `node ls`.
#[derive(Debug, Clone)]
pub struct NodeRow {
    pub node: Node,
    /// Its manager status, or `None` for a worker.
    pub manager: Option<ManagerRow>,
    /// Whether the responding manager runs on this node.
    pub is_self: bool,
    /// The number of running tasks on the node.
    pub tasks_running: u64,
    pub health: Health,
    /// The CPU and memory that no task has reserved.
    pub unreserved: Option<Resources>,
    /// Milliseconds since its last heartbeat, if the manager has received one.
    pub heartbeat_age_ms: Option<u64>,
}

/// A row of `service ls`.
#[derive(Debug, Clone)]
pub struct ServiceRow {
    pub service: Service,
    /// The number of running tasks.
    pub running: u64,
    /// The desired number of tasks.
    pub desired: u64,
    /// The number of completed tasks, for a job.
    pub completed: u64,
    /// The image of the desired revision.
    pub image: String,
    /// The stack's name, or empty if the service is not in a stack.
    pub stack: String,
    /// The service's virtual IPv6 addresses, by network ID.
    pub ipv6_addresses: BTreeMap<String, String>,
    /// The service's health and update progress.
    pub status: ServiceHealth,
    /// The time left in a release's timed pause, or until its old tasks are stopped.
    pub release_left_ms: Option<u64>,
    /// The time left while all slots are up to date and still monitored. Zero until the leader has accepted the tasks.
    pub monitor_left_ms: Option<u64>,
    /// Whether a promoted release has too few standby tasks to switch back to.
    pub lacks_standby: bool,
    /// Absent for a job, during an unpromoted release, and with managers of the previous release.
    pub progress: Option<ServiceProgress>,
}

/// A service with its desired and previous revisions.
#[derive(Debug, Clone)]
pub struct ServiceDetail {
    /// The summary shown by `service ls`.
    pub row: ServiceRow,
    /// The desired revision.
    pub revision: Revision,
    /// The previous revision, if any.
    pub previous: Option<Revision>,
}

/// A row of `service ps`.
#[derive(Debug, Clone)]
pub struct TaskRow {
    pub task: Task,
    /// The service's name.
    pub service: String,
    /// The node's name, or empty while the task is unassigned.
    pub node: String,
    pub image: String,
    /// The number of the task's revision.
    pub revision: u64,
    /// Whether the task's template matches the service's desired revision.
    pub up_to_date: bool,
    /// Names of the nodes that did not acknowledge in time that they stopped routing to this task. They may
    /// have kept sending it connections.
    pub unacked_nodes: Vec<String>,
    /// When the task's node went down, if the task had not terminated. Its state is then the last one
    /// reported.
    pub unknown_since: Option<Timestamp>,
    /// The reason and the remedy, if the task is the only writer of shared storage and its node is down.
    pub writer_wait: Option<String>,
    /// The id of an older task of the slot that is still alive, and from which this one takes over.
    pub takes_over_from: Option<String>,
    /// What the task waits for in that takeover.
    pub takeover_wait: Option<String>,
    /// The startup step that the agent last reported. It is not stored in the cluster state.
    pub progress: String,
    /// The host ports of the task's template.
    pub host_ports: Vec<HostPort>,
    /// The task's part in a canary or blue-green release.
    pub role: TaskRole,
}

impl ServiceRow {
    /// Describes the service's release with its step, weight and time left, if it has one.
    pub fn release_status(&self) -> Option<String> {
        let status = self.service.release.as_ref()?.describe(self.release_left_ms);
        Some(match self.service.rollout.as_ref() {
            Some(rollout) if rollout.approval == Approval::Pending => {
                format!("{status}, waiting for promotion")
            }
            Some(rollout) if rollout.state == RolloutState::Paused => format!("{status}, paused"),
            _ => status,
        })
    }
}

impl ServiceDetail {
    /// Returns the spec that replaces every task and changes nothing else.
    pub fn forced_spec(&self) -> ServiceSpec {
        let mut spec = self.spec();
        spec.template.force_update += 1;
        spec
    }
}

impl ObservedTask for TaskRow {
    fn task(&self) -> &Task {
        &self.task
    }

    fn role(&self) -> TaskRole {
        self.role
    }

    fn is_up_to_date(&self) -> bool {
        self.up_to_date
    }

    fn is_status_known(&self) -> bool {
        self.unknown_since.is_none()
    }
}

impl TaskRow {
    /// Returns the task's state. The steps of a start are not stored, so they come from the agent's progress.
    pub fn current_state(&self) -> TaskState {
        let steps = [
            TaskState::Accepted,
            TaskState::Preparing,
            TaskState::Ready,
            TaskState::Starting,
        ];
        let reported = self.progress.split(':').next().unwrap_or_default();
        let step = steps.into_iter().find(|step| step.to_string() == reported);
        step.unwrap_or_default().max(self.task.status.state)
    }

    /// Returns the display name: `web.1`, or `web.HOST` for a task of a global service.
    pub fn name(&self) -> String {
        match self.task.plan.slot {
            slot @ SlotKey::Number(_) => format!("{}.{slot}", self.service),
            SlotKey::Node(_) => format!("{}.{}", self.service, self.node),
        }
    }
}

/// A row of `stack ls`.
#[derive(Debug, Clone)]
pub struct StackRow {
    pub stack: Stack,
    pub services: u64,
    /// The health of the stack's least healthy service.
    pub health: Health,
    /// The services that were changed by hand since the last deploy, sorted by name.
    pub drifted_services: Vec<String>,
}

/// Distinguishes secrets from configs, which differ only in who may read their data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContentKind {
    /// Data that only tasks can read.
    Secret,
    /// Data that operators can also read.
    Config,
}

impl ContentKind {
    /// Returns `secret` or `config`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }
}

/// A secret or a config.
#[derive(Debug, Clone)]
pub struct ContentRow {
    /// The object's ID.
    pub id: String,
    /// The object's name.
    pub name: String,
    /// The object's version, timestamps and cause of the last change.
    pub meta: Meta,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The retained versions, oldest first.
    pub versions: Vec<ContentVersion>,
    /// The data of a config's latest version. `None` for secrets and in list responses.
    pub data: Option<Vec<u8>>,
    /// The services that reference it, starting with those on the latest version.
    pub users: Vec<ContentUser>,
}

/// A service's reference to one version of a secret or config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContentUser {
    /// The version number.
    pub version: u64,
    /// The service's name.
    pub service: String,
    /// Whether the tasks use the version now. If not, only an older revision of the service references it.
    pub is_current: bool,
}

/// A row of `network ls`.
#[derive(Debug, Clone)]
pub struct NetworkRow {
    pub network: Network,
    /// The used and total number of addresses for tasks and virtual IPs.
    pub usage: Option<(u64, u64)>,
    /// The prefix of the network's IPv6 addresses, or `None` if it is IPv4-only.
    pub prefix: Option<Ipv6Prefix>,
}

impl NetworkRow {
    pub(super) fn from_wire(message: wire::Network) -> anyhow::Result<Self> {
        let usage = message.usage.as_ref().map(|usage| (usage.used, usage.size));
        let prefix = (!message.prefix.is_empty()).then(|| message.prefix.parse::<Ipv6Prefix>());
        let prefix = prefix
            .transpose()
            .map_err(|error| decode_error(&error.to_string()))?;
        Ok(Self {
            network: decode(message)?,
            usage,
            prefix,
        })
    }

    /// Returns the network's IPv6 subnet in CIDR notation.
    pub fn ipv6_subnet(&self) -> Option<String> {
        let (first, length) = self.prefix?.range(self.network.subnet?);
        Some(format!("{first}/{length}"))
    }
}

/// Converts a protobuf message to its domain type. Fails on values that this client does not know, as sent by
/// a newer manager.
pub(super) fn decode<W, D: TryFrom<W, Error: Display>>(message: W) -> anyhow::Result<D> {
    D::try_from(message).map_err(|error| decode_error(&error.to_string()))
}

/// Like [`decode`], for a repeated field.
pub(super) fn decode_all<W, D: TryFrom<W, Error: Display>>(messages: Vec<W>) -> anyhow::Result<Vec<D>> {
    messages.into_iter().map(decode).collect()
}

/// Like [`decode`], for a required field. `field` names the field in the error.
pub(super) fn decode_required<W, D>(message: Option<W>, field: &str) -> anyhow::Result<D>
where
    D: TryFrom<W, Error: Display>,
{
    decode(message.ok_or_else(|| decode_error(&format!("{field} is missing")))?)
}

fn decode_error(reason: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "cannot decode the manager's response: {reason}; this client may be older than the cluster"
    )
}

pub(super) fn manager_row(row: wire::ManagerStatus) -> ManagerRow {
    ManagerRow {
        node: row.node_id,
        hostname: row.hostname,
        addr: row.addr,
        leader: row.leader,
        reachable: row.reachable,
        voter: row.voter,
        disk_full: row.disk_full,
        version: Some(row.version)
            .filter(|version| !version.is_empty())
            .unwrap_or_else(|| "unknown".to_owned()),
    }
}

pub(super) fn node_row(row: wire::NodeRow) -> anyhow::Result<NodeRow> {
    Ok(NodeRow {
        node: decode_required(row.node, "node")?,
        manager: row.manager.filter(|m| !m.node_id.is_empty()).map(manager_row),
        is_self: row.self_,
        tasks_running: row.tasks_running,
        health: row.health.unwrap_or_default().into(),
        unreserved: row.unreserved.map(decode).transpose()?,
        heartbeat_age_ms: row.silent_ms,
    })
}

pub(super) fn service_row(row: wire::ServiceRow) -> anyhow::Result<ServiceRow> {
    Ok(ServiceRow {
        service: decode_required(row.service, "service")?,
        running: row.running_tasks,
        desired: row.desired_tasks,
        completed: row.completed_tasks,
        image: row.image,
        stack: row.stack_name,
        ipv6_addresses: row.ipv6_addresses,
        status: row.status.unwrap_or_default().into(),
        release_left_ms: row.release_left_ms,
        monitor_left_ms: row.monitor_left_ms,
        lacks_standby: row.lacks_standby,
        progress: row.progress.map(decode).transpose()?,
    })
}

pub(super) fn task_row(row: wire::TaskRow) -> anyhow::Result<TaskRow> {
    Ok(TaskRow {
        role: row.role().into(),
        task: decode_required(row.task, "task")?,
        service: row.service_name,
        node: row.node_name,
        image: row.image,
        revision: row.revision_number,
        up_to_date: row.up_to_date,
        unacked_nodes: row.unheard_names,
        unknown_since: row.unknown_since_ms.map(Timestamp::from_ms),
        writer_wait: Some(row.writer_wait).filter(|wait| !wait.is_empty()),
        takes_over_from: Some(row.takes_over_from).filter(|id| !id.is_empty()),
        takeover_wait: Some(row.takeover_wait).filter(|wait| !wait.is_empty()),
        progress: row.progress,
        host_ports: decode_all(row.host_ports)?,
    })
}

impl<I: ToString> From<Content<I>> for ContentRow {
    /// Leaves the data and the users empty.
    fn from(content: Content<I>) -> Self {
        Self {
            id: content.id.to_string(),
            name: content.name,
            meta: content.meta,
            labels: content.labels,
            versions: content.versions,
            data: None,
            users: Vec::new(),
        }
    }
}
