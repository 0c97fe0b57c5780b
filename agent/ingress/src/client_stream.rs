//! A client's byte stream, with what hyper lacks: a check for two body lengths, a lingering close, and a reset after
//! a truncated response.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use tokio_rustls::server::TlsStream;

use crate::client::ClientConnection;
use crate::limits::HEAD_BYTES_MAX;

const LINGER_TIME: Duration = Duration::from_secs(2);
const LENGTH: &[u8] = b"content-length:";
const ENCODING: &[u8] = b"transfer-encoding:";

/// Finds `Content-Length` beside `Transfer-Encoding` in the first headers that follow a response.
///
/// hyper hides that case: it drops the length, reads chunks, and closes the connection after the response. A pipelined
/// request, which is not scanned, still gets that treatment. A task never receives both headers.
#[derive(Default)]
struct HeadScanner {
    line_start: [u8; ENCODING.len()],
    column: usize,
    scanned_bytes: usize,
    has_begun: bool,
    has_ended: bool,
    has_length: bool,
    has_encoding: bool,
}

impl HeadScanner {
    /// Returns whether both headers have appeared so far.
    fn scan(&mut self, data: &[u8]) -> bool {
        for &byte in data {
            if self.has_ended || self.scanned_bytes > HEAD_BYTES_MAX {
                break;
            }
            self.scanned_bytes += 1;
            if byte == b'\n' {
                let line = &self.line_start[..std::mem::take(&mut self.column)];
                self.has_length |= line.starts_with(LENGTH);
                self.has_encoding |= line == ENCODING;
                self.has_ended = self.has_begun && line.is_empty();
                self.has_begun |= !line.is_empty();
            } else if byte != b'\r' && self.column < ENCODING.len() {
                self.line_start[self.column] = byte.to_ascii_lowercase();
                self.column += 1;
            }
        }
        self.has_length && self.has_encoding
    }
}

/// A TCP connection, with or without TLS.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    fn tcp(&self) -> &TcpStream;
}

impl Transport for TcpStream {
    fn tcp(&self) -> &TcpStream {
        self
    }
}

impl Transport for Box<TlsStream<TcpStream>> {
    fn tcp(&self) -> &TcpStream {
        self.get_ref().0
    }
}

pub(crate) struct ClientStream<T: Transport> {
    stream: T,
    connection: Arc<ClientConnection>,
    scanner: Option<HeadScanner>,
    linger: Option<Pin<Box<Sleep>>>,
}

impl<T: Transport> ClientStream<T> {
    pub(crate) fn new(stream: T, connection: Arc<ClientConnection>, is_http2: bool) -> Self {
        Self {
            stream,
            connection,
            scanner: (!is_http2).then(HeadScanner::default),
            linger: None,
        }
    }
}

impl<T: Transport> Drop for ClientStream<T> {
    /// An HTTP/1.0 client takes an orderly close for the end of the body.
    fn drop(&mut self) {
        let is_http1 = self.scanner.is_some();
        if is_http1 && self.connection.is_truncated.load(Relaxed) {
            // The connection may be gone already.
            self.stream.tcp().set_zero_linger().ok();
        }
    }
}

impl<T: Transport> AsyncRead for ClientStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if let Some(scanner) = &mut self.scanner {
            let has_two_lengths = scanner.scan(&buffer.filled()[start..]);
            self.connection.has_two_lengths.store(has_two_lengths, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: Transport> AsyncWrite for ClientStream<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(scanner) = &mut self.scanner {
            *scanner = HeadScanner::default();
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Discards input until the client closes too. Unread input causes a reset, which can destroy the last response.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, linger, .. } = self.get_mut();
        if linger.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }
        let linger = linger.get_or_insert_with(|| Box::pin(sleep(LINGER_TIME)));
        let mut space = [0; 8 * 1024];
        while linger.as_mut().poll(cx).is_pending() {
            let mut discarded = ReadBuf::new(&mut space);
            let result = ready!(Pin::new(&mut *stream).poll_read(cx, &mut discarded));
            if result.is_err() || discarded.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_lengths_are_found_across_reads_but_not_in_a_body() {
        for (gap, expected) in [("", true), ("\r\n", false)] {
            let text =
                format!("\r\nPUT / HTTP/1.1\r\nTransfer-Encoding: chunked\n{gap}CONTENT-length:1\r\n\r\n");
            for cut in 0..text.len() {
                let mut scanner = HeadScanner::default();
                scanner.scan(&text.as_bytes()[..cut]);
                assert_eq!(scanner.scan(&text.as_bytes()[cut..]), expected);
            }
        }
    }
}
