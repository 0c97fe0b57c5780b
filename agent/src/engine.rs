//! The agent's interface to the Docker Engine: the `Engine` trait and the types that it accepts and returns.
//!
//! ```text
//! assignment --task::plan--> ContainerPlan --Engine::create--> container
//! container  --Engine::list, inspect, events--> ListedContainer, ObservedContainer, EngineEvent
//! ```
//!
//! An assignment is a task as the manager sends it. A plan is the resolved configuration of a container,
//! network or volume to create on this node.
//!
//! There are two implementations. `docker` calls a real Engine, and `fake` simulates one in memory. Neither
//! decides which containers should run; that is the job of the reconciler.
//!
//! Every call is idempotent, so a caller can retry after a lost response or an agent restart. Containers and
//! networks are identified by labels, and the agent modifies only those with its cluster's id.

pub(crate) mod archive;
pub(crate) mod bind;
mod credentials;
pub mod data;
pub mod docker;
mod error;
pub mod exec;
#[cfg(feature = "fake")]
pub mod fake;
mod health;
pub(crate) mod held_input;
mod image_locks;
pub mod placeholder;
mod plan;
pub(crate) mod support;
mod volume;
pub mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use async_trait::async_trait;
pub(crate) use error::Refusal;
pub use error::{EngineError, EngineResult};
use exec::Execution;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use shoal_proto::id::{ClusterId, ServiceId, TaskId};
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::net::view::TrafficEncryption;
use shoal_proto::object::data::{DataMount, KeptData, Storage};
use shoal_proto::object::service::{Platform, Protocol};
use shoal_proto::object::volume::CopyMark;
use shoal_proto::spec::command::{CommandSpec, TerminalSize};

use crate::network::Listeners;
use crate::network::default_route::DefaultRoute;

pub use credentials::with_each_credential;
pub use health::{ExtraCheck, Health, HealthResult, ObservedCheck};
pub use plan::{Attachment, ContainerPlan, DeviceRequest, FileMount, NetworkMode};
pub use volume::{
    AnonymousMount, ContainerOwner, ForeignContainer, LABEL_STAGED, LABEL_VOLUME_HELPER, LOCAL_DRIVER,
    ObservedVolume, VolumeUser,
};

pub use image_locks::ImageHold;
pub use placeholder::PlaceholderValues;
pub use shoal_proto::usage::Usage;

/// Label with the cluster's id. The agent never modifies a container or network without it.
pub const LABEL_CLUSTER: &str = "io.shoal.cluster";
pub const LABEL_NODE: &str = "io.shoal.node";
pub const LABEL_TASK: &str = "io.shoal.task";
/// Label with the id of the task's service, under Swarm's name.
pub const LABEL_SERVICE: &str = "com.docker.swarm.service.id";
/// Label with the node's session epoch when the container was created.
pub const LABEL_EPOCH: &str = "io.shoal.epoch";
/// Label with the host's boot id when the container was created.
pub const LABEL_BOOT: &str = "io.shoal.boot";
pub const LABEL_REVISION: &str = "io.shoal.revision";
/// Label with the id of a cluster network.
pub const LABEL_NETWORK: &str = "io.shoal.network";

/// The oldest Engine API version that the agent supports.
pub const API_MIN: (u32, u32) = (1, 41);

/// A stream of bytes that is uploaded to the Engine.
pub type Upload = BoxStream<'static, std::io::Result<bytes::Bytes>>;

/// A stream of items from the Engine.
pub type EngineStream<T> = BoxStream<'static, EngineResult<T>>;

/// Properties of the Engine and its host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineInfo {
    /// Operating system, such as `linux`.
    pub os: String,
    /// CPU architecture, such as `x86_64`.
    pub arch: String,
    /// Number of CPU cores.
    pub cpus: u64,
    /// Total memory of the host.
    pub memory_bytes: u64,
    /// Engine version, such as `20.10.24`.
    pub version: String,
    /// API version, such as `1.41`.
    pub api: String,
    /// The Engine's labels, which constraints match as `engine.labels.*`.
    pub labels: BTreeMap<String, String>,
    /// Installed plugins, as `Log/NAME`, `Volume/NAME` or `Network/NAME`.
    pub plugins: Vec<String>,
    /// Whether containers keep running while the Engine restarts.
    pub live_restore: bool,
    /// Whether the Engine is also a node of a Docker Swarm.
    pub is_in_swarm: bool,
    /// The directory with the images, containers and volumes.
    pub root_dir: String,
    /// Whether user ids in containers differ from those on the host, as with `userns-remap`.
    pub remaps_users: bool,
    /// Whether the Engine discards memory limits, because the host has no memory controller.
    pub ignores_memory_limits: bool,
}

