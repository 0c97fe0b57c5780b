//! Services, revisions and slots.
//!
//! A service spec has two parts. The settings, such as the replica count and the update policy, change in
//! place without restarting tasks. The task template is stored as an immutable revision, so changing it
//! creates a new revision and replaces the tasks.
//!
//! Each replica occupies a slot. A slot outlives its tasks and records their restart history and the node
//! that holds their volumes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::id::{NetworkId, NodeId, RevisionId, ServiceId, StackId};
use crate::level;
use crate::object::Meta;
use crate::object::image::RevisionImages;
use crate::object::job::{JobRun, JobRuns, JobStatus};
use crate::object::reason::Reason;
use crate::object::registry::{Registry, ServiceCredential, registry_of};
use crate::object::release::{CHECK_SLOT, Release, ReleasePolicy};
use crate::object::target::EarlierPorts;
use crate::object::update::{Rollout, RolloutDirection, UpdateOrder, UpdatePolicy};
use crate::spec::backup::VolumeBackup;
use crate::spec::container::{ContainerSpec, LogDriver};
use crate::spec::data::{DataMark, DataScope};
use crate::spec::dependency::Dependency;
use crate::spec::docker_api::{DockerApi, DockerWrite};
use crate::spec::generic::ResourceRequests;
use crate::spec::resources::ResourceSpec;
use crate::spec::route::Route;
use crate::spec::schedule::JobSchedule;
use crate::spec::separation::Separation;
use crate::time::Timestamp;

/// The user-supplied configuration of a service. The cluster never modifies it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// The service's name. Unique in the cluster, ignoring case.
    pub name: String,
    /// The settings, which are updated in place.
    pub settings: ServiceSettings,
    /// The task template. Changing it creates a revision.
    pub template: TaskTemplate,
}

/// The service settings that can change without replacing tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSettings {
    /// The mode and the replica count. The kind of mode is immutable.
    pub mode: SchedulingMode,
    pub labels: BTreeMap<String, String>,
    pub update: UpdatePolicy,
    pub rollback: UpdatePolicy,
    /// The policy for replacing tasks that exit.
    pub restart: RestartPolicy,
    /// The DNS resolution mode of the service's name.
    pub endpoint: EndpointMode,
    /// The ports published on every node.
    pub ingress_ports: Vec<IngressPort>,
    /// The time that a task has to finish its open connections, after it stops receiving new ones and before
    /// it is stopped. `None` means [`DEFAULT_DRAIN_MS`].
    #[serde(default)]
    pub drain_ms: Option<u64>,
    /// The services that a deployment of this service waits for.
    #[serde(default)]
    pub depends_on: Vec<Dependency>,
    /// The number of tasks that must keep running while others are updated or moved. Zero disables the limit.
    ///
    /// If the service has no more tasks than this, one task at a time may still stop when its replacement
    /// cannot run alongside it.
    #[serde(default)]
    pub min_available: u64,
    /// The canary or blue-green policy. `None` means rolling updates.
    #[serde(default)]
    pub release: Option<Box<ReleasePolicy>>,
    #[serde(default)]
    pub routes: Vec<Route>,
    #[serde(default)]
    pub schedule: Option<Box<JobSchedule>>,
    #[serde(default)]
    pub backups: Vec<VolumeBackup>,
    /// The rank of the service's tasks when capacity is short. They may displace tasks of a lower priority.
    #[serde(default)]
    pub priority: i64,
    #[serde(default)]
    pub apart_from: Vec<Separation>,
    /// Whether rebalancing leaves the service's tasks on their nodes.
    #[serde(default)]
    pub stays_in_place: bool,
    /// The paths whose data does not tie the service to a node.
    #[serde(default)]
    pub data: Vec<DataMark>,
    /// How long a task on shared storage keeps running on a node that is cut off. Zero means no limit, and no failover.
    #[serde(default)]
    pub lease_ms: u64,
    /// Whether the Compose file declares a TCP port with `expose:`, which counts like an image's `EXPOSE`.
    #[serde(default)]
    pub declares_port: bool,
}

impl ServiceSettings {
    /// Returns the restart policy in effect. A run of a scheduled job must end, so its tasks are retried only up to
    /// an explicit limit, and their attempts never expire. A service with a port or a route never completes.
    pub fn effective_restart(&self) -> RestartPolicy {
        let mut policy = self.restart.clone();
        policy.may_complete &= !self.is_exposed();
        if self.schedule.is_some() {
            policy.window_ms = 0;
            if policy.max_attempts == 0 {
                policy.condition = RestartCondition::None;
            }
        }
        policy
    }

