//! Addressing types, and the view of the cluster network that managers send to agents.

pub mod ipv6_prefix;
pub mod overlay;
pub mod probe;
pub mod subnet;
pub mod view;
pub mod wireguard_key;
