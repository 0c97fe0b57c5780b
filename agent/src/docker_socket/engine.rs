//! Passes a request through to the Docker Engine, including streams and upgraded connections.

use std::path::Path;

use futures::future::try_join;
use http::{Request, StatusCode};
use hyper::client::conn::http1;
use hyper::upgrade::{self, OnUpgrade};
use hyper_util::rt::TokioIo;
use shoal_docker_api::response::{ApiError, Response};
use tokio::io::copy_bidirectional;
use tokio::net::UnixStream;
use tonic::body::Body;

/// Sends `request` to the Engine at `socket` on a new connection, and returns its response unchanged.
pub(super) async fn pass_through(socket: &Path, request: Request<Body>) -> Response {
    exchange(socket, request).await.unwrap_or_else(|error| {
        let message = format!(
            "no response from the Docker Engine at {}: {error}",
            socket.display()
        );
        ApiError::new(StatusCode::BAD_GATEWAY, message).into_response()
    })
}

async fn exchange(socket: &Path, mut request: Request<Body>) -> anyhow::Result<Response> {
    let client_upgrade = upgrade::on(&mut request);
    let (mut sender, connection) = http1::handshake(TokioIo::new(UnixStream::connect(socket).await?)).await?;
    tokio::spawn(connection.with_upgrades());
    let mut response = sender.send_request(request).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        tokio::spawn(tunnel(client_upgrade, upgrade::on(&mut response)));
    }
    Ok(response.map(Body::new))
}

/// Copies raw bytes in both directions, for `docker exec`, `docker attach` and BuildKit.
async fn tunnel(client: OnUpgrade, engine: OnUpgrade) {
    if let Ok((client, engine)) = try_join(client, engine).await {
        // An error means that one side has closed, and dropping both closes the other.
        copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(engine))
            .await
            .ok();
    }
}