    /// Returns the order of an update or a rollback. A rollback without an order of its own follows the update's.
    pub const fn order(&self, direction: RolloutDirection) -> UpdateOrder {
        match (direction, self.rollback.order) {
            (RolloutDirection::Update, _) | (_, UpdateOrder::Auto) => self.update.order,
            (RolloutDirection::Rollback, order) => order,
        }
    }

    /// Replaces the defaults that a cluster of this level cannot store with the defaults of that level.
    pub const fn limit_to_level(&mut self, cluster_level: u32) {
        if cluster_level < level::FIFTH {
            self.update = self.update.at_fourth_level();
            self.rollback = self.rollback.at_fourth_level();
            self.restart.may_complete = false;
            self.declares_port = false;
        }
    }

    /// Returns whether a port, a route or a health check shows that tasks of `template` are meant to keep running.
    pub fn is_server(&self, template: &TaskTemplate) -> bool {
        let health = template.container.health.as_ref();
        self.is_exposed()
            || !template.host_ports.is_empty()
            || health.is_some_and(|health| health.test != ["NONE"])
    }

    /// Returns whether written anonymous volumes outlive their tasks: the service has one replica, which no release runs
    /// beside another.
    pub const fn keeps_anonymous_volumes(&self) -> bool {
        self.mode.is_single() && !self.mode.is_job() && self.release.is_none()
    }

    /// Returns the scope with which an operator has marked a path in the container.
    pub fn data_scope(&self, path: &str) -> Option<DataScope> {
        let mut marks = self.data.iter();
        let mark = marks.find(|mark| std::path::Path::new(&mark.path) == std::path::Path::new(path));
        mark.map(|mark| mark.scope)
    }

    /// Returns whether an exit with code 0 leaves a port or a route without a task, because the policy restarts none.
    pub fn is_down_after_exit(&self) -> bool {
        self.is_exposed() && !self.mode.is_job() && self.restart.condition != RestartCondition::Any
    }

    /// Returns whether any node may forward connections from outside the cluster to the tasks.
    pub fn is_exposed(&self) -> bool {
        !self.ingress_ports.is_empty() || !self.routes.is_empty()
    }
}

/// The default connection drain time, in milliseconds.
pub const DEFAULT_DRAIN_MS: u64 = 2_000;

/// The scheduling mode of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Mode")]
pub enum SchedulingMode {
    /// A fixed number of tasks on any suitable nodes.
    Replicated {
        /// The number of tasks.
        replicas: u64,
    },
    /// One task on every suitable node.
    Global,
    /// A job that runs until a fixed number of tasks have completed.
    ReplicatedJob {
        /// The maximum number of tasks that run at once. Zero means no limit.
        max_concurrent: u64,
        /// The number of tasks that must complete.
        total_completions: u64,
    },
    /// A job that completes once on every suitable node.
    GlobalJob,
}

impl Default for SchedulingMode {
    fn default() -> Self {
        Self::Replicated { replicas: 1 }
    }
}

impl SchedulingMode {
    /// Returns whether the tasks run to completion.
    pub const fn is_job(&self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// Returns whether at most one task runs at a time.
    pub const fn is_single(&self) -> bool {
        match *self {
            Self::Replicated { replicas } => replicas <= 1,
            Self::ReplicatedJob {
                max_concurrent,
                total_completions,
            } => max_concurrent == 1 || total_completions <= 1,
            Self::Global | Self::GlobalJob => false,
        }
    }

    /// Returns the count that `scale` sets: the replicas, or a job's total completions. Returns `None` for
    /// global modes.
    pub const fn scale(&self) -> Option<u64> {
        match *self {
            Self::Replicated { replicas } => Some(replicas),
            Self::ReplicatedJob {
                total_completions, ..
            } => Some(total_completions),
            Self::Global | Self::GlobalJob => None,
        }
    }

    /// Returns this mode scaled to `count`, or `None` for global modes.
    pub const fn scaled(&self, count: u64) -> Option<Self> {
        match *self {
            Self::Replicated { .. } => Some(Self::Replicated { replicas: count }),
            Self::ReplicatedJob { max_concurrent, .. } => Some(Self::ReplicatedJob {
                max_concurrent,
                total_completions: count,
            }),
            Self::Global | Self::GlobalJob => None,
        }
    }
}

/// The policy for replacing tasks that exit. The defaults match Swarm's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPolicy {
    /// The exits that trigger a restart.
    pub condition: RestartCondition,
    /// The delay before the replacement starts.
    pub delay_ms: u64,
    /// The maximum number of attempts per slot within the window. Zero means no limit.
    pub max_attempts: u64,
    /// The window in which attempts are counted. Zero means that attempts never expire.
    pub window_ms: u64,
    /// Whether the Compose file has neither `restart:` nor `deploy:`, so that a task which exits with 0 may be complete.
    #[serde(default)]
    pub may_complete: bool,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay_ms: 5_000,
            max_attempts: 0,
            window_ms: 0,
            may_complete: false,
        }
    }
}

