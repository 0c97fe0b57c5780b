//! What the cluster answers, as rows of domain types.

use std::collections::BTreeMap;

use shoal_proto::cluster::ClusterSpec;
use shoal_proto::content::{Content, ContentVersion};
use shoal_proto::health::{Health, Problem, ServiceHealth};
use shoal_proto::network::Network;
use shoal_proto::node::Node;
use shoal_proto::object::Meta;
use shoal_proto::prefix::Prefix;
use shoal_proto::resources::Resources;
use shoal_proto::service::{HostPort, Platform, Revision, Service, SlotKey};
use shoal_proto::stack::Stack;
use shoal_proto::task::Task;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;

use crate::exit::{Ends, Exit};

/// The cluster and who leads it.
#[derive(Debug, Clone)]
pub struct ClusterStatus {
    /// Id.
    pub id: String,
    /// Rules.
    pub spec: ClusterSpec,
    /// Of the cluster object, which holds the rules.
    pub version: u64,
    /// Its managers.
    pub managers: Vec<ManagerRow>,
    /// Raft index of the answer.
    pub index: u64,
    /// How old the answer is; zero for one of the leader.
    pub age_ms: u64,
    /// Nodes that are ready, and all.
    pub nodes: (u64, u64),
    /// Services.
    pub services: u64,
    /// Tasks that run.
    pub tasks_running: u64,
    /// Managers that may still be lost.
    pub managers_may_be_lost: u64,
    /// Things to look at.
    pub warnings: Vec<String>,
    /// Whether any one node may be lost; none from a manager that does not say.
    pub spare: Option<super::simulate::Spare>,
    /// Whether managers need the unlock key to start.
    pub autolock: bool,
    /// The root.
    pub ca: super::CaStatus,
    /// The cluster's compatibility level.
    pub level: u64,
    /// Set while scheduling is paused after a restore.
    pub paused: Option<PausedRestore>,
    /// `None` if the manager is too old to report it.
    pub health: Option<Health>,
    /// The objects that need attention, most severe first.
    pub problems: Vec<Problem>,
    /// Set in a stale status if the manager cannot reach a quorum.
    pub quorum_lost: bool,
}

/// A restore after which scheduling has not been resumed.
#[derive(Debug, Clone)]
pub struct PausedRestore {
    /// When the backup was taken.
    pub backup_at: Timestamp,
    /// When it was restored.
    pub restored_at: Timestamp,
    /// Where the nodes differ from the backup: a node's name and a description.
    pub differences: Vec<(String, String)>,
}

pub(super) fn paused_restore(paused: wire::PausedRestore) -> PausedRestore {
    PausedRestore {
        backup_at: Timestamp::from_ms(paused.backup_at_ms),
        restored_at: Timestamp::from_ms(paused.restored_at_ms),
        differences: paused
            .differences
            .into_iter()
            .map(|one| (one.node, one.description))
            .collect(),
    }
}

/// One manager.
#[derive(Debug, Clone)]
pub struct ManagerRow {
    /// Its node.
    pub node: String,
    /// Its host's name.
    pub hostname: String,
    /// host:port.
    pub addr: String,
    /// Leads.
    pub leader: bool,
    /// The leader hears from it.
    pub reachable: bool,
    /// Votes.
    pub voter: bool,
    /// Its disk is full, so it does not count towards the quorum.
    pub disk_full: bool,
    /// Its release, or `unknown`.
    pub version: String,
}

/// A row of `node ls`.
#[derive(Debug, Clone)]
pub struct NodeRow {
    /// The node.
    pub node: Node,
    /// Its place among the managers.
    pub manager: Option<ManagerRow>,
    /// The manager that answered runs here.
    pub is_self: bool,
    /// Tasks that run on it.
    pub tasks_running: u64,
    /// Its health.
    pub health: Health,
    /// The CPU and memory that no task has reserved. `None` if the manager is too old to report it.
    pub unreserved: Option<Resources>,
    /// Milliseconds since its last heartbeat, if the manager has received one.
    pub silent_ms: Option<u64>,
}