/// User name and password for one registry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Credentials")]
pub struct RegistryCredentials {
    /// The registry's host, such as `registry.example:5000` or `docker.io`.
    pub host: String,
    /// User name, or `<token>` if the password is an identity token.
    pub username: String,
    /// Password or token.
    pub password: String,
}

/// Omits the password, so that it never appears in a log.
impl std::fmt::Debug for RegistryCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegistryCredentials")
            .field("host", &self.host)
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

/// The lifecycle state of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerState {
    /// Created but never started.
    Created,
    /// Running or paused.
    Running,
    /// Being removed.
    Removing,
    /// Exited or dead.
    Exited,
}

/// The type of a path in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PathKind {
    Directory,
    /// A symbolic link, with its final, absolute target.
    Link(String),
    Other,
}

/// The result of inspecting a task's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedContainer {
    pub id: String,
    /// The container name, without the leading slash.
    pub name: String,
    /// The task that the container belongs to.
    pub task: TaskId,
    /// The task's service. `None` until the container is inspected.
    pub service: Option<ServiceId>,
    /// The host's boot id when the container was created.
    pub boot: String,
    /// The ID of the container's image.
    pub image_id: Option<String>,
    pub state: ContainerState,
    /// The health status. `None` without a health check, or after the container has exited.
    pub health: Option<Health>,
    /// The exit code, once the container has exited.
    pub exit_code: Option<i64>,
    /// Whether the OOM killer killed a process in the container.
    pub oom_killed: bool,
    /// The memory limit. Zero means unlimited.
    pub memory_limit_bytes: u64,
    /// The error message if the container failed to start, or its command could not be executed.
    pub error: String,
    /// Whether the kernel could not execute the container's command.
    pub is_unexecutable: bool,
    /// The container's address on each network, by network name. Empty unless it is running.
    pub addresses: BTreeMap<String, IpAddr>,
    /// The addresses that work according to the kernel. `None` if the container or its runtime may move them.
    pub live_addresses: Option<BTreeSet<IpAddr>>,
    pub is_paused: bool,
    /// The ports that the Engine publishes, as pairs of container port and host port.
    pub host_ports: Vec<(u16, u16)>,
    /// The host pid of the main process. `None` unless the container is running.
    pub pid: Option<u32>,
    /// The default route in the container's network namespace.
    pub default_route: DefaultRoute,
    /// The names of the volumes that it mounts.
    pub volumes: Vec<String>,
    /// Its writable anonymous volumes and all of its bind mounts, as they were after it had reached `state`.
    pub mounts: Vec<DataMount>,
    /// The container's listening ports. `None` unless it runs in a network namespace that the agent can read.
    pub listeners: Option<Listeners>,
    pub check: Option<ObservedCheck>,
}

impl ObservedContainer {
    /// Returns whether the container is known to listen on a TCP port, other than on loopback.
    pub fn listens(&self) -> bool {
        self.listeners
            .as_ref()
            .is_some_and(|all| !all.reachable.is_empty())
    }
}

/// An entry of the container list, with enough detail to decide whether the container needs an inspection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedContainer {
    pub id: String,
    /// The container name, without the leading slash.
    pub name: String,
    /// The task that the container belongs to.
    pub task: TaskId,
    pub state: ContainerState,
    /// The health status, without the check's output. `None` without a health check.
    pub health: Option<Health>,
    /// The container's address on each network, by network name.
    pub addresses: BTreeMap<String, IpAddr>,
    pub is_paused: bool,
    /// The names of the volumes that it mounts.
    pub volumes: Vec<String>,
}

impl From<&ObservedContainer> for ListedContainer {
    fn from(observed: &ObservedContainer) -> Self {
        Self {
            id: observed.id.clone(),
            name: observed.name.clone(),
            task: observed.task,
            state: observed.state,
            health: observed.health.clone(),
            addresses: observed.addresses.clone(),
            is_paused: observed.is_paused,
            volumes: observed.volumes.clone(),
        }
    }
}

