//! Network helpers for `World`, the in-memory test cluster.

use shoal_core::allocator::{address, subnet};
use shoal_core::state::Transaction;
use shoal_proto::id::NetworkId;
use shoal_proto::object::network::{Network, NetworkSpec};
use shoal_proto::object::service::{IngressPort, NetworkTarget, TaskNetwork};

use super::World;

impl World {
    /// Creates a network as the API does. An empty `subnet` selects the next free one.
    pub(crate) fn add_network(&mut self, name: &str, subnet: &str) -> NetworkId {
        // Ids with the same timestamp sort randomly, so advance the clock.
        self.now = self.now + 1;
        let id = self.ids.network(self.now);
        let spec = NetworkSpec {
            name: name.to_owned(),
            subnet: subnet.to_owned(),
            ..NetworkSpec::default()
        };
        let subnet = subnet::allocate(&self.state, &spec).expect("a subnet that is free");
        let mut transaction = Transaction::new();
        transaction.put(Network {
            subnet: Some(subnet),
            ..Network::new(id, None, spec)
        });
        self.apply(vec![transaction]);
        id
    }

    /// Describes a network's address usage and gateways, such as `10.1.0.0/24: 3 of 127 used; n1 10.1.0.128`.
    pub(crate) fn describe_network(&self, name: &str) -> String {
        let network = self.state.network_named(name).expect("a network");
        let usage = address::usage(&self.state, network).expect("a network with addresses");
        let subnet = network.subnet.expect("a network with addresses");
        let mut description = format!("{subnet}: {} of {} used", usage.used, usage.size);
        let mut gateways: Vec<_> = network
            .blocks
            .iter()
            .map(|(node, block)| (self.nodes[node].clone(), block.subnet.first()))
            .collect();
        gateways.sort();
        for (node, gateway) in gateways {
            description += &format!("; {node} {gateway}");
        }
        description
    }
}

/// Returns a service's attachment to the named network.
pub(crate) fn attachment(name: &str) -> TaskNetwork {
    TaskNetwork::new(NetworkTarget::Named(name.to_owned()))
}

/// Returns a TCP ingress port with the same published and container port.
pub(crate) fn published(port: &str) -> IngressPort {
    let (address, port) = port
        .rsplit_once(':')
        .map_or((None, port), |(address, port)| (Some(address), port));
    let port = port.parse().expect("a port");
    IngressPort {
        host_ip: address.map(|address| address.parse().expect("an address")),
        ..IngressPort::tcp(port, port)
    }
}