/// A row of `service ls`.
#[derive(Debug, Clone)]
pub struct ServiceRow {
    /// The service.
    pub service: Service,
    /// Tasks that run.
    pub running: u64,
    /// Tasks that should.
    pub desired: u64,
    /// Tasks of a job that are complete.
    pub completed: u64,
    /// Image of the wanted revision.
    pub image: String,
    /// What its tag stands for there, as far as it was looked up.
    pub image_digest: Option<String>,
    /// Where that revision may run; empty: on any platform.
    pub platforms: Vec<Platform>,
    /// The stack's name; empty without one.
    pub stack: String,
    /// Its virtual IPv6 addresses, by the id of each network that has them.
    pub ipv6_addresses: BTreeMap<String, String>,
    /// Its health.
    pub status: ServiceHealth,
}

/// A service with the templates behind it.
#[derive(Debug, Clone)]
pub struct ServiceDetail {
    /// As in `service ls`.
    pub row: ServiceRow,
    /// The wanted revision.
    pub revision: Revision,
    /// The one before.
    pub previous: Option<Revision>,
    /// Raft index of the answer.
    pub index: u64,
}

/// A row of `service ps`.
#[derive(Debug, Clone)]
pub struct TaskRow {
    /// The task.
    pub task: Task,
    /// Its service's name.
    pub service: String,
    /// Its node's name; empty while it has none.
    pub node: String,
    /// Its image.
    pub image: String,
    /// Number of its revision.
    pub revision: u64,
    /// Made of what its service wants.
    pub up_to_date: bool,
    /// Names of nodes that may have sent it connections longer than they should: they were not waited for.
    pub unheard: Vec<String>,
    /// Since when its node is down, where it has not ended: its state is the last that was heard.
    pub unknown_since: Option<Timestamp>,
    /// What the agent is at, where that is not stored.
    pub progress: String,
    /// Host ports of its template.
    pub host_ports: Vec<HostPort>,
}

impl TaskRow {
    /// `web.1`, or `web.HOST` for a task of a global service.
    #[must_use]
    pub fn name(&self) -> String {
        match self.task.plan.slot {
            SlotKey::Number(number) => format!("{}.{number}", self.service),
            SlotKey::Node(_) => format!("{}.{}", self.service, self.node),
        }
    }
}

/// A row of `stack ls`.
#[derive(Debug, Clone)]
pub struct StackRow {
    /// The stack.
    pub stack: Stack,
    /// How many services.
    pub services: u64,
    /// The health of its worst service.
    pub health: Health,
}

/// Secrets and configs are alike but for who may read them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContentKind {
    /// Bytes that only tasks see.
    Secret,
    /// Bytes that operators may read, too.
    Config,
}

/// A secret or a config.
#[derive(Debug, Clone)]
pub struct ContentRow {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Version and cause.
    pub meta: Meta,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its versions, oldest first.
    pub versions: Vec<ContentVersion>,
    /// The newest bytes of one config; none for secrets and in listings.
    pub data: Option<Vec<u8>>,
    /// Services that have to do with it, those with the newest version first.
    pub users: Vec<ContentUser>,
}

/// A service that has to do with one version of a secret or config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContentUser {
    /// Number of the version.
    pub version: u64,
    /// Name of the service.
    pub service: String,
    /// Whether its tasks see the version, or could after a rollback.
    pub holds: Holds,
}

/// How a service holds a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holds {
    /// Its tasks see it.
    Now,
    /// An older revision names it.
    ForRollback,
}

/// A row of `network ls`.
#[derive(Debug, Clone)]
pub struct NetworkRow {
    /// The network.
    pub network: Network,
    /// Of its addresses for tasks and virtual IPs: in use, and in all.
    pub usage: Option<(u64, u64)>,
    /// In which everybody on it has an IPv6 address; none where it is of IPv4 alone.
    pub prefix: Option<Prefix>,
}

impl NetworkRow {
    pub(super) fn read(message: wire::Network) -> anyhow::Result<Self> {
        let usage = message.usage.as_ref().map(|usage| (usage.used, usage.size));
        let prefix = (!message.prefix.is_empty()).then(|| message.prefix.parse::<Prefix>());
        let prefix = prefix
            .transpose()
            .map_err(|error| not_understood(&error.to_string()))?;
        let network = read(message)?;
        Ok(Self {
            network,
            usage,
            prefix,
        })
    }

