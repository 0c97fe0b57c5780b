//! The `shoal.v1.Dispatcher` gRPC service.

use std::sync::Arc;

use shoal_identity::Caller;
use shoal_proto::id::SessionId;
use shoal_proto::limits::SESSION_BYTES_MAX;
use shoal_proto::wire;
use shoal_proto::wire::dispatcher_server::{self, DispatcherServer};
use tonic::service::{LayerExt as _, Layered};
use tonic::{Request, Response, Streaming};
use tower::util::{MapResponse, MapResponseLayer};

use super::{Dispatcher, bulk, content, session, session_body};
use crate::rpc::{ResponseStream, RpcResult, parse_field};

pub(crate) struct DispatcherService(Arc<Dispatcher>);

type GeneratedServer = DispatcherServer<DispatcherService>;
type ResponseMapper = fn(http::Response<tonic::body::Body>) -> http::Response<tonic::body::Body>;
/// The generated server, with the layer that installs each session's body.
type LayeredDispatcher = Layered<MapResponse<GeneratedServer, ResponseMapper>, GeneratedServer>;

impl Dispatcher {
    pub(crate) fn into_server(self: Arc<Self>) -> LayeredDispatcher {
        let server = DispatcherServer::new(DispatcherService(self))
            .max_decoding_message_size(SESSION_BYTES_MAX)
            .max_encoding_message_size(SESSION_BYTES_MAX);
        MapResponseLayer::<ResponseMapper>::new(session_body::install).named_layer(server)
    }
}

#[tonic::async_trait]
impl dispatcher_server::Dispatcher for DispatcherService {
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
        let period_ms = self.0.record_heartbeat(node, session, &message);
        let leases_ms = match period_ms.filter(|_| message.renews_leases) {
            Some(period_ms) => self.0.renew_leases(node, period_ms).await,
            None => Default::default(),
        };
        Ok(Response::new(wire::HeartbeatResponse {
            known: period_ms.is_some(),
            heartbeat_period_ms: period_ms.unwrap_or_default(),
            leases_ms,
        }))
    }

    async fn fetch_content(
        &self,
        request: Request<wire::FetchContentRequest>,
    ) -> RpcResult<Self::FetchContentStream> {
        let node = Caller::from_request(&request)?.node()?;
        content::fetch(&self.0, node, &request.into_inner().version_id).map(Response::new)
    }

    async fn copy_image(&self, request: Request<wire::CopyImageRequest>) -> RpcResult<wire::ImageCopied> {
        let node = Caller::from_request(&request)?.node()?;
        self.0
            .copy_for_task(node, &request.into_inner().task_id)
            .await
            .map(Response::new)
    }

    async fn bulk(&self, request: Request<Streaming<wire::BulkUp>>) -> RpcResult<Self::BulkStream> {
        let node = Caller::from_request(&request)?.node()?;
        bulk::attach(&self.0, node, request.into_inner())
            .await
            .map(Response::new)
    }
}
