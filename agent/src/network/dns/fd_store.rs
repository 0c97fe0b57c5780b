//! Keeps the DNS sockets open across agent restarts, using systemd's file descriptor store
//! (`FileDescriptorStoreMax`).
//!
//! Queries that arrive during a restart queue in the sockets for the next agent process and are not refused.
//! Without a descriptor store, the agent binds new sockets.
//!
//! An address cannot be bound again while systemd holds its socket, and systemd closes a removed one only some time
//! later. The agent therefore has a copy of every socket that systemd may hold, and reuses it if the gateway returns.
//!
//! The next agent serves the queued queries from its stored view, without waiting for the Engine or a manager. The
//! Engine's resolver waits 4 seconds for a response. A refused query would go to the fallback resolver, which knows no
//! service. Without systemd, cluster names fail while no agent runs; a separate DNS process would avoid that, but would
//! need its own supervision. Tasks have up to two fallback resolvers that bypass the agent, so external names still
//! resolve.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use rustix::io::ioctl_fionbio;
use rustix::net::getsockname;
use sd_notify::NotifyState;
use shoal_proto::object::service::Protocol;

use crate::inherited_fds;
use crate::network::util::lock;

/// Environment variable that is set if a service manager receives notifications.
const NOTIFY_VARIABLE: &str = "NOTIFY_SOCKET";
/// Time that systemd gets to close a removed socket.
pub(super) const CLOSE_DELAY: Duration = Duration::from_secs(60);

static STORE: LazyLock<Mutex<SocketStore>> = LazyLock::new(|| Mutex::new(SocketStore::inherited()));

/// The sockets that systemd may hold.
#[derive(Default)]
pub(super) struct SocketStore {
    is_available: bool,
    sockets: BTreeMap<(Protocol, SocketAddrV4), StoredSocket>,
}

struct StoredSocket {
    fd: OwnedFd,
    /// The time at which the agent requested its removal from the descriptor store.
    removed_at: Option<Instant>,
}

/// Locks the store of this process.
pub(super) fn store() -> MutexGuard<'static, SocketStore> {
    lock(&STORE)
}

/// Returns whether this process has inherited DNS sockets, in which queries may be waiting.
pub fn has_inherited_sockets() -> bool {
    !store().sockets.is_empty()
}

impl SocketStore {
    fn inherited() -> Self {
        let sockets = inherited_fds::take(|fds, index, name| {
            let (protocol, fd): (_, OwnedFd) = match name.split_once('-')?.0 {
                "udp" => (Protocol::Udp, fds.take_udp_socket(index).ok()??.into()),
                "tcp" => (Protocol::Tcp, fds.take_tcp_listener(index).ok()??.into()),
                _ => return None,
            };
            // systemd may have cleared the flag.
            ioctl_fionbio(&fd, true).ok()?;
            let address = SocketAddrV4::try_from(getsockname(&fd).ok()?).ok()?;
            Some(((protocol, address), StoredSocket { fd, removed_at: None }))
        });
        Self {
            is_available: std::env::var_os(NOTIFY_VARIABLE).is_some(),
            sockets: sockets.into_iter().collect(),
        }
    }

    /// Returns a copy of the socket that is bound to this address, if there is one.
    pub(super) fn get(&self, protocol: Protocol, address: SocketAddrV4) -> Option<OwnedFd> {
        self.sockets.get(&(protocol, address))?.fd.try_clone().ok()
    }

    /// Adds a socket to the descriptor store, which ignores one that it already has.
    pub(super) fn add(&mut self, protocol: Protocol, address: SocketAddrV4, socket: BorrowedFd<'_>) {
        if self.is_available
            && let Ok(fd) = socket.try_clone_to_owned()
        {
            let name = name(protocol, address);
            let states = [NotifyState::FdStore, NotifyState::FdName(&name)];
            log_failure(sd_notify::notify_with_fds(&states, &[socket]));
            self.sockets
                .insert((protocol, address), StoredSocket { fd, removed_at: None });
        }
    }

    /// Removes the sockets of all other gateways from the descriptor store.
    pub(super) fn retain(&mut self, gateways: &BTreeSet<Ipv4Addr>) {
        for ((protocol, address), socket) in &mut self.sockets {
            if socket.removed_at.is_none() && !gateways.contains(address.ip()) {
                let name = name(*protocol, *address);
                log_failure(sd_notify::notify(&[
                    NotifyState::FdStoreRemove,
                    NotifyState::FdName(&name),
                ]));
                socket.removed_at = Some(Instant::now());
            }
        }
    }

    /// Closes the copies of the sockets that were removed at least `delay` ago.
    pub(super) fn close_removed(&mut self, delay: Duration) {
        self.sockets
            .retain(|_, socket| socket.removed_at.is_none_or(|at| at.elapsed() < delay));
    }
}

/// Logs a failed notification at debug level only, because the agent may run without a service manager.
fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "systemd fd store request failed; DNS sockets will not survive an agent restart");
    }
}

/// Returns a socket's name in the descriptor store, such as `udp-10.1.0.1`.
fn name(protocol: Protocol, address: SocketAddrV4) -> String {
    format!("{protocol}-{}", address.ip())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
    use std::os::fd::AsFd as _;
    use std::time::Duration;

    use shoal_proto::object::service::Protocol;

    use super::{CLOSE_DELAY, SocketStore};

    #[test]
    fn returning_gateway_gets_its_socket_with_the_waiting_queries() {
        let mut store = SocketStore {
            is_available: true,
            ..SocketStore::default()
        };
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, socket.local_addr().unwrap().port());
        store.add(Protocol::Udp, address, socket.as_fd());
        drop(socket);
        store.retain(&BTreeSet::new());
        store.close_removed(CLOSE_DELAY);
        UdpSocket::bind("127.0.0.1:0")
            .unwrap()
            .send_to(b"query", address)
            .unwrap();

        let socket = UdpSocket::from(store.get(Protocol::Udp, address).expect("the socket is kept"));
        assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 5);
        store.add(Protocol::Udp, address, socket.as_fd());
        store.close_removed(Duration::ZERO);
        assert!(
            store.get(Protocol::Udp, address).is_some(),
            "the socket is in use again"
        );
        store.retain(&BTreeSet::new());
        store.close_removed(Duration::ZERO);
        assert!(store.get(Protocol::Udp, address).is_none());
    }
}