    /// Its IPv6 addresses, as the first of them and the length of what they share.
    #[must_use]
    pub fn ipv6_subnet(&self) -> Option<String> {
        let (first, length) = self.prefix?.range(self.network.subnet?);
        Some(format!("{first}/{length}"))
    }
}

/// A row of `registry ls`.
#[derive(Debug, Clone)]
pub struct RegistryRow {
    /// Which registry.
    pub host: String,
    /// Who.
    pub username: String,
    /// Last login.
    pub updated_at: Timestamp,
}

/// Something that was made or changed.
#[derive(Debug, Clone, Default)]
pub struct Created {
    /// Its id.
    pub id: String,
    /// Raft index of the write.
    pub index: u64,
    /// To be shown.
    pub warnings: Vec<String>,
}

/// A join token and where to use it.
#[derive(Debug, Clone)]
pub struct JoinToken {
    /// The token.
    pub token: String,
    /// host:port of every manager.
    pub managers: Vec<String>,
}

/// Turns a message into its domain type; what a newer manager says and we do not understand is an error.
pub(super) fn read<W, D>(message: W) -> anyhow::Result<D>
where
    D: TryFrom<W>,
    D::Error: std::fmt::Display,
{
    D::try_from(message).map_err(|error| not_understood(&error.to_string()))
}

/// As [`read`], for a message that must be there.
pub(super) fn read_some<W, D>(message: Option<W>, what: &str) -> anyhow::Result<D>
where
    D: TryFrom<W>,
    D::Error: std::fmt::Display,
{
    read(message.ok_or_else(|| not_understood(&format!("{what} is missing")))?)
}

fn not_understood(why: &str) -> anyhow::Error {
    Ends::with(
        Exit::Refused,
        format!("the manager's answer is not understood: {why}; is this shoal older than the cluster?"),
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
        // A leader of 0.1.0 reports no versions, not even its own.
        version: match row.version {
            version if !version.is_empty() => version,
            _ if row.leader => shoal_proto::level::FIRST_VERSION.to_owned(),
            _ => "unknown".to_owned(),
        },
    }
}

pub(super) fn node_row(row: wire::NodeRow) -> anyhow::Result<NodeRow> {
    Ok(NodeRow {
        node: read_some(row.node, "node")?,
        manager: row.manager.filter(|m| !m.node_id.is_empty()).map(manager_row),
        is_self: row.self_,
        tasks_running: row.tasks_running,
        health: row.health.unwrap_or_default().into(),
        unreserved: row.unreserved.map(read).transpose()?,
        silent_ms: row.silent_ms,
    })
}

pub(super) fn service_row(row: wire::ServiceRow) -> anyhow::Result<ServiceRow> {
    let platforms = row.platforms.into_iter().map(read);
    Ok(ServiceRow {
        image_digest: Some(row.image_digest).filter(|digest| !digest.is_empty()),
        platforms: platforms.collect::<anyhow::Result<_>>()?,
        service: read_some(row.service, "service")?,
        running: row.running_tasks,
        desired: row.desired_tasks,
        completed: row.completed_tasks,
        image: row.image,
        stack: row.stack_name,
        ipv6_addresses: row.ipv6_addresses,
        status: row.status.unwrap_or_default().into(),
    })
}

pub(super) fn task_row(row: wire::TaskRow) -> anyhow::Result<TaskRow> {
    Ok(TaskRow {
        task: read_some(row.task, "task")?,
        service: row.service_name,
        node: row.node_name,
        image: row.image,
        revision: row.revision_number,
        up_to_date: row.up_to_date,
        unheard: row.unheard_names,
        unknown_since: row.unknown_since_ms.map(Timestamp::from_ms),
        progress: row.progress,
        host_ports: row
            .host_ports
            .into_iter()
            .map(read)
            .collect::<anyhow::Result<_>>()?,
    })
}

impl<I: ToString> From<Content<I>> for ContentRow {
    /// Without bytes.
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

pub(super) fn created(id: String, index: u64, warnings: Vec<String>) -> Created {
    Created { id, index, warnings }
}
