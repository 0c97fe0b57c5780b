//! The manager's gRPC API. Turns requests from operators, agents and other managers into state reads and Raft
//! proposals.
//!
//! ```text
//! request -> authorization -> forward --(needs the leader)--> the leader's API
//!                  ^             |
//! Docker request -> docker       v
//!                             handler -> read:  read barrier, then the local state
//!                                     -> write: plan, propose to Raft, retry on conflict
//! ```
//!
//! There are four services:
//!
//! - `Control` (`control`) serves operators.
//! - `Dispatcher` (`dispatcher`) holds the agents' sessions.
//! - `Ca` (`ca`) issues certificates and lets managers join and leave the Raft group.
//! - `Audit` (`audit`) receives the audit records of followers.
//!
//! Reads are linearizable unless the request allows a stale read. Each write carries a request id, which
//! makes retries idempotent.
//!
//! The authorization layer checks the caller's role before a request reaches this module. `access` then confines
//! a deployer to its stacks, and `redact` hides confidential values in responses. Handlers convert between
//! generated protobuf types and domain types, so the generated types go no further. They leave all scheduling
//! and orchestration decisions to `shoal-core`.

mod access;
mod audit;
mod blob;
pub mod ca;
mod commit_queue;
pub(crate) mod control;
mod dispatcher;
pub(crate) mod docker;
mod error;
mod exec;
mod filters;
mod forward;
mod logs;
mod managers;
pub mod metrics;
mod notices;
mod read;
mod redact;
mod refs;
mod watch;
mod write;

#[cfg(test)]
mod tests;

use std::ops::Deref;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::BoxStream;
use shoal_core::ids::IdSource;
use shoal_core::state::State;
use shoal_proto::id::{ClusterId, NodeId};
use shoal_proto::limits::CALL_BYTES_MAX;
use shoal_proto::wire::InvalidField;
use shoal_proto::wire::control_server::ControlServer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status, Streaming};

use crate::leader::LeaderHandle;
use crate::raft::{Dial, RaftHandle};
use crate::state_machine::StateMachine;

pub use audit::Auditor;
pub use commit_queue::CommitQueue;
pub use forward::Forwarder;

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;
type RpcResult<T> = Result<Response<T>, Status>;

/// The dependencies of the API.
#[derive(Clone)]
pub struct ApiConfig {
    /// The id of this manager's cluster.
    pub cluster: ClusterId,
    /// The id of this manager's node.
    pub node: NodeId,
    /// The replicated state machine.
    pub machine: Arc<StateMachine>,
    /// The handle for Raft proposals and read barriers.
    pub raft: RaftHandle,
    /// The handle to the leader loop.
    pub leader: LeaderHandle,
    /// Opens connections to other managers.
    pub dial: Arc<dyn Dial>,
    /// Commits writes in batches.
    pub commits: CommitQueue,
    /// Writes the audit log.
    pub auditor: Auditor,
    /// The number of nodes at which this manager rejects joins.
    pub max_nodes: usize,
    /// Cancelled on shutdown, which ends open sessions and watches.
    pub stop: CancellationToken,
}

/// The state shared by the gRPC handlers. Clones are cheap and refer to the same state.
#[derive(Clone)]
pub struct Api(Arc<ApiState>);

impl Deref for Api {
    type Target = ApiState;

    fn deref(&self) -> &ApiState {
        &self.0
    }
}

/// The contents of an [`Api`].
pub struct ApiState {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) machine: Arc<StateMachine>,
    pub(crate) raft: RaftHandle,
    pub(crate) leader: LeaderHandle,
    pub(crate) auditor: Auditor,
    max_nodes: usize,
    commits: CommitQueue,
    uploads: access::Uploads,
    reported_volumes: access::ReportedVolumes,
    pub(crate) ids: Mutex<IdSource>,
    pub(crate) sessions: dispatcher::Sessions,
    pub(crate) reports: dispatcher::ReportQueue,
    pub(crate) bulk: dispatcher::BulkConnections,
    notices: notices::Notices,
    watchers: ConcurrencyLimit,
    log_readers: ConcurrencyLimit,
    /// Limits dedicated streams to agents, such as those for exec and volume data.
    pipes: ConcurrencyLimit,
    log_pipes: ConcurrencyLimit,
    simulations: ConcurrencyLimit,
    backups: ConcurrencyLimit,
    pub(crate) stop: CancellationToken,
    forwarder: Forwarder,
}

