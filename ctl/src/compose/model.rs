//! The typed model of a Compose project.
//!
//! Objects have the names that the user wrote; `convert` adds the stack prefix. Each value is well-formed on
//! its own, and `check` validates the relations between values.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use shoal_proto::object::content::ContentForm;
use shoal_proto::object::service::{EndpointMode, Platform, Protocol, RestartPolicy, RoutingPreference};
use shoal_proto::object::stack::StackFailureAction;
use shoal_proto::object::update::UpdatePolicy;
use shoal_proto::spec::container::{BindRecursion, Device, HealthCheck, LogDriver, PullPolicy, Ulimit};
use shoal_proto::spec::engine::EngineOptions;
use shoal_proto::spec::generic::ResourceRequests;
use shoal_proto::spec::hook::Hooks;
use shoal_proto::spec::resources::Resources;

use super::source::SourceSpan;

/// A value with its source location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spanned<T> {
    /// The parsed value.
    pub value: T,
    /// Location of the value in its file.
    pub span: SourceSpan,
}

/// A Compose project, independent of the stack name that it is deployed under.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ComposeModel {
    /// The top-level `name:`.
    pub name: Option<Spanned<String>>,
    /// The action on a failed deploy, from `x-shoal.on_failure`.
    pub on_failure: Option<StackFailureAction>,
    /// Active services, by key.
    pub services: BTreeMap<String, Service>,
    /// Declared networks, by key.
    pub networks: BTreeMap<String, Network>,
    /// Declared volumes, by key.
    pub volumes: BTreeMap<String, Volume>,
    /// Declared secrets, by key.
    pub secrets: BTreeMap<String, Content>,
    /// Declared configs, by key.
    pub configs: BTreeMap<String, Content>,
    /// Services that have no active profile, each with its list of profiles.
    pub inactive: BTreeMap<String, Vec<String>>,
}

impl ComposeModel {
    /// Returns whether a service is a one-off task by default: it has no restart policy, and another service
    /// waits for it to complete.
    #[must_use]
    pub fn runs_once(&self, name: &str) -> bool {
        let policy = self.services.get(name).map(|service| &service.deploy.restart);
        let awaits_completion = |service: &Service| {
            let dependency = service.depends_on.get(name);
            dependency.is_some_and(|dependency| dependency.value.condition == DependencyCondition::Completed)
        };
        policy.is_some_and(Option::is_none) && self.services.values().any(awaits_completion)
    }
}

/// Formats variables for the Engine as `NAME=value`. A variable without a value becomes `NAME`, which unsets
/// the image's variable.
#[must_use]
pub fn env_entries(variables: &BTreeMap<String, Option<String>>) -> Vec<String> {
    let entry = |(name, value): (&String, &Option<String>)| match value {
        Some(value) => format!("{name}={value}"),
        None => name.clone(),
    };
    variables.iter().map(entry).collect()
}

