//! Passes a request through to the Docker Engine, including streams and upgraded connections.

use std::path::Path;

use futures::future::try_join;
use http::{Request, StatusCode};
use hyper::upgrade::{self, OnUpgrade};
use hyper_util::rt::TokioIo;
use shoal_docker_api::engine;
use shoal_docker_api::response::{ApiError, Response};
use tokio::io::copy_bidirectional;
use tokio::net::UnixStream;
use tonic::body::Body;

use super::exec::ExecRelay;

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
    let exec = ExecRelay::for_request(socket, &request);
    let client_upgrade = upgrade::on(&mut request);
    let mut connection = engine::connect(UnixStream::connect(socket).await?).await?;
    let mut response = connection.send_request(request).await?;
    match (response.status(), exec) {
        (StatusCode::SWITCHING_PROTOCOLS, exec) => {
            tokio::spawn(tunnel(client_upgrade, upgrade::on(&mut response), exec));
        }
        (StatusCode::OK, Some(exec)) => return Ok(response.map(|body| exec.body(body))),
        _ => {}
    }
    Ok(response.map(Body::new))
}

/// Copies raw bytes in both directions, for `docker exec`, `docker attach` and BuildKit.
async fn tunnel(client: OnUpgrade, engine: OnUpgrade, exec: Option<ExecRelay>) {
    if let Ok((client, engine)) = try_join(client, engine).await {
        let (mut client, mut engine) = (TokioIo::new(client), TokioIo::new(engine));
        // An error means that one side has closed, and dropping both closes the other.
        match exec {
            Some(exec) => drop(exec.tunnel(client, engine).await),
            None => drop(copy_bidirectional(&mut client, &mut engine).await),
        }
    }
}
