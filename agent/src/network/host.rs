//! Facts about the host that come from `/proc`, `/sys`, `/etc` and netlink, and a runner for its programs.

pub mod command;
pub mod default_route;
pub mod ipv4;
pub mod ipv6;
mod listeners;
mod live_addresses;
mod namespace;
pub(crate) mod netlink;
mod port_owner;
pub mod proxy_user;
mod socket_diag;
mod veth;

pub use listeners::Listeners;
pub use live_addresses::live_addresses;
pub use namespace::create_in_namespace;
pub use port_owner::{owner_pid, port_owner};
