//! WireGuard encryption of the traffic between nodes.
//!
//! ```text
//! bridge --+-- shlvxe (VXLAN of encrypted networks) ---+--> shlwg (WireGuard) --> underlay
//!          +-- shlvx (VXLAN), to an encrypted peer ----+
//! ```
//!
//! Encrypted networks have their own VXLAN device, which runs over the WireGuard device. Kernel WireGuard is
//! used if available. Otherwise the agent starts a userspace implementation as a separate process, which
//! keeps running while the agent restarts.
//!
//! Each node generates its own key and reports the public key to the manager, which distributes it in the
//! views. Every other node with a key becomes a peer that may send only from its own addresses. Keys are
//! rotated every seven days.
//!
//! The view determines which networks and peers are encrypted. If WireGuard fails, their traffic is dropped and never
//! sent in the clear.
//!
//! - **In a rotation,** the node keeps using its old key until its own view shows the new one, which is
//!   when the peers learn it too. This needs no agreement between nodes, and a manager outage interrupts no traffic.
//! - **The node always advertises its key,** also right after a restart and while WireGuard is failing. Otherwise every
//!   peer would remove the node and have to add it again.
//! - **A peer's endpoint is set once,** and again only if the view changes it. WireGuard can thus follow a peer whose
//!   packets come from another address.

pub(super) mod diff;
mod gso;
mod keys;
mod tun_device;
mod uapi;
pub mod userspace;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

use ipnet::IpNet;
use shoal_proto::net::wireguard_key::WireGuardKey;

use crate::network::model::naming::WIREGUARD_DEVICE;
use crate::network::model::repairs::Repair;

pub use diff::{ObservedPeer, ObservedWireguard, WireguardChange, change};
pub use keys::{KeyError, Keyring, PrivateKey};
pub use uapi::{UapiError, apply_and_get};

/// Name of the key file in the agent's state directory.
pub const KEY_FILE: &str = "tunnel.keys";

/// Desired configuration of the WireGuard device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WireguardConfig {
    /// The active private key.
    pub key: PrivateKey,
    /// The address at which other hosts reach this one.
    pub host: Ipv4Addr,
    /// This node's address inside the tunnel.
    pub address: IpNet,
    /// UDP listen port.
    pub port: u16,
    /// The other nodes, by public key.
    pub peers: BTreeMap<WireGuardKey, PeerConfig>,
}

/// Desired configuration of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerConfig {
    /// The peer's host address and WireGuard port.
    pub endpoint: SocketAddrV4,
    /// The peer's address inside the tunnel.
    pub address: Ipv4Addr,
    /// Its host address, if its shared VXLAN device sends through WireGuard. That device keeps its source address,
    /// because NAT corrupts the checksum of a tunnel's packets.
    pub host: Option<Ipv4Addr>,
}

impl PeerConfig {
    /// Returns the addresses from which the peer may send.
    pub fn allowed_ips(&self) -> impl Iterator<Item = Ipv4Addr> + use<> {
        [self.address].into_iter().chain(self.host)
    }
}

/// The WireGuard implementation in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireguardBackend {
    /// Kernel WireGuard.
    Kernel,
    /// Userspace WireGuard, run as `shoal-agent tunnel`.
    Userspace,
}

impl WireguardBackend {
    /// Returns the value that node reports and JSON output use for the backend.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kernel => "kernel",
            Self::Userspace => "userspace",
        }
    }
}

/// Result of one attempt to configure WireGuard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WireguardOutcome {
    /// The backend in use, or `None` if the device was removed or the attempt failed.
    pub backend: Option<WireguardBackend>,
    /// The error message, if the attempt failed.
    pub problem: Option<String>,
    /// The object that had to be repaired although the desired state had not changed.
    pub repaired: Option<String>,
}

/// Status of the WireGuard reconciler.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WireguardStatus {
    /// The public key to advertise to the cluster, or `None` if the node does not use WireGuard.
    pub key: Option<WireGuardKey>,
    /// The backend in use, or `None` if WireGuard is not running.
    pub backend: Option<WireguardBackend>,
    /// The error from the last pass, if it failed.
    pub problem: Option<String>,
    /// Recent repairs of the WireGuard device, oldest first.
    pub repairs: Vec<Repair>,
    /// Whether the device and the keys have been removed.
    pub cleared: bool,
}

/// Returns the path of the userspace process's control socket.
pub fn socket_path() -> PathBuf {
    // The `wg` tool looks for userspace implementations in this directory.
    PathBuf::from(format!("/run/wireguard/{WIREGUARD_DEVICE}.sock"))
}
