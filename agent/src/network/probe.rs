//! Peer reachability probes. Every agent sends UDP echo requests to its peers over the paths that tasks use,
//! and replies to theirs.
//!
//! Comparing the paths locates a fault:
//!
//! | Path | Destination | Size | Tests |
//! | --- | --- | --- | --- |
//! | Host | Host address | Small | The underlay |
//! | Overlay | Overlay address | Small | The VXLAN tunnel |
//! | Overlay, full size | Overlay address | Tunnel MTU | The path MTU |
//! | Encrypted | Address inside WireGuard | WireGuard MTU | WireGuard |
//!
//! A round runs every second and covers up to 64 peers, so larger clusters are probed in turns. This module
//! only collects loss and latency; `Reach` interprets them.

mod book;
mod packet;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use shoal_proto::id::NodeId;
use shoal_proto::reach::{PROBE_PORT, Reach, Way};
use tokio::net::UdpSocket;
use tokio::sync::watch;

use super::desired::sealed_mtu;
use super::ours;
use super::view::{self, Peer, View};
use book::Book;
use packet::{AROUND_LEN, Packet, SMALL_LEN};

/// Interval between probe rounds.
const ROUND: Duration = Duration::from_secs(1);
/// Full-size overlay probes are sent once in this many rounds.
const FULL_EVERY: u64 = 2;
/// Maximum number of peers probed in one round.
const ASKED_MAX: usize = 64;
/// Retry interval for binding the probe port.
const BIND_EVERY: Duration = Duration::from_secs(5);
/// Size of the receive buffer, enough for a tunnel over jumbo frames.
const PACKET_MAX: usize = 9_216;

/// The peers to probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peers {
    /// All nodes except this one.
    pub others: BTreeMap<NodeId, PeerAddresses>,
    /// MTU of the plain tunnel, or 0 if it does not exist yet.
    pub tunnel_mtu: u32,
}

/// The addresses at which a peer is probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerAddresses {
    /// Host address.
    pub host: Ipv4Addr,
    /// Overlay address.
    pub overlay: Ipv4Addr,
    /// Address inside WireGuard. `None` unless both nodes have a key.
    pub sealed: Option<Ipv4Addr>,
}

/// Handle to the prober and its results. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Probes(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    peers: watch::Sender<Peers>,
    book: Mutex<Book>,
    since: Instant,
    problem: Mutex<Option<String>>,
}

impl Default for Probes {
    fn default() -> Self {
        Self(Arc::new(Shared {
            peers: watch::Sender::default(),
            book: Mutex::default(),
            since: Instant::now(),
            problem: Mutex::default(),
        }))
    }
}

impl Peers {
    /// Collects the other nodes in a view.
    #[must_use]
    pub fn of(view: &View, tunnel_mtu: u32) -> Self {
        let own = view.this().and_then(|this| this.key);
        let addresses = |(id, peer, overlay): (NodeId, &Peer, Ipv4Addr)| {
            let sealed = own.and(peer.key);
            let sealed = sealed.and_then(|_| peer.number.sealed_address_in(view.overlay.subnet));
            let host = peer.host;
            (
                id,
                PeerAddresses {
                    host,
                    overlay,
                    sealed,
                },
            )
        };
        Self {
            others: view::others(view).map(addresses).collect(),
            tunnel_mtu,
        }
    }
}

impl Probes {
    /// Returns the current reachability of every peer.
    #[must_use]
    pub fn reaches(&self) -> Vec<Reach> {
        self.book().reaches(self.now_us())
    }

    /// Returns the host addresses of the peers with a connectivity problem.
    #[must_use]
    pub fn troubled(&self) -> BTreeSet<Ipv4Addr> {
        let reaches = self.reaches();
        let peers = self.0.peers.borrow();
        let troubled = reaches.iter().filter(|reach| reach.trouble().is_some());
        let hosts = troubled.filter_map(|reach| peers.others.get(&reach.node));
        hosts.map(|peer| peer.host).collect()
    }

