//! Sends a request to one of a route's tasks, and retries where that is safe.
//!
//! | failure | retry | task's error |
//! | --- | --- | --- |
//! | no connection | on another task | yes |
//! | a pooled connection was closed | on a new connection, if unsent or replayable | no |
//! | a pooled connection's node is silent | on another task, if replayable | yes |
//! | no valid response otherwise | none | yes, unless the client's body was outstanding |
//!
//! A request is replayable if it is idempotent and has no body.

use std::cell::LazyCell;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use http::{Request, Response};
use http_body::Body;
use hyper::body::Incoming;
use rustix::io::Errno;
use shoal_proto::id::TaskId;

use crate::backend::{Backend, Lease, PoolKey, TaskConnection, Transport};
use crate::balancer::Target;
use crate::config::ServedRoute;
use crate::limits::ATTEMPTS_MAX;
use crate::refusal::Refusal;
use crate::request_body::RequestBody;
use crate::response::Content;
use crate::sticky::Affinity;
use crate::traffic::AccessEntry;

/// Forwards `request`, and notes the last task that it tried in `entry`. Returns the response with its task.
pub(crate) async fn forward(
    route: &ServedRoute,
    (transport, affinity): (Transport, Option<Affinity>),
    mut request: Request<RequestBody>,
    mut entry: Option<&mut AccessEntry>,
) -> Result<(Response<Content>, Affinity), Refusal> {
    // A client that stays on its task takes no turn, so that the weights split the new clients.
    let number = LazyCell::new(|| route.counters.next_request_number());
    let choose = move |tried: &[TaskId]| {
        let tasks = route.tasks.load();
        match affinity {
            Some(own) => (tasks.find(own).filter(|_| tried.is_empty()))
                .or_else(|| tasks.choose_in(own.is_preview, *number, tried)),
            None => tasks.choose(*number, tried),
        }
    };
    let mut tried = Vec::new();
    while tried.len() < ATTEMPTS_MAX {
        let Some(target) = choose(&tried) else {
            break;
        };
        let (chosen, Target { backend, port, .. }) = (target.affinity(), target);
        if let Some(entry) = &mut entry {
            entry.set("task", &backend.task.id.to_string());
        }
        let key = PoolKey {
            port,
            transport,
            timeout: route.timeout,
        };
        let attempt = Attempt { route, backend, key };
        match attempt.run(request).await {
            Ok(response) => return Ok((response, chosen)),
            Err(Failure::Final(refusal)) => return Err(refusal),
            Err(Failure::Retry(returned)) => request = *returned,
        }
        tried.push(attempt.backend.task.id);
    }
    Err(if tried.is_empty() {
        Refusal::NoTask
    } else {
        Refusal::TaskFailed
    })
}

enum Failure {
    Retry(Box<Request<RequestBody>>),
    Final(Refusal),
}

/// The reason why a request got no response on an established connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    ClientBody,
    InvalidResponse,
    Stalled,
    Unreachable,
    Closed,
}

impl Cause {
    fn of(error: &hyper::Error) -> Self {
        let source = error
            .source()
            .and_then(|source| source.downcast_ref::<io::Error>());
        match source {
            _ if error.is_user() => Self::ClientBody,
            _ if error.is_parse() => Self::InvalidResponse,
            // Only the proxy's own timer has no error number.
            Some(source) if source.kind() == io::ErrorKind::TimedOut && source.raw_os_error().is_none() => {
                Self::Stalled
            }
            Some(source) if is_unreachable(source) => Self::Unreachable,
            _ => Self::Closed,
        }
    }
}

fn is_unreachable(error: &io::Error) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    matches!(error.kind(), TimedOut | HostUnreachable | NetworkUnreachable)
}

/// One request's use of one task.
struct Attempt<'a> {
    route: &'a ServedRoute,
    backend: Arc<Backend>,
    key: PoolKey,
}

