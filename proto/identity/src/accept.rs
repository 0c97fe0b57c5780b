//! The TLS server side. Turns a TCP listener into a stream of authenticated connections for tonic's
//! `serve_with_incoming_shutdown`.
//!
//! Each handshake runs in its own task, with a timeout and a concurrency limit, so that unauthenticated
//! clients cannot block others.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use super::caller::{ConnectionPeer, PeerCertificate};
use super::certificate::Certificate;
use super::clock;
use super::credentials::LiveCredentials;
use super::dial::find_verify_error;

/// Limits on incoming connections.
#[derive(Debug, Clone, Copy)]
pub struct AcceptLimits {
    /// Timeout for the TLS handshake.
    pub handshake_timeout: Duration,
    /// Maximum number of concurrent handshakes. Further connections wait in the kernel's accept queue.
    pub max_handshakes: usize,
    /// Maximum number of open connections per IP address. Further connections are closed immediately.
    pub per_address: usize,
    /// Age at which the server makes a client reconnect, so that its certificate is verified again. Passed to
    /// tonic's `max_connection_age`.
    pub max_age: Duration,
}

impl Default for AcceptLimits {
    fn default() -> Self {
        Self {
            handshake_timeout: Duration::from_secs(5),
            max_handshakes: 256,
            per_address: 512,
            max_age: Duration::from_secs(3_600),
        }
    }
}

/// The reason why a connection was rejected, for the server's log. The client receives at most a TLS alert.
#[derive(Debug, thiserror::Error)]
pub enum RejectedConnection {
    /// Either side rejected the other's certificate, or the client does not use TLS.
    #[error("connection from {peer} failed: {cause}")]
    Handshake {
        /// The client's address.
        peer: SocketAddr,
        /// A description of the failure.
        cause: String,
    },
    #[error("connection from {peer} failed: handshake timed out after {} s", .limit.as_secs())]
    Timeout {
        /// The client's address.
        peer: SocketAddr,
        /// The value of [`AcceptLimits::handshake_timeout`].
        limit: Duration,
    },
    /// The client's IP address has too many open connections.
    #[error(
        "connection from {peer} rejected: that address has reached the limit of {limit} open connections"
    )]
    TooMany {
        /// The client's address.
        peer: SocketAddr,
        /// The value of [`AcceptLimits::per_address`].
        limit: usize,
    },
    /// The `accept` call failed, usually for lack of file descriptors.
    #[error("cannot accept connections: {0}")]
    System(#[from] io::Error),
}

impl RejectedConnection {
    /// Returns the client's address, if known.
    pub const fn peer(&self) -> Option<SocketAddr> {
        match self {
            Self::Handshake { peer, .. } | Self::Timeout { peer, .. } | Self::TooMany { peer, .. } => {
                Some(*peer)
            }
            Self::System(_) => None,
        }
    }
}

/// A callback for each rejected connection. It must not block.
pub type RejectCallback = Arc<dyn Fn(RejectedConnection) + Send + Sync>;

/// Delay after a failed `accept` call, which usually means that file descriptors are exhausted.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Number of established connections that can be queued for tonic.
const READY_QUEUE: usize = 64;

/// Spawns the accept loop and returns its stream of connections. Rejected connections are reported to
/// `on_reject`.
///
/// The stream ends when `stop` completes. Established connections stay open.
pub fn accept(
    listener: TcpListener,
    live: &LiveCredentials,
    limits: AcceptLimits,
    on_reject: RejectCallback,
    stop: impl Future<Output = ()> + Send + 'static,
) -> ReceiverStream<io::Result<TlsConnection>> {
    let (ready, incoming) = mpsc::channel(READY_QUEUE);
    let acceptor = Acceptor {
        tls: TlsAcceptor::from(live.accept_config()),
        limits,
        handshakes: Arc::new(Semaphore::new(limits.max_handshakes)),
        open_counts: Arc::default(),
        on_reject,
        ready,
    };
    tokio::spawn(async move {
        tokio::select! {
            () = stop => {}
            () = acceptor.run(listener) => {}
        }
    });
    ReceiverStream::new(incoming)
}

/// The state of the accept loop.
struct Acceptor {
    tls: TlsAcceptor,
    limits: AcceptLimits,
    /// One permit for each handshake that may run concurrently.
    handshakes: Arc<Semaphore>,
    /// The number of open connections from each address.
    open_counts: Arc<Mutex<HashMap<IpAddr, usize>>>,
    on_reject: RejectCallback,
    /// Passes established connections to tonic.
    ready: mpsc::Sender<io::Result<TlsConnection>>,
}

