//! The client for the managers' gRPC control API. Commands call methods on `ClusterClient` with domain types.
//! Protobuf messages stay inside this module, except for a few that need no conversion and are re-exported.
//!
//! A call passes through these steps:
//!
//! 1. Compatibility check. The cluster's compatibility level determines which features all its managers
//!    support. A request that sets a field above that level is rejected locally, because an older manager
//!    would ignore the field.
//! 2. Retry. If there is no leader or the connection breaks, the client reconnects, preferably to another
//!    manager, and retries for longer than an election takes. Writes carry a request ID, so a retry never
//!    applies a change twice.
//! 3. Response metadata. The client saves the current manager list in the context and reports the age of a
//!    stale read.
//! 4. Error mapping. A gRPC status becomes an error that carries the CLI's exit code.
//!
//! A write that depends on an earlier read runs in a loop with a [`ConflictRetry`].
//!
//! Streaming calls that may have side effects (exec, image upload, volume backup and restore) are never
//! retried. They wait for a leader and are then sent once.

pub mod access_log;
mod backup;
pub mod backup_target;
mod conflict;
mod connect;
mod content;
pub mod diagnosis;
mod docker_api;
mod events;
pub mod exec;
mod image;
pub mod ingress;
pub mod job;
mod keys;
pub mod log_cursor;
mod names;
mod node;
pub mod notifier;
mod operator;
mod race;
mod retry;
mod route;
mod service;
pub mod simulate;
mod stack;
pub mod task_stream;
mod types;
mod unavailable;
pub mod usage;
pub mod volume;
mod watch;
pub mod why;

use std::collections::BTreeMap;

pub use conflict::ConflictRetry;
pub use connect::{CREDENTIAL_VARIABLE, ConnectTarget, LOCAL_SOCKET};
pub use events::{EventStream, WatchItem, WatchStart, WatchedObject};
pub use keys::CaStatus;
pub use names::{NameQuery, ObjectName};
pub use node::TokenKind;
pub use route::{is_ssh, parse_manager_addresses, redeem_token};
pub use service::{ImageLookup, LogGap, LogLine, ReleaseTarget, RollbackOptions};
use shoal_identity::IdentityDir;
use shoal_proto::id::NodeId;
use shoal_proto::level;
use shoal_proto::wire::{self, control_client::ControlClient};
pub use shoal_proto::wire::{
    AddOperatorRequest as NewOperator, Done, ImageContent, JoinToken as IssuedToken,
    ListAuditRecordsRequest as AuditQuery, LogOptions, Notice, Operator as OperatorRow, PausedRestore,
    RegistryRow, SpecNames, StringList, UpdateNodeRequest as NodeUpdate,
    UpdateOperatorRequest as OperatorUpdate, VolumePin, autolock_request::Change as AutolockChange,
};
pub use stack::types::{DeployResult, StackChange, StackRevisionDetail};
pub use stack::{DeployOptions, StackRunState};
use tonic::metadata::MetadataMap;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Status};
pub use types::{
    ClusterStatus, ContentKind, ContentRow, ContentUser, ManagerRow, NetworkRow, NodeRow, ServiceDetail,
    ServiceRow, StackRow, TaskRow,
};
pub use watch::ChangeWatcher;

use self::connect::{ConnectMode, ManagerConnection};
use crate::exit::{Exit, ExitError};

/// Metadata key of a stale response: the milliseconds for which the manager has had no leader or no space for
/// new log entries.
const AGE_METADATA: &str = "shoal-age-ms";

/// The consistency level of reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Freshness {
    /// Reflects every write that was acknowledged before the request.
    #[default]
    Linearizable,
    /// Reads the connected manager's local state, even without a leader.
    Stale,
    /// A stale read from the first manager that responds, with no retries, no warnings and no updates to the
    /// context.
    BestEffort,
}

impl Freshness {
    const fn is_stale(self) -> bool {
        matches!(self, Self::Stale | Self::BestEffort)
    }
}

/// A client connected to one of a cluster's managers.
#[derive(Clone)]
pub struct ClusterClient {
    target: ConnectTarget,
    /// The connected manager's address, or `None` for the local socket.
    address: Option<String>,
    /// The comma-separated manager list from the last response.
    managers: String,
    /// The managers' hostnames by address, from the last brief status.
    manager_names: BTreeMap<String, String>,
    channel: Channel,
    control: Control,
    freshness: Freshness,
    /// Whether the last response reported that scheduling is paused.
    paused: bool,
    /// Whether a response on this connection has shown that the cluster has every feature of this client.
    has_current_level: bool,
    /// Whether any call has succeeded.
    has_responded: bool,
    /// Suppresses the notice about slow calls.
    is_quiet: bool,
    /// Whether each call is attempted once, and sends no notice.
    is_single_attempt: bool,
    /// The names of all nodes, once a message has needed one.
    node_names: Option<BTreeMap<NodeId, String>>,
}

type Control = ControlClient<InterceptedService<Channel, LevelInterceptor>>;
/// Adds this client's compatibility level to the metadata of each request.
type LevelInterceptor = fn(tonic::Request<()>) -> Result<tonic::Request<()>, Status>;