/// The task exits that trigger a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartCondition {
    /// Never restart.
    None,
    /// Restart after a non-zero exit code or a failure to start.
    OnFailure,
    /// Restart after any exit.
    #[default]
    Any,
}

/// The DNS resolution mode of a service's name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointMode {
    /// The name resolves to a stable virtual IP.
    #[default]
    Vip,
    /// The name resolves to the addresses of the tasks.
    DnsRoundRobin,
}

/// A load-balancing preference among a service's ready tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename = "Prefer")]
pub enum RoutingPreference {
    /// Prefer tasks on the node that received the connection.
    Local,
}

/// A port published on every node through the routing mesh, regardless of where the tasks run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IngressPort {
    /// A user-defined name for the port.
    pub name: String,
    pub protocol: Protocol,
    /// The target port in the container.
    pub container_port: u16,
    /// The port on the nodes. If the operator specifies none, the leader allocates one from 30000 upward.
    pub published_port: u16,
    /// The node address to listen on. `0.0.0.0` and `::` mean all addresses of that IP family, and `None`
    /// means all addresses of both.
    pub host_ip: Option<IpAddr>,
    /// The ready tasks that receive the connections, as long as any of them exists. `None` balances across
    /// all ready tasks.
    #[serde(default)]
    pub prefer: Option<RoutingPreference>,
    /// Whether the port leads to the new tasks during a release. At other times it leads to the live ones.
    #[serde(default)]
    pub preview: bool,
}

impl IngressPort {
    /// Creates a TCP port on all addresses, as `PUBLISHED:CONTAINER` does.
    pub const fn tcp(published_port: u16, container_port: u16) -> Self {
        Self {
            name: String::new(),
            protocol: Protocol::Tcp,
            container_port,
            published_port,
            host_ip: None,
            prefer: None,
            preview: false,
        }
    }
}

/// The transport protocol of a published port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

/// The template from which a service's tasks are created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskTemplate {
    pub container: ContainerSpec,
    /// The resource reservations and limits.
    pub resources: ResourceSpec,
    /// The placement constraints and preferences.
    pub placement: Placement,
    /// The networks to attach to.
    pub networks: Vec<TaskNetwork>,
    /// The ports that the Engine publishes on the task's node.
    pub host_ports: Vec<HostPort>,
    /// The log driver. `None` means the cluster's default.
    pub log_driver: Option<LogDriver>,
    /// A counter that is incremented to force a new revision of an unchanged template.
    pub force_update: u64,
    /// The generic resources, such as GPUs, that each task needs exclusively.
    #[serde(default)]
    pub generic: ResourceRequests,
    /// The task's access to the Docker API, if it is not the default.
    #[serde(default)]
    pub docker_api: Option<DockerApi>,
}

/// The placement constraints and preferences of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Constraints such as `node.labels.zone == a`, stored as written. A node must satisfy all of them.
    pub constraints: Vec<String>,
    /// The labels to spread tasks over, such as `node.labels.zone`, in order of priority.
    pub spread: Vec<String>,
    /// The maximum number of this service's tasks on one node. Zero means no limit.
    pub max_replicas_per_node: u64,
    /// The platforms that the image supports. Empty means any platform.
    pub platforms: Vec<Platform>,
    /// The maximum difference in task count between two values of the first spread label. Zero means no
    /// limit.
    #[serde(default)]
    pub max_skew: u64,
    /// Whether the user specified `platforms`. Otherwise they were detected from the image.
    #[serde(default)]
    #[serde(rename = "platforms_asked")]
    pub platforms_explicit: bool,
}

