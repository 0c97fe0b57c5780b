//! Accepts connections, and runs TLS and HTTP on them.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use shoal_proto::object::ingress::ProxySettings;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::client::{ClientConnection, Clients, OpenRequest};
use crate::client_stream::{ClientStream, Transport};
use crate::config::Registry;
use crate::handler::Handler;
use crate::headers::Peer;
use crate::idle::{CHECK_INTERVAL, IdleWatch, Observation, Verdict};
use crate::limits::{
    BUFFER_BYTES_MAX, CLIENT_CONNECTIONS_MAX, HANDSHAKE_TIMEOUT, HEAD_BYTES_MAX, HEADERS_MAX, STREAMS_MAX,
};
use crate::log::Throttle;
use crate::proxy_protocol;

const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The HTTP/2 window of one upload. The connection has four, so that a stuck task does not block its other streams.
const STREAM_WINDOW_BYTES: u32 = 512 * 1024;

pub(crate) struct Server {
    handler: Handler,
    settings: watch::Receiver<Option<ProxySettings>>,
    tls: TlsAcceptor,
    clients: Clients,
    slots: Arc<Semaphore>,
    connections_max: u32,
    warnings: Throttle,
}

impl Server {
    pub(crate) fn new(registry: &Registry, connections_max: u32) -> anyhow::Result<Self> {
        Ok(Self {
            handler: Handler {
                config: registry.config.clone(),
                is_draining: false.into(),
                is_stale: registry.is_stale.clone(),
            },
            settings: registry.settings.subscribe(),
            tls: registry.certificates.acceptor()?,
            clients: Clients::default(),
            slots: Arc::new(Semaphore::new(connections_max as usize)),
            connections_max,
            warnings: Throttle::new(),
        })
    }

