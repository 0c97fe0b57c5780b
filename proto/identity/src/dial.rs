//! The TLS client side. Creates tonic channels from an address and the expected server identity.
//!
//! The server is authenticated by the identity in its certificate, not by its address. Channels reconnect
//! automatically and verify the server on each connection.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::certificate::RootCertificate;
use super::credentials::LiveCredentials;
use super::subject::ExpectedPeer;
use super::tls::{anonymous_config, pinned_verifier};
use super::verify::VerifyError;
use shoal_proto::digest::Digest;
use shoal_proto::id::ClusterId;

/// Timeout for the TCP connection and TLS handshake together.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the TCP connection in [`dial_candidate`]. It allows one lost packet, which Linux resends after a second.
const CANDIDATE_TCP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Interval between HTTP/2 pings on a connection with an active call. Also the timeout for each ping.
pub const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// An error from connecting to a daemon.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The server responded, but its certificate was rejected.
    #[error("{address}: {source}")]
    Untrusted {
        /// The server's address (host:port).
        address: String,
        source: VerifyError,
    },
    /// The connection failed or the server closed it.
    #[error("cannot connect to {address}: {cause}")]
    Unreachable {
        /// The server's address (host:port) or socket path.
        address: String,
        /// The message of the root cause.
        cause: String,
        #[source]
        source: tonic::transport::Error,
    },
}

/// Connects to `address` (host:port) with the credentials in `live`.
///
/// Fails if there is no response within [`CONNECT_TIMEOUT`], or the server does not match `expect`.
pub async fn dial(address: &str, expect: ExpectedPeer, live: &LiveCredentials) -> Result<Channel, DialError> {
    connect(address, live.dial_config(expect), CONNECT_TIMEOUT).await
}

/// Like [`dial`], for a caller that has other addresses to try. It fails sooner if the host is down. A busy server
/// still has the whole timeout for the TLS handshake, because its kernel accepts the TCP connection.
///
/// Fails like [`dial`].
pub async fn dial_candidate(
    address: &str,
    expect: ExpectedPeer,
    live: &LiveCredentials,
) -> Result<Channel, DialError> {
    connect(address, live.dial_config(expect), CANDIDATE_TCP_TIMEOUT).await
}

/// Like [`dial`], but connects on the first call, which also returns any connection error.
pub fn dial_lazy(address: &str, expect: ExpectedPeer, live: &LiveCredentials) -> Channel {
    let tls = TlsConnector::from(live.dial_config(expect));
    let address = address.to_owned();
    endpoint().connect_with_connector_lazy(service_fn(move |_: http::Uri| {
        let (address, tls) = (address.clone(), tls.clone());
        async move {
            let opened = open_tls(address, tls, CONNECT_TIMEOUT).await;
            if opened.is_err() {
                tokio::time::sleep(CONNECT_FAILURE_DELAY).await;
            }
            opened
        }
    }))
}

/// Delay before a lazy channel reports a connection failure, so that callers do not spin on a host that
/// refuses connections immediately.
const CONNECT_FAILURE_DELAY: Duration = Duration::from_millis(50);

/// A channel to a manager that was verified against a join token, with the results of the handshake.
#[derive(Debug)]
pub struct PinnedChannel {
    /// The channel to the manager.
    pub channel: Channel,
    /// The root certificate that matches the token's digest.
    pub root: RootCertificate,
    /// The manager's cluster.
    pub cluster: ClusterId,
}

/// Connects to a manager and verifies its root certificate against `digest`. No request is sent unless that
/// succeeds.
///
/// `sibling` holds the credentials of the host's other daemon, if any, which are presented as the client
/// certificate.
///
/// Fails like [`dial`].
pub async fn dial_pinned(
    address: &str,
    digest: Digest,
    sibling: Option<&LiveCredentials>,
) -> Result<PinnedChannel, DialError> {
    pin(digest, sibling, |config| {
        connect(address, config, CONNECT_TIMEOUT)
    })
    .await
}

/// Connects with a configuration that accepts only a manager whose root certificate has `digest`.
pub(super) async fn pin<F: Future<Output = Result<Channel, DialError>>>(
    digest: Digest,
    sibling: Option<&LiveCredentials>,
    connect: impl FnOnce(Arc<ClientConfig>) -> F,
) -> Result<PinnedChannel, DialError> {
    let verifier = pinned_verifier(digest);
    let config = match sibling {
        Some(live) => live.pinned_config(verifier.clone()),
        None => anonymous_config(verifier.clone()),
    };
    let channel = connect(config).await?;
    let (root, cluster) = verifier
        .verified
        .get()
        .cloned()
        .expect("a finished handshake has found the root");
    Ok(PinnedChannel {
        channel,
        root,
        cluster,
    })
}

