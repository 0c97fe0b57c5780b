//! The `shoal.v1.Dispatcher` gRPC service, which connects the agents to the leader.
//!
//! Agents open every connection. When the manager needs one, it requests it over the session.
//!
//! | Call | Agent to leader | Leader to agent |
//! | --- | --- | --- |
//! | `Session` | hello, task reports | welcome, assignments, commands |
//! | `Heartbeat` | applied index | heartbeat period |
//! | `FetchContent` | version id | content of a secret or config |
//! | `Bulk` | responses, stream output | requests, stream input |
//!
//! Each node has at most one live session. The leader sends the node's complete assignment set (its tasks and
//! networks) at the start, and incremental updates afterwards. A follower, or a leader that loses leadership,
//! redirects the agent, which then opens a new session with a full task report. Slow or large exchanges use
//! the `Bulk` call: either the node's shared connection, or a dedicated pipe for a stream such as exec, logs
//! or volume data.
//!
//! The calling node is always taken from its certificate, so an agent can act only for its own node.

mod assignments;
mod bulk;
mod content;
mod handshake;
mod inbox;
mod pipe;
mod reports;
mod session;
mod session_body;
mod sessions;

use shoal_core::seen::SeenError;
use shoal_identity::Caller;
use shoal_proto::id::{NodeId, SessionId};
use shoal_proto::limits::SESSION_BYTES_MAX;
use shoal_proto::object::node::NodeState;
use shoal_proto::wire;
use shoal_proto::wire::dispatcher_server::{Dispatcher, DispatcherServer};
use tonic::service::{LayerExt as _, Layered};
use tonic::{Request, Response, Streaming};
use tower::util::{MapResponse, MapResponseLayer};

use super::{Api, ResponseStream, RpcResult, parse_field};
pub(crate) use assignments::credential;
pub(crate) use bulk::{BulkConnections, query_agent, request_with_timeout, send_request};
pub(crate) use pipe::{LOG_PIPES_MAX, PIPES_MAX, Pipe};
pub(crate) use reports::ReportQueue;
pub(crate) use sessions::Sessions;
pub(crate) use shoal_proto::wire::bulk_down::Message as AgentRequest;
pub(crate) use shoal_proto::wire::bulk_up::Message as AgentResponse;

/// Implements the `shoal.v1.Dispatcher` gRPC service.
#[derive(Clone)]
pub(crate) struct DispatcherService(pub(crate) Api);

type GeneratedServer = DispatcherServer<DispatcherService>;
type ResponseMapper = fn(http::Response<tonic::body::Body>) -> http::Response<tonic::body::Body>;
/// The generated server, with the layer that installs each session's body.
pub(crate) type LayeredDispatcher = Layered<MapResponse<GeneratedServer, ResponseMapper>, GeneratedServer>;

impl DispatcherService {
    pub(super) fn into_server(self) -> LayeredDispatcher {
        let server = DispatcherServer::new(self)
            .max_decoding_message_size(SESSION_BYTES_MAX)
            .max_encoding_message_size(SESSION_BYTES_MAX);
        MapResponseLayer::<ResponseMapper>::new(session_body::install).named_layer(server)
    }
}

#[tonic::async_trait]
impl Dispatcher for DispatcherService {
    type SessionStream = ResponseStream<wire::SessionDown>;
    type FetchContentStream = ResponseStream<wire::ContentChunk>;
    type BulkStream = ResponseStream<wire::BulkDown>;

    async fn session(&self, request: Request<Streaming<wire::SessionUp>>) -> RpcResult<Self::SessionStream> {
        let caller = Caller::from_request(&request)?.clone();
        let node = caller.node()?;
        session::open(&self.0, &caller, node, request.into_inner())
            .await
            .map(session_body::respond)
    }

    async fn heartbeat(
        &self,
        request: Request<wire::HeartbeatRequest>,
    ) -> RpcResult<wire::HeartbeatResponse> {
        let node = Caller::from_request(&request)?.node()?;
        let message = request.into_inner();
        let session: SessionId = parse_field("session_id", &message.session_id)?;
        let period_ms = self.0.record_heartbeat(node, session, message.applied_index);
        Ok(Response::new(wire::HeartbeatResponse {
            known: period_ms.is_some(),
            heartbeat_period_ms: period_ms.unwrap_or_default(),
        }))
    }

    async fn fetch_content(
        &self,
        request: Request<wire::FetchContentRequest>,
    ) -> RpcResult<Self::FetchContentStream> {
        let node = Caller::from_request(&request)?.node()?;
        content::fetch(&self.0, node, &request.into_inner().version_id).map(Response::new)
    }

    async fn bulk(&self, request: Request<Streaming<wire::BulkUp>>) -> RpcResult<Self::BulkStream> {
        let node = Caller::from_request(&request)?.node()?;
        bulk::attach(&self.0, node, request.into_inner())
            .await
            .map(Response::new)
    }
}

impl Api {
    /// Records a heartbeat and returns the heartbeat period in milliseconds. Returns `None` if the session is
    /// not the node's current one on this manager.
    fn record_heartbeat(&self, node: NodeId, session: SessionId, reported_index: u64) -> Option<u64> {
        let applied = self.sessions.record_applied(node, session, reported_index)?;
        let state = self.machine.state();
        let period_ms = state.cluster_spec().heartbeat_period_ms;
        // `seen` is the leader's in-memory record of sessions, from which it decides whether a node is down.
        let recorded = self.leader.with_seen(|seen, now| {
            let entry = seen.node(node);
            let advanced = entry.is_some_and(|entry| entry.applied_index < applied);
            let same_period = entry.is_some_and(|entry| entry.period_ms == Some(period_ms));
            seen.heartbeat(node, session, applied, now)?;
            seen.set_heartbeat_period(node, session, period_ms)?;
            Ok::<_, SeenError>((advanced, same_period))
        });
        // `recorded` is `None` on a follower, and an error for a session that has been replaced.
        let (advanced, same_period) = recorded?.ok()?;
        if advanced {
            self.leader.notify_ack();
        }
        let ready = state
            .node(node)
            .is_some_and(|node| node.status.state == NodeState::Ready);
        // Wake the leader if the node is not ready or its period changed. A new period can bring the liveness
        // deadline forward.
        if !same_period || !ready {
            self.leader.wake();
        }
        Some(period_ms)
    }
}