/// The platform that an image was built for. An empty field matches any value.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Platform {
    /// The operating system, such as `linux`.
    pub os: String,
    /// The CPU architecture, such as `amd64` or `arm64`. Kernel names such as `x86_64` are also accepted.
    pub arch: String,
}

impl Platform {
    /// Returns whether this platform matches a host with the given operating system and architecture.
    pub fn runs_on(&self, os: &str, arch: &str) -> bool {
        let same_os = self.os.is_empty() || self.os.eq_ignore_ascii_case(os);
        same_os && (self.arch.is_empty() || normalize_arch(&self.arch) == normalize_arch(arch))
    }
}

/// Normalizes an architecture name to the form that images use, for example `x86_64` to `amd64`.
pub fn normalize_arch(arch: &str) -> Cow<'_, str> {
    if arch.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return normalize_arch(&arch.to_ascii_lowercase()).into_owned().into();
    }
    let normalized = match arch {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" | "arm64/v8" => "arm64",
        "i386" | "i686" | "x86" => "386",
        "armhf" | "armv7l" | "armv6l" | "armel" => "arm",
        other => other,
    };
    normalized.into()
}

/// A task's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "NetworkUse")]
pub struct TaskNetwork {
    /// The network to attach to.
    pub network: NetworkTarget,
    /// Additional DNS names of the service on this network.
    pub aliases: Vec<String>,
    /// The Engine's endpoint options for the task's interface on this network.
    #[serde(default)]
    pub driver_options: BTreeMap<String, String>,
}

impl TaskNetwork {
    /// Creates an attachment without aliases or options.
    pub const fn new(network: NetworkTarget) -> Self {
        Self {
            network,
            aliases: Vec::new(),
            driver_options: BTreeMap::new(),
        }
    }
}

/// A cluster network, or one of the Engine's built-in networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NetworkTarget {
    /// A cluster network by name, as in a request. A revision stores the ID instead.
    Named(String),
    Cluster(NetworkId),
    /// The host's network namespace.
    Host,
    /// No networking.
    None,
}

/// A port that the Engine publishes on the task's node only.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPort {
    pub protocol: Protocol,
    /// The target port in the container.
    pub container_port: u16,
    /// The port on the node. Zero lets the Engine choose.
    pub published_port: u16,
    /// The node address to listen on. `0.0.0.0` and `::` mean all addresses of that IP family, and `None`
    /// means all addresses of both.
    pub host_ip: Option<IpAddr>,
}

impl HostPort {
    /// Creates a TCP port on all addresses.
    pub const fn tcp(published_port: u16, container_port: u16) -> Self {
        Self {
            protocol: Protocol::Tcp,
            container_port,
            published_port,
            host_ip: None,
        }
    }
}

/// Returns whether two listen addresses overlap, so that publishing the same port on both would conflict.
/// `None` stands for all addresses of both IP families.
pub fn addresses_overlap(one: Option<IpAddr>, other: Option<IpAddr>) -> bool {
    let (Some(one), Some(other)) = (one, other) else {
        return true;
    };
    let has_wildcard = one.is_unspecified() || other.is_unspecified();
    let is_same_family = one.is_ipv4() == other.is_ipv4();
    one == other || (has_wildcard && is_same_family)
}

