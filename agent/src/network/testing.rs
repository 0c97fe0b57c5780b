//! View builders and proptest strategies for the network tests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use proptest::prelude::{Strategy, prop};
use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::net::overlay::OverlayNumber;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::net::wireguard_key::WireGuardKey;
use shoal_proto::object::service::{EndpointMode, IngressPort};
use shoal_proto::spec::route::Route;
use shoal_proto::time::Timestamp;

use crate::network::model::naming;
use crate::network::model::view::{
    Endpoint, EndpointState, ExternalAccess, Isolation, Overlay, Peer, TrafficEncryption, View, ViewNetwork,
    ViewService,
};
use crate::network::model::{Bridging, ConntrackTimeout, ConntrackZones, HostNetwork};

pub(super) fn node(n: u8) -> NodeId {
    NodeId::new(Timestamp::from_ms(1), n.into())
}

pub(super) fn network(n: u8) -> NetworkId {
    NetworkId::new(Timestamp::from_ms(2), n.into())
}

pub(super) fn service(n: u8) -> ServiceId {
    ServiceId::new(Timestamp::from_ms(3), n.into())
}

pub(super) fn task(n: u16) -> TaskId {
    TaskId::new(Timestamp::from_ms(4), n.into())
}

/// Returns node `k`'s block on network `n`, `10.128.(16n+8).(16k)/28`. The network is `10.128.(16n).0/20`.
pub(super) fn block(n: u8, k: u8) -> Subnet {
    Subnet::containing([10, 128, n * 16 + 8, k * 16].into(), 28).expect("a valid prefix length")
}

/// Returns a task or service address on network `n`.
pub(super) fn address(n: u8, host: u8) -> Ipv4Addr {
    [10, 128, n * 16, host].into()
}

/// Returns node 1's view of a cluster without tasks. Network 2 is isolated and network 3 is internal.
pub(super) fn view(nodes: u8, networks: u8) -> View {
    let peer = |k: u8| Peer {
        number: OverlayNumber::new(k.into()).expect("in range"),
        host: [10, 99, 0, 10 + k].into(),
        name: format!("h{k}"),
        key: None,
        ipv6: None,
        ipv4: Vec::new(),
    };
    let view_network = |n: u8| ViewNetwork {
        name: format!("net{n}"),
        subnet: Subnet::containing(address(n, 0), 20).expect("a valid prefix length"),
        blocks: (1..=nodes).map(|k| (node(k), block(n, k))).collect(),
        external_access: if n == 3 {
            ExternalAccess::Blocked
        } else {
            ExternalAccess::Allowed
        },
        isolation: if n == 2 {
            Isolation::Isolated
        } else {
            Isolation::Connected
        },
        attachable: true,
        encryption: TrafficEncryption::Plaintext,
        prefix: None,
    };
    View {
        overlay: Overlay::new("10.255.0.0/16".parse().expect("a block")),
        node: node(1),
        peers: (1..=nodes).map(|k| (node(k), peer(k))).collect(),
        networks: (1..=networks).map(|n| (network(n), view_network(n))).collect(),
        services: BTreeMap::new(),
        endpoints: BTreeMap::new(),
    }
}

/// Returns service `s`, creating it if needed.
pub(super) fn service_mut(view: &mut View, s: u8) -> &mut ViewService {
    view.services.entry(service(s)).or_insert_with(|| ViewService {
        name: format!("s{s}"),
        mode: EndpointMode::Vip,
        aliases: BTreeMap::new(),
        addresses: BTreeMap::new(),
        ports: Vec::new(),
        preview: None,
        stack: None,
        routes: Vec::new(),
        earlier_ports: Vec::new(),
    })
}

/// Gives service `s` a virtual IP on network `n`.
pub(super) fn virtual_ip(view: &mut View, s: u8, n: u8) {
    service_mut(view, s)
        .addresses
        .insert(network(n), address(n, 10 + s));
}

/// Publishes a port of service `s`, and routes it to the service's existing tasks over network `n`.
pub(super) fn publish(view: &mut View, s: u8, n: u8, port: IngressPort) {
    service_mut(view, s).ports.push(port);
    let endpoints = view.endpoints.values_mut();
    for endpoint in endpoints.filter(|endpoint| endpoint.service == service(s)) {
        endpoint.mesh = Some(network(n)).filter(|mesh| endpoint.addresses.contains_key(mesh));
    }
}