impl Api {
    /// Creates the API. Must be called within a tokio runtime, because it spawns background tasks.
    #[must_use]
    pub fn new(config: ApiConfig) -> Self {
        let forwarder = Forwarder::new(config.raft.clone(), config.machine.clone(), config.dial);
        let reports =
            dispatcher::ReportQueue::start(config.raft.clone(), config.leader.clone(), config.stop.clone());
        let inner = ApiState {
            cluster: config.cluster,
            node: config.node,
            machine: config.machine,
            raft: config.raft,
            leader: config.leader,
            auditor: config.auditor,
            max_nodes: config.max_nodes,
            commits: config.commits,
            uploads: access::Uploads::default(),
            reported_volumes: access::ReportedVolumes::default(),
            ids: Mutex::new(IdSource::from_entropy(rand::random())),
            sessions: dispatcher::Sessions::default(),
            reports,
            bulk: dispatcher::BulkConnections::default(),
            notices: notices::Notices::default(),
            watchers: ConcurrencyLimit::new(watch::WATCHERS_MAX, "watches"),
            log_readers: ConcurrencyLimit::new(logs::READERS_MAX, "log and pull requests"),
            pipes: ConcurrencyLimit::new(dispatcher::PIPES_MAX, "streams to nodes"),
            log_pipes: ConcurrencyLimit::new(dispatcher::LOG_PIPES_MAX, "log streams from nodes"),
            simulations: ConcurrencyLimit::new(control::SIMULATIONS_MAX, "simulations"),
            backups: ConcurrencyLimit::new(control::BACKUPS_MAX, "cluster backups"),
            stop: config.stop,
            forwarder,
        };
        let api = Self(Arc::new(inner));
        tokio::spawn(control::move_volumes(api.clone()));
        tokio::spawn(control::prune_images(api.clone()));
        tokio::spawn(notices::observe(api.clone()));
        metrics::describe_histograms();
        api
    }

    /// Returns the `shoal.v1.Control` server.
    #[must_use]
    pub fn control(&self) -> ControlServer<control::ControlService> {
        ControlServer::new(control::ControlService(self.clone()))
            .max_decoding_message_size(CALL_BYTES_MAX)
            .max_encoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Returns the `shoal.v1.Dispatcher` server.
    #[must_use]
    pub(crate) fn dispatcher(&self) -> dispatcher::LayeredDispatcher {
        dispatcher::DispatcherService(self.clone()).into_server()
    }

    /// Returns the layer that forwards leader-only requests. It must wrap all services and run after the
    /// authorization layer.
    #[must_use]
    pub fn forward_layer(&self) -> Forwarder {
        self.forwarder.clone()
    }

    /// Returns this manager's local state, which may be stale.
    fn state(&self) -> Arc<State> {
        self.machine.state()
    }

    /// Calls `check` after every state change until it returns a value.
    async fn wait_for<T>(&self, check: impl Fn(&State) -> Option<T>) -> T {
        let mut applied = self.machine.applied();
        loop {
            if let Some(value) = check(&self.state()) {
                return value;
            }
            applied.changed().await.expect("the API holds the state machine");
        }
    }
}

/// A limit on the number of concurrent operations of one kind.
struct ConcurrencyLimit {
    permits: Arc<Semaphore>,
    max: usize,
    /// The operations as a plural noun, for the error message.
    kind: &'static str,
}

impl ConcurrencyLimit {
    fn new(max: usize, kind: &'static str) -> Self {
        let permits = Arc::new(Semaphore::new(max));
        Self { permits, max, kind }
    }

    /// Acquires a permit without waiting, or fails with `ResourceExhausted`. The permit is released on drop.
    fn try_acquire(&self) -> Result<OwnedSemaphorePermit, Status> {
        let Self { permits, max, kind } = self;
        permits.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "this manager has reached its limit of {max} concurrent {kind}: try another manager"
            ))
        })
    }
}

/// Converts a required field of a request to its domain type.
fn required<W, T: TryFrom<W, Error = InvalidField>>(
    field: &str,
    value: Option<W>,
) -> Result<T, InvalidField> {
    let value = value.ok_or_else(|| InvalidField::new(field, "is missing"))?;
    T::try_from(value).map_err(|error| error.within(field))
}

/// Parses a text field of a request, such as an id.
fn parse_field<T: FromStr<Err: ToString>>(field: &str, text: &str) -> Result<T, InvalidField> {
    T::from_str(text).map_err(|error| InvalidField::new(field, error.to_string()))
}

/// Waits for the first message of a client's stream. `expected` names that message in the timeout error.
async fn first_message<T>(
    stream: &mut Streaming<T>,
    timeout: Duration,
    expected: &str,
) -> Result<Option<T>, Status> {
    let first = tokio::time::timeout(timeout, stream.message()).await;
    first.map_err(|_| {
        Status::deadline_exceeded(format!("timed out after {timeout:?} waiting for {expected}"))
    })?
}

/// Maximum response size. It exceeds the request limit, because a list of all objects can be larger than any
/// request.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