/// An entry of `services:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Location of the service's key.
    pub span: SourceSpan,
    /// The image. May be absent in a partial definition or when `build:` is set.
    pub image: Option<Spanned<String>>,
    /// Location of `build:`, if present.
    pub build: Option<SourceSpan>,
    /// Overrides the image's command.
    pub command: Option<Vec<String>>,
    /// Overrides the image's entrypoint.
    pub entrypoint: Option<Vec<String>>,
    /// Variables from `env_file:` and `environment:`. A value of `None` unsets the image's variable.
    pub environment: BTreeMap<String, Option<String>>,
    /// Container labels.
    pub labels: BTreeMap<String, String>,
    /// Hostname; may contain template placeholders.
    pub hostname: Option<String>,
    /// Working directory.
    pub working_dir: Option<String>,
    /// The user to run as, in the form `user[:group]`.
    pub user: Option<String>,
    /// Supplementary groups, from `group_add:`.
    pub groups: Vec<String>,
    /// The boolean container options.
    pub flags: ContainerFlags,
    /// The signal that stops the container.
    pub stop_signal: Option<String>,
    /// Time between the stop signal and `SIGKILL`.
    pub stop_grace_ms: Option<u64>,
    /// Overrides the image's health check.
    pub health: Option<HealthCheck>,
    /// Mounts from `volumes:` and `tmpfs:`.
    pub mounts: Vec<Spanned<Mount>>,
    /// Secrets mounted in the container.
    pub secrets: Vec<Spanned<ContentReference>>,
    /// Configs mounted in the container.
    pub configs: Vec<Spanned<ContentReference>>,
    /// Extra `/etc/hosts` entries, as `(name, address)` pairs.
    pub extra_hosts: Vec<(String, String)>,
    /// Resolver settings from `dns:`, `dns_search:` and `dns_opt:`.
    pub dns: shoal_proto::spec::container::DnsConfig,
    /// Linux capabilities to add.
    pub cap_add: Vec<String>,
    /// Linux capabilities to drop.
    pub cap_drop: Vec<String>,
    /// Security options.
    pub security_opt: Vec<String>,
    /// Kernel parameters.
    pub sysctls: BTreeMap<String, String>,
    /// Per-process resource limits.
    pub ulimits: Vec<Ulimit>,
    /// Host devices to expose in the container.
    pub devices: Vec<Device>,
    /// Size of `/dev/shm` in bytes.
    pub shm_bytes: Option<u64>,
    /// OOM score adjustment, from -1000 to 1000.
    pub oom_score_adj: Option<i64>,
    /// Options that are passed through to the Engine.
    pub engine: EngineOptions,
    /// Lifecycle hooks from `post_start:` and `pre_stop:`.
    pub hooks: Hooks,
    /// Image pull policy.
    pub pull: PullPolicy,
    /// The required image platform.
    pub platform: Option<Platform>,
    /// Log driver and its options.
    pub logging: Option<LogDriver>,
    /// Published ports, with ranges expanded.
    pub ports: Vec<Spanned<Port>>,
    /// Network attachments, by network key. Empty means the `default` network.
    pub networks: BTreeMap<String, Spanned<NetworkAttachment>>,
    /// The `host` or `none` mode, which replaces `networks`.
    pub network_mode: Option<Spanned<NetworkMode>>,
    /// Dependencies, by service key.
    pub depends_on: BTreeMap<String, Spanned<Dependency>>,
    /// The `container_name:`, which is used only as a network alias.
    pub container_name: Option<String>,
    /// The profiles that enable the service. Empty means always active.
    pub profiles: Vec<String>,
    /// Scaling, placement, resources and update policies.
    pub deploy: DeployConfig,
}

/// The boolean options of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ContainerFlags {
    /// Allocate a terminal.
    pub tty: bool,
    /// Keep standard input open.
    pub stdin_open: bool,
    /// Mount the root file system read-only.
    pub read_only: bool,
    /// Run the container in privileged mode.
    pub privileged: bool,
    /// Run an init process. `None` means the Engine's default.
    pub init: Option<bool>,
}

/// A mount in a service's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// Absolute path in the container.
    pub target: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// The mount's type and source.
    pub source: MountSource,
}

/// The type and source of a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountSource {
    /// A bind mount of a path on the node.
    Bind {
        /// Absolute path on the node.
        path: String,
        /// Mount propagation mode; empty means the Engine's default.
        propagation: String,
        /// Whether to create the path if it is missing.
        create: bool,
        /// How submounts of the path are handled.
        recursion: BindRecursion,
    },
    /// A named or anonymous volume.
    Volume {
        /// The key under the top-level `volumes:`, or `None` for an anonymous volume.
        name: Option<String>,
        /// Do not populate a new volume with the image's files at the target.
        no_copy: bool,
        /// Path inside the volume.
        subpath: String,
        /// Labels to set on the volume.
        labels: BTreeMap<String, String>,
    },
    /// The file system of another image.
    Image {
        /// The image reference.
        image: String,
        /// Path inside the image.
        subpath: String,
    },
    /// A local file, shipped as a config or secret.
    File(LocalFile),
    /// A local directory, shipped file by file.
    Directory(LocalDirectory),
    /// An in-memory file system.
    Tmpfs {
        /// Size limit; zero means the default.
        size_bytes: u64,
        /// Mode of the root directory; zero means 1777.
        mode: u32,
        /// Other mount options, such as `uid=1000,exec`.
        options: String,
    },
}