    /// Returns the reason why probing is not running, if it is not.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.0
            .problem
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the MTU of this node's plain tunnel, or 0 if it does not exist yet.
    #[must_use]
    pub fn tunnel_mtu(&self) -> u32 {
        self.0.peers.borrow().tunnel_mtu
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.0.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.0.since.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn set_problem(&self, words: Option<String>) {
        *self.0.problem.lock().unwrap_or_else(PoisonError::into_inner) = words;
    }

    /// Sets the peers to probe.
    pub fn show(&self, peers: Peers) {
        self.0.peers.send_if_modified(|known| {
            let changed = *known != peers;
            *known = peers;
            changed
        });
    }

    /// Sends and answers probes until the future is dropped. Retries if the port is in use.
    pub async fn run(&self) {
        self.run_at(SocketAddr::from((Ipv4Addr::UNSPECIFIED, PROBE_PORT)))
            .await;
    }

    async fn run_at(&self, at: SocketAddr) {
        loop {
            match UdpSocket::bind(at).await {
                Ok(socket) => {
                    self.set_problem(None);
                    self.serve(&socket).await;
                }
                Err(error) => {
                    let words = format!("udp port {} for probes between the nodes: {error}", at.port());
                    if self.problem().as_ref() != Some(&words) {
                        tracing::warn!("{words}");
                    }
                    self.set_problem(Some(words));
                }
            }
            tokio::time::sleep(BIND_EVERY).await;
        }
    }

    /// Runs the probe loop on a bound socket. Never returns.
    async fn serve(&self, socket: &UdpSocket) {
        let port = socket.local_addr().map_or(PROBE_PORT, |at| at.port());
        let mut rounds = tokio::time::interval(ROUND);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut round, mut buffer) = (0_u64, vec![0; PACKET_MAX]);
        loop {
            tokio::select! {
                _ = rounds.tick() => {
                    let now = self.0.peers.borrow().clone();
                    self.ask_all(socket, port, &now, round).await;
                    round += 1;
                }
                came = socket.recv_from(&mut buffer) => {
                    // A receive error may only report an ICMP error for an earlier packet, so keep going.
                    let Ok((length, from)) = came else { continue };
                    let known = allowed(&self.0.peers.borrow());
                    self.take(socket, &known, &buffer[..length], from).await;
                }
            }
        }
    }

    async fn ask_all(&self, socket: &UdpSocket, port: u16, peers: &Peers, round: u64) {
        self.book().keep(|id, way| {
            let peer = peers.others.get(id);
            peer.is_some_and(|peer| way != Way::Sealed || peer.sealed.is_some())
        });
        for (id, peer) in in_turn(peers, round) {
            self.ask(socket, (*id, Way::Host), (peer.host, port), SMALL_LEN)
                .await;
            if peers.tunnel_mtu == 0 {
                continue;
            }
            self.ask(socket, (*id, Way::Overlay), (peer.overlay, port), SMALL_LEN)
                .await;
            if let Some(sealed) = peer.sealed {
                let full = fits(sealed_mtu(peers.tunnel_mtu) + ours::ENCAPSULATION);
                self.ask(socket, (*id, Way::Sealed), (sealed, port), full).await;
            }
            if round.is_multiple_of(FULL_EVERY) {
                let full = fits(peers.tunnel_mtu);
                self.ask(socket, (*id, Way::OverlayFull), (peer.overlay, port), full)
                    .await;
            }
        }
    }

    async fn ask(&self, socket: &UdpSocket, (id, way): (NodeId, Way), to: (Ipv4Addr, u16), len: usize) {
        let number = self.book().ask(id, way, self.now_us());
        // A probe that cannot be sent counts as lost.
        socket
            .send_to(&Packet::Question(number).bytes(len), to)
            .await
            .ok();
    }

    async fn take(&self, socket: &UdpSocket, known: &BTreeSet<IpAddr>, bytes: &[u8], from: SocketAddr) {
        if !known.contains(&from.ip()) {
            return;
        }
        match Packet::read(bytes) {
            Some(Packet::Question(number)) => {
                // A send error is ignored, because the peer will probe again.
                socket
                    .send_to(&Packet::Answer(number).bytes(bytes.len()), from)
                    .await
                    .ok();
            }
            Some(Packet::Answer(number)) => self.book().answered(number, self.now_us()),
            None => {}
        }
    }
}

/// Returns the UDP payload length that fills a packet of this MTU.
fn fits(mtu: u32) -> usize {
    usize::try_from(mtu).unwrap_or(0).saturating_sub(AROUND_LEN)
}

/// Returns the peers to probe in a round.
fn in_turn(peers: &Peers, round: u64) -> impl Iterator<Item = (&NodeId, &PeerAddresses)> {
    let rounds = peers.others.len().div_ceil(ASKED_MAX).max(1);
    let first = usize::try_from(round).unwrap_or(0) % rounds * ASKED_MAX;
    peers.others.iter().skip(first).take(ASKED_MAX)
}

/// Returns the source addresses that get a reply. Other hosts can neither discover the service nor use it as
/// a reflector.
fn allowed(peers: &Peers) -> BTreeSet<IpAddr> {
    let addresses = peers.others.values();
    let addresses = addresses.flat_map(|peer| [Some(peer.host), Some(peer.overlay), peer.sealed]);
    addresses.flatten().map(IpAddr::V4).collect()
}

#[cfg(test)]
#[path = "probe_test.rs"]
mod tests;
