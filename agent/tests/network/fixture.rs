//! Fixtures: the first node's view of a three-node cluster, and that node's host.
//!
//! A view is the network state that the managers send to one node: its peers, networks, services and
//! endpoints.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::kernel::{Kernel as _, apply_all};
use shoal_agent::network::model::NetworkOp;
use shoal_agent::network::model::naming;
use shoal_agent::network::model::view::{
    Endpoint, EndpointState, ExternalAccess, Isolation, Overlay, Peer, TrafficEncryption, View, ViewNetwork,
    ViewService,
};
use shoal_agent::network::reconciler::desired::desired;
use shoal_agent::network::reconciler::diff::diff;
use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::net::overlay::OverlayNumber;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::service::{EndpointMode, IngressPort};
use shoal_proto::time::Timestamp;

use crate::netns::run;

pub(crate) const HOST: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 11);

pub(crate) fn node(n: u8) -> NodeId {
    NodeId::new(Timestamp::from_ms(1), n.into())
}

pub(crate) fn network() -> NetworkId {
    NetworkId::new(Timestamp::from_ms(2), 2)
}

pub(crate) fn service(n: u16) -> ServiceId {
    ServiceId::new(Timestamp::from_ms(3), n.into())
}

pub(crate) fn subnet(first: impl Into<Ipv4Addr>, prefix: u8) -> Subnet {
    Subnet::containing(first.into(), prefix).expect("a valid prefix length")
}

/// Returns a view of three nodes that share the network 10.128.0.0/16. Node N has the host address
/// 10.99.0.(10+N), the tunnel address 10.255.0.N and the address block 10.128.128.(16N)/28.
pub(crate) fn view() -> View {
    let peer = |n: u8| Peer {
        number: OverlayNumber::new(n.into()).expect("in range"),
        host: [10, 99, 0, 10 + n].into(),
        name: format!("h{n}"),
        key: None,
        ipv6: None,
        ipv4: Vec::new(),
    };
    let front = ViewNetwork {
        name: "front".to_owned(),
        subnet: subnet([10, 128, 0, 0], 16),
        blocks: (1..=3)
            .map(|n| (node(n), subnet([10, 128, 128, 16 * n], 28)))
            .collect(),
        external_access: ExternalAccess::Blocked,
        isolation: Isolation::Connected,
        attachable: true,
        encryption: TrafficEncryption::Plaintext,
        prefix: None,
    };
    View {
        overlay: Overlay::new(subnet([10, 255, 0, 0], 16)),
        node: node(1),
        peers: (1..=3).map(|n| (node(n), peer(n))).collect(),
        networks: BTreeMap::from([(network(), front)]),
        services: BTreeMap::new(),
        endpoints: BTreeMap::new(),
    }
}

/// Returns a service on `network`, with the virtual IP `address` and the given published TCP ports. Each port
/// comes with the host address that it is limited to, if any.
pub(crate) fn published_service(
    network: NetworkId,
    address: Ipv4Addr,
    ports: &[(u16, Option<Ipv4Addr>)],
) -> ViewService {
    let ports = ports.iter().map(|(published_port, host_ip)| IngressPort {
        host_ip: host_ip.map(Into::into),
        ..IngressPort::tcp(*published_port, 80)
    });
    ViewService {
        name: address.to_string(),
        mode: EndpointMode::Vip,
        aliases: BTreeMap::new(),
        addresses: BTreeMap::from([(network, address)]),
        ports: ports.collect(),
        preview: None,
        stack: None,
        routes: Vec::new(),
        earlier_ports: Vec::new(),
    }
}

/// Returns a ready endpoint with one address.
pub(crate) fn endpoint(service: ServiceId, network: NetworkId, address: Ipv4Addr, node: NodeId) -> Endpoint {
    Endpoint {
        names: Vec::new(),
        service,
        slot: None,
        node,
        addresses: BTreeMap::from([(network, address)]),
        aliases: BTreeMap::new(),
        mesh: Some(network),
        state: EndpointState::Ready,
        is_preview: false,
        is_lost: false,
        standby: None,
        earlier_ports: None,
    }
}

/// Adds service `number` to the view, with a virtual IP, two published ports and `tasks` tasks spread over
/// the three nodes. Service 1 gets the virtual IP 10.128.0.1 and task addresses from 10.128.8.16.
pub(crate) fn add_service(view: &mut View, number: u16, tasks: u16) {
    let [high, low] = number.to_be_bytes();
    for task in 0..tasks {
        let address = u32::from(Ipv4Addr::new(10, 128, 8, 0)) + u32::from(number * 16 + task);
        let task_node = node(u8::try_from(task % 3).expect("small") + 1);
        let id = TaskId::new(Timestamp::from_ms(number.into()), task.into());
        let endpoint = endpoint(service(number), network(), address.into(), task_node);
        view.endpoints.insert(id, endpoint);
    }
    let ports = [
        (10_000 + number, None),
        (20_000 + number, Some(Ipv4Addr::LOCALHOST)),
    ];
    let view_service = published_service(network(), [10, 128, high, low].into(), &ports);
    view.services.insert(service(number), view_service);
}

/// Sets up the host in the current namespace: an underlay device with the host's address, the network's
/// bridge with one port, and a route, a rule and a table that belong to other software.
pub(crate) fn host() {
    let bridge = naming::bridge(network());
    run(&format!(
        "ip link add under0 type bridge && ip addr add {HOST}/24 dev under0 && ip link set under0 mtu 1400 up
         ip link add {bridge} type bridge && ip addr add 10.128.128.16/16 dev {bridge} && ip link set {bridge} up
         ip link add veth1 type veth peer name inner1 && ip link set veth1 master {bridge} up && ip link set inner1 up
         ip route add 192.0.2.0/24 via 10.99.0.99 && ip rule add fwmark 7 lookup 77 pref 5210
         sysctl -qw net.bridge.bridge-nf-call-iptables=0
         nft 'add table ip others' && nft 'add chain ip others theirs'"
    ));
}

/// Asserts that the objects that belong to other software still exist.
#[track_caller]
pub(crate) fn assert_foreign_objects_exist() {
    let observed = run("ip route; ip rule; nft list tables; ip -br link");
    for object in [
        "192.0.2.0/24 via 10.99.0.99",
        "5210:",
        "table ip others",
        "veth1@",
    ] {
        assert!(observed.contains(object), "{object} was removed: {observed}");
    }
}

/// Runs one reconcile pass and returns its operations. Asserts that all of them succeed and that a second
/// pass is a no-op.
pub(crate) async fn reconcile(kernel: &LinuxKernel, view: &View) -> Vec<NetworkOp> {
    reconcile_host(kernel, view, HOST).await
}

/// Like `reconcile`, for the host with the address `host`.
pub(crate) async fn reconcile_host(kernel: &LinuxKernel, view: &View, host: Ipv4Addr) -> Vec<NetworkOp> {
    let observed = kernel.inspect(Some(host)).await.expect("inspect the kernel");
    let ops = diff(&desired(view, &observed.local), &observed);
    let failed = apply_all(kernel, &ops).await;
    assert!(failed.is_empty(), "{failed:?}");
    let observed = kernel.inspect(Some(host)).await.expect("inspect the kernel");
    let remaining = diff(&desired(view, &observed.local), &observed);
    assert_eq!(remaining, Vec::new(), "a second pass changes nothing");
    ops
}
