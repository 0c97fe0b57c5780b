//! Cluster networking on one node: overlay networks, load balancing, published ports, DNS and encryption.
//!
//! # Data path
//!
//! Each network is a Linux bridge, created by the Engine. Traffic between nodes is routed, not bridged: the
//! node answers ARP and NDP for remote tasks, and routes their packets through one VXLAN device that all
//! networks share. Encrypted networks use a second VXLAN device, which runs over WireGuard.
//!
//! ```text
//! task -- bridge -- nftables, routing --+-- shlvx (VXLAN) -------------------------+-- other nodes
//!                                       +-- shlvxe (VXLAN) -- shlwg (WireGuard) ---+
//! ```
//!
//! An nftables table per IP family isolates the networks, and translates virtual IPs and published ports to
//! ready tasks with DNAT. The client address is normally preserved. A connection mark records the node at
//! which a connection entered the cluster, and policy routing sends the replies back through that node.
//!
//! # Control path
//!
//! The manager sends each node a `View` of its networks, services, endpoints and peers. `task::network` passes
//! the view to independent background jobs: the network reconciler, the DNS server, the host firewall
//! integration, the WireGuard reconciler and the peer probes.
//!
//! ```text
//! view ----> desired state ---+
//!                             +--> difference --> operations --> kernel
//! kernel --> observed state --+
//! ```
//!
//! The desired state and the difference are pure functions. The reconcilers reach the kernel through the
//! `Kernel` trait.
//!
//! # Layers
//!
//! A module imports only modules of lower layers, and none of the re-exports of this file.
//!
//! | Layer | Modules | Contents |
//! | --- | --- | --- |
//! | 5 | `reconciler` | The loops that keep the kernel, the host firewalls and WireGuard in line with the view |
//! | 4 | `kernel` | The `Kernel` trait and its implementations |
//! | 3 | `dns`, `firewall` | The DNS server, and the rules for the host's firewalls |
//! | 2 | `host`, `nftables`, `probe`, `wireguard` | Host facts, Shoal's tables, peer probes, keys and peers |
//! | 1 | `model`, `util` | Shared types, names and helpers |
//!
//! # Invariants
//!
//! - The agent recognises its own devices, routes, rules and tables by the names and numbers in `naming`. It
//!   leaves all others alone, apart from adding accept rules to the host's firewalls.
//! - No route or address covers a node, or an address, gateway or resolver of the host. See `model::conflicts`.
//! - Traffic of an encrypted network never uses the plain tunnel. Without WireGuard it is dropped.
//! - Kernel state outlives the agent process, so traffic continues during a restart. It is removed when the
//!   node leaves the cluster.

pub mod dns;
pub mod firewall;
pub mod host;
pub mod kernel;
pub mod model;
pub mod nftables;
pub mod probe;
pub mod reconciler;
mod util;
pub mod wireguard;

#[cfg(test)]
mod testing;

pub use host::{Listeners, create_in_namespace, default_route, ipv6, live_addresses, port_owner};
pub use kernel::Kernel;
pub use model::{naming, repairs};
pub use reconciler::NetworkReconciler;
pub(crate) use reconciler::ports::bind_socket;
pub use reconciler::ports::check_conflict as port_conflict;
