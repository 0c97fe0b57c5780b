//! Requests a container's log from the Engine, and decodes the response.
//!
//! This module reads the response itself, because bollard discards the frame that holds the Engine's read error, and
//! splits a terminal's output at arbitrary bytes, which separates a line from its timestamp.

use std::error::Error;
use std::path::Path;

use bollard::container::LogOutput;
use bollard::errors::Error as ClientError;
use bytes::{Buf as _, BytesMut};
use futures::{StreamExt as _, TryFutureExt as _, stream};
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use shoal_docker_api::engine as http_engine;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::raw_response::{
    ERROR_STREAM_ID, FRAME_HEADER_BYTES, STDERR_STREAM_ID, decode_frame_header, rejection_message,
};
use super::{CALL_TIMEOUT, DockerEngine, convert, error_chain};
use crate::engine::{EngineError, EngineResult, EngineStream, LogChunk, LogQuery};

/// The start of the Engine's own errors. In a terminal's output, only this text marks it.
const ERROR_PREFIX: &str = "Error grabbing logs: ";
/// The length from which a terminal's line is passed on without waiting for its end.
const TERMINAL_LINE_BYTES_MAX: usize = 64 << 10;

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

async fn open(engine: DockerEngine, path: String) -> EngineResult<Incoming> {
    let unreachable =
        |reason: String| EngineError::Unreachable(format!("{reason} at {}", engine.socket.display()));
    let response = match timeout(CALL_TIMEOUT, send(&engine.socket, path)).await {
        Ok(response) => response.map_err(|error| unreachable(error_chain(&*error)))?,
        Err(_) => return Err(unreachable(format!("no response within {CALL_TIMEOUT:?}"))),
    };
    let status = response.status();
    if status.is_success() {
        return Ok(response.into_body());
    }
    let message = rejection_message(response).await;
    Err(engine.convert_error(ClientError::DockerResponseServerError {
        status_code: status.as_u16(),
        message,
    }))
}

async fn send(socket: &Path, path: String) -> Result<Response<Incoming>, Box<dyn Error + Send + Sync>> {
    let request = http_engine::request(Request::get(path), "")?;
    let mut connection = http_engine::connect(UnixStream::connect(socket).await?).await?;
    Ok(connection.send_request(request).await?)
}

/// A step of `stream::try_unfold`.
async fn next_chunk(
    (mut body, mut decoder): (Incoming, LogDecoder),
) -> EngineResult<Option<(LogChunk, (Incoming, LogDecoder))>> {
    loop {
        if let Some(chunk) = decoder.take_chunk()? {
            return Ok(Some((chunk, (body, decoder))));
        }
        let received = body.frame().await.transpose();
        let received = received.map_err(|error| {
            EngineError::Unreachable(format!("the log broke off: {}", error_chain(&error)))
        })?;
        match received {
            Some(frame) => decoder
                .buffer
                .extend_from_slice(&frame.into_data().unwrap_or_default()),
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
    use super::*;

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
