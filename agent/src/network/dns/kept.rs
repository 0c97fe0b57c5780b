//! Keeps the DNS sockets open across agent restarts, using systemd's file descriptor store
//! (`FileDescriptorStoreMax`).
//!
//! Queries that arrive during a restart queue in the sockets for the next agent process and are not refused.
//! Without a descriptor store, the agent binds new sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::BorrowedFd;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use listenfd::ListenFd;
use sd_notify::NotifyState;
use shoal_proto::service::Protocol;

/// Environment variable that names the inherited descriptors, in order. See `sd_listen_fds_with_names(3)`.
const NAMES_VARIABLE: &str = "LISTEN_FDNAMES";

/// Unclaimed sockets inherited from the previous agent process, by name.
static LEFT: LazyLock<Mutex<BTreeMap<String, Socket>>> = LazyLock::new(|| Mutex::new(left()));

enum Socket {
    Datagrams(UdpSocket),
    Streams(TcpListener),
}

/// Claims the inherited UDP socket bound to this address, if there is one.
pub(super) fn datagrams(at: SocketAddrV4) -> Option<UdpSocket> {
    match take(&name(Protocol::Udp, *at.ip()))? {
        Socket::Datagrams(socket) if socket.local_addr().ok()? == at.into() => Some(socket),
        _ => None,
    }
}

/// Claims the inherited TCP listener bound to this address, if there is one.
pub(super) fn streams(at: SocketAddrV4) -> Option<TcpListener> {
    match take(&name(Protocol::Tcp, *at.ip()))? {
        Socket::Streams(socket) if socket.local_addr().ok()? == at.into() => Some(socket),
        _ => None,
    }
}

/// Adds a socket to the descriptor store.
pub(super) fn keep(protocol: Protocol, gateway: Ipv4Addr, socket: BorrowedFd<'_>) {
    let name = name(protocol, gateway);
    let words = [NotifyState::FdStore, NotifyState::FdName(&name)];
    said(sd_notify::notify_with_fds(&words, &[socket]));
}

/// Removes a gateway's sockets from the descriptor store.
pub(super) fn forget(gateway: Ipv4Addr) {
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        let name = name(protocol, gateway);
        lose(&name);
        take(&name);
    }
}

/// Closes the unclaimed inherited sockets and removes them from the store. Their gateways no longer exist.
pub(super) fn forget_untaken() {
    for (name, _) in std::mem::take(&mut *lock()) {
        lose(&name);
    }
}

fn lose(name: &str) {
    said(sd_notify::notify(&[
        NotifyState::FdStoreRemove,
        NotifyState::FdName(name),
    ]));
}

/// Logs a failed notification at debug level only, because the agent may run without a service manager.
fn said(told: io::Result<()>) {
    if let Err(error) = told {
        tracing::debug!(%error, "sockets of names do not outlive this program");
    }
}

fn name(protocol: Protocol, gateway: Ipv4Addr) -> String {
    format!("{protocol}-{gateway}")
}

fn take(name: &str) -> Option<Socket> {
    lock().remove(name)
}

fn lock() -> MutexGuard<'static, BTreeMap<String, Socket>> {
    LEFT.lock().unwrap_or_else(PoisonError::into_inner)
}

fn left() -> BTreeMap<String, Socket> {
    let names = std::env::var(NAMES_VARIABLE).unwrap_or_default();
    let mut handed = ListenFd::from_env();
    let names = names.split(':').enumerate();
    let found = names.filter_map(|(at, name)| {
        let socket = match name.split_once('-')?.0 {
            "udp" => handed.take_udp_socket(at).ok()?.map(Socket::Datagrams),
            "tcp" => handed.take_tcp_listener(at).ok()?.map(Socket::Streams),
            _ => None,
        };
        let socket = socket?;
        prepare(&socket).ok()?;
        Some((name.to_owned(), socket))
    });
    found.collect()
}

/// Makes an inherited socket non-blocking, like a newly bound one.
fn prepare(socket: &Socket) -> io::Result<()> {
    match socket {
        Socket::Datagrams(socket) => socket.set_nonblocking(true),
        Socket::Streams(socket) => socket.set_nonblocking(true),
    }
}
