//! The body of a request on its way to a task.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Version;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use crate::client::ClientConnection;
use crate::limits::UPLOAD_STALL_TIMEOUT;
use crate::stall::StallTimer;

/// The default is an empty body.
#[derive(Default)]
pub(crate) struct RequestBody(Option<Box<Upload>>);

struct Upload {
    incoming: Incoming,
    connection: Arc<ClientConnection>,
    is_http2: bool,
    timer: Option<StallTimer>,
    awaits_client: Arc<AtomicBool>,
}

impl RequestBody {
    pub(crate) fn new(
        incoming: Incoming,
        version: Version,
        connection: &Arc<ClientConnection>,
        is_grpc: bool,
    ) -> Self {
        if incoming.is_end_stream() {
            return Self(None);
        }
        Self(Some(Box::new(Upload {
            incoming,
            connection: connection.clone(),
            is_http2: version == Version::HTTP_2,
            // A gRPC client may keep its side open while it only receives.
            timer: (!is_grpc).then(|| StallTimer::new(UPLOAD_STALL_TIMEOUT)),
            awaits_client: Arc::default(),
        })))
    }

    /// Returns a flag that is set while the client's next data is outstanding, and after the body broke.
    pub(crate) fn awaits_client(&self) -> Option<Arc<AtomicBool>> {
        self.0.as_ref().map(|upload| upload.awaits_client.clone())
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(upload) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let mut poll = Pin::new(&mut upload.incoming)
            .poll_frame(cx)
            .map(Option::transpose)
            .map_err(io::Error::other);
        // hyper presents a reset with the code NO_ERROR as the end of the body.
        if matches!(poll, Poll::Ready(Ok(None))) && upload.is_http2 && !upload.incoming.is_end_stream() {
            poll = Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if let Some(timer) = &mut upload.timer {
            poll = timer.watch(cx, poll);
        }
        if poll.is_ready() {
            upload.connection.note_progress();
        }
        upload
            .awaits_client
            .store(!matches!(poll, Poll::Ready(Ok(_))), Relaxed);
        poll.map(Result::transpose)
    }

    fn is_end_stream(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|upload| upload.incoming.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0
            .as_ref()
            .map_or(SizeHint::with_exact(0), |upload| upload.incoming.size_hint())
    }
}

#[cfg(test)]
mod tests {

    use http::{Request, Response};
    use http_body_util::{BodyExt, Empty};
    use hyper::server::conn::http2;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::AsyncWriteExt;
    use tokio::sync::{Semaphore, mpsc};

    use super::*;
    use crate::client::Clients;
    use crate::headers::Peer;

    /// The preface, empty settings, `POST /` on stream 1, and four bytes of its body.
    const START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\
        \0\0\x06\x01\x04\0\0\0\x01\x83\x86\x84\x01\x01a\0\0\x04\0\0\0\0\0\x01half";
    const END_STREAM: &[u8] = b"\0\0\0\0\x01\0\0\0\x01";
    const RESET_WITHOUT_ERROR: &[u8] = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\0";

    #[tokio::test]
    async fn http2_upload_is_complete_only_with_its_end_of_stream() {
        for (end, is_complete) in [(END_STREAM, true), (RESET_WITHOUT_ERROR, false)] {
            let (mut client, server) = tokio::io::duplex(1024);
            let (sender, mut bodies) = mpsc::unbounded_channel();
            let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                sender.send(request.into_body()).unwrap();
                std::future::pending::<Result<Response<Empty<Bytes>>, !>>()
            });
            tokio::spawn(
                http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(server), service),
            );
            client.write_all(START).await.unwrap();
            let slot = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
            let connection = Clients::default().register(Peer::new([127, 0, 0, 1].into(), 80, false), slot);
            let body = RequestBody::new(bodies.recv().await.unwrap(), Version::HTTP_2, &connection, false);
            client.write_all(end).await.unwrap();
            assert_eq!(body.collect().await.is_ok(), is_complete);
        }
    }
}
