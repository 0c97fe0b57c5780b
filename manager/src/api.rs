//! The manager's gRPC API. Turns requests from operators and joining hosts into state reads and Raft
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
//! `control` serves operators. `ca` issues certificates, and lets managers join and leave the Raft group. Agents are
//! served by [`crate::dispatcher`], and work that outlives a request belongs to [`crate::controllers`].
//!
//! Reads are linearizable unless the request allows a stale read. Each write carries a request id, which
//! makes retries idempotent.
//!
//! The authorization layer checks the caller's role before a request reaches this module. `access` then confines
//! a deployer to its stacks, and `redact` hides confidential values in responses. Handlers convert between
//! generated protobuf types and domain types, so the generated types go no further. They leave all scheduling
//! and orchestration decisions to `shoal-core`.

mod access;
mod blob;
pub(crate) mod ca;
mod control;
pub(crate) mod docker;
mod exec;
mod filters;
mod forward;
mod logs;
mod managers;
mod metrics;
pub(crate) mod notices;
mod read;
mod redact;
mod refs;
mod task_access;
mod task_stream;
mod watch;
mod write;

#[cfg(test)]
mod tests;

use std::ops::Deref;
use std::sync::Arc;

use shoal_core::state::State;
use shoal_proto::limits::CALL_BYTES_MAX;
use shoal_proto::wire::control_server::ControlServer;
use tokio_util::sync::CancellationToken;

pub(crate) use self::forward::Forwarder;
use crate::commit::Store;
use crate::commit::audit::Auditor;
use crate::dispatcher::Dispatcher;
use crate::rpc::ConcurrencyLimit;

/// The dependencies of the API.
pub(crate) struct ApiConfig {
    pub(crate) store: Store,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) auditor: Auditor,
    pub(crate) forwarder: Forwarder,
    /// The number of nodes at which this manager rejects joins.
    pub(crate) max_nodes: usize,
    /// Cancelled on shutdown, which ends open streams.
    pub(crate) stop: CancellationToken,
}

/// The state shared by the gRPC handlers. Clones are cheap and refer to the same state.
#[derive(Clone)]
pub(crate) struct Api(Arc<ApiState>);

impl Deref for Api {
    type Target = ApiState;

    fn deref(&self) -> &ApiState {
        &self.0
    }
}

/// The contents of an [`Api`].
pub(crate) struct ApiState {
    store: Store,
    dispatcher: Arc<Dispatcher>,
    auditor: Auditor,
    forwarder: Forwarder,
    max_nodes: usize,
    stop: CancellationToken,
    uploads: access::Uploads,
    reported_volumes: access::ReportedVolumes,
    notices: notices::Notices,
    limits: RequestLimits,
}

/// The limits on requests that are expensive or stay open.
struct RequestLimits {
    watchers: ConcurrencyLimit,
    log_readers: ConcurrencyLimit,
    simulations: ConcurrencyLimit,
    backups: ConcurrencyLimit,
    task_streams: task_stream::OperatorShares,
}

impl Api {
    pub(crate) fn new(config: ApiConfig) -> Self {
        metrics::describe_histograms();
        Self(Arc::new(ApiState {
            store: config.store,
            dispatcher: config.dispatcher,
            auditor: config.auditor,
            forwarder: config.forwarder,
            max_nodes: config.max_nodes,
            stop: config.stop,
            uploads: access::Uploads::default(),
            reported_volumes: access::ReportedVolumes::default(),
            notices: notices::Notices::default(),
            limits: RequestLimits {
                watchers: ConcurrencyLimit::new(watch::WATCHERS_MAX, "watches"),
                log_readers: ConcurrencyLimit::new(logs::READERS_MAX, "log and pull requests"),
                simulations: ConcurrencyLimit::new(control::SIMULATIONS_MAX, "simulations"),
                backups: ConcurrencyLimit::new(control::BACKUPS_MAX, "cluster backups"),
                task_streams: task_stream::OperatorShares::default(),
            },
        }))
    }

    /// Returns the `shoal.v1.Control` server.
    pub(crate) fn control(&self) -> ControlServer<control::ControlService> {
        ControlServer::new(control::ControlService(self.clone()))
            .max_decoding_message_size(CALL_BYTES_MAX)
            .max_encoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Returns the layer that forwards leader-only requests. It must wrap all services and run after the
    /// authorization layer.
    pub(crate) fn forward_layer(&self) -> Forwarder {
        self.forwarder.clone()
    }

    /// Returns this manager's local state, which may be stale.
    fn state(&self) -> Arc<State> {
        self.store.state()
    }
}

/// Maximum response size. It exceeds the request limit, because a list of all objects can be larger than any
/// request.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