/// A service in the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The service's ID. Never reused.
    pub id: ServiceId,
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The service's name. Immutable, and unique in the cluster ignoring case.
    pub name: String,
    /// The stack that owns the service, if any.
    pub stack: Option<StackId>,
    /// The settings, which are updated in place.
    pub settings: ServiceSettings,
    /// The last writer of each setting, keyed by setting name, such as `replicas` or `update`.
    pub setting_writers: BTreeMap<String, String>,
    /// The desired revision.
    pub revision: RevisionId,
    /// The previously desired revision, for `rollback`.
    pub previous_revision: Option<RevisionId>,
    /// The last revision that ran in all slots and passed the monitoring period.
    pub good_revision: Option<RevisionId>,
    /// Number of the newest revision.
    pub last_revision_number: u64,
    /// Settings before the last update, for `rollback --settings`.
    pub previous_settings: Option<Box<ServiceSettings>>,
    /// The update or rollback in progress, or the last one that ended.
    pub rollout: Option<Rollout>,
    /// The time of removal. A removed service remains in the state until its tasks are gone.
    pub removed_at: Option<Timestamp>,
    /// The virtual IP on each network that the service has ever used, kept until the service is deleted from
    /// the state. A service created in `dnsrr` mode has none.
    #[serde(default)]
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    /// The job status, if the service is a job.
    #[serde(default)]
    pub job: Option<JobStatus>,
    /// The replica count to restore, or zero for a global service. Set while the service's stack is stopped.
    #[serde(default)]
    pub stopped_replicas: Option<u64>,
    /// The dependencies that the latest deployment still waits for. The leader removes each one permanently
    /// once its condition is met, so a later failure of the dependency does not block this service.
    #[serde(default)]
    pub waits_for: Vec<Dependency>,
    /// The time of each setting's last change, keyed by setting name. Settings unchanged since creation have
    /// no entry.
    #[serde(default)]
    pub settings_changed_at: BTreeMap<String, Timestamp>,
    /// The replica set that serves the traffic. A canary or blue-green release changes it, and so does each run
    /// of a scheduled job.
    #[serde(default)]
    pub live_set: u64,
    /// The state of a canary or blue-green release, from its start until its old set is stopped.
    #[serde(default)]
    pub release: Option<Box<Release>>,
    /// The settings that an automatic rollback restores: those from before the update, with every later manual
    /// change applied. `None` if the update changed no setting.
    #[serde(default)]
    pub rollback_settings: Option<Box<ServiceSettings>>,
    /// The last time that a deploy found slots in a crash loop. Failures up to this time cause no backoff.
    #[serde(default)]
    pub retried_at: Option<Timestamp>,
    /// The credentials that came with the service's deploys: the newest for each registry, and those kept for an image.
    #[serde(default)]
    pub registry_credentials: Vec<ServiceCredential>,
    /// The last write through the Docker API.
    #[serde(default)]
    pub docker_write: Option<Arc<DockerWrite>>,
    /// Present exactly if the settings have a schedule.
    #[serde(default)]
    pub runs: Option<Box<JobRuns>>,
    /// The ports of the stored revisions that do not serve the published ports and routes as the settings have them.
    #[serde(default)]
    pub earlier_ports: Vec<EarlierPorts>,
    /// The images of the stored revisions that have no digest, for a rollback.
    #[serde(default)]
    pub earlier_images: Vec<RevisionImages>,
}

impl Service {
    /// Returns the run of a scheduled job that has not ended.
    pub fn active_run(&self) -> Option<&JobRun> {
        self.runs.as_ref()?.latest().filter(|run| run.state.is_active())
    }

    /// Returns the revision for new tasks. A run of a scheduled job keeps the one that it started with.
    pub fn task_revision(&self) -> RevisionId {
        let run = self.active_run().and(self.job.as_ref());
        run.map_or(self.revision, |job| job.iteration)
    }

    /// Returns whether `stack stop` has stopped the service.
    pub fn is_stopped(&self) -> bool {
        (self.stopped_replicas.is_some() && self.settings.mode.scale().unwrap_or(0) == 0)
            || self.runs.as_ref().is_some_and(|runs| runs.is_stopped)
    }

    /// Returns whether the service is stopped or scaled to zero.
    pub fn wants_no_replicas(&self) -> bool {
        self.settings.mode.scale() == Some(0) || self.is_stopped()
    }

    /// Returns whether the service has no replicas because it was stopped or scaled after `since`.
    pub fn is_emptied_since(&self, since: Timestamp) -> bool {
        let scaled_at = self.settings_changed_at.get("replicas");
        self.wants_no_replicas() && scaled_at.is_some_and(|at| *at > since)
    }

    /// Returns the last good revision if it `differs`, and otherwise the previous one. A revision differs if it is
    /// still stored and its template is not the current one.
    pub fn default_rollback_target(&self, differs: impl Fn(RevisionId) -> bool) -> Option<RevisionId> {
        // During a release, the old set is the target even if an earlier revision was the last to be marked good.
        let good = self.old_set_revision().or(self.good_revision);
        good.filter(|id| differs(*id)).or(self.previous_revision)
    }

    /// Returns the revision that the abort of a rolling update restores: the last good one if it `differs`, or else
    /// the one from which the update started.
    pub fn abort_target(&self, differs: impl Fn(RevisionId) -> bool) -> Option<RevisionId> {
        let from = self.rollout.as_ref().map(|rollout| rollout.from);
        self.good_revision.into_iter().chain(from).find(|id| differs(*id))
    }

