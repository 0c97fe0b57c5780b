//! The body of a request on its way to a task.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use bytes::Bytes;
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
    timer: Option<StallTimer>,
    awaits_client: Arc<AtomicBool>,
}

impl RequestBody {
    pub(crate) fn new(incoming: Incoming, connection: &Arc<ClientConnection>, is_grpc: bool) -> Self {
        if incoming.is_end_stream() {
            return Self(None);
        }
        Self(Some(Box::new(Upload {
            incoming,
            connection: connection.clone(),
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
