//! The HTTP body of a session, which frees each message once it is sent.
//!
//! tonic's encoder keeps a buffer as large as a stream's largest message until the stream ends. A session starts with
//! the complete assignments, which list every node, so those buffers would grow with the square of the cluster's size.
//!
//! A handler cannot choose its body. [`respond`] therefore attaches the body to an empty response, and [`install`]
//! swaps it in after tonic has built the HTTP response.

use std::sync::{Arc, Mutex};

use futures::{Stream, StreamExt as _, stream};
use http_body_util::{BodyStream, StreamBody};
use shoal_proto::limits::SESSION_BYTES_MAX;
use shoal_proto::wire::schema::StrictCodec;
use shoal_proto::wire::{SessionDown, SessionUp};
use tonic::body::Body;
use tonic::codec::{Codec as _, EncodeBody, SingleMessageCompressionOverride};
use tonic::{Response, Status};

use crate::rpc::ResponseStream;

/// A response extension. Extensions must be `Clone` and `Sync`, and a body is neither.
#[derive(Clone)]
struct AttachedBody(Arc<Mutex<Option<Body>>>);

/// Returns a response that sends `messages` once it has passed through [`install`].
pub(super) fn respond(messages: ResponseStream<SessionDown>) -> Response<ResponseStream<SessionDown>> {
    let mut response = Response::new(stream::empty().boxed());
    let body = Arc::new(Mutex::new(Some(encode(messages))));
    response.extensions_mut().insert(AttachedBody(body));
    response
}

/// Replaces the body of a response that was built by [`respond`]. Other responses are unchanged.
pub(super) fn install(mut response: http::Response<Body>) -> http::Response<Body> {
    let attached = response.extensions_mut().remove::<AttachedBody>();
    let body = attached.and_then(|attached| attached.0.lock().ok()?.take());
    response.map(|original| body.unwrap_or(original))
}

/// Encodes each message as a gRPC body of its own, and keeps only its first frame: the data, or the trailers of an
/// error. Trailers end the HTTP response. The final, empty body supplies the trailers for success.
fn encode(messages: impl Stream<Item = Result<SessionDown, Status>> + Send + 'static) -> Body {
    let frames = messages
        .map(Some)
        .chain(stream::iter([None]))
        .flat_map(|message| {
            let body = EncodeBody::new_server(
                StrictCodec::<SessionDown, SessionUp>::default().encoder(),
                stream::iter(message),
                None,
                SingleMessageCompressionOverride::default(),
                Some(SESSION_BYTES_MAX),
            );
            BodyStream::new(body).take(1).boxed()
        });
    Body::new(StreamBody::new(frames))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use http_body_util::BodyExt as _;
    use tonic::Code;

    use super::*;

    fn body_of(messages: impl Stream<Item = Result<SessionDown, Status>> + Send + 'static) -> Body {
        let mut response = http::Response::new(Body::empty());
        *response.extensions_mut() = respond(messages.boxed()).into_parts().2;
        install(response).into_body()
    }

    #[tokio::test]
    async fn idle_session_holds_no_reference_to_a_sent_message() {
        let mut body = body_of(stream::iter([Ok(SessionDown::default())]).chain(stream::pending()));
        let sent = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(body.frame().now_or_never().is_none());
        assert!(sent.is_unique());
    }

    #[tokio::test]
    async fn trailers_carry_the_final_status() {
        for (error, code) in [(None, Code::Ok), (Some(Status::aborted("")), Code::Aborted)] {
            let messages = stream::iter([Ok(SessionDown::default())]).chain(stream::iter(error.map(Err)));
            let mut body = body_of(messages);
            assert!(body.frame().await.unwrap().unwrap().is_data());
            let trailers = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
            assert_eq!(Status::from_header_map(&trailers).unwrap().code(), code);
        }
    }
}
