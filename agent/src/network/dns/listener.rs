//! The UDP and TCP DNS listener on one gateway address. Passes each query to the handler and sends back its
//! response.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
use shoal_proto::object::service::Protocol;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::fd_store;
use super::forward::{read_framed, write_framed};
use super::handler::{DnsHandler, QueryAction};
use super::limits::{ClientLimiter, ClientPermit};
use super::message::{DnsTransport, MESSAGE_MAX};
use crate::network::host::port_owner;

/// The TCP listen backlog.
const BACKLOG: u32 = 128;
/// Size of the UDP receive buffer, which holds the queries during a restart. The default fits only about 250.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// Idle timeout of a TCP connection. RFC 7766 recommends a timeout on the order of seconds.
const IDLE_TIMEOUT_S: u64 = 10;
/// Delay after a failed receive or accept.
const ERROR_BACKOFF_MS: u64 = 50;
/// Maximum number of TCP connections from all containers.
const CONNECTIONS_MAX: usize = 1_024;
/// Maximum number of TCP connections from one container.
const CONNECTIONS_PER_CLIENT_MAX: usize = 32;

/// The reason why a gateway has no listener.
#[derive(Debug, thiserror::Error)]
pub(super) enum ListenError {
    #[error("cannot serve DNS on {}: port {} ({protocol}) is in use by {owner}", .address.ip(), .address.port())]
    InUse {
        address: SocketAddrV4,
        protocol: Protocol,
        owner: String,
    },
    #[error("cannot listen on port {} of {}: {error}", .address.port(), .address.ip())]
    Socket { address: SocketAddrV4, error: io::Error },
}

/// A running listener. Dropping it closes the sockets.
#[derive(Debug)]
pub(super) struct DnsListener {
    _tasks: JoinSet<()>,
}

/// Creates the TCP connection limiter that all listeners share.
pub(super) fn connection_limiter() -> Arc<ClientLimiter> {
    ClientLimiter::new(CONNECTIONS_MAX, CONNECTIONS_PER_CLIENT_MAX)
}

impl DnsListener {
    /// Starts listening on a gateway address. The address need not exist yet: it appears when the Engine
    /// creates the bridge.
    pub(super) fn open(
        gateway: Ipv4Addr,
        port: u16,
        handler: &Arc<DnsHandler>,
        limiter: &Arc<ClientLimiter>,
    ) -> Result<Self, ListenError> {
        let address = SocketAddrV4::new(gateway, port);
        let failed = |protocol| move |error| listen_error(address, protocol, error);
        let udp = bind_udp(address).map_err(failed(Protocol::Udp))?;
        // This exceeds the host's limit, so it fails without privileges.
        sockopt::set_socket_recv_buffer_size_force(&udp, RECEIVE_BUFFER_BYTES).ok();
        let tcp = bind_tcp(address).map_err(failed(Protocol::Tcp))?;
        fd_store::store().add(Protocol::Udp, address, udp.as_fd());
        fd_store::store().add(Protocol::Tcp, address, tcp.as_fd());
        let mut tasks = JoinSet::new();
        tasks.spawn(serve_udp(Arc::new(udp), Arc::clone(handler)));
        tasks.spawn(serve_tcp(tcp, Arc::clone(handler), Arc::clone(limiter)));
        Ok(Self { _tasks: tasks })
    }
}

fn listen_error(address: SocketAddrV4, protocol: Protocol, error: io::Error) -> ListenError {
    if error.kind() != io::ErrorKind::AddrInUse {
        return ListenError::Socket { address, error };
    }
    let owner = port_owner(protocol, address.port());
    ListenError::InUse {
        address,
        protocol,
        owner,
    }
}

fn bind_udp(address: SocketAddrV4) -> io::Result<UdpSocket> {
    if let Some(inherited) = fd_store::store().get(Protocol::Udp, address) {
        return UdpSocket::from_std(inherited.into());
    }
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
    sockopt::set_ip_freebind(&socket, true)?;
    bind(&socket, &address)?;
    UdpSocket::from_std(socket.into())
}

