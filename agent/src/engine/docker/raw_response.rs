//! Decodes the parts that the Engine's exec and log responses share. The agent reads both without bollard.

use http::Response;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use shoal_docker_api::engine as http_engine;

/// Maximum size of a rejection's body.
const ERROR_BYTES_MAX: usize = 64 * 1024;
pub(super) const FRAME_HEADER_BYTES: usize = 8;
pub(super) const STDERR_STREAM_ID: u8 = 2;
/// The stream id of the Engine's own errors.
pub(super) const ERROR_STREAM_ID: u8 = 3;

/// Returns the stream id and the payload length of a frame. A terminal's output has no frames.
pub(super) fn decode_frame_header(header: [u8; FRAME_HEADER_BYTES]) -> (u8, usize) {
    let [stream, _, _, _, length @ ..] = header;
    (stream, u32::from_be_bytes(length) as usize)
}

/// Returns the message of a response that rejects a request. An unreadable body counts as empty.
pub(super) async fn rejection_message(response: Response<Incoming>) -> String {
    let status = response.status();
    let body = Limited::new(response.into_body(), ERROR_BYTES_MAX)
        .collect()
        .await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    http_engine::error_message(status, &body)
}
