//! Allocation of cluster-wide network resources: published ports, subnets, IP addresses and overlay numbers.
//!
//! There is no separate allocation table. A resource is in use exactly while a service, task, network or node
//! in the state holds it, so allocations cannot leak. Guards on the proposal prevent two writers from taking
//! the same resource. A released address stays in quarantine for `QUARANTINE_MS` before it is reused; this is the
//! only record that outlives its holder.
//!
//! Each network's subnet is split into two halves:
//!
//! ```text
//! 10.1.0.0/24
//! ├── 10.1.0.1   - 10.1.0.127   task addresses and virtual IPs, allocated round-robin
//! └── 10.1.0.128 - 10.1.0.254   one block per node: its gateway and standalone containers
//! ```
//!
//! - **Task history** holds no addresses. Otherwise 300 slots with five ended tasks each would exhaust a network.
//! - **Quarantine.** Clients may have cached a released address. The quarantine is
//!   derived from the task's end time. The network records it only if the holder is deleted earlier.
//! - **Search order.** The search for a free address starts after the address of the newest task. A stored cursor would be
//!   one object that every placement writes.
//! - **Write order.** A step writes each network once, before the task transactions that rely on its new version.
//! - **Overlay numbers** come from the leader's step and not from the join handler. They thus have a single writer, and any
//!   node without a number gets one.
//! - **Port modes.** A request is rejected if it publishes a port in ingress mode that another service publishes in host
//!   mode, or the reverse. This check has no guard, so two concurrent requests can both pass. The node then reports the
//!   conflict.

pub mod address;
pub mod block;
pub mod ingress_move;
pub mod overlay;
pub mod pools;
pub mod port;
pub mod route;
pub mod subnet;
pub mod warn;

use shoal_proto::object::network::Network;
use shoal_proto::object::reason::{NetworkPart, Reason};
use shoal_proto::time::Timestamp;

/// Time before a released address or an idle block may be reused. It is longer than a resolver or client
/// should cache the address.
pub const QUARANTINE_MS: u64 = 60_000;

/// A network has no free address or block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.reason())]
pub struct NetworkFull {
    /// The network's name.
    pub network: String,
    /// The half of the subnet that is full.
    pub part: NetworkPart,
    /// Number of addresses or blocks in use or in quarantine.
    pub used: u64,
    /// Total number of addresses or blocks.
    pub size: u64,
    /// When the first address leaves quarantine. `None` if no address is in quarantine.
    pub frees_at: Option<Timestamp>,
}

impl NetworkFull {
    fn new(network: &Network, part: NetworkPart, used: u64, size: u64) -> Self {
        Self {
            network: network.spec.name.clone(),
            part,
            used,
            size,
            frees_at: None,
        }
    }

    /// Returns the pending reason for a task that got no address.
    pub fn reason(&self) -> Reason {
        Reason::NetworkFull {
            network: self.network.clone(),
            part: self.part,
            used: self.used,
            size: self.size,
        }
    }
}