impl Attempt<'_> {
    async fn run(&self, mut request: Request<RequestBody>) -> Result<Response<Content>, Failure> {
        let awaits_client = request.body().awaits_client();
        let mut pooled = self.backend.take_idle(self.key, is_replayable(&request));
        loop {
            let is_pooled = pooled.is_some();
            let Some(mut connection) = self.or_connect(pooled.take()).await else {
                return Err(Failure::Retry(Box::new(request)));
            };
            let replay = if is_pooled {
                replayable_copy(&request)
            } else {
                None
            };
            let mut failure = match connection.send(request).await {
                Ok(response) => return Ok(self.accept(response, connection)),
                Err(failure) => failure,
            };
            let retry = failure.take_message().or(replay);
            let error = failure.into_error();
            let cause = Cause::of(&error);
            let is_stale = is_pooled && cause == Cause::Closed && retry.is_some();
            if !is_stale && !awaits_client.as_ref().is_some_and(|flag| flag.load(Relaxed)) {
                self.blame(cause, &error);
            }
            request = match (cause, retry) {
                (_, Some(request)) if is_stale => request,
                (Cause::Closed | Cause::Unreachable, Some(request)) => {
                    return Err(Failure::Retry(Box::new(request)));
                }
                (Cause::ClientBody, _) => return Err(Failure::Final(Refusal::BrokenBody)),
                (Cause::Stalled, _) => return Err(Failure::Final(Refusal::TaskTimedOut)),
                _ => return Err(Failure::Final(Refusal::TaskFailed)),
            };
        }
    }

    async fn or_connect(&self, pooled: Option<TaskConnection>) -> Option<TaskConnection> {
        if pooled.is_some() {
            return pooled;
        }
        // Boxed, because the handshake's state would otherwise enlarge the future of every request.
        let error = match Box::pin(self.backend.connect(self.key)).await {
            Ok(connection) => return Some(connection),
            Err(error) => error,
        };
        if matches!(
            Errno::from_io_error(&error),
            Some(Errno::MFILE | Errno::NFILE | Errno::ADDRNOTAVAIL)
        ) {
            self.warn(
                &error,
                "this node is out of sockets, so spread the clients over more nodes",
            );
        } else if is_unreachable(&error) {
            self.blame(Cause::Unreachable, &error);
        } else {
            // A refusal costs one round trip. The task keeps its turns, so that its error count can abort a release.
            self.backend.count(true);
            self.warn(
                &error,
                "check that the container listens on that port, on 0.0.0.0",
            );
        }
        None
    }

    fn accept(&self, response: Response<Incoming>, connection: TaskConnection) -> Response<Content> {
        self.backend.count(response.status().is_server_error());
        if self.key.transport == Transport::Grpc {
            self.backend.has_served_grpc.store(true, Relaxed);
        }
        response.map(|incoming| Content::Task {
            incoming,
            _lease: Lease::new(self.backend.clone(), self.key, connection),
        })
    }

    fn blame(&self, cause: Cause, error: &dyn Error) {
        match cause {
            Cause::ClientBody => {}
            Cause::Unreachable => {
                self.backend.avoid();
                self.backend.count(true);
                self.warn(error, "check its node with `shoal cluster status`");
            }
            Cause::Stalled => {
                self.backend.count(true);
                self.warn(
                    error,
                    "it was silent for too long, so check its log, or raise the route's timeout",
                );
            }
            // Any client can send gRPC to a task that never offered it, which must not abort a release.
            _ if self.key.transport == Transport::Grpc && !self.backend.has_served_grpc.load(Relaxed) => {
                self.warn(error, "for gRPC, the port must serve HTTP/2 without TLS");
            }
            _ => {
                self.backend.count(true);
                self.warn(error, "check its log, and that the port serves HTTP without TLS");
            }
        }
    }

    fn warn(&self, error: &dyn Error, remedy: &str) {
        if self.backend.warnings.allows() {
            let (task, service, port) = (self.backend.task, &self.route.service, self.key.port);
            tracing::warn!(%error, "no response from task {} of service {service} at {}:{port}: {remedy}", task.id, task.address);
        }
    }
}

fn is_replayable(request: &Request<RequestBody>) -> bool {
    request.method().is_idempotent() && request.body().is_end_stream()
}

fn replayable_copy(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    if !is_replayable(request) {
        return None;
    }
    let mut copy = Request::default();
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}
