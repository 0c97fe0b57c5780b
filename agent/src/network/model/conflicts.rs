//! Finds the networks that this node must not install, because they contain an address that the host depends on.
//! Does no I/O.
//!
//! A network takes over its whole subnet on a node. Its bridge has a route to the subnet, its virtual IPs are local
//! addresses, and the ruleset drops outside packets to it. With a host at `10.128.0.2/32`, the network
//! `10.128.0.0/16` would therefore cut the host off. Such a network is *disabled*: the node works from a view
//! without it. A conflict of the overlay subnet disables the tunnels, and with them every network.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use shoal_proto::id::NetworkId;

use super::addressing::FamilyAddressing;
use super::view::{Isolation, View, ViewNetwork};

/// The reason why the host depends on an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressUse {
    /// The address belongs to the node with this name.
    Node(String),
    /// The address is on this device of the host.
    Device(String),
    /// The address is the next hop of one of the host's routes.
    Router,
    /// The host or its Engine sends DNS queries to the address.
    Resolver,
}

/// The addresses that the host depends on, apart from those of the nodes in the view.
pub type ProtectedAddresses = BTreeMap<IpAddr, AddressUse>;

/// The disabled parts of a view, each with a message for the operator.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conflicts {
    /// The conflict of the overlay subnet.
    pub overlay: Option<String>,
    /// The disabled networks.
    pub networks: BTreeMap<NetworkId, String>,
}

impl Conflicts {
    /// Checks the overlay subnet and every network of a view.
    pub fn find(view: &View, protected: &ProtectedAddresses) -> Self {
        let subnet = view.overlay.subnet;
        let overlay = FamilyAddressing::all(view.overlay.prefix)
            .find_map(|addressing| covered_address(view, protected, addressing.block(subnet)));
        let overlay = overlay.map(|(address, usage)| {
            format!(
                "all networks are disabled on this node, because the overlay subnet {subnet} contains {address}, \
                 {usage}; move it with `shoal cluster update --overlay-subnet CIDR`"
            )
        });
        let networks = view.networks.iter().filter_map(|(id, network)| {
            let message = overlay.clone();
            Some((
                *id,
                message.or_else(|| network_conflict(view, protected, network))?,
            ))
        });
        Self {
            networks: networks.collect(),
            overlay,
        }
    }

    /// Returns one message for each conflict.
    pub fn messages(&self) -> Vec<String> {
        match &self.overlay {
            Some(message) => vec![message.clone()],
            None => self.networks.values().cloned().collect(),
        }
    }

    /// Removes the disabled networks from a view, along with all addresses on them.
    pub fn remove_from(&self, view: &mut View) {
        if self.overlay.is_some() {
            view.peers.clear();
        }
        if self.networks.is_empty() {
            return;
        }
        let is_enabled = |id: &NetworkId| !self.networks.contains_key(id);
        view.networks.retain(|id, _| is_enabled(id));
        for service in view.services.values_mut() {
            service.addresses.retain(|id, _| is_enabled(id));
        }
        view.endpoints.retain(|_, endpoint| {
            endpoint.addresses.retain(|id, _| is_enabled(id));
            endpoint.mesh = endpoint.mesh.filter(is_enabled);
            !endpoint.addresses.is_empty()
        });
    }
}

fn network_conflict(view: &View, protected: &ProtectedAddresses, network: &ViewNetwork) -> Option<String> {
    let (name, subnet) = (&network.name, network.subnet);
    let gateway = network.blocks.get(&view.node).unwrap_or(&subnet).first();
    let (address, usage) = FamilyAddressing::all(network.prefix).find_map(|addressing| {
        covered_address(view, protected, addressing.with_prefix(gateway, subnet.prefix()))
    })?;
    let remedy = match network.isolation {
        Isolation::Isolated => "move it with `shoal cluster update --ingress-subnet CIDR`",
        Isolation::Connected => "remove the network, and create it with another subnet",
    };
    Some(format!(
        "network {name} is disabled on this node, because its subnet {subnet} contains {address}, {usage}; {remedy}"
    ))
}

/// Returns a node's address or a protected one that lies in the subnet of `interface`. A resolver at the
/// interface's own address does not count, because that is the agent's DNS server.
pub fn covered_address(
    view: &View,
    protected: &ProtectedAddresses,
    interface: IpNet,
) -> Option<(IpAddr, AddressUse)> {
    let of_node = view.peers.values().find_map(|peer| {
        let ipv6 = peer.ipv6.iter().flatten().map(|address| IpAddr::V6(*address));
        let mut addresses = std::iter::once(IpAddr::V4(peer.host)).chain(ipv6);
        let address = addresses.find(|address| interface.contains(address))?;
        Some((address, AddressUse::Node(peer.name.clone())))
    });
    of_node.or_else(|| {
        let (address, usage) = protected
            .range(interface.network()..=interface.broadcast())
            .find(|(address, usage)| **usage != AddressUse::Resolver || **address != interface.addr())?;
        Some((*address, usage.clone()))
    })
}

impl fmt::Display for AddressUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => write!(f, "the address of node {name}"),
            Self::Device(name) => write!(f, "the host's address on {name}"),
            Self::Router => f.write_str("a gateway of the host"),
            Self::Resolver => f.write_str("a DNS resolver of the host"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::{AddressUse, Conflicts, ProtectedAddresses};
    use crate::network::testing::{address, enable_ipv6, network, node, view};

    fn protected(address: &str, usage: AddressUse) -> ProtectedAddresses {
        [(address.parse().unwrap(), usage)].into()
    }

    #[test]
    fn disables_only_the_network_that_contains_a_protected_address() {
        // Network 1 is 10.128.16.0/20, and has the gateway 10.128.24.16.
        let mut cluster = view(2, 2);
        enable_ipv6(&mut cluster, 1);
        let eth1 = || AddressUse::Device("eth1".to_owned());
        for (address, usage, conflicts) in [
            ("10.128.31.255", eth1(), true),
            ("10.128.16.1", AddressUse::Router, true),
            ("10.128.16.2", AddressUse::Resolver, true),
            ("fd12:3456:789a::a80:1002", AddressUse::Resolver, true),
            ("10.128.24.16", eth1(), true),
            ("10.128.24.16", AddressUse::Resolver, false),
            ("10.128.15.255", eth1(), false),
        ] {
            let found = Conflicts::find(&cluster, &protected(address, usage));
            let expected = Vec::from_iter(conflicts.then(|| network(1)));
            assert_eq!(Vec::from_iter(found.networks.into_keys()), expected, "{address}");
        }
    }

    #[test]
    fn conflict_of_ingress_names_the_node_and_the_remedy() {
        let mut cluster = view(2, 2);
        cluster.peers[&node(2)].host = address(2, 3);
        assert_eq!(
            Conflicts::find(&cluster, &ProtectedAddresses::new()).messages(),
            [
                "network net2 is disabled on this node, because its subnet 10.128.32.0/20 contains 10.128.32.3, the \
                 address of node h2; move it with `shoal cluster update --ingress-subnet CIDR`"
            ]
        );
    }

    #[test]
    fn conflict_of_the_overlay_disables_the_tunnel_and_every_network() {
        let mut cluster = view(2, 2);
        let found = Conflicts::find(&cluster, &protected("10.255.0.2", AddressUse::Resolver));
        assert_matches!(&found.messages()[..], [message] if message.contains("--overlay-subnet"));
        found.remove_from(&mut cluster);
        assert!(cluster.networks.is_empty() && cluster.local_peer().is_none());
    }
}
