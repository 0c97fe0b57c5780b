//! The manager's gRPC API. Turns requests from operators, agents and other managers into state reads and Raft
//! proposals.
//!
//! ```text
//! request -> authorization -> forward --(needs the leader)--> the leader's API
//!                                |
//!                                v
//!                             handler -> read:  read barrier, then the local state
//!                                     -> write: plan, propose to Raft, retry on conflict
//! ```
//!
//! There are three services:
//!
//! - `Control` (`control`) serves operators.
//! - `Dispatcher` (`dispatcher`) holds the agents' sessions.
//! - `Ca` (`ca`) issues certificates and lets managers join and leave the Raft group.
//!
//! Reads are linearizable unless the request allows a stale read. Each write carries a request id, which
//! makes retries idempotent.
//!
//! The authorization layer checks every request before it reaches this module. Handlers convert between
//! generated protobuf types and domain types, so the generated types go no further. They leave all scheduling
//! and orchestration decisions to `shoal-core`.

mod blob;
pub mod ca;
pub(crate) mod control;
mod dispatcher;
mod error;
mod exec;
mod filters;
mod forward;
mod logs;
mod managers;
pub mod metrics;
mod notices;
mod read;
mod refs;
mod watch;
mod write;

#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex};

use shoal_core::ids::IdSource;
use shoal_proto::id::{ClusterId, NodeId};
use shoal_proto::limits::{CALL_BYTES_MAX, SESSION_BYTES_MAX};
use shoal_proto::wire::control_server::ControlServer;
use shoal_proto::wire::dispatcher_server::DispatcherServer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::leader::LeaderHandle;
use crate::raft::{Dial, RaftHandle};
use crate::state_machine::StateMachine;

pub use forward::{ForwardLayer, Forwarder};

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
    /// Cancelled on shutdown, which ends open sessions and watches.
    pub stop: CancellationToken,
}

/// The state shared by the gRPC handlers. Clones are cheap and refer to the same state.
#[derive(Clone)]
pub struct Api {
    pub(crate) inner: Arc<ApiState>,
}

pub(crate) struct ApiState {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) machine: Arc<StateMachine>,
    pub(crate) raft: RaftHandle,
    pub(crate) leader: LeaderHandle,
    pub(crate) ids: Mutex<IdSource>,
    pub(crate) sessions: dispatcher::Sessions,
    pub(crate) reports: dispatcher::ReportQueue,
    pub(crate) bulk: dispatcher::BulkConnections,
    notices: notices::Notices,
    /// Limits on concurrent streams to operators: watches here, logs in `log_readers`.
    pub(crate) watchers: Arc<Semaphore>,
    pub(crate) log_readers: Arc<Semaphore>,
    /// Limits on concurrent pipes to nodes. Log pipes are counted separately, in `log_pipes`.
    pub(crate) pipes: Arc<Semaphore>,
    pub(crate) log_pipes: Arc<Semaphore>,
    pub(crate) simulations: Arc<Semaphore>,
    pub(crate) backups: Arc<Semaphore>,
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
            ids: Mutex::new(IdSource::from_entropy(rand::random())),
            sessions: dispatcher::Sessions::default(),
            reports,
            bulk: dispatcher::BulkConnections::default(),
            notices: notices::Notices::default(),
            watchers: Arc::new(Semaphore::new(watch::WATCHERS_MAX)),
            log_readers: Arc::new(Semaphore::new(logs::READERS_MAX)),
            pipes: Arc::new(Semaphore::new(dispatcher::PIPES_MAX)),
            log_pipes: Arc::new(Semaphore::new(dispatcher::LOG_PIPES_MAX)),
            simulations: Arc::new(Semaphore::new(control::SIMULATIONS_MAX)),
            backups: Arc::new(Semaphore::new(control::BACKUPS_MAX)),
            stop: config.stop,
            forwarder,
        };
        let api = Self {
            inner: Arc::new(inner),
        };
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
    pub fn dispatcher(&self) -> DispatcherServer<dispatcher::DispatcherService> {
        DispatcherServer::new(dispatcher::DispatcherService(self.clone()))
            .max_decoding_message_size(SESSION_BYTES_MAX)
            .max_encoding_message_size(SESSION_BYTES_MAX)
    }

    /// Returns the layer that forwards leader-only requests. It must wrap all services and run after the
    /// authorization layer.
    #[must_use]
    pub fn forward_layer(&self) -> ForwardLayer {
        ForwardLayer::new(self.inner.forwarder.clone())
    }
}

/// Acquires a permit without waiting, or fails with `ResourceExhausted`. The permit is released on drop.
fn try_acquire(semaphore: &Arc<Semaphore>, kind: &str, limit: usize) -> Result<OwnedSemaphorePermit, Status> {
    let permit = semaphore.clone().try_acquire_owned();
    permit.map_err(|_| {
        Status::resource_exhausted(format!(
            "this manager has reached its limit of {limit} concurrent {kind}: try another manager"
        ))
    })
}

/// Maximum response size. It exceeds the request limit, because a list of all objects can be larger than any
/// request.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