impl ListedContainer {
    /// Returns whether the state, health or addresses differ from the last inspection, or there has been none.
    pub fn differs(&self, known: Option<&ObservedContainer>) -> bool {
        let status = |health: &Option<Health>| health.as_ref().map(std::mem::discriminant);
        known.is_none_or(|known| {
            known.state != self.state
                || status(&known.health) != status(&self.health)
                || known.is_paused != self.is_paused
                || (self.state == ContainerState::Running && known.addresses != self.addresses)
        })
    }
}

/// The desired configuration of a bridge network on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkPlan {
    /// The network's name on the Engine.
    pub name: String,
    /// The user's labels and Shoal's ownership labels.
    pub labels: BTreeMap<String, String>,
    /// Options for the bridge driver.
    pub options: BTreeMap<String, String>,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// The network's subnet, which is the same on all nodes.
    pub subnet: Option<Subnet>,
    /// This node's block of the subnet. The first address is the gateway, and the others are for standalone
    /// containers.
    pub block: Option<Subnet>,
    /// The IPv6 prefix of a dual-stack network. `None` for IPv4 only.
    pub prefix: Option<Ipv6Prefix>,
    /// The name of the bridge device.
    pub bridge: String,
    /// The MTU in bytes. `None` uses the Engine's default.
    pub mtu: Option<u32>,
    /// Whether the network uses the plain or the encrypted tunnel.
    pub encryption: TrafficEncryption,
}

/// A cluster network that exists on the Engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedNetwork {
    /// The network's name on the Engine.
    pub name: String,
    /// The network's id in the cluster.
    pub network: String,
}

/// The desired configuration of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumePlan {
    /// The volume's name on the Engine.
    pub name: String,
    /// The volume driver. Empty means `local`.
    pub driver: String,
    pub options: BTreeMap<String, String>,
    /// Labels to set when the volume is created.
    pub labels: BTreeMap<String, String>,
}

/// An Engine event for a task's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineEvent {
    /// The container id.
    pub container: String,
    /// The task that the container belongs to.
    pub task: TaskId,
    /// The event's action, such as `start`, `die`, `destroy` or `health_status: healthy`.
    pub action: String,
}

/// Selects the lines to read from a container's stdout and stderr.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogQuery {
    /// Whether to keep streaming new lines.
    pub follow: bool,
    /// Number of lines from the end of the log. `None` means all.
    pub tail: Option<u64>,
    /// Earliest time, in seconds since the Unix epoch. Zero means no limit.
    pub since_s: u64,
}

/// A chunk of a container's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogChunk {
    pub stderr: bool,
    /// The Engine's RFC 3339 timestamp, or empty if it sent none.
    pub time: String,
    /// The raw bytes, without the timestamp.
    pub bytes: bytes::Bytes,
}

/// The result of resolving an image reference in its registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedImage {
    /// The manifest digest, as `sha256:…`.
    pub digest: String,
    /// The platforms that the image was built for.
    pub platforms: Vec<Platform>,
}

/// The image that a reference names on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageContent {
    /// A digest of the layers and settings. Unlike the image's id, it is the same in each of the Engine's image stores.
    pub fingerprint: String,
    /// The ids of the running containers that were created from the image.
    pub containers: Vec<String>,
    pub size_bytes: u64,
}