impl Acceptor {
    /// Accepts connections until tonic drops the stream.
    async fn run(&self, listener: TcpListener) {
        while !self.ready.is_closed() {
            // Take the permit before accepting, so that excess connections wait in the kernel's queue.
            let permit = self
                .handshakes
                .clone()
                .acquire_owned()
                .await
                .expect("the semaphore is never closed");
            let (stream, address) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    (self.on_reject)(error.into());
                    tokio::time::sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };
            let limit = self.limits.per_address;
            match ConnectionGuard::acquire(&self.open_counts, address.ip(), limit) {
                Some(guard) => self.spawn_handshake(stream, address, guard, permit),
                None => (self.on_reject)(RejectedConnection::TooMany { peer: address, limit }),
            }
        }
    }

    /// Runs the TLS handshake in a new task.
    fn spawn_handshake(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        guard: ConnectionGuard,
        permit: OwnedSemaphorePermit,
    ) {
        let (tls, ready, on_reject) = (self.tls.clone(), self.ready.clone(), self.on_reject.clone());
        let limit = self.limits.handshake_timeout;
        tokio::spawn(async move {
            let handshake = tokio::time::timeout(limit, tls_handshake(tls, stream, peer, guard)).await;
            drop(permit);
            match handshake {
                // The send fails only if the server has shut down.
                Ok(Ok(conn)) => drop(ready.send(Ok(conn)).await),
                // A client that dials several managers at once closes all connections but the fastest.
                Ok(Err(error)) if is_hang_up(&error) => {}
                Ok(Err(error)) => {
                    let cause = describe_failure(&error);
                    on_reject(RejectedConnection::Handshake { peer, cause });
                }
                Err(_) => on_reject(RejectedConnection::Timeout { peer, limit }),
            }
        });
    }
}

fn is_hang_up(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Describes a handshake failure, preferring the error from the certificate verifier.
fn describe_failure(error: &io::Error) -> String {
    if let Some(rejection) = find_verify_error(error) {
        return format!("client certificate rejected: {rejection}");
    }
    match error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>())
    {
        Some(rustls::Error::AlertReceived(alert)) => {
            format!(
                "the client rejected this manager's certificate, or the clocks differ (TLS alert {alert:?})"
            )
        }
        Some(rustls::Error::InvalidMessage(_)) => "the client is not using TLS".to_owned(),
        Some(other) => other.to_string(),
        None => error.to_string(),
    }
}

async fn tls_handshake(
    tls: TlsAcceptor,
    stream: TcpStream,
    address: SocketAddr,
    guard: ConnectionGuard,
) -> io::Result<TlsConnection> {
    stream.set_nodelay(true)?;
    let stream = tls.accept(stream).await?;
    let (_, session) = stream.get_ref();
    let client_cert = match session.peer_certificates().and_then(|chain| chain.first()) {
        None => None,
        Some(der) => {
            let certificate = Certificate::from_der(der).map_err(io::Error::other)?;
            Some(PeerCertificate::new(&certificate, clock::now()))
        }
    };
    Ok(TlsConnection {
        stream: Box::new(stream),
        peer: ConnectionPeer::Tls { address, client_cert },
        _guard: guard,
    })
}

/// Counts one open connection against its IP address until it is dropped.
#[derive(Debug)]
struct ConnectionGuard {
    open_counts: Arc<Mutex<HashMap<IpAddr, usize>>>,
    address: IpAddr,
}

impl ConnectionGuard {
    /// Counts a new connection. Returns `None` if `address` already has `limit` connections.
    fn acquire(
        open_counts: &Arc<Mutex<HashMap<IpAddr, usize>>>,
        address: IpAddr,
        limit: usize,
    ) -> Option<Self> {
        let mut counts = open_counts.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(address).or_default();
        if *count >= limit {
            return None;
        }
        *count += 1;
        Some(Self {
            open_counts: open_counts.clone(),
            address,
        })
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut counts = self.open_counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// An accepted connection that has completed the TLS handshake.
#[derive(Debug)]
pub struct TlsConnection {
    /// Boxed, because the future that serves a connection reserves space for several copies.
    stream: Box<TlsStream<TcpStream>>,
    peer: ConnectionPeer,
    _guard: ConnectionGuard,
}

impl Connected for TlsConnection {
    type ConnectInfo = ConnectionPeer;

    fn connect_info(&self) -> ConnectionPeer {
        self.peer.clone()
    }
}

impl AsyncRead for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
