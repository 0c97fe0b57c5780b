//! The clients' connections and open requests, and each client's share of them.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use crate::headers::Peer;
use crate::limits::{CLIENT_CONNECTIONS_MAX, CLIENT_REQUESTS_MAX};
use crate::lock;

/// The state that the connections of one client share.
#[derive(Default)]
pub(crate) struct Client {
    connections: AtomicUsize,
    requests: AtomicUsize,
    /// Held during a password check, so that a client has one place in the queue for those.
    pub(crate) password_turn: tokio::sync::Mutex<()>,
}

/// The connected clients, by [`client_key`].
#[derive(Clone, Default)]
pub(crate) struct Clients(Arc<Mutex<HashMap<IpAddr, Arc<Client>>>>);

/// Returns an IPv4 address, or the /64 of an IPv6 address, since one host can use all of it.
fn client_key(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

impl Clients {
    pub(crate) fn register(&self, peer: Peer, slot: OwnedSemaphorePermit) -> Arc<ClientConnection> {
        let mut clients = lock(&self.0);
        let client = clients.entry(client_key(peer.address)).or_default().clone();
        client.connections.fetch_add(1, Relaxed);
        Arc::new(ClientConnection {
            peer,
            client,
            has_two_lengths: AtomicBool::new(false),
            is_truncated: AtomicBool::new(false),
            has_progressed: AtomicBool::new(false),
            silence_s: AtomicU64::new(0),
            requests: AtomicUsize::new(0),
            clients: self.clone(),
            _slot: slot,
        })
    }
}

impl Client {
    pub(crate) fn has_too_many_connections(&self) -> bool {
        self.connections.load(Relaxed) > CLIENT_CONNECTIONS_MAX
    }

    pub(crate) fn has_too_many_requests(&self) -> bool {
        self.requests.load(Relaxed) > CLIENT_REQUESTS_MAX
    }
}

/// An accepted connection. It counts against the limits, and delays a drain, until it is dropped.
pub(crate) struct ClientConnection {
    pub(crate) peer: Peer,
    pub(crate) client: Arc<Client>,
    /// Whether the latest HTTP/1 request had both `Content-Length` and `Transfer-Encoding`.
    pub(crate) has_two_lengths: AtomicBool,
    /// Whether a task has broken off a response.
    pub(crate) is_truncated: AtomicBool,
    has_progressed: AtomicBool,
    /// The longest timeout among the routes that the connection has used, in seconds.
    silence_s: AtomicU64,
    requests: AtomicUsize,
    clients: Clients,
    _slot: OwnedSemaphorePermit,
}

impl ClientConnection {
    /// Records that a request began, ended or moved data. Pings and partial headers do not count.
    pub(crate) fn note_progress(&self) {
        self.has_progressed.store(true, Relaxed);
    }

    pub(crate) fn allow_silence(&self, timeout: Duration) {
        self.silence_s.fetch_max(timeout.as_secs(), Relaxed);
    }

    pub(crate) fn allowed_silence(&self) -> Duration {
        Duration::from_secs(self.silence_s.load(Relaxed))
    }

    pub(crate) fn take_progress(&self) -> bool {
        self.has_progressed.swap(false, Relaxed)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.requests.load(Relaxed) > 0
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        let mut clients = lock(&self.clients.0);
        if self.client.connections.fetch_sub(1, Relaxed) == 1 {
            clients.remove(&client_key(self.peer.address));
        }
    }
}

/// Counts a request as open until it is dropped.
pub(crate) struct OpenRequest {
    pub(crate) connection: Arc<ClientConnection>,
}

impl OpenRequest {
    pub(crate) fn new(connection: Arc<ClientConnection>) -> Self {
        connection.note_progress();
        connection.requests.fetch_add(1, Relaxed);
        connection.client.requests.fetch_add(1, Relaxed);
        Self { connection }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.connection.note_progress();
        self.connection.requests.fetch_sub(1, Relaxed);
        self.connection.client.requests.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    #[test]
    fn a_client_is_limited_by_its_ipv6_subnet_and_then_forgotten() {
        let clients = Clients::default();
        let connect = |address: &str| {
            let slot = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
            clients.register(Peer::new(address.parse().unwrap(), 80, false), slot)
        };
        let held: Vec<_> = (0..CLIENT_CONNECTIONS_MAX)
            .map(|host| connect(&format!("2001:db8::{host}")))
            .collect();
        assert!(connect("2001:db8::ffff").client.has_too_many_connections());
        assert!(!connect("2001:db8:0:1::1").client.has_too_many_connections());
        let mut requests: Vec<_> = (0..=CLIENT_REQUESTS_MAX)
            .map(|_| OpenRequest::new(held[0].clone()))
            .collect();
        assert!(held[1].client.has_too_many_requests());
        requests.pop();
        assert!(!held[1].client.has_too_many_requests());
        drop((held, requests));
        assert!(lock(&clients.0).is_empty());
    }
}