/// A bind-mounted directory on the machine that runs the CLI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalDirectory {
    /// The path as written in the Compose file.
    pub source: String,
    /// The files, by path relative to the directory.
    pub files: BTreeMap<String, LocalFile>,
}

/// A bind-mounted file on the machine that runs the CLI.
#[derive(Clone, PartialEq, Eq)]
pub struct LocalFile {
    /// The path as written in the Compose file.
    pub source: String,
    /// The file's contents.
    pub bytes: Arc<[u8]>,
    /// Permission bits in the container.
    pub mode: u32,
    /// The `(uid, gid)` of a file that only its owner may read. Such a file is shipped as a secret, and any
    /// other file as a config.
    pub owner: Option<(u32, u32)>,
}

/// Omits the contents, which may be secret.
impl std::fmt::Debug for LocalFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let size_bytes = self.bytes.len();
        f.debug_struct("LocalFile")
            .field("source", &self.source)
            .field("size_bytes", &size_bytes)
            .finish()
    }
}

/// A service's reference to a secret or config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContentReference {
    /// The key under the top-level `secrets:` or `configs:`.
    pub source: String,
    /// Path or file name in the container. Defaults to `source`.
    pub target: Option<String>,
    /// Owning user id; empty means 0.
    pub uid: String,
    /// Owning group id; empty means 0.
    pub gid: String,
    /// Permission bits.
    pub mode: u32,
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// A user-defined name for the port.
    pub name: String,
    /// The node address to listen on. `None` means all addresses.
    pub host_ip: Option<IpAddr>,
    /// The port on the node. `None` lets the cluster choose.
    pub published: Option<u16>,
    /// The port in the container.
    pub target: u16,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Ingress or host mode.
    pub mode: PortMode,
    /// Which ready tasks the load balancer prefers. `None` treats all equally.
    pub prefer: Option<RoutingPreference>,
}

/// The publish mode of a port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PortMode {
    /// Published on every node through the routing mesh.
    #[default]
    Ingress,
    /// Published only on the node that runs the task.
    Host,
}

/// A service's settings for one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkAttachment {
    /// Additional DNS names on the network.
    pub aliases: Vec<String>,
    /// Whether to register only the aliases, and not the service name.
    pub aliases_only: bool,
    /// Driver options for the task's interface on the network.
    pub driver_options: BTreeMap<String, String>,
}

/// The supported values of `network_mode:`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkMode {
    /// Use the node's network namespace.
    Host,
    /// Disable networking.
    None,
}

/// An entry of `depends_on:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependency {
    /// The state that the other service must reach.
    pub condition: DependencyCondition,
    /// Whether the other service must be part of the deploy.
    pub requirement: Requirement,
    /// Whether this service is restarted when the other service's tasks are replaced.
    pub restart: bool,
}

/// The `condition:` of a dependency.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DependencyCondition {
    /// `service_started`: the service is running.
    #[default]
    Started,
    /// `service_healthy`: the service passes its health check.
    Healthy,
    /// `service_completed_successfully`: the service exited with code 0.
    Completed,
}

/// The `required:` setting of a dependency.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Requirement {
    /// The dependency must be active.
    #[default]
    Required,
    /// The dependency is ignored if it is undefined or inactive.
    Optional,
}