fn bind_tcp(address: SocketAddrV4) -> io::Result<TcpListener> {
    if let Some(inherited) = fd_store::store().get(Protocol::Tcp, address) {
        return TcpListener::from_std(inherited.into());
    }
    let socket = TcpSocket::new_v4()?;
    sockopt::set_ip_freebind(&socket, true)?;
    // Connections of the previous agent process may still linger.
    socket.set_reuseaddr(true)?;
    socket.bind(address.into())?;
    socket.listen(BACKLOG)
}

async fn serve_udp(socket: Arc<UdpSocket>, handler: Arc<DnsHandler>) {
    let mut buffer = vec![0; MESSAGE_MAX];
    // Dropping the listener drops this set, which aborts the pending forwards.
    let mut forwards = JoinSet::new();
    loop {
        let (length, client) = match socket.recv_from(&mut buffer).await {
            Ok((length, SocketAddr::V4(client))) => (length, client),
            Ok((_, SocketAddr::V6(_))) => continue,
            Err(error) => {
                tracing::debug!(%error, "failed to receive a DNS query over UDP");
                sleep(Duration::from_millis(ERROR_BACKOFF_MS)).await;
                continue;
            }
        };
        // Reap the finished forwards.
        while forwards.try_join_next().is_some() {}
        match handler.handle(&buffer[..length], *client.ip(), DnsTransport::Udp) {
            QueryAction::Respond(reply) => send(&socket, &reply, client).await,
            QueryAction::Forward(pending) => {
                let (socket, handler) = (Arc::clone(&socket), Arc::clone(&handler));
                forwards.spawn(async move { send(&socket, &handler.forward(pending).await, client).await });
            }
            QueryAction::Ignore => {}
        }
    }
}

async fn send(socket: &UdpSocket, reply: &[u8], client: SocketAddrV4) {
    if let Err(error) = socket.send_to(reply, client).await {
        tracing::debug!(%client, %error, "failed to send a DNS response");
    }
}

async fn serve_tcp(listener: TcpListener, handler: Arc<DnsHandler>, connection_limiter: Arc<ClientLimiter>) {
    let mut sessions = JoinSet::new();
    loop {
        let (stream, client) = match listener.accept().await {
            Ok((stream, SocketAddr::V4(client))) => (stream, client),
            Ok((_, SocketAddr::V6(_))) => continue,
            Err(error) => {
                tracing::debug!(%error, "failed to accept a DNS connection over TCP");
                sleep(Duration::from_millis(ERROR_BACKOFF_MS)).await;
                continue;
            }
        };
        // Reap the finished connections.
        while sessions.try_join_next().is_some() {}
        let Some(permit) = connection_limiter.try_acquire(*client.ip()) else {
            handler.record_rejected_connection();
            continue;
        };
        let handler = Arc::clone(&handler);
        sessions.spawn(serve_connection(stream, *client.ip(), handler, permit));
    }
}

/// Serves the queries on a TCP connection in order, until it is closed or idle for too long.
async fn serve_connection(
    mut stream: TcpStream,
    client: Ipv4Addr,
    handler: Arc<DnsHandler>,
    _permit: ClientPermit,
) {
    let idle = Duration::from_secs(IDLE_TIMEOUT_S);
    while let Ok(Ok(message)) = timeout(idle, read_framed(&mut stream)).await {
        let reply = match handler.handle(&message, client, DnsTransport::Tcp) {
            QueryAction::Respond(reply) => reply,
            QueryAction::Forward(pending) => handler.forward(pending).await,
            QueryAction::Ignore => return,
        };
        let sent = timeout(idle, write_framed(&mut stream, &reply)).await;
        if !matches!(sent, Ok(Ok(()))) {
            return;
        }
    }
}