/// Metadata key of every response: the comma-separated `host:port` of all managers.
const MANAGERS_METADATA: &str = "shoal-managers";

/// Registry credentials, either for a single request or to store in the cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryCredential {
    /// The registry, such as `registry.example:5000`.
    pub host: String,
    /// The account name.
    pub username: String,
    /// A password or access token.
    pub password: String,
}

impl From<RegistryCredential> for wire::RegistryCredential {
    fn from(credential: RegistryCredential) -> Self {
        Self {
            host: credential.host,
            username: credential.username,
            password: credential.password,
        }
    }
}

impl ClusterClient {
    /// Connects to a manager of the target cluster.
    ///
    /// Fails if no manager responds.
    pub async fn connect(target: ConnectTarget, freshness: Freshness) -> anyhow::Result<Self> {
        let mode = if freshness == Freshness::BestEffort {
            ConnectMode::Fast
        } else {
            ConnectMode::Full
        };
        let connection = target.connect(None, mode).await?;
        Ok(Self {
            target,
            address: connection.address,
            managers: String::new(),
            manager_names: BTreeMap::new(),
            control: control_client(connection.channel.clone()),
            channel: connection.channel,
            freshness,
            paused: false,
            has_current_level: false,
            has_responded: false,
            is_quiet: false,
            is_single_attempt: false,
            node_names: None,
        })
    }

    /// Returns the directory of the context in use, if there is one.
    pub const fn context_folder(&self) -> Option<&IdentityDir> {
        match &self.target {
            ConnectTarget::Context { folder, .. } => Some(folder),
            ConnectTarget::Socket(_) | ConnectTarget::Credential(_) => None,
        }
    }

    pub fn is_through_ssh(&self) -> bool {
        self.address.as_deref().is_some_and(is_ssh)
    }

    /// Returns whether the connection goes straight to a manager's TCP port.
    pub fn is_direct(&self) -> bool {
        self.address.is_some() && !self.is_through_ssh()
    }

    /// Returns whether the last response reported that scheduling is paused after a restore.
    pub const fn is_paused(&self) -> bool {
        self.paused
    }

    /// Stops reporting slow calls.
    pub const fn set_quiet(&mut self) {
        self.is_quiet = true;
    }

    /// Returns a client on the same connection that neither retries nor sends notices, for a caller that handles outages.
    pub fn single_attempt(&self, freshness: Freshness) -> Self {
        Self {
            freshness,
            is_single_attempt: true,
            ..self.clone()
        }
    }

    /// Replaces the connection without prompts or warnings, and prefers another manager.
    pub async fn switch_manager(&mut self) -> anyhow::Result<()> {
        self.reconnect(ConnectMode::Fast).await
    }

    /// Returns the addresses at which this client looks for a manager, or `None` on a socket.
    pub fn addresses(&self) -> anyhow::Result<Option<Vec<String>>> {
        self.target.addresses()
    }

    /// Connects to one of `addresses`, unless the connection already uses one. The login may prompt.
    pub async fn move_to(&mut self, addresses: Vec<String>) -> anyhow::Result<()> {
        if self
            .address
            .as_ref()
            .is_some_and(|address| !addresses.contains(address))
        {
            let target = self.target.clone().with_addresses(addresses);
            self.use_connection(target.connect(None, ConnectMode::Full).await?);
        }
        Ok(())
    }

    async fn reconnect(&mut self, mode: ConnectMode) -> anyhow::Result<()> {
        let connection = self.target.connect(self.address.as_deref(), mode).await?;
        self.use_connection(connection);
        Ok(())
    }

    fn use_connection(&mut self, connection: ManagerConnection) {
        self.control = control_client(connection.channel.clone());
        self.channel = connection.channel;
        self.address = connection.address;
        // The cluster may have been restored from an older backup.
        self.has_current_level = false;
    }

    /// Calls an RPC with retries. `method` receives the gRPC client and the request, which callers name `c`
    /// and `r`. Fails first if the request sets a field that the cluster's managers might ignore.
    async fn call<Q, A, F>(&mut self, request: Q, method: F) -> anyhow::Result<A>
    where
        Q: Clone + prost::Name,
        F: AsyncFn(&mut Control, Q) -> Result<tonic::Response<A>, Status>,
    {
        // Fetch the cluster's level only if the request sets a field that the previous release lacks.
        if wire::schema::newer_field(&request, level::PREVIOUS).is_some() {
            check_level(&request, self.usable_level().await?)?;
        }
        self.call_with_retries(request, wire::schema::is_write, method)
            .await
    }

    /// Waits until the connected manager has a leader. Precedes streaming calls, which are not retried
    /// because they may already have had side effects.
    async fn wait_for_leader(&mut self) -> anyhow::Result<()> {
        self.latest_index().await.map(drop)
    }

    /// Returns the Raft index of the latest change.
    ///
    /// Fails if there is no leader.
    pub async fn latest_index(&mut self) -> anyhow::Result<u64> {
        Ok(self.brief_status().await?.index)
    }

