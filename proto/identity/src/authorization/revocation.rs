//! Ends a running call when its caller loses the right to it.
//!
//! A unary call ends with its handler. In a streaming call, the request body, the handler and the response body are
//! each cut off on their own. A client that stops reading would otherwise keep sending, for example to the standard
//! input of a shell.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, TryFutureExt as _};
use http_body::Frame;
use shoal_proto::wire::STREAMING_METHODS;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;

use super::Response;

/// Completes with the error for the client when the caller loses its rights.
type Revoked = Shared<BoxFuture<'static, Status>>;
type FrameResult = Result<Frame<Bytes>, Status>;

/// Runs `call`, and ends it with the status that `revoked` yields, if it ever does.
pub(super) fn call_until<F: Future<Output = Response> + Send + 'static>(
    revoked: impl Future<Output = Status> + Send + 'static,
    request: http::Request<Body>,
    call: impl FnOnce(http::Request<Body>) -> F,
) -> BoxFuture<'static, Response> {
    if !STREAMING_METHODS.contains(&request.uri().path()) {
        return RevocableHandler {
            revoked,
            handler: call(request),
        }
        .boxed();
    }
    let revoked = revoked.boxed().shared();
    let response = call(request.map(|body| RevocableBody::wrap(body, revoked.clone(), Err)));
    let handler_revoked = revoked.clone();
    let response =
        response.map_ok(|response| response.map(|body| RevocableBody::wrap(body, revoked, to_trailers)));
    RevocableHandler {
        revoked: handler_revoked,
        handler: response,
    }
    .boxed()
}

pin_project_lite::pin_project! {
    /// A handler that ends early on revocation. Every call allocates one, and an `async fn` with `select!` would
    /// store both futures twice.
    struct RevocableHandler<R, H> {
        #[pin]
        revoked: R,
        #[pin]
        handler: H,
    }
}

impl<R: Future<Output = Status>, H: Future<Output = Response>> Future for RevocableHandler<R, H> {
    type Output = Response;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Response> {
        let this = self.project();
        match this.revoked.poll(cx) {
            Poll::Ready(status) => Poll::Ready(Ok(status.into_http())),
            Poll::Pending => this.handler.poll(cx),
        }
    }
}

/// A gRPC response ends with its status in the trailers.
fn to_trailers(status: Status) -> FrameResult {
    let mut trailers = http::HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// A request or response body that ends early on revocation.
struct RevocableBody {
    /// The body and its revocation, until that occurs.
    open: Option<(Body, Revoked)>,
    /// Builds the final frame: an error for a request body, and trailers for a response body.
    last_frame: fn(Status) -> FrameResult,
}

impl RevocableBody {
    fn wrap(body: Body, revoked: Revoked, last_frame: fn(Status) -> FrameResult) -> Body {
        let open = Some((body, revoked));
        Body::new(Self { open, last_frame })
    }
}

impl http_body::Body for RevocableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<FrameResult>> {
        let Some((body, revoked)) = &mut self.open else {
            return Poll::Ready(None);
        };
        let Poll::Ready(status) = revoked.poll_unpin(cx) else {
            return Pin::new(body).poll_frame(cx);
        };
        self.open = None;
        Poll::Ready(Some((self.last_frame)(status)))
    }

    fn is_end_stream(&self) -> bool {
        self.open.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;
    use std::time::Duration;

    use shoal_proto::digest::Digest;
    use shoal_proto::id::{ClusterId, OperatorId};
    use shoal_proto::time::Timestamp;
    use tokio::time::{Instant, timeout_at};
    use tower::{Layer as _, ServiceExt as _, service_fn};

    use super::{Body, Response, Status};
    use crate::authorization::{AuthorizationLayer, MembershipLookup};
    use crate::caller::{ConnectionPeer, PeerCertificate};
    use crate::signed_at::SignedAt;
    use crate::{Identity, MembershipState, Subject, Validity};

    /// A cluster state in which every caller is revoked at this time.
    struct RevokedAt(Instant);

    impl MembershipLookup for RevokedAt {
        fn membership_status(&self, _: &Identity, _: &Digest, _: SignedAt) -> MembershipState {
            if Instant::now() < self.0 {
                MembershipState::Current
            } else {
                MembershipState::Removed
            }
        }
    }

    fn operator_request(method: &str) -> http::Request<Body> {
        let peer = ConnectionPeer::Tls {
            address: ([127, 0, 0, 1], 1).into(),
            client_cert: Some(PeerCertificate {
                identity: Identity {
                    cluster: ClusterId::new(Timestamp::ZERO, 1),
                    subject: Subject::Operator(OperatorId::new(Timestamp::ZERO, 1)),
                },
                key: Digest::of(b"key"),
                signed_at: SignedAt::default(),
                validity: Validity::Valid,
            }),
        };
        http::Request::post(method)
            .extension(peer)
            .body(Body::empty())
            .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn ends_unary_and_streaming_calls_within_two_seconds() {
        for method in ["/shoal.v1.Control/CreateService", "/shoal.v1.Control/Exec"] {
            let revoked_at = Instant::now() + Duration::from_millis(1);
            let handler = service_fn(|_| pending::<Response>());
            let service = AuthorizationLayer::new(Arc::new(RevokedAt(revoked_at))).layer(handler);
            let call = service.oneshot(operator_request(method));
            let response = timeout_at(revoked_at + Duration::from_secs(2), call)
                .await
                .unwrap()
                .unwrap();
            assert!(Instant::now() >= revoked_at, "{method} was denied from the start");
            let status = Status::from_header_map(response.headers()).unwrap();
            assert_eq!(status.code(), tonic::Code::PermissionDenied, "{method}");
        }
    }
}
