//! Connections to a manager through a byte stream that the caller provides, such as one of `ssh`. TLS runs from end to
//! end, so the tunnel needs no trust and grants no rights.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use shoal_proto::digest::Digest;
use tokio::net::UnixStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tonic::transport::Channel;
use tower::service_fn;

use super::credentials::LiveCredentials;
use super::dial::{DialError, PinnedChannel, endpoint, handshake, pin, to_dial_error};
use super::subject::ExpectedPeer;

/// A way to reach one manager.
#[derive(Clone)]
pub struct Tunnel {
    /// The manager's address in messages.
    pub name: String,
    /// Time limit for setting up the tunnel and the TLS handshake together.
    pub timeout: Duration,
    /// Opens a stream to the manager. A channel calls it again whenever it reconnects.
    pub open: Arc<dyn Fn() -> io::Result<UnixStream> + Send + Sync>,
}

impl Tunnel {
    /// Like [`crate::dial()`], through this tunnel.
    pub async fn dial(&self, expect: ExpectedPeer, live: &LiveCredentials) -> Result<Channel, DialError> {
        self.connect(live.dial_config(expect)).await
    }

    /// Like [`crate::dial_pinned`], through this tunnel.
    pub async fn dial_pinned(&self, digest: Digest) -> Result<PinnedChannel, DialError> {
        pin(digest, None, |config| self.connect(config)).await
    }

    async fn connect(&self, config: Arc<ClientConfig>) -> Result<Channel, DialError> {
        let (tls, tunnel) = (TlsConnector::from(config), self.clone());
        let connector = service_fn(move |_: http::Uri| {
            let (tls, stream, deadline) = (tls.clone(), (tunnel.open)(), Instant::now() + tunnel.timeout);
            async move { handshake(&tls, stream?, deadline).await }
        });
        let channel = endpoint().connect_with_connector(connector).await;
        channel.map_err(|source| to_dial_error(&self.name, source))
    }
}
