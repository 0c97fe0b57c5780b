//! The network types that managers and agents share.
//!
//! The leader allocates addresses and computes a view of the cluster network for each node. The node's agent
//! configures the host's networking from that view.
//!
//! | topic | modules |
//! | --- | --- |
//! | a node's view and its incremental changes | `view` |
//! | addressing | `subnet` (IPv4), `ipv6_prefix` |
//! | tunnels between nodes | `overlay`, `encryption`, `wireguard_key` |
//! | connectivity probes and their diagnosis | `probe` |

pub mod encryption;
pub mod ipv6_prefix;
pub mod overlay;
pub mod probe;
pub mod subnet;
pub mod view;
pub mod wireguard_key;
