//! Lets a host process reach another node's published port from any of the host's IPv4 addresses.
//!
//! The other node may pick a task on the client's host, which would deliver the reply locally. It therefore masquerades
//! clients that are nodes, but it knows only one IPv4 address of each. Such a connection must leave with that address.

use crate::network::model::HostNetwork;
use crate::network::model::nft::Ruleset;
use crate::network::model::view::View;

impl Ruleset {
    /// Gives this host's connections to its peers' published ports the node's own address. Only for the IPv4 table.
    #[must_use]
    pub fn with_own_address(mut self, view: &View, local: &HostNetwork) -> Self {
        // Behind NAT, a peer never sees an address that is local to this host.
        let Some(own) = view.local_peer().filter(|_| !local.behind_nat) else {
            return self;
        };
        let host = own.host;
        for port in [
            "meta l4proto . th dport @claimed",
            "ip daddr . meta l4proto . th dport @claimed_at",
        ] {
            self.prepend(
                "leave",
                format!("ip daddr @peers ip saddr != {host} {port} fib saddr type local snat to {host}"),
            );
        }
        self
    }
}
