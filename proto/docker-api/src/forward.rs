//! Forwards Docker API requests from a Unix socket to a manager. The agent and `shoal docker-api` both use
//! it.
//!
//! Each request has an HTTP/2 connection to itself until its response ends. On a shared connection, a few clients that
//! stop reading would use up the flow-control window and block all others. For the same reason, log and event
//! streams have a limit of their own: they stay open indefinitely, and must not use up the permits of other requests.

use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use http_body_util::{BodyExt as _, Full};
use shoal_proto::wire::DOCKER_SOCKET_METADATA;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use crate::PATH_PREFIX;
use crate::registry_auth::{self, REGISTRY_AUTH};
use crate::request::{read_body, split_version};
use crate::response::{ApiError, ApiResult, Response};

/// Maximum number of concurrent requests of one socket. Streams and other requests are counted separately.
const REQUESTS_MAX: usize = 64;
/// How long a request waits for one of those to end.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of idle connections of one socket.
const IDLE_MAX: usize = 4;
/// A connection that has been idle for longer is pinged before it is used, in case its manager has died.
const PING_AFTER: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

type Connect = dyn Fn() -> BoxFuture<'static, ApiResult<Channel>> + Send + Sync;

/// Sends the requests of one socket to a manager.
pub struct Forwarder {
    connect: Box<Connect>,
    /// Identifies an agent's socket to the manager, which derives the caller's rights from it.
    socket_id: Option<HeaderValue>,
    request_permits: Arc<Semaphore>,
    stream_permits: Arc<Semaphore>,
    idle: IdleConnections,
}

/// Unused connections, each with the end of its last request.
#[derive(Clone, Default)]
struct IdleConnections(Arc<Mutex<Vec<(Channel, Instant)>>>);

impl IdleConnections {
    fn lock(&self) -> MutexGuard<'_, Vec<(Channel, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection in use. It becomes idle again on drop.
struct Lease {
    channel: Channel,
    idle: IdleConnections,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push((self.channel.clone(), Instant::now()));
        }
    }
}

impl Forwarder {
    /// Creates a forwarder that calls `connect` whenever it needs another connection to a manager.
    pub fn new<E: Display + 'static>(
        socket_id: Option<HeaderValue>,
        connect: impl Fn() -> BoxFuture<'static, Result<Channel, E>> + Send + Sync + 'static,
    ) -> Self {
        let unavailable = |error: E| ApiError::unavailable(error.to_string());
        Self {
            connect: Box::new(move || Box::pin(connect().map_err(unavailable))),
            socket_id,
            request_permits: Arc::new(Semaphore::new(REQUESTS_MAX)),
            stream_permits: Arc::new(Semaphore::new(REQUESTS_MAX)),
            idle: IdleConnections::default(),
        }
    }

    /// Forwards a request, and returns the manager's response or an error in Docker's format.
    pub async fn forward(&self, request: http::Request<Body>) -> Response {
        let (head, body) = request.into_parts();
        match read_body(body).await {
            Ok(body) => self.send(&head, body).await,
            Err(error) => error.into_response(),
        }
    }

    /// Like [`Self::forward`], for a request whose body has been read.
    pub async fn send(&self, head: &Parts, body: Bytes) -> Response {
        let response = self.try_send(head, body).await;
        response.unwrap_or_else(ApiError::into_response)
    }

    async fn try_send(&self, head: &Parts, body: Bytes) -> ApiResult<Response> {
        let permit = self.acquire(head.uri.path()).await?;
        let is_read = [Method::GET, Method::HEAD].contains(&head.method);
        let request = || self.to_manager_request(head, body.clone());

        // A write is sent only once, so its connection is always pinged first.
        let mut channel = self
            .channel(if is_read { PING_AFTER } else { Duration::ZERO })
            .await?;
        let mut result = channel.clone().oneshot(request()).await;
        if result.is_err() && is_read {
            channel = self.channel(Duration::ZERO).await?;
            result = channel.clone().oneshot(request()).await;
        }
        let response = result.map_err(|_| {
            ApiError::unavailable("lost the connection to the manager; a change may still have been applied")
        })?;
        // A manager that is not running as a member serves only gRPC.
        if response.headers().contains_key("grpc-status") {
            let message = "the manager is locked or has not joined a cluster: see `shoal cluster status`";
            return Err(ApiError::unavailable(message));
        }
        // After a denial the connection is not reused, because its certificate may have been replaced.
        if [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&response.status()) {
            return Ok(response);
        }
        let lease = Lease {
            channel,
            idle: self.idle.clone(),
            _permit: permit,
        };
        // Tie the lease to the response body: the body owns this closure, which passes errors on unchanged.
        let hold_lease = move |error| {
            let _held_until_the_body_is_dropped = &lease;
            error
        };
        Ok(response.map(|body| Body::new(body.map_err(hold_lease))))
    }

    async fn acquire(&self, path: &str) -> ApiResult<OwnedSemaphorePermit> {
        let (permits, kind) = match is_stream(path) {
            true => (&self.stream_permits, "log and event streams"),
            false => (&self.request_permits, "requests"),
        };
        let permit = tokio::time::timeout(QUEUE_TIMEOUT, Arc::clone(permits).acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            ApiError::unavailable(format!(
                "this socket has reached its limit of {REQUESTS_MAX} open {kind}: close some, or retry later"
            ))
        })
    }

    /// Returns an idle connection or a new one. Pings a connection that has been idle for `ping_after`.
    async fn channel(&self, ping_after: Duration) -> ApiResult<Channel> {
        let reusable = self.idle.lock().pop();
        if let Some((channel, idle_since)) = reusable {
            if idle_since.elapsed() < ping_after || responds(channel.clone()).await {
                return Ok(channel);
            }
            // The other connections most likely lead to the same manager.
            self.idle.lock().clear();
        }
        (self.connect)().await
    }

    fn to_manager_request(&self, head: &Parts, body: Bytes) -> http::Request<Body> {
        let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
        let mut request = http::Request::new(Body::new(Full::new(body)));
        *request.method_mut() = head.method.clone();
        // The prefix keeps the request away from the gRPC methods, whatever its path.
        *request.uri_mut() = format!("{PATH_PREFIX}{target}").parse().unwrap_or_default();
        let headers = request.headers_mut();
        if let Some(credentials) = head.headers.get(REGISTRY_AUTH) {
            headers.insert(REGISTRY_AUTH, registry_auth::compact(credentials));
        }
        if let Some(socket_id) = &self.socket_id {
            headers.insert(DOCKER_SOCKET_METADATA, socket_id.clone());
        }
        request
    }
}

