//! Host firewall integration. Inserts tagged accept rules for cluster traffic into the iptables and nftables chains that
//! would drop it, restores them after a reload, and removes them on leave. Where firewalld owns its table, it gets a zone
//! and two policies instead. The operator's rules in `DOCKER-USER` run before Shoal's.

mod docker_user;
mod door;
mod fence;
mod firewalld;
mod in_way;
mod iptables;
mod keep;
mod mend;
mod native;
mod openings;

pub use firewalld::Firewalld;
pub use keep::{Beside, State};
pub use mend::{in_the_way, mend};
pub use openings::Openings;
