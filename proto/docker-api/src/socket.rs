//! Serves HTTP/1.1 on a Unix socket, as Docker clients expect it.

mod request_line;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tonic::body::Body;

use crate::response::Response;

/// Maximum number of open connections to one socket. Further clients wait in the listen queue.
const CONNECTIONS_MAX: usize = 1_024;
/// Delay after a failed `accept`, which usually means that the process has no file descriptor left.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Maximum size of a request's line and headers, as in Docker.
const HEAD_BYTES_MAX: usize = (1 << 20) + 4_096;
/// Maximum number of a request's headers.
const HEADERS_MAX: usize = 1_000;
/// Size of the buffer between a socket and the HTTP parser.
const PIPE_BYTES: usize = 64 << 10;

/// Binds a socket with the file mode `mode`. Replaces a socket file that no process listens on.
///
/// Fails if the path is in use, or its directory is missing or not writable.
pub fn bind(path: &Path, mode: u32) -> io::Result<UnixListener> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err() {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    Ok(listener)
}

/// Passes each request to `handler`. Never returns; dropping the future closes the listener and its connections.
pub async fn serve<F>(
    listener: UnixListener,
    handler: impl Fn(http::Request<Body>) -> F + Clone + Send + 'static,
) where
    F: Future<Output = Response> + Send + 'static,
{
    let (mut connections, mut is_failing) = (JoinSet::new(), false);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let was_failing = std::mem::replace(&mut is_failing, accepted.is_err());
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                if !was_failing {
                    tracing::warn!(%error, "cannot accept a connection to the Docker API; retrying");
                }
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        let handler = handler.clone();
        let service = service_fn(move |request: http::Request<Incoming>| {
            handler(request.map(Body::new)).map(Ok::<_, !>)
        });
        let (from_client, to_client) = stream.into_split();
        let (from_pipe, to_pipe) = tokio::io::duplex(PIPE_BYTES);
        let mut builder = http1::Builder::new();
        let connection = builder
            .title_case_headers(true)
            .max_buf_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            .serve_connection(TokioIo::new(tokio::io::join(from_pipe, to_client)), service);
        let requests = request_line::copy_requests(from_client, to_pipe);
        connections.spawn(join(connection.with_upgrades(), requests).map(drop));
    }
}