/// The operations that the agent needs from a container engine. Every call is safe to retry.
#[async_trait]
pub trait Engine: Send + Sync + 'static {
    /// Returns the properties of the Engine and its host.
    async fn info(&self) -> EngineResult<EngineInfo>;

    /// Returns an id that changes when the Engine restarts without keeping its containers running. The call
    /// uses a new connection, so it fails while the Engine is shutting down.
    async fn instance_id(&self) -> EngineResult<String>;

    /// Lists the containers with the cluster's label.
    async fn list(&self, cluster: ClusterId) -> EngineResult<Vec<ListedContainer>>;

    /// Inspects a container. Returns `None` if it does not exist or does not belong to a task.
    async fn inspect(&self, container: &str) -> EngineResult<Option<ObservedContainer>>;

    /// Lists the running containers that do not belong to the cluster.
    async fn foreign_containers(&self, cluster: ClusterId) -> EngineResult<Vec<ForeignContainer>>;

    /// Lists the containers of `docker compose`, running or not.
    async fn compose_containers(&self, cluster: ClusterId) -> EngineResult<Vec<ForeignContainer>>;

    /// Makes sure that a running container's health check runs, on an Engine that does not resume checks when it
    /// restarts. Returns once the check has produced a result.
    async fn resume_health_check(&self, container: &str) -> EngineResult<()>;

    /// Returns the name of any running container, task or not, that publishes this host port.
    async fn port_publisher(&self, protocol: Protocol, port: u16) -> EngineResult<Option<String>>;

    /// Subscribes to events of the cluster's containers. The stream ends when the Engine stops.
    async fn events(&self, cluster: ClusterId) -> EngineResult<BoxStream<'static, EngineEvent>>;

    /// Returns whether the node has the image.
    async fn image_present(&self, reference: &str) -> EngineResult<bool> {
        Ok(self.image_volumes(reference).await?.is_some())
    }

    /// Returns the paths that a local image declares with `VOLUME`, or `None` if the node does not have the
    /// image.
    async fn image_volumes(&self, reference: &str) -> EngineResult<Option<Vec<String>>>;

    /// Returns the ID of a local image, if the Engine reports one.
    async fn image_id(&self, reference: &str) -> EngineResult<Option<String>>;

    /// Returns `None` if the node does not have the image, or the Engine does not describe it.
    async fn image_content(&self, reference: &str) -> EngineResult<Option<ImageContent>>;

    /// Deletes the images that `pull` brought to this node, except those in `keep` and those that a container
    /// uses.
    async fn prune_images(&self, keep: &[String]) -> EngineResult<()>;

    /// Keeps `prune_images` from deleting an image until the result is dropped. Waits for a deletion that has
    /// already begun.
    async fn hold_image(&self, reference: &str) -> ImageHold;

    /// Pulls an image, and passes short status messages to `progress`.
    async fn pull(
        &self,
        reference: &str,
        credentials: Option<&RegistryCredentials>,
        progress: &(dyn Fn(String) + Send + Sync),
    ) -> EngineResult<()>;

    /// Loads images from an archive in the format of `docker save`.
    async fn load_images(&self, archive: Upload) -> EngineResult<()>;

    /// Streams an image in the format of `docker save`.
    async fn save_image(&self, reference: &str) -> EngineResult<EngineStream<bytes::Bytes>>;

    /// Lets `prune_images` delete an image that this node has received, as if it had pulled it. Unless a revision
    /// references the image already, it gets a grace period.
    async fn adopt_image(&self, reference: &str, is_referenced: bool) -> EngineResult<()>;

    /// Resolves a reference to its current digest and platforms in the registry.
    async fn resolve(
        &self,
        reference: &str,
        credentials: Option<&RegistryCredentials>,
    ) -> EngineResult<ResolvedImage>;

    /// Creates a container, or finds the existing one for the same task. Returns its id.
    async fn create(&self, plan: &ContainerPlan) -> EngineResult<String>;

    /// Reads a small file from a container, which need not be running. Returns `None` if the file does not
    /// exist.
    async fn read_file(&self, container: &str, path: &str) -> EngineResult<Option<Vec<u8>>>;

    /// Describes a path in a container. Returns `None` if it does not exist.
    async fn stat_path(&self, container: &str, path: &str) -> EngineResult<Option<PathKind>>;

    /// Streams a file or directory of a container as a tar archive.
    async fn read_path(&self, container: &str, path: &str) -> EngineResult<EngineStream<bytes::Bytes>>;

    /// Extracts a tar archive into a directory of a container. A file never replaces a directory, or the reverse.
    async fn write_path(&self, container: &str, directory: &str, archive: Upload) -> EngineResult<()>;

    /// Returns the recent results of a container's health check, oldest first.
    async fn health_log(&self, container: &str) -> EngineResult<Vec<HealthResult>>;

    /// Starts a container. Succeeds if it is already running.
    async fn start(&self, container: &str) -> EngineResult<()>;

    /// Sends a container its stop signal, and kills it after the grace period. Succeeds if it is already
    /// stopped or removed.
    async fn stop(&self, container: &str, grace_ms: u64) -> EngineResult<()>;

    /// Removes a container and its untouched anonymous volumes. Succeeds if it does not exist.
    async fn remove(&self, container: &str) -> EngineResult<()> {
        self.remove_keeping(container, &data::keep_written()).await
    }

    /// Removes a container and the anonymous volumes that do not outlive it. Those of an earlier task or with a mark
    /// always do. Succeeds if the container does not exist.
    async fn remove_keeping(&self, container: &str, kept: &KeptData) -> EngineResult<()>;

    /// Scans an anonymous volume without its container. A volume of unknown origin counts as written. Returns `None` if
    /// it does not exist.
    async fn scan_volume(&self, name: &str) -> EngineResult<Option<Storage>>;

    /// Returns whether any file in the container's writable volumes and host paths may have changed since its start.
    async fn may_have_changed_data(&self, container: &str) -> EngineResult<bool>;

    /// Looks for a path on the host. Returns in time even if its file system hangs.
    async fn host_path(&self, path: &str) -> data::HostPath;

    /// Creates a network unless it exists.
    async fn ensure_network(&self, plan: &NetworkPlan) -> EngineResult<()>;

    /// Lists the networks with the cluster's label.
    async fn networks(&self, cluster: ClusterId) -> EngineResult<Vec<ObservedNetwork>>;

    /// Lists the names of the networks without the cluster's label.
    async fn foreign_networks(&self, cluster: ClusterId) -> EngineResult<Vec<String>>;

    /// Removes a network. Fails if it is in use, and succeeds if it does not exist.
    async fn remove_network(&self, name: &str) -> EngineResult<()>;

    /// Creates a volume unless it exists.
    async fn ensure_volume(&self, plan: &VolumePlan) -> EngineResult<()>;

    /// Lists one driver's volumes, including those outside the cluster, with the containers that mount them. The
    /// Engine would make a list of all volumes wait for its slowest plugin.
    async fn volumes(&self, cluster: ClusterId, driver: &str) -> EngineResult<Vec<ObservedVolume>>;

    /// Returns the names of the volume drivers other than [`LOCAL_DRIVER`].
    async fn volume_plugins(&self) -> EngineResult<Vec<String>>;

    /// Removes a volume and its data. Fails with a conflict if any container mounts it, even an exited one.
    /// Succeeds if it does not exist.
    async fn remove_volume(&self, name: &str) -> EngineResult<()>;

    /// Writes the mark of a volume that is a host directory, unless it has a later one.
    async fn mark_volume(&self, name: &str, mark: CopyMark) -> EngineResult<()>;

    /// Records that a move or a restore fills a volume, if that can have a mark and has none.
    async fn mark_filled(&self, name: &str) -> EngineResult<()>;

    /// Returns whether a volume is empty. The volume must be a host directory, or bind one.
    async fn volume_is_empty(&self, name: &str) -> EngineResult<bool>;

    /// Streams a volume's files as a tar archive, with owners and modes. Fails with `NotFound` if the volume
    /// does not exist.
    async fn read_volume(&self, cluster: ClusterId, name: &str) -> EngineResult<EngineStream<bytes::Bytes>>;

    /// Extracts an archive from `read_volume`, optionally gzip-compressed, into an existing volume.
    async fn write_volume(&self, cluster: ClusterId, name: &str, archive: Upload) -> EngineResult<()>;

    /// Swaps the contents of two volumes that are host directories. Fails with a conflict, and leaves both
    /// unchanged, if a container uses `target` or starts to use it during the swap. If `target` binds a directory,
    /// `replacement` must be its staging volume, whose removal deletes the old content.
    async fn exchange_volumes(&self, cluster: ClusterId, target: &str, replacement: &str)
    -> EngineResult<()>;

    async fn logs(&self, container: &str, query: LogQuery) -> EngineResult<EngineStream<LogChunk>>;

    /// Returns a container's current resource usage.
    async fn usage(&self, container: &str) -> EngineResult<Usage>;

    /// Starts a command in a running container.
    async fn exec(&self, container: &str, command: &CommandSpec) -> EngineResult<Execution>;

    async fn resize(&self, execution: &str, size: TerminalSize) -> EngineResult<()>;

    /// Returns a command's exit code, or `None` while it runs.
    async fn exit_code(&self, execution: &str) -> EngineResult<Option<i64>>;

    /// Terminates a command after its client has disconnected: sends SIGHUP, then SIGKILL if needed. Succeeds
    /// if the command has already exited.
    async fn hang_up(&self, execution: &str) -> EngineResult<()>;
}
