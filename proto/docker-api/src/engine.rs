//! Plain HTTP requests to a Docker Engine, for the cases that bollard does not cover: a request that is passed on, a raw
//! attached stream, and an Engine behind SSH.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::request::Builder;
use http::{Request, StatusCode};
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::net::UnixStream;
use tonic::body::Body;

/// Sends requests to an Engine, one at a time.
pub type EngineConnection = http1::SendRequest<Body>;

/// Starts HTTP on a stream to an Engine. A response may upgrade the connection.
pub async fn connect(stream: UnixStream) -> hyper::Result<EngineConnection> {
    let (connection, driver) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(driver.with_upgrades());
    Ok(connection)
}

/// Completes a request with a body that is JSON or empty.
pub fn request(head: Builder, body: impl Into<Bytes>) -> http::Result<Request<Body>> {
    let head = head
        .header(HOST, "docker")
        .header(CONTENT_TYPE, "application/json");
    head.body(Body::new(Full::new(body.into())))
}

/// Returns the message of a response with an error status.
pub fn error_message(status: StatusCode, body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct ErrorBody {
        message: String,
    }
    serde_json::from_slice(body).map_or_else(|_| status.to_string(), |error: ErrorBody| error.message)
}
