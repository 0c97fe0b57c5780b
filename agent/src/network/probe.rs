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
//! only collects loss and latency. `Reachability` interprets them, and `faults` decides what to act on.

mod faults;
mod history;
mod packet;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use shoal_proto::id::NodeId;
use shoal_proto::net::encryption::EncryptedPairs;
use shoal_proto::net::probe::{EncryptionProof, PROBE_PORT, PathFault, ProbePath, Reachability};
use tokio::net::UdpSocket;
use tokio::sync::watch;

use crate::channel::send_if_changed;
use crate::network::model::mtu::encrypted_mtu;
use crate::network::model::naming;
use crate::network::model::view::{self, EndedTasks, Peer, View};
use crate::network::util::lock;
pub use faults::{BlockedConnections, BrokenPaths};
use faults::{FaultTimers, FirewallBlocks, broken_paths};
use history::ProbeHistory;
use packet::{IP_UDP_HEADERS_LEN, ProbePacket, SMALL_LEN, read_ended_tasks, write_ended_tasks};

/// Interval between probe rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Full-size overlay probes are sent once in this many rounds.
const FULL_SIZE_INTERVAL_ROUNDS: u64 = 2;
/// Maximum number of peers probed in one round.
const PEERS_PER_ROUND_MAX: usize = 64;
/// Retry interval for binding the probe port.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Size of the receive buffer, enough for a tunnel over jumbo frames.
const PACKET_MAX: usize = 9_216;

/// The peers to probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeTargets {
    /// All nodes except this one.
    pub nodes: BTreeMap<NodeId, PeerAddresses>,
    /// MTU of the plain tunnel, or 0 if it does not exist yet.
    pub tunnel_mtu: u32,
    /// The encryption that waits for the proof of its paths.
    pub pending_encryption: Option<EncryptedPairs>,
}

/// The addresses at which a peer is probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerAddresses {
    /// Host address.
    pub host: Ipv4Addr,
    pub overlay: Ipv4Addr,
    /// Address inside WireGuard. `None` unless both nodes have a key.
    pub encrypted: Option<Ipv4Addr>,
    /// Whether the overlay address is reached through WireGuard.
    pub is_encrypted: bool,
    /// Whether it will be, once the cluster has proven its paths.
    pub needs_proof: bool,
}

/// Handle to the prober and its results. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Probes(Arc<ProbeState>);

#[derive(Debug)]
struct ProbeState {
    peers: watch::Sender<ProbeTargets>,
    history: Mutex<ProbeHistory>,
    timers: Mutex<FaultTimers>,
    blocks: Mutex<FirewallBlocks>,
    /// The ended tasks that this node reports in its replies, and those from the peers' replies.
    own_ended: Mutex<BTreeSet<Ipv4Addr>>,
    peers_ended: Mutex<EndedTasks>,
    broken: watch::Sender<BrokenPaths>,
    started: Instant,
    problem: Mutex<Option<String>>,
}

impl Default for Probes {
    fn default() -> Self {
        Self(Arc::new(ProbeState {
            peers: watch::Sender::default(),
            history: Mutex::default(),
            timers: Mutex::default(),
            blocks: Mutex::default(),
            own_ended: Mutex::default(),
            peers_ended: Mutex::default(),
            broken: watch::Sender::default(),
            started: Instant::now(),
            problem: Mutex::default(),
        }))
    }
}

impl ProbeTargets {
    /// Collects the other nodes in a view.
    pub fn from_view(view: &View, tunnel_mtu: u32) -> Self {
        let local_key = view.local_peer().and_then(|local| local.key);
        let addresses = |(id, peer, overlay): (NodeId, &Peer, Ipv4Addr)| {
            let encrypted = if local_key.is_some() && peer.key.is_some() {
                peer.number.wireguard_address_in(view.overlay.subnet)
            } else {
                None
            };
            let addresses = PeerAddresses {
                host: peer.host,
                overlay,
                encrypted,
                is_encrypted: view::encrypts_to(view, peer),
                needs_proof: view::is_paired(view, view.overlay.pending_encryption, peer),
            };
            (id, addresses)
        };
        Self {
            nodes: view::overlay_peers(view).map(addresses).collect(),
            tunnel_mtu,
            pending_encryption: view.overlay.pending_encryption,
        }
    }
}