    /// Accepts connections once the settings name `port`. Cancelling it loses no connection.
    pub(crate) async fn accept(self: Arc<Self>, listener: TcpListener, port: u16) {
        let uses_tls = |settings: &Option<ProxySettings>| {
            let settings = settings.as_ref()?;
            settings
                .ports()
                .contains(&port)
                .then_some(settings.https_port == port)
        };
        let Ok(Some(mut is_tls)) = self
            .settings
            .clone()
            .wait_for(|settings| uses_tls(settings).is_some())
            .await
            .map(|settings| uses_tls(&settings))
        else {
            return;
        };
        while let Ok(slot) = self.slots.clone().acquire_owned().await {
            match listener.accept().await {
                Ok((stream, address)) => {
                    // After a change of ports, an old socket keeps its protocol until the agent restarts the proxy.
                    is_tls = uses_tls(&self.settings.borrow()).unwrap_or(is_tls);
                    tokio::spawn(self.clone().admit(
                        stream,
                        (address.ip().to_canonical(), port),
                        is_tls,
                        slot,
                    ));
                }
                Err(error) => {
                    self.warn(format_args!("cannot accept a connection on port {port}: {error}"));
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Waits until every connection has ended. The calls of [`Self::accept`] must be cancelled first.
    pub(crate) async fn drain(&self) {
        self.handler.is_draining.store(true, Relaxed);
        tracing::info!("draining the open connections");
        let _ = self.slots.acquire_many(self.connections_max).await;
    }

    fn warn(&self, message: std::fmt::Arguments<'_>) {
        if self.warnings.allows() {
            tracing::warn!("{message}");
        }
    }

    /// Serves a connection from `source`, an address and a local port, unless its client has too many.
    async fn admit(
        self: Arc<Self>,
        mut stream: TcpStream,
        mut source: (IpAddr, u16),
        is_tls: bool,
        slot: OwnedSemaphorePermit,
    ) -> io::Result<()> {
        if self.handler.config.load().proxy_protocol.contains(source.0) {
            let header = timeout(HANDSHAKE_TIMEOUT, Box::pin(proxy_protocol::read(&mut stream))).await?;
            if header
                .as_ref()
                .is_err_and(|error| error.kind() == io::ErrorKind::InvalidData)
            {
                self.warn(format_args!(
                    "{0} sent no PROXY protocol header: turn that on in the load balancer, or remove {0} with \
                     `shoal ingress update --proxy-protocol-rm`",
                    source.0
                ));
            }
            source = header?.unwrap_or(source);
        }
        let connection = self.clients.register(Peer::new(source.0, source.1, is_tls), slot);
        let address = connection.peer.address;
        if connection.client.has_too_many_connections()
            && !self.handler.config.load().trusted_proxies.contains(address)
        {
            self.warn(format_args!(
                "{address} exceeds the limit of {CLIENT_CONNECTIONS_MAX} connections. If it is a TCP load balancer, make it \
                 send the PROXY protocol, and run `shoal ingress update --proxy-protocol-add {address}`. Only if it is an HTTP \
                 one, which sets X-Forwarded-For, use --trusted-proxy-add instead"
            ));
            return Ok(());
        }
        if self.slots.available_permits() == 0 {
            self.warn(format_args!(
                "reached the limit of {} connections: spread the clients over more nodes",
                self.connections_max
            ));
        }
        self.handshake(stream, connection).await
    }

    async fn handshake(
        self: Arc<Self>,
        stream: TcpStream,
        connection: Arc<ClientConnection>,
    ) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut start = [0; 4];
        timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut start)).await??;
        if proxy_protocol::starts_header(start) {
            self.warn(format_args!(
                "{0} sent a PROXY protocol header: if it is your load balancer, run `shoal ingress update --proxy-protocol-add {0}`",
                connection.peer.address
            ));
        }
        if connection.peer.is_tls {
            let stream = Box::new(timeout(HANDSHAKE_TIMEOUT, self.tls.accept(stream)).await??);
            let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
            self.serve(stream, connection, is_http2).await;
        } else {
            // A gRPC client without TLS starts with the preface of HTTP/2.
            self.serve(stream, connection, &start == b"PRI ").await;
        }
        Ok(())
    }

    async fn serve(
        self: Arc<Self>,
        stream: impl Transport,
        connection: Arc<ClientConnection>,
        is_http2: bool,
    ) {
        let stream = TokioIo::new(ClientStream::new(stream, connection.clone(), is_http2));
        let service = service_fn(|request| {
            let (server, open) = (self.clone(), OpenRequest::new(connection.clone()));
            // Boxed, because hyper and tokio move the future several times.
            Box::pin(async move { Ok::<_, !>(server.handler.handle(request, open).await) })
        });
        let observe = || Observation {
            is_busy: connection.is_busy(),
            has_progressed: connection.take_progress(),
            is_draining: self.handler.is_draining.load(Relaxed),
            is_http2,
            timeout: connection.allowed_silence(),
        };
        if is_http2 {
            let driver = http2::Builder::new(TokioExecutor::new())
                .max_concurrent_streams(STREAMS_MAX)
                .max_header_list_size(HEAD_BYTES_MAX as u32)
                .max_send_buf_size(BUFFER_BYTES_MAX)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(4 * STREAM_WINDOW_BYTES)
                .serve_connection(stream, service);
            drive(Box::pin(driver), http2::Connection::graceful_shutdown, observe).await;
        } else {
            let driver = http1::Builder::new()
                .header_read_timeout(None)
                .max_header_size(HEAD_BYTES_MAX)
                .max_headers(HEADERS_MAX)
                .max_buf_size(BUFFER_BYTES_MAX)
                .serve_connection(stream, service)
                .with_upgrades();
            drive(
                Box::pin(driver),
                http1::UpgradeableConnection::graceful_shutdown,
                observe,
            )
            .await;
        }
    }
}

/// Runs a connection until it ends or times out. Its errors are the client's, and are not logged.
async fn drive<D: Future>(
    mut driver: Pin<Box<D>>,
    close: fn(Pin<&mut D>),
    observe: impl Fn() -> Observation,
) {
    let mut watch = IdleWatch::default();
    while timeout(CHECK_INTERVAL, &mut driver).await.is_err() {
        match watch.check(observe()) {
            Verdict::Keep => {}
            Verdict::Close => close(driver.as_mut()),
            Verdict::Abort => return,
        }
    }
}