/// Connects to a daemon's Unix socket.
///
/// Fails if no process is listening on it.
#[cfg(unix)]
pub async fn dial_local(socket: &Path) -> Result<Channel, DialError> {
    let path = socket.to_owned();
    let connector = service_fn(move |_: http::Uri| open_local(path.clone()));
    endpoint()
        .connect_timeout(CONNECT_TIMEOUT)
        .connect_with_connector(connector)
        .await
        .map_err(|source| to_dial_error(&socket.display().to_string(), source))
}

#[cfg(unix)]
async fn open_local(path: PathBuf) -> io::Result<TokioIo<tokio::net::UnixStream>> {
    Ok(TokioIo::new(tokio::net::UnixStream::connect(path).await?))
}

async fn connect(
    address: &str,
    config: Arc<ClientConfig>,
    tcp_timeout: Duration,
) -> Result<Channel, DialError> {
    let tls = TlsConnector::from(config);
    let target = address.to_owned();
    let connector = service_fn(move |_: http::Uri| open_tls(target.clone(), tls.clone(), tcp_timeout));
    endpoint()
        .connect_with_connector(connector)
        .await
        .map_err(|source| to_dial_error(address, source))
}

pub(super) fn endpoint() -> Endpoint {
    // The scheme is `http` because the connector does the TLS handshake instead of tonic. The host name is
    // never resolved.
    Endpoint::from_static("http://shoal")
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .tcp_nodelay(true)
}

async fn open_tls(
    address: String,
    tls: TlsConnector,
    tcp_timeout: Duration,
) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let resolved = timeout_at(deadline, lookup_host(address)).await;
    let resolved: Vec<_> = resolved
        .map_err(|_| timed_out("the DNS lookup timed out: check the name and the resolver"))??
        .collect();
    let tcp_deadline = deadline.min(Instant::now() + tcp_timeout);
    let connected = timeout_at(tcp_deadline, TcpStream::connect(resolved.as_slice())).await;
    let stream = connected
        .map_err(|_| timed_out("no response: the host is down, or a firewall blocks the port"))??;
    stream.set_nodelay(true)?;
    handshake(&tls, stream, deadline).await
}

pub(super) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    tls: &TlsConnector,
    stream: S,
    deadline: Instant,
) -> io::Result<TokioIo<TlsStream<S>>> {
    // rustls requires a server name, but the verifiers ignore it.
    let name = ServerName::try_from("shoal.invalid").expect("a constant name is valid");
    let stream = timeout_at(deadline, tls.connect(name, stream)).await;
    let stream =
        stream.map_err(|_| timed_out("the TLS handshake timed out: the daemon hangs or is overloaded"))??;
    Ok(TokioIo::new(stream))
}

fn timed_out(message: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, message)
}

/// Converts a transport error, extracting the certificate verification error if there is one.
pub(super) fn to_dial_error(address: &str, error: tonic::transport::Error) -> DialError {
    let address = address.to_owned();
    match find_verify_error(&error) {
        Some(source) => DialError::Untrusted { address, source },
        None => DialError::Unreachable {
            address,
            cause: root_cause(&error),
            source: error,
        },
    }
}

/// Returns the certificate verification error in an error's source chain, if any.
pub fn find_verify_error(error: &(dyn std::error::Error + 'static)) -> Option<VerifyError> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = as_verify_error(error) {
            return Some(found);
        }
        // `io::Error::source` skips the error that it wraps, so unwrap that one explicitly.
        next = match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(inner) => Some(inner),
            None => error.source(),
        };
    }
    None
}

fn as_verify_error(error: &(dyn std::error::Error + 'static)) -> Option<VerifyError> {
    match error.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other)) => {
            other.0.downcast_ref::<VerifyError>().cloned()
        }
        _ => None,
    }
}

fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;
    use tokio::time::Instant;

    use super::{CANDIDATE_TCP_TIMEOUT, CONNECT_TIMEOUT, dial_candidate};
    use crate::testing::{TestCa, node};
    use crate::{ExpectedPeer, LiveCredentials, Subject};

    #[tokio::test(start_paused = true)]
    async fn candidate_times_out_sooner_on_a_dead_host_than_on_a_busy_server() {
        let ca = TestCa::new(1);
        let live = LiveCredentials::new(ca.issue(Subject::Worker(node(2))));
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        // The first connection fills the accept queue. The kernel then drops packets, as if the host were down.
        for (timeout, cause) in [
            (CONNECT_TIMEOUT, "TLS handshake"),
            (CANDIDATE_TCP_TIMEOUT, "firewall"),
        ] {
            let began = Instant::now();
            let error = dial_candidate(&address, ExpectedPeer::manager(ca.cluster), &live)
                .await
                .unwrap_err();
            assert_eq!(began.elapsed().as_secs(), timeout.as_secs());
            assert!(error.to_string().contains(cause), "{error}");
        }
    }
}
