//! The daemon's local Unix socket. The listener is shared, so that successive gRPC servers can accept from it
//! without rebinding.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::Stream;
use shoal_identity::LocalConn;
use tokio::net::UnixListener;

/// Restricts the socket to root and its group.
const SOCKET_MODE: u32 = 0o660;

/// A bound Unix socket. Clones share the listener.
#[derive(Debug, Clone)]
pub struct LocalSocket {
    listener: Arc<UnixListener>,
    path: PathBuf,
}

impl LocalSocket {
    /// Binds the socket, replacing a stale socket file. The caller must ensure that no other daemon is using
    /// `path`.
    ///
    /// Fails if the socket or its directory cannot be created.
    pub fn bind(path: &Path) -> io::Result<Self> {
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir)?;
        }
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(path)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(SOCKET_MODE))?;
        Ok(Self {
            listener: Arc::new(listener),
            path: path.to_owned(),
        })
    }

    /// Returns the stream of incoming connections for tonic.
    pub fn incoming(&self) -> LocalIncoming {
        LocalIncoming(self.listener.clone())
    }

    /// Deletes the socket file on shutdown.
    pub fn remove(&self) {
        // A failure is harmless: the next `bind` deletes a stale file.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The stream of connections accepted on the local socket.
#[derive(Debug)]
pub struct LocalIncoming(Arc<UnixListener>);

impl Stream for LocalIncoming {
    type Item = io::Result<LocalConn>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<LocalConn>>> {
        self.0
            .poll_accept(cx)
            .map(|accepted| Some(accepted.map(|(stream, _)| LocalConn::new(stream))))
    }
}
