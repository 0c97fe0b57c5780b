//! Requests a container's log from the Engine, and decodes the response.
//!
//! This module reads the response itself, because bollard discards the frame that holds the Engine's read error, and
//! splits a terminal's output at arbitrary bytes, which separates a line from its timestamp.
//!
//! The Engine writes each line separately. A reader that keeps up would wake itself, the manager and the CLI for every
//! line, so it pauses whenever it has read all that has arrived.

use std::error::Error;
use std::path::Path;
use std::task::Poll;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::errors::Error as ClientError;
use bytes::{Buf as _, Bytes, BytesMut};
use futures::future::{BoxFuture, Fuse, poll_fn};
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, stream};
use http::{Request, Response};
use http_body_util::{BodyDataStream, BodyExt as _};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use shoal_docker_api::engine as http_engine;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use super::raw_response::{
    ERROR_STREAM_ID, FRAME_HEADER_BYTES, STDERR_STREAM_ID, decode_frame_header, rejection_message,
};
use super::{CALL_TIMEOUT, DockerEngine, convert, error_chain};
use crate::engine::{EngineError, EngineResult, EngineStream, LogChunk, LogQuery};

/// The start of the Engine's own errors. In a terminal's output, only this text marks it.
const ERROR_PREFIX: &str = "Error grabbing logs: ";
/// The length from which a terminal's line is passed on without waiting for its end.
const TERMINAL_LINE_BYTES_MAX: usize = 64 << 10;
/// The time for which lines collect in the socket. It is shorter than the Engine takes to fill the socket's buffer.
const PAUSE: Duration = Duration::from_millis(1);

/// Returns the log's chunks. The stream ends after its first error, which may be the rejection of the request.
pub(super) fn read(
    engine: DockerEngine,
    container: &str,
    query: LogQuery,
    has_tty: bool,
) -> EngineStream<LogChunk> {
    let tail = query
        .tail
        .map_or_else(|| "all".to_owned(), |lines| lines.to_string());
    let path = format!(
        "/containers/{container}/logs?stdout=1&stderr=1&timestamps=1&follow={}&since={}&tail={tail}",
        query.follow, query.since_s
    );
    let chunks = open(engine, path).map_ok(move |body| {
        let decoder = LogDecoder {
            has_tty,
            buffer: BytesMut::new(),
        };
        stream::try_unfold((body, decoder), next_chunk)
    });
    chunks.try_flatten_stream().boxed()
}

async fn open(engine: DockerEngine, path: String) -> EngineResult<LogBody> {
    let unreachable =
        |reason: String| EngineError::Unreachable(format!("{reason} at {}", engine.socket.display()));
    let (mut connection, response) = match timeout(CALL_TIMEOUT, send(&engine.socket, path)).await {
        Ok(sent) => sent.map_err(|error| unreachable(error_chain(&*error)))?,
        Err(_) => return Err(unreachable(format!("no response within {CALL_TIMEOUT:?}"))),
    };
    let status = response.status();
    if status.is_success() {
        let data = response.into_body().into_data_stream();
        return Ok(LogBody { connection, data });
    }
    let message = connection.drive(rejection_message(response)).await;
    Err(engine.convert_error(ClientError::DockerResponseServerError {
        status_code: status.as_u16(),
        message,
    }))
}

async fn send(
    socket: &Path,
    path: String,
) -> Result<(InlineConnection, Response<Incoming>), Box<dyn Error + Send + Sync>> {
    let request = http_engine::request(Request::get(path), "")?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(UnixStream::connect(socket).await?)).await?;
    // The response or its body reports an error of the connection.
    let mut connection = InlineConnection(connection.map(drop).boxed().fuse());
    let response = connection.drive(sender.send_request(request)).await?;
    Ok((connection, response))
}

/// An HTTP connection that runs in its reader's task. A read is then pending only if the socket is empty.
struct InlineConnection(Fuse<BoxFuture<'static, ()>>);

impl InlineConnection {
    async fn drive<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Pending => {
                let _ = self.0.poll_unpin(context);
                future.as_mut().poll(context)
            }
            ready => ready,
        })
        .await
    }
}

struct LogBody {
    connection: InlineConnection,
    data: BodyDataStream<Incoming>,
}

impl LogBody {
    async fn next(&mut self) -> Option<hyper::Result<Bytes>> {
        if let Some(arrived) = self.connection.drive(self.data.next()).now_or_never() {
            return arrived;
        }
        sleep(PAUSE).await;
        self.connection.drive(self.data.next()).await
    }
}

/// A step of `stream::try_unfold`.
async fn next_chunk(
    (mut body, mut decoder): (LogBody, LogDecoder),
) -> EngineResult<Option<(LogChunk, (LogBody, LogDecoder))>> {
    loop {
        if let Some(chunk) = decoder.take_chunk()? {
            return Ok(Some((chunk, (body, decoder))));
        }
        let received = body.next().await.transpose();
        let received = received.map_err(|error| {
            EngineError::Unreachable(format!("the log broke off: {}", error_chain(&error)))
        })?;
        match received {
            Some(bytes) => decoder.buffer.extend_from_slice(&bytes),
            None if decoder.buffer.is_empty() => return Ok(None),
            // A terminal's last line may have no terminator.
            None if decoder.has_tty => {
                let chunk = decoder.take_terminal_bytes(decoder.buffer.len())?;
                return Ok(Some((chunk, (body, decoder))));
            }
            None => {
                return Err(EngineError::Unreachable(
                    "the log broke off within a line".to_owned(),
                ));
            }
        }
    }
}