/// Returns whether `path` is the route of a log or event stream.
fn is_stream(path: &str) -> bool {
    let (_, route) = split_version(path);
    let segments: Vec<&str> = route.split('/').filter(|segment| !segment.is_empty()).collect();
    matches!(
        segments.as_slice(),
        ["events"] | ["services" | "tasks", _, "logs"]
    )
}

/// Returns whether the manager responds to a ping on this connection in time.
async fn responds(channel: Channel) -> bool {
    let mut ping = http::Request::new(Body::empty());
    *ping.uri_mut() = format!("{PATH_PREFIX}/_ping").parse().unwrap_or_default();
    let response = tokio::time::timeout(PING_TIMEOUT, channel.oneshot(ping)).await;
    matches!(response, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::FutureExt as _;
    use tonic::body::Body;

    use super::{Forwarder, REQUESTS_MAX};

    #[tokio::test]
    async fn open_streams_do_not_block_other_requests() {
        static HAS_DIALED: AtomicBool = AtomicBool::new(false);
        // No connection attempt ends, so each admitted request keeps its permit.
        let forwarder = Forwarder::new::<std::io::Error>(None, || {
            HAS_DIALED.store(true, Ordering::Relaxed);
            std::future::pending().boxed()
        });
        let streams = std::iter::repeat_n(("/v1.41/events?since=1", true), REQUESTS_MAX);
        let others = [
            ("/services/web/logs", false),
            ("/tasks/1/logs", false),
            ("/services", true),
            ("/services/logs", true),
        ];
        let mut open = Vec::new();
        for (target, is_admitted) in streams.chain(others) {
            let request = http::Request::get(target).body(Body::empty()).unwrap();
            let mut response = Box::pin(forwarder.forward(request));
            assert!(response.as_mut().now_or_never().is_none());
            assert_eq!(HAS_DIALED.swap(false, Ordering::Relaxed), is_admitted, "{target}");
            open.push(response);
            // Renew Tokio's cooperative budget, without which even a free permit is pending.
            tokio::task::yield_now().await;
        }
    }
}
