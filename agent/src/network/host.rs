//! Facts about the host that come from `/proc`, `/sys` and `/etc`, and a runner for its programs.

pub mod command;
pub mod default_route;
pub mod ipv4;
pub mod ipv6;
mod listeners;
mod live_addresses;
mod port_owner;
pub mod proxy_user;
mod veth;

pub use listeners::Listeners;
pub use live_addresses::live_addresses;
pub use port_owner::{owner_pid, port_owner};