struct LogDecoder {
    /// A terminal's output has no frames.
    has_tty: bool,
    /// The bytes received and not decoded yet.
    buffer: BytesMut,
}

impl LogDecoder {
    /// Removes the first frame or terminal line from the buffer. Returns `None` until it is complete.
    fn take_chunk(&mut self) -> EngineResult<Option<LogChunk>> {
        if self.has_tty {
            let length = terminal_chunk_length(&self.buffer);
            return length.map(|length| self.take_terminal_bytes(length)).transpose();
        }
        let Some(&header) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>() else {
            return Ok(None);
        };
        let (stream, length) = decode_frame_header(header);
        if self.buffer.len() - FRAME_HEADER_BYTES < length {
            return Ok(None);
        }
        self.buffer.advance(FRAME_HEADER_BYTES);
        let message = self.buffer.split_to(length).freeze();
        Ok(Some(convert::log_chunk(match stream {
            ERROR_STREAM_ID => return Err(read_error(&message)),
            STDERR_STREAM_ID => LogOutput::StdErr { message },
            _ => LogOutput::StdOut { message },
        })))
    }

    fn take_terminal_bytes(&mut self, length: usize) -> EngineResult<LogChunk> {
        let message = self.buffer.split_to(length).freeze();
        // A container's line starts with a timestamp.
        if message.starts_with(ERROR_PREFIX.as_bytes()) {
            return Err(read_error(&message));
        }
        Ok(convert::log_chunk(LogOutput::Console { message }))
    }
}

/// Returns the length of the first line. A long line is cut before a repetition of its timestamp, with which the Engine
/// starts each part of 16 KiB.
fn terminal_chunk_length(bytes: &[u8]) -> Option<usize> {
    let line_end = bytes.iter().position(|byte| *byte == b'\n');
    if line_end.is_some() || bytes.len() < TERMINAL_LINE_BYTES_MAX {
        return line_end.map(|index| index + 1);
    }
    let timestamp = bytes.split_inclusive(|byte| *byte == b' ').next()?;
    let last_part = bytes
        .windows(timestamp.len())
        .rposition(|window| window == timestamp);
    Some(last_part.filter(|index| *index > 0).unwrap_or(bytes.len()))
}

fn read_error(message: &[u8]) -> EngineError {
    let text = String::from_utf8_lossy(message);
    let cause = text.trim().trim_start_matches(ERROR_PREFIX);
    EngineError::Rejected(format!("the Docker Engine cannot read its log: {cause}"))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn chunks_that_have_arrived_need_no_wait_and_a_cut_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let engine = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1_024]).await.unwrap() > 0);
            let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n".to_owned();
            let response = head + &"1\r\na\r\n".repeat(50);
            stream.write_all(response.as_bytes()).await.unwrap();
            stream
        };
        let (sent, stream) = tokio::join!(send(&socket, "/".to_owned()), engine);
        let (connection, response) = sent.unwrap();
        let data = response.into_body().into_data_stream();
        let mut body = LogBody { connection, data };
        for _ in 0..50 {
            assert_eq!(body.next().now_or_never().unwrap().unwrap().unwrap(), "a");
        }
        assert!(body.next().now_or_never().is_none());
        drop(stream);
        assert!(body.next().await.unwrap().is_err());
    }

    /// Decodes `bytes`, received in pieces of `step` bytes. Returns the text of each chunk or error.
    fn decode(has_tty: bool, bytes: &[u8], step: usize) -> Vec<String> {
        let mut decoder = LogDecoder {
            has_tty,
            buffer: BytesMut::new(),
        };
        let describe = |item: EngineResult<LogChunk>| match item {
            Ok(chunk) => format!(
                "{} {} {}",
                chunk.time,
                chunk.stderr,
                String::from_utf8_lossy(&chunk.bytes)
            ),
            Err(error) => error.to_string(),
        };
        let mut items = Vec::new();
        for piece in bytes.chunks(step) {
            decoder.buffer.extend_from_slice(piece);
            items.extend(std::iter::from_fn(|| decoder.take_chunk().transpose()).map(describe));
        }
        items
    }

    #[test]
    fn decodes_lines_and_errors_wherever_the_response_is_split() {
        let error = "the Docker Engine cannot read its log: bad";
        let frames = b"\x01\0\0\0\0\0\0\x05T1 a\n\x02\0\0\0\0\0\0\x05T2 b\n\x03\0\0\0\0\0\0\x04bad\n";
        let terminal = b"T1 a b\r\nT2 c\r\nError grabbing logs: bad\n";
        for step in 1..50 {
            assert_eq!(
                decode(false, frames, step),
                ["T1 false a\n", "T2 true b\n", error]
            );
            assert_eq!(
                decode(true, terminal, step),
                ["T1 false a b\r\n", "T2 false c\r\n", error]
            );
        }
    }

    #[test]
    fn cuts_a_long_terminal_line_between_its_parts() {
        let part = "x".repeat(16 << 10);
        let line = format!("T1 {part}").repeat(4) + "T1 end\n";
        let expected = [
            format!("T1 false {}", part.repeat(3)),
            format!("T1 false {part}end\n"),
        ];
        assert_eq!(decode(true, line.as_bytes(), 4_096), expected);
    }
}