impl PeerAddresses {
    /// Returns the path, destination and payload length of each probe that the peer gets in a round.
    fn probes(&self, tunnel_mtu: u32, round: u64) -> Vec<(ProbePath, Ipv4Addr, usize)> {
        let mut probes = vec![(ProbePath::Host, self.host, SMALL_LEN)];
        if tunnel_mtu == 0 {
            return probes;
        }
        probes.push((ProbePath::Overlay, self.overlay, SMALL_LEN));
        let encrypted_len = payload_len(encrypted_mtu(tunnel_mtu) + naming::VXLAN_OVERHEAD);
        probes.extend(
            self.encrypted
                .map(|address| (ProbePath::Encrypted, address, encrypted_len)),
        );
        if round.is_multiple_of(FULL_SIZE_INTERVAL_ROUNDS) {
            probes.push((ProbePath::OverlayFull, self.overlay, payload_len(tunnel_mtu)));
        }
        probes
    }
}

impl Probes {
    /// Returns the current reachability of every peer.
    pub fn reachability(&self) -> Vec<Reachability> {
        let mut results = self.history().reachability(self.now_us());
        let peers = self.0.peers.borrow();
        for reach in &mut results {
            reach.is_encrypted = peers.nodes.get(&reach.node).is_some_and(|peer| peer.is_encrypted);
        }
        results
    }

    /// Returns this node's progress in proving the paths of a pending encryption, if there is one.
    pub fn encryption_proof(&self) -> Option<EncryptionProof> {
        let pairs = self.0.peers.borrow().pending_encryption?;
        let proven = self
            .reachability()
            .into_iter()
            .filter(|reach| reach.encrypted.is_proven());
        let proven = BTreeSet::from_iter(proven.map(|reach| reach.node));
        let peers = self.0.peers.borrow();
        let unproven = peers
            .nodes
            .iter()
            .filter(|(id, peer)| peer.needs_proof && !proven.contains(id));
        let unproven = unproven.map(|(id, _)| *id).collect();
        Some(EncryptionProof { pairs, unproven })
    }

    /// Returns the host addresses of the peers with a connectivity problem.
    pub fn unhealthy_hosts(&self) -> BTreeSet<Ipv4Addr> {
        let reachability = self.reachability();
        let peers = self.0.peers.borrow();
        let unhealthy = reachability.iter().filter(|reach| reach.problem().is_some());
        let hosts = unhealthy.filter_map(|reach| peers.nodes.get(&reach.node));
        hosts.map(|peer| peer.host).collect()
    }

    /// Subscribes to the paths that load balancing should avoid.
    pub fn broken_paths(&self) -> watch::Receiver<BrokenPaths> {
        self.0.broken.subscribe()
    }

    /// Returns the faults that the leader should know of.
    pub fn lasting_faults(&self) -> Vec<PathFault> {
        lock(&self.0.timers).lasting(self.now_us())
    }

    /// Returns the reason why probing is not running, if it is not.
    pub fn problem(&self) -> Option<String> {
        lock(&self.0.problem).clone()
    }

    /// Returns the MTU of this node's plain tunnel, or 0 if it does not exist yet.
    pub fn tunnel_mtu(&self) -> u32 {
        self.0.peers.borrow().tunnel_mtu
    }

    fn history(&self) -> MutexGuard<'_, ProbeHistory> {
        lock(&self.0.history)
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.0.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub fn set_peers(&self, peers: ProbeTargets) {
        // Replies from before WireGuard was last removed prove nothing.
        if peers.pending_encryption > self.0.peers.borrow().pending_encryption {
            self.history().retain(|_, path| path != ProbePath::Encrypted);
        }
        send_if_changed(&self.0.peers, peers);
    }

    /// Records the connections that this node's firewall drops, so that this node and its peers avoid them.
    pub fn set_blocked(&self, blocked: BlockedConnections) {
        lock(&self.0.blocks).own = blocked;
    }

    /// Records the addresses of this node's tasks that have ended while the managers list them as ready.
    pub fn set_ended_tasks(&self, addresses: BTreeSet<Ipv4Addr>) {
        *lock(&self.0.own_ended) = addresses;
    }

    /// Sends and answers probes until the future is dropped. Retries if the port is in use.
    pub async fn run(&self) {
        self.run_at(SocketAddr::from((Ipv4Addr::UNSPECIFIED, PROBE_PORT)))
            .await;
    }

    /// Binds `address`, retrying until that succeeds, and runs the probe loop.
    pub(crate) async fn run_at(&self, address: SocketAddr) {
        loop {
            match UdpSocket::bind(address).await {
                Ok(socket) => {
                    *lock(&self.0.problem) = None;
                    self.serve(&socket).await;
                }
                Err(error) => {
                    let message = format!("cannot bind UDP port {} for node probes: {error}", address.port());
                    let previous = lock(&self.0.problem).replace(message.clone());
                    if previous.as_ref() != Some(&message) {
                        tracing::warn!("{message}");
                    }
                }
            }
            tokio::time::sleep(BIND_RETRY_INTERVAL).await;
        }
    }