    /// Returns the service's own credential for the registry of `image`.
    pub fn credential_for(&self, image: &str) -> Option<&ServiceCredential> {
        let mut credentials = self.registry_credentials.iter();
        credentials.find(|own| own.kept_for.is_none() && own.registry.host == registry_of(image))
    }

    /// Returns the earlier credentials that may still pull `image`.
    pub fn credentials_kept_for<'s>(&'s self, image: &'s str) -> impl Iterator<Item = &'s Arc<Registry>> {
        let credentials = self.registry_credentials.iter();
        credentials
            .filter(move |own| own.kept_for.as_deref() == Some(image))
            .map(|own| &own.registry)
    }
}

/// One immutable revision of a service's template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// The revision's ID. Never reused.
    pub id: RevisionId,
    /// The version, which is always 1, and the cause of the revision's creation.
    pub meta: Meta,
    /// The service that owns the revision.
    pub service: ServiceId,
    /// The sequence number within the service, starting at 1.
    pub number: u64,
    /// The template's digest. Templates with equal digests are the same revision.
    pub digest: Digest,
    /// The template, shared by all tasks of the revision.
    pub template: Arc<TaskTemplate>,
}

/// The identifier of a slot within its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SlotKey {
    /// A slot of a replicated service, numbered from 1.
    Number(u64),
    /// The slot of a global service on this node.
    Node(NodeId),
}

/// The state of a slot that outlives its tasks. It is replicated, so it survives a leader failover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// The service that owns the slot.
    pub service: ServiceId,
    /// The slot's identifier within the service.
    pub key: SlotKey,
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The revision for which attempts are counted.
    pub revision: RevisionId,
    /// The end times of this revision's attempts, oldest first. Only ends caused by the task itself count.
    /// Holds at most [`SLOT_ATTEMPTS_MAX`] entries.
    pub attempts: Vec<Timestamp>,
    /// The total number of attempts with this revision.
    pub attempts_total: u64,
    /// The reason why the slot gets no more tasks. It applies until the revision or the restart policy
    /// changes.
    #[serde(rename = "spent")]
    pub exhausted: Option<Reason>,
    /// The node that holds the slot's named local volumes. The slot's tasks are pinned to this node.
    #[serde(rename = "home")]
    pub volume_node: Option<NodeId>,
    /// The last time that a new task failed in this slot early enough to count as a failure of the update.
    pub update_failed_at: Option<Timestamp>,
    /// The current streak of crashes. `None` if the last task completed or ran long enough to count as
    /// stable.
    #[serde(default)]
    pub crashes: Option<CrashStreak>,
}

impl Slot {
    /// Creates a slot that has had no task.
    pub fn new(service: ServiceId, key: SlotKey, revision: RevisionId) -> Self {
        Self {
            service,
            key,
            meta: Meta::default(),
            revision,
            attempts: Vec::new(),
            attempts_total: 0,
            exhausted: None,
            volume_node: None,
            update_failed_at: None,
            crashes: None,
        }
    }
}

/// Consecutive tasks of one slot that failed before they had run long enough to count as stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Crashes")]
pub struct CrashStreak {
    /// The number of crashes.
    #[serde(rename = "ends")]
    pub count: u64,
    /// The time of the first crash.
    pub since: Timestamp,
}

/// Maximum number of attempt timestamps that a slot stores.
pub const SLOT_ATTEMPTS_MAX: usize = 100;

impl fmt::Display for SlotKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            &CHECK_SLOT => f.write_str("check"),
            Self::Number(number) => write!(f, "{number}"),
            Self::Node(node) => write!(f, "{node}"),
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::addresses_overlap;

    #[test]
    fn wildcard_addresses_overlap_within_their_family() {
        let parse_ip = |text: &str| (!text.is_empty()).then(|| text.parse::<IpAddr>().unwrap());
        for (one, other, expected) in [
            ("", "", true),
            ("", "::1", true),
            ("0.0.0.0", "", true),
            ("0.0.0.0", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.2", false),
            ("0.0.0.0", "::", false),
            ("0.0.0.0", "2001:db8::1", false),
            ("::", "2001:db8::1", true),
            ("::", "127.0.0.1", false),
        ] {
            assert_eq!(
                addresses_overlap(parse_ip(one), parse_ip(other)),
                expected,
                "{one:?} and {other:?}"
            );
            assert_eq!(
                addresses_overlap(parse_ip(other), parse_ip(one)),
                expected,
                "{other:?} and {one:?}"
            );
        }
    }
}