/// Adds or updates task `t` of service `s`, on network `n` and node `k`.
/// Its address is `address(n, 100 + t)`.
pub(super) fn put_task(view: &mut View, (t, s, n, k): (u8, u8, u8, u8), state: EndpointState) {
    let is_exposed = service_mut(view, s).is_exposed();
    let new = Endpoint {
        names: Vec::new(),
        service: service(s),
        slot: Some(t.into()),
        node: node(k),
        addresses: BTreeMap::new(),
        aliases: BTreeMap::new(),
        mesh: None,
        is_preview: false,
        is_lost: false,
        standby: None,
        state,
        earlier_ports: None,
    };
    let endpoint = view.endpoints.entry(task(t.into())).or_insert(new);
    endpoint.state = state;
    endpoint.addresses.insert(network(n), address(n, 100 + t));
    if is_exposed {
        endpoint.mesh = Some(network(n));
    }
}

/// Returns a view in which service 1 has a route and this many ready local tasks.
pub(super) fn routed_view(tasks: u8) -> View {
    let mut cluster = view(2, 1);
    service_mut(&mut cluster, 1).routes = vec![Route::new("a.test", 80)];
    for t in 1..=tasks {
        put_task(&mut cluster, (t, 1, 1, 1), EndpointState::Ready);
    }
    cluster
}

pub(super) fn port(published_port: u16) -> IngressPort {
    IngressPort::tcp(published_port, 80)
}

/// Returns host state with one bridge per network in the view, each with `ports` ports.
pub(super) fn local(view: &View, ports: usize) -> HostNetwork {
    let bridges = view.networks.keys().map(|id| {
        let bridge = naming::bridge(*id);
        let ports = (0..ports).map(|port| format!("veth{port}-{}", &bridge[3..]));
        (bridge.clone(), ports.collect())
    });
    HostNetwork {
        bridges: bridges.collect(),
        underlay_mtu: 1_500,
        wireguard: Some(7),
        bridging: Bridging::Plain,
        conntrack_timeout: ConntrackTimeout::Settable,
        conntrack_zones: ConntrackZones::Supported,
        ..HostNetwork::default()
    }
}

/// Encrypts network `n` and gives every node a key.
pub(super) fn encrypt(view: &mut View, n: u8) {
    if let Some(entry) = view.networks.get_mut(&network(n)) {
        entry.encryption = TrafficEncryption::Encrypted;
    }
    for (k, id) in (1..).zip(view.peers.clone().keys()) {
        view.peers[id].key = WireGuardKey::from_bytes([k; 32]);
    }
}

/// The cluster's IPv6 prefix in tests.
pub(super) const PREFIX: &str = "fd12:3456:789a::/96";

/// Returns the IPv6 host address of node `k`.
pub(super) fn host6(k: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 0, k)
}

/// Enables IPv6 on network `n` and on every node.
pub(super) fn enable_ipv6(view: &mut View, n: u8) {
    let prefix = Some(PREFIX.parse().expect("a prefix"));
    view.overlay.prefix = prefix;
    for (k, id) in (1..).zip(view.peers.clone().keys()) {
        view.peers[id].ipv6 = Some([host6(k)].into());
    }
    if let Some(entry) = view.networks.get_mut(&network(n)) {
        entry.prefix = prefix;
    }
}

/// Generates views of small clusters.
pub(super) fn views() -> impl Strategy<Value = View> {
    // Each task is (task, service, network, node, state), and each port is (offset from 8000, service,
    // network).
    let tasks = prop::collection::vec((0..12_u8, 1..4_u8, 1..4_u8, 1..5_u8, 0..2_u8), 0..12);
    let ports = prop::collection::vec((0..3_u8, 1..4_u8, 1..4_u8), 0..4);
    // The numbers of the encrypted network and of the dual-stack network. Zero means none.
    let kinds = (0..4_u8, 0..4_u8);
    (1..5_u8, 1..4_u8, tasks, ports, kinds).prop_map(|(nodes, networks, tasks, ports, (encrypted, dual))| {
        let mut cluster = view(nodes, networks);
        if encrypted > 0 {
            encrypt(&mut cluster, encrypted);
        }
        if dual > 0 {
            enable_ipv6(&mut cluster, dual);
        }
        for (t, s, n, k, ready) in tasks {
            let state = [EndpointState::Ready, EndpointState::NotReady][usize::from(ready)];
            put_task(&mut cluster, (t, s, n.min(networks), k.min(nodes)), state);
            virtual_ip(&mut cluster, s, n.min(networks));
        }
        let mut published_offsets = BTreeSet::new();
        for (offset, s, n) in ports {
            let mut port = port(8_000 + u16::from(offset));
            if offset == 1 {
                port.host_ip = Some(Ipv4Addr::LOCALHOST.into());
            }
            if published_offsets.insert(offset) {
                publish(&mut cluster, s, n.min(networks), port);
            }
        }
        cluster
    })
}