/// A service's `deploy:` section, combined with the equivalent service-level keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeployConfig {
    /// The service mode.
    pub mode: Option<Spanned<ServiceMode>>,
    /// The replica count, from `deploy.replicas` or `scale`.
    pub replicas: Option<Spanned<u64>>,
    /// Maximum number of concurrent tasks of a replicated job.
    pub max_concurrent: Option<Spanned<u64>>,
    /// Service labels.
    pub labels: BTreeMap<String, String>,
    /// Whether the service name resolves to a virtual IP or to the task addresses.
    pub endpoint: Option<Spanned<EndpointMode>>,
    /// Placement constraints, unparsed.
    pub constraints: Vec<Spanned<String>>,
    /// Node attributes to spread tasks over, from `placement.preferences`.
    pub spread: Vec<Spanned<String>>,
    /// Maximum replicas per node; zero means unlimited.
    pub max_per_node: u64,
    /// Resource limits, which the Engine enforces.
    pub limits: Resources,
    /// Resource reservations, which the scheduler accounts for.
    pub reservations: Resources,
    /// Generic resources, such as GPUs, that each task reserves exclusively.
    pub generic: ResourceRequests,
    /// The restart policy from `deploy.restart_policy`, or else from `restart`.
    pub restart: Option<RestartPolicy>,
    /// The policy from `update_config:`.
    pub update: Option<Spanned<UpdatePolicy>>,
    /// The policy from `rollback_config:`.
    pub rollback: Option<Spanned<UpdatePolicy>>,
    /// Maximum difference in task count between two values of the first spread attribute; zero means
    /// unlimited.
    pub max_skew: u64,
    /// Minimum number of tasks that keep running during updates and moves; zero means no minimum.
    pub min_available: u64,
}

/// The value of `deploy.mode`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ServiceMode {
    /// A fixed number of tasks.
    #[default]
    Replicated,
    /// One task per node.
    Global,
    /// A job that runs a fixed number of tasks to completion.
    ReplicatedJob,
    /// A job that runs one task to completion on each node.
    GlobalJob,
}

/// An entry of the top-level `networks:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// Location of the network's key. `None` for the implicit default network.
    pub span: Option<SourceSpan>,
    /// The explicit `name:`, which gets no stack prefix.
    pub name: Option<String>,
    /// Whether the network is created by the stack or is external.
    pub owner: Ownership,
    /// `overlay` or `bridge`; empty if unspecified.
    pub driver: String,
    /// Options from `driver_opts:`.
    pub driver_options: BTreeMap<String, String>,
    /// Network labels.
    pub labels: BTreeMap<String, String>,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// Whether standalone containers may attach.
    pub attachable: bool,
    /// IPv4 subnet in CIDR notation; empty lets the cluster choose.
    pub subnet: String,
    /// Gateway address; empty lets the cluster choose.
    pub gateway: String,
    /// Whether the network has IPv6 addresses in addition to IPv4.
    pub ipv6: bool,
}

/// Whether an object belongs to the stack or is external.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ownership {
    /// The stack creates the object.
    #[default]
    Stack,
    /// The object must already exist (`external: true`).
    External,
}

/// An entry of the top-level `volumes:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Location of the volume's key.
    pub span: SourceSpan,
    /// The explicit `name:`, which gets no stack prefix.
    pub name: Option<String>,
    /// Whether the volume is created by the stack or is external.
    pub owner: Ownership,
    /// Volume driver; empty means `local`.
    pub driver: String,
    /// Options from `driver_opts:`.
    pub driver_options: BTreeMap<String, String>,
    /// Volume labels.
    pub labels: BTreeMap<String, String>,
}

/// An entry of the top-level `secrets:` or `configs:`.
#[derive(Clone, PartialEq, Eq)]
pub struct Content {
    /// Location of the entry's key.
    pub span: SourceSpan,
    /// The explicit `name:`, which gets no stack prefix.
    pub name: Option<String>,
    /// Labels of the secret or config.
    pub labels: BTreeMap<String, String>,
    /// The contents. `None` if the object is external, or if reading it failed and an error was reported.
    pub bytes: Option<Arc<[u8]>>,
    /// Whether the contents are plain or a template.
    pub form: ContentForm,
    /// Whether the object is created by the stack or is external.
    pub owner: Ownership,
}

/// Omits the contents, which may be secret.
impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content")
            .field("name", &self.name)
            .field("size_bytes", &self.bytes.as_ref().map(|bytes| bytes.len()))
            .field("owner", &self.owner)
            .finish_non_exhaustive()
    }
}
