//! Responses on their way to a client: a task's, or the proxy's own.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderValue, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use crate::backend::Lease;
use crate::client::OpenRequest;
use crate::refusal::Refusal;
use crate::traffic::AccessEntry;

pub(crate) enum Content {
    Empty,
    Text(Bytes),
    Task { incoming: Incoming, _lease: Lease },
}

pub(crate) fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Content> {
    let mut response = Response::new(Content::Text(text.into()));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

pub(crate) fn refused(refusal: Refusal) -> Response<Content> {
    let (status, message) = refusal.status_and_text();
    let mut response = text(status, message);
    if refusal == Refusal::Unauthenticated {
        let challenge = HeaderValue::from_static(r#"Basic realm="Restricted", charset="UTF-8""#);
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    } else if matches!(refusal, Refusal::AmbiguousLength | Refusal::Connect) {
        close_after(&mut response);
    }
    response
}

/// Makes `response` the last one of an HTTP/1 connection. For HTTP/2, hyper removes the header.
pub(crate) fn close_after(response: &mut Response<Content>) {
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
}

/// A response's content, with the state that lasts until it is sent.
pub(crate) struct ResponseBody {
    pub(crate) content: Content,
    /// Whether the content has returned its end, its trailers or an error.
    pub(crate) has_ended: bool,
    /// Dropped before `request`, whose end can complete a drain.
    pub(crate) entry: Option<Box<AccessEntry>>,
    pub(crate) request: OpenRequest,
}

impl ResponseBody {
    fn log_cut_by(&mut self, side: &str) {
        if let Some(entry) = &mut self.entry {
            entry.set("cut_by", side);
        }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        // hyper does not poll for the end of a body whose last byte it has.
        if !self.has_ended && !self.is_end_stream() && self.size_hint().exact() != Some(0) {
            self.log_cut_by("client");
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = match &mut self.content {
            Content::Task { incoming, .. } => ready!(Pin::new(incoming).poll_frame(cx)),
            Content::Text(text) if !text.is_empty() => Some(Ok(Frame::data(std::mem::take(text)))),
            Content::Text(_) | Content::Empty => None,
        };
        self.request.connection.note_progress();
        if matches!(frame, Some(Err(_))) {
            self.request.connection.is_truncated.store(true, Relaxed);
            self.log_cut_by("task");
        }
        self.has_ended = !matches!(&frame, Some(Ok(frame)) if frame.is_data());
        if let (Some(entry), Some(Ok(frame))) = (&mut self.entry, &frame) {
            entry.body_bytes += frame.data_ref().map_or(0, Bytes::len);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Empty => true,
            Content::Text(text) => text.is_empty(),
            Content::Task { incoming, .. } => incoming.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Empty => SizeHint::with_exact(0),
            Content::Text(text) => SizeHint::with_exact(text.len() as u64),
            Content::Task { incoming, .. } => incoming.size_hint(),
        }
    }
}
