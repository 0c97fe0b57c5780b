//! Ends a running call when its caller loses the right to it.
//!
//! The request body, the handler and the response body are each cut off on their own. A client that stops reading
//! would otherwise keep sending, for example to the standard input of a shell.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use http_body::Frame;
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
    let revoked = revoked.boxed().shared();
    let response = call(request.map(|body| RevocableBody::wrap(body, revoked.clone(), Err)));
    let respond = async move {
        tokio::select! {
            biased;
            status = revoked.clone() => Ok(status.into_http()),
            response = response => Ok(response?.map(|body| RevocableBody::wrap(body, revoked, to_trailers))),
        }
    };
    respond.boxed()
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