    /// Runs the probe loop on a bound socket. Never returns.
    async fn serve(&self, socket: &UdpSocket) {
        let port = socket.local_addr().map_or(PROBE_PORT, |address| address.port());
        let mut rounds = tokio::time::interval(ROUND_INTERVAL);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut round = 0_u64;
        let mut buffer = vec![0; PACKET_MAX];
        let mut peers = self.0.peers.subscribe();
        let mut allowed = allowed_sources(&peers.borrow());
        loop {
            tokio::select! {
                Ok(()) = peers.changed() => allowed = allowed_sources(&peers.borrow()),
                _ = rounds.tick() => {
                    let targets = self.0.peers.borrow().clone();
                    self.probe_round(socket, port, &targets, round).await;
                    round += 1;
                }
                received = socket.recv_from(&mut buffer) => {
                    // A receive error may only report an ICMP error for an earlier packet, so keep going.
                    let Ok((length, from)) = received else { continue };
                    if allowed.contains(&from.ip()) {
                        self.handle_packet(socket, &buffer[..length], from).await;
                    }
                }
            }
        }
    }

    /// Drops the history of paths that no longer exist, evaluates the rest, then sends one round's probes.
    async fn probe_round(&self, socket: &UdpSocket, port: u16, peers: &ProbeTargets, round: u64) {
        self.history().retain(|id, path| {
            let peer = peers.nodes.get(id);
            peer.is_some_and(|peer| path != ProbePath::Encrypted || peer.encrypted.is_some())
        });
        let results = self.reachability();
        let now_us = self.now_us();
        lock(&self.0.timers).update(&results, now_us);
        let mut broken = broken_paths(&results, &lock(&self.0.timers), now_us);
        lock(&self.0.blocks).update(&peers.nodes.keys().copied().collect(), now_us, &mut broken);
        lock(&self.0.peers_ended).retain(|id, ended| peers.nodes.contains_key(id) && !ended.is_empty());
        broken.ended.clone_from(&lock(&self.0.peers_ended));
        send_if_changed(&self.0.broken, broken);
        for (id, peer) in peers_for_round(peers, round) {
            for (path, address, len) in peer.probes(peers.tunnel_mtu, round) {
                let number = self.history().record_sent(*id, path, self.now_us());
                let request = ProbePacket::Request(number).encode(len);
                // A probe that cannot be sent counts as lost.
                socket.send_to(&request, (address, port)).await.ok();
            }
        }
    }

    async fn handle_packet(&self, socket: &UdpSocket, bytes: &[u8], from: SocketAddr) {
        match ProbePacket::parse(bytes) {
            Some(ProbePacket::Request(number)) => {
                let mut reply =
                    ProbePacket::Reply(number, lock(&self.0.blocks).own.inbound).encode(bytes.len());
                write_ended_tasks(&mut reply, &lock(&self.0.own_ended));
                // A send error is ignored, because the peer will probe again.
                socket.send_to(&reply, from).await.ok();
            }
            Some(ProbePacket::Reply(number, is_blocked)) => {
                let Some(peer) = self.history().record_reply(number, self.now_us()) else {
                    return;
                };
                lock(&self.0.peers_ended).extend(read_ended_tasks(bytes).map(|ended| (peer, ended)));
                let blocking = &mut lock(&self.0.blocks).peers;
                match is_blocked {
                    true => blocking.insert(peer),
                    false => blocking.remove(&peer),
                };
            }
            None => {}
        }
    }
}

/// Returns the UDP payload length that fills a packet of this MTU.
fn payload_len(mtu: u32) -> usize {
    usize::try_from(mtu)
        .unwrap_or(0)
        .saturating_sub(IP_UDP_HEADERS_LEN)
}

fn peers_for_round(peers: &ProbeTargets, round: u64) -> impl Iterator<Item = (&NodeId, &PeerAddresses)> {
    let rounds = peers.nodes.len().div_ceil(PEERS_PER_ROUND_MAX).max(1);
    let first = usize::try_from(round).unwrap_or(0) % rounds * PEERS_PER_ROUND_MAX;
    peers.nodes.iter().skip(first).take(PEERS_PER_ROUND_MAX)
}

/// Returns the source addresses that get a reply. Other hosts can neither discover the service nor use it as
/// a reflector.
fn allowed_sources(peers: &ProbeTargets) -> BTreeSet<IpAddr> {
    let addresses = peers.nodes.values();
    let addresses = addresses.flat_map(|peer| [Some(peer.host), Some(peer.overlay), peer.encrypted]);
    addresses.flatten().map(IpAddr::V4).collect()
}

#[cfg(test)]
mod tests;