    /// Fetches the cluster's compatibility level.
    pub async fn level(&mut self) -> anyhow::Result<u32> {
        Ok(u32::try_from(self.brief_status().await?.level).unwrap_or(u32::MAX))
    }

    /// Returns the level that requests may use. A level never falls, so it is fetched only while it may be below this
    /// client's.
    async fn usable_level(&mut self) -> anyhow::Result<u32> {
        if self.has_current_level {
            return Ok(level::CURRENT);
        }
        self.level().await
    }

    /// Fetches the short form of the cluster status with a linearizable read.
    async fn brief_status(&mut self) -> anyhow::Result<wire::ClusterStatus> {
        let request = wire::GetClusterStatusRequest {
            stale: false,
            brief: true,
            without_spare: false,
        };
        let status = self.call_with_retries(request, wire::schema::is_write, async |c, r| {
            c.get_cluster_status(r).await
        });
        let status: wire::ClusterStatus = status.await?;
        let name = |manager: &wire::ManagerStatus| (manager.addr.clone(), manager.hostname.clone());
        self.manager_names = status.managers.iter().map(name).collect();
        self.has_current_level = status.level >= u64::from(level::CURRENT);
        Ok(status)
    }

    fn list_request(&self, filters: Vec<String>) -> wire::ListRequest {
        let stale = self.freshness.is_stale();
        wire::ListRequest { filters, stale }
    }

    fn get_request(&self, name_or_id: &str) -> wire::GetRequest {
        wire::GetRequest {
            r#ref: name_or_id.to_owned(),
            stale: self.freshness.is_stale(),
        }
    }

    /// Saves the manager list from a response's metadata in the context, if it has changed.
    fn update_managers(&mut self, metadata: &MetadataMap) {
        let advertised = metadata
            .get(MANAGERS_METADATA)
            .and_then(|advertised| advertised.to_str().ok());
        if let Some(advertised) = advertised.filter(|advertised| *advertised != self.managers) {
            self.target.save_managers(advertised, self.address.as_deref());
            self.managers = advertised.to_owned();
        }
    }
}

/// Fails if the request sets a field that managers of `cluster_level` might ignore.
fn check_level(request: &impl prost::Name, cluster_level: u32) -> anyhow::Result<()> {
    if let Some(field) = wire::schema::newer_field(request, cluster_level) {
        let feature = format!("the setting {}", field.path);
        anyhow::bail!(level::upgrade_needed(&feature, field.level));
    }
    Ok(())
}

fn remove_request(name_or_id: &str) -> wire::RemoveRequest {
    wire::RemoveRequest {
        request_id: crate::clock::request_id(),
        r#ref: name_or_id.to_owned(),
        wait_for_tasks: false,
    }
}

/// Creates the gRPC client for a channel.
fn control_client(channel: Channel) -> Control {
    /// Maximum response size, enough for a list of 100,000 tasks.
    const RESPONSE_BYTES_MAX: usize = 64 << 20;
    let add_level: LevelInterceptor = |mut request| {
        request
            .metadata_mut()
            .insert(wire::LEVEL_METADATA, level::CURRENT.into());
        Ok(request)
    };
    ControlClient::with_interceptor(channel, add_level).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

/// Returns whether a failed call may be retried. Tonic reports a broken connection as `Unknown`, `Cancelled`
/// or `Internal` with a source error.
fn is_retryable(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable => true,
        Code::Unknown | Code::Cancelled | Code::Internal => std::error::Error::source(status).is_some(),
        _ => false,
    }
}

const NOT_SERVING_MESSAGE: &str = "the manager does not serve this request: it is locked, it is not in a cluster yet, or its \
     version differs from this client's. Run `shoal-manager status` on its host to see which";

/// The message with which managers reject an unknown method.
const UNKNOWN_METHOD: &str = "the call is not in the call table";

/// The error for an object that the managers do not know.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotFound(pub String);

/// Converts a gRPC status to an error with a user-facing message and the matching exit code.
fn status_to_error(status: Status) -> anyhow::Error {
    let message = status.message().to_owned();
    match status.code() {
        Code::Unavailable => ExitError::with(Exit::NoManager, message),
        // A manager that is waiting for init, join or unlock does not serve this API and returns an empty
        // message.
        Code::Unimplemented if message.is_empty() => ExitError::with(Exit::NoManager, NOT_SERVING_MESSAGE),
        _ if message.contains(UNKNOWN_METHOD) => anyhow::anyhow!(
            "a manager is too old for this command: install Shoal {} on every manager (`shoal version` lists them)",
            level::VERSION
        ),
        Code::PermissionDenied | Code::Unauthenticated => ExitError::with(Exit::Denied, message),
        Code::NotFound => NotFound(message).into(),
        Code::OutOfRange => ExitError::with(Exit::StalePlan, message),
        Code::DeadlineExceeded => ExitError::with(Exit::TimedOut, message),
        _ if is_retryable(&status) => ExitError::with(
            Exit::NoManager,
            format!("lost connection to the manager: {message}"),
        ),
        _ => anyhow::anyhow!(message),
    }
}

#[cfg(test)]
pub mod tests;
