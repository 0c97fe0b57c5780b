//! The gRPC client through which the routes of the Docker API reach the cluster. Its calls stay inside the
//! manager process: they go to the manager's own `Control` service, with the rights of the original caller.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use shoal_proto::id::{NodeId, RequestId};
use shoal_proto::level;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::{self, InvalidField};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::clock::now;
use crate::response::{ApiResult, Response};

/// How long a call is retried while there is no leader. Longer than an election takes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

type GrpcFuture = BoxFuture<'static, Result<Response, !>>;

/// The cluster, as one caller may use it.
#[derive(Clone)]
pub struct Cluster {
    client: ControlClient<Transport>,
    /// The caller's node, if an agent forwarded the request.
    pub(crate) node: Option<NodeId>,
}

impl Cluster {
    /// Creates a client that passes each gRPC request to `call`, which must authorize it as the original caller.
    pub fn new(
        node: Option<NodeId>,
        call: impl Fn(http::Request<Body>) -> GrpcFuture + Send + Sync + 'static,
    ) -> Self {
        // The server limits the size of its responses.
        let client = ControlClient::new(Transport(Arc::new(call))).max_decoding_message_size(usize::MAX);
        Self { client, node }
    }

    /// Returns the cluster's status as this manager knows it, which needs no quorum.
    pub(crate) async fn local_status(&self) -> ApiResult<wire::ClusterStatus> {
        let request = wire::GetClusterStatusRequest {
            stale: true,
            brief: true,
            without_spare: false,
        };
        self.retry(|mut client| async move { client.get_cluster_status(request).await })
            .await
    }

    /// Repeats `call` while a leader is being elected. Writes carry a request id, so they are applied once.
    pub(crate) async fn retry<T, F>(&self, call: impl Fn(ControlClient<Transport>) -> F) -> ApiResult<T>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match call(self.client.clone()).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if is_transient(&status) && Instant::now() < deadline => {}
                Err(status) => return Err(status.into()),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns whether a retry may succeed. A manager that has lacked a quorum for longer than an election marks
/// its error, which is then final.
fn is_transient(status: &Status) -> bool {
    status.code() == Code::Unavailable && !status.metadata().contains_key(wire::NO_QUORUM_METADATA)
}

/// Calls a method of the `Control` service, with retries: `rpc!(cluster, get_service, request)?`.
macro_rules! rpc {
    ($cluster:expr, $method:ident, $request:expr) => {{
        let request = $request;
        $cluster
            .retry(|mut client| {
                let request = Clone::clone(&request);
                async move { client.$method(request).await }
            })
            .await
    }};
}

pub(crate) use rpc;

/// Adapts a function to the service trait that a generated gRPC client needs.
#[derive(Clone)]
pub(crate) struct Transport(Arc<dyn Fn(http::Request<Body>) -> GrpcFuture + Send + Sync>);

impl tower::Service<http::Request<Body>> for Transport {
    type Response = Response;
    type Error = !;
    type Future = GrpcFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> GrpcFuture {
        request
            .headers_mut()
            .insert(wire::LEVEL_METADATA, level::CURRENT.into());
        (self.0)(request)
    }
}

/// Returns a new idempotency key for a write.
pub(crate) fn request_id() -> String {
    RequestId::new(now(), rand::random()).to_string()
}

/// Returns a request for a linearizable read of one object.
pub(crate) fn get_request(name_or_id: &str) -> wire::GetRequest {
    wire::GetRequest {
        r#ref: name_or_id.to_owned(),
        stale: false,
    }
}

pub(crate) const fn list_request(filters: Vec<String>) -> wire::ListRequest {
    wire::ListRequest {
        filters,
        stale: false,
    }
}

/// Returns a request to remove an object. `docker stack rm` removes networks, secrets and configs right after
/// their services, so the request waits for the tasks to stop.
pub(crate) fn remove_request(name_or_id: &str) -> wire::RemoveRequest {
    wire::RemoveRequest {
        request_id: request_id(),
        r#ref: name_or_id.to_owned(),
        wait_for_tasks: true,
    }
}

/// Converts a message in a response to its domain type.
pub(crate) fn from_wire<W: Default, D: TryFrom<W, Error = InvalidField>>(message: Option<W>) -> ApiResult<D> {
    Ok(D::try_from(message.unwrap_or_default())?)
}
