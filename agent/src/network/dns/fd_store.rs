//! Keeps the DNS sockets open across agent restarts, using systemd's file descriptor store
//! (`FileDescriptorStoreMax`).
//!
//! Queries that arrive during a restart queue in the sockets for the next agent process and are not refused.
//! Without a descriptor store, the agent binds new sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::BorrowedFd;
use std::sync::{LazyLock, Mutex};

use listenfd::ListenFd;
use sd_notify::NotifyState;
use shoal_proto::object::service::Protocol;

use crate::network::util::lock;

/// Environment variable that names the inherited descriptors, in order. See `sd_listen_fds_with_names(3)`.
const NAMES_VARIABLE: &str = "LISTEN_FDNAMES";

/// Unclaimed sockets inherited from the previous agent process, by name.
static INHERITED: LazyLock<Mutex<BTreeMap<String, InheritedSocket>>> =
    LazyLock::new(|| Mutex::new(inherited_sockets()));

enum InheritedSocket {
    Udp(UdpSocket),
    Tcp(TcpListener),
}

/// Claims the inherited UDP socket bound to this address, if there is one.
pub(super) fn take_udp(address: SocketAddrV4) -> Option<UdpSocket> {
    match lock(&INHERITED).remove(&name(Protocol::Udp, *address.ip()))? {
        InheritedSocket::Udp(socket) if socket.local_addr().ok()? == address.into() => Some(socket),
        _ => None,
    }
}

/// Claims the inherited TCP listener bound to this address, if there is one.
pub(super) fn take_tcp(address: SocketAddrV4) -> Option<TcpListener> {
    match lock(&INHERITED).remove(&name(Protocol::Tcp, *address.ip()))? {
        InheritedSocket::Tcp(socket) if socket.local_addr().ok()? == address.into() => Some(socket),
        _ => None,
    }
}

/// Adds a socket to the descriptor store.
pub(super) fn store(protocol: Protocol, gateway: Ipv4Addr, socket: BorrowedFd<'_>) {
    let name = name(protocol, gateway);
    let states = [NotifyState::FdStore, NotifyState::FdName(&name)];
    log_failure(sd_notify::notify_with_fds(&states, &[socket]));
}

/// Removes a gateway's sockets from the descriptor store.
pub(super) fn remove(gateway: Ipv4Addr) {
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        let name = name(protocol, gateway);
        remove_from_store(&name);
        lock(&INHERITED).remove(&name);
    }
}

/// Closes the unclaimed inherited sockets and removes them from the store. Their gateways no longer exist.
pub(super) fn remove_unclaimed() {
    for (name, _) in std::mem::take(&mut *lock(&INHERITED)) {
        remove_from_store(&name);
    }
}

fn remove_from_store(name: &str) {
    let states = [NotifyState::FdStoreRemove, NotifyState::FdName(name)];
    log_failure(sd_notify::notify(&states));
}

/// Logs a failed notification at debug level only, because the agent may run without a service manager.
fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "systemd fd store request failed; DNS sockets will not survive an agent restart");
    }
}

/// Returns a socket's name in the descriptor store, such as `udp-10.1.0.1`.
fn name(protocol: Protocol, gateway: Ipv4Addr) -> String {
    format!("{protocol}-{gateway}")
}

fn inherited_sockets() -> BTreeMap<String, InheritedSocket> {
    let names = std::env::var(NAMES_VARIABLE).unwrap_or_default();
    let mut fds = ListenFd::from_env();
    let names = names.split(':').enumerate();
    let sockets = names.filter_map(|(index, name)| {
        let socket = match name.split_once('-')?.0 {
            "udp" => fds.take_udp_socket(index).ok()?.map(InheritedSocket::Udp),
            "tcp" => fds.take_tcp_listener(index).ok()?.map(InheritedSocket::Tcp),
            _ => None,
        };
        let socket = socket?;
        prepare(&socket).ok()?;
        Some((name.to_owned(), socket))
    });
    sockets.collect()
}

/// Makes an inherited socket non-blocking, like a newly bound one.
fn prepare(socket: &InheritedSocket) -> io::Result<()> {
    match socket {
        InheritedSocket::Udp(socket) => socket.set_nonblocking(true),
        InheritedSocket::Tcp(socket) => socket.set_nonblocking(true),
    }
}
