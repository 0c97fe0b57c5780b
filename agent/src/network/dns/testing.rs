//! View builders for the DNS tests. The networks use loopback addresses, so that tests can query from real
//! sockets.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::service::EndpointMode;

use super::names::{Answer, ClusterNames, QueryType, Question};
use crate::network::model::view::{
    Endpoint, EndpointState, ExternalAccess, Isolation, Overlay, TrafficEncryption, View, ViewNetwork,
    ViewService,
};
pub(super) use crate::network::testing::{network, node, service, task};

/// Returns an address on network `n`, which is `127.n.0.0/16`.
pub(super) fn address(n: u8, host: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, n, 0, host)
}

/// Returns node 1's view of an empty cluster.
pub(super) fn view() -> View {
    let overlay = Overlay::new(block(Ipv4Addr::new(10, 255, 0, 0), 16));
    View::new(node(1), overlay)
}

/// Adds network `n`. Node 1's gateway on it is `127.n.128.0`.
pub(super) fn add_network(view: &mut View, n: u8, name: &str) {
    let node_block = block(gateway(n), 28);
    let added = ViewNetwork {
        name: name.to_owned(),
        subnet: block(address(n, 0), 16),
        blocks: BTreeMap::from([(node(1), node_block)]),
        external_access: ExternalAccess::Allowed,
        isolation: Isolation::Connected,
        attachable: true,
        encryption: TrafficEncryption::Plaintext,
        prefix: None,
    };
    view.networks.insert(network(n), added);
}

fn block(first: Ipv4Addr, prefix: u8) -> Subnet {
    Subnet::new(first, prefix).expect("the address is the first of its subnet")
}

pub(super) fn gateway(n: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, n, 128, 0)
}

/// Adds service `s` to the given networks, with its aliases on each. Its virtual IPs are `address(network,
/// 200 + s)`.
pub(super) fn add_service(view: &mut View, s: u8, name: &str, networks: &[(u8, &[&str])]) {
    let aliases = |(n, aliases): &(u8, &[&str])| {
        let aliases = aliases.iter().map(|alias| (*alias).to_owned());
        (network(*n), aliases.collect())
    };
    let added = ViewService {
        name: name.to_owned(),
        mode: EndpointMode::Vip,
        addresses: networks
            .iter()
            .map(|(n, _)| (network(*n), address(*n, 200 + s)))
            .collect(),
        aliases: networks.iter().map(aliases).collect(),
        ports: Vec::new(),
        preview: None,
        stack: None,
        routes: Vec::new(),
        earlier_ports: Vec::new(),
    };
    view.services.insert(service(s), added);
}

/// Switches service `s` to DNS round-robin mode.
pub(super) fn use_round_robin(view: &mut View, s: u8) {
    let changed = view.services.get_mut(&service(s)).expect("the service exists");
    changed.mode = EndpointMode::DnsRoundRobin;
    changed.addresses.clear();
}

/// Adds ready task `t` of service `s` on node 1. It gets `address(network, t)` on each of the service's
/// networks.
pub(super) fn add_task(view: &mut View, t: u16, s: u8, slot: Option<u64>) {
    let view_service = &view.services[&service(s)];
    let [high, low] = t.to_be_bytes();
    let networks = view
        .networks
        .iter()
        .filter(|(id, _)| view_service.aliases.contains_key(id));
    let addresses = networks.map(|(id, network)| {
        let [a, b, _, _] = network.subnet.first().octets();
        (*id, Ipv4Addr::new(a, b, high, low))
    });
    let added = Endpoint {
        names: Vec::new(),
        service: service(s),
        slot,
        node: node(1),
        addresses: addresses.collect(),
        aliases: view_service.aliases.clone(),
        mesh: None,
        is_preview: false,
        is_lost: false,
        standby: None,
        state: EndpointState::Ready,
        earlier_ports: None,
    };
    view.endpoints.insert(task(t), added);
}

pub(super) fn set_not_ready(view: &mut View, t: u16) {
    let changed = view.endpoints.get_mut(&task(t)).expect("the endpoint exists");
    changed.state = EndpointState::NotReady;
}

pub(super) fn resolve(view: &View, client: Ipv4Addr, name: &str) -> Answer {
    resolve_type(view, client, QueryType::A, name)
}

pub(super) fn resolve_type(view: &View, client: Ipv4Addr, kind: QueryType, name: &str) -> Answer {
    let name = name.to_owned();
    ClusterNames::from_view(view).resolve(client, &Question { name, kind })
}
