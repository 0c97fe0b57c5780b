//! Tests of the desired nftables table, mostly through the contents of its sets and maps:
//!
//! | set or map | contents |
//! | --- | --- |
//! | `virtual`, `claimed` | all virtual IPs and published ports; a connection without a task is refused |
//! | `balanced`, `open` | those that have a ready task, each with its DNAT chain |
//! | `claimed_at`, `open_at` | the same for ports that are published on one host address |
//! | `own`, `gateways` | each bridge with the subnet that its tasks may reach; with its gateway |
//! | `answering` | task addresses that may reply but not open connections |
//! | `selves` | the addresses of local tasks, for hairpin NAT |
//!
//! A *pool* holds the task addresses among which a DNAT chain picks.
//!
//! The fixtures take numbers. `view(nodes, networks)` is node 1's view of a cluster, in which network `n` is
//! `10.128.(16n).0/20` and has the gateway `10.128.(16n + 8).16`. `virtual_ip` and `publish` take a service
//! and a network, and `enable_ipv6` a network. `put_task` takes `(task, service, network, node)`, and gives
//! task `t` the host part `100 + t`. Calling it again adds a network. If the service publishes a port, the
//! network of the latest call has the task's default route.

use std::net::IpAddr;

use shoal_proto::object::service::RoutingPreference;

use super::{Ruleset, build};
use crate::network::model::addressing::FamilyAddressing;
use crate::network::model::view::{self, EndpointState, Isolation, View};
use crate::network::testing::{PREFIX, enable_ipv6};
use crate::network::testing::{
    address, network, node, port, publish, put_task, service_mut, view, virtual_ip,
};

/// Returns a view in which service 1 has the virtual IP 10.128.16.11 and publishes port 8080.
fn with_service() -> View {
    let mut cluster = view(2, 1);
    virtual_ip(&mut cluster, 1, 1);
    publish(&mut cluster, 1, 1, port(8_080));
    cluster
}

#[test]
fn refuses_connections_to_a_service_without_ready_tasks() {
    let mut cluster = with_service();
    put_task(&mut cluster, (1, 1, 1, 1), EndpointState::NotReady);
    let table = build(&cluster, FamilyAddressing::V4);
    assert!(table.pools.is_empty() && table.sets["balanced"].elements.is_empty());
    assert!(table.sets["open"].elements.is_empty());
    assert!(table.sets["virtual"].elements.contains_key("10.128.16.11"));
    assert!(table.sets["claimed"].elements.contains_key("tcp . 8080"));
}

#[test]
fn routes_virtual_ip_and_published_port_to_a_ready_task() {
    let mut cluster = with_service();
    put_task(&mut cluster, (1, 1, 1, 2), EndpointState::Ready);
    let table = build(&cluster, FamilyAddressing::V4);
    let verdict = |set: &str, key: &str| table.sets[set].elements[key].clone().expect("a verdict");
    for (set, key) in [("balanced", "10.128.16.11"), ("open", "tcp . 8080")] {
        let chain = verdict(set, key).replace("goto ", "");
        assert!(table.chains.contains_key(&chain), "{chain}");
    }
    assert_eq!(table.pools.len(), 1, "the virtual IP and the port share one pool");
    assert!(
        table.sets["selves"].elements.is_empty(),
        "the task runs on another node"
    );
}

#[test]
fn isolated_task_changes_the_table_only_if_it_serves_a_published_port() {
    let mut cluster = view(2, 2);
    let without_task = build(&cluster, FamilyAddressing::V4);
    put_task(&mut cluster, (1, 1, 2, 1), EndpointState::Ready);
    assert_eq!(build(&cluster, FamilyAddressing::V4), without_task);
    publish(&mut cluster, 1, 2, port(8_080));
    assert_eq!(
        build(&cluster, FamilyAddressing::V4).sets["selves"]
            .elements
            .len(),
        1
    );
}

#[test]
fn port_targets_each_task_on_its_default_route_network() {
    let mut cluster = view(2, 2);
    publish(&mut cluster, 1, 1, port(8_080));
    put_task(&mut cluster, (1, 1, 1, 1), EndpointState::Ready);
    put_task(&mut cluster, (2, 1, 1, 2), EndpointState::Ready);
    put_task(&mut cluster, (2, 1, 2, 2), EndpointState::Ready);
    let table = build(&cluster, FamilyAddressing::V4);
    let pool: Vec<_> = table.pools.values().flatten().collect();
    assert_eq!(
        pool,
        [address(1, 101), address(2, 102)].map(IpAddr::from).each_ref()
    );
}

#[test]
fn prefer_local_falls_back_to_remote_tasks() {
    let mut cluster = view(2, 1);
    publish(&mut cluster, 1, 1, port(8_080));
    publish(&mut cluster, 1, 1, port(8_081));
    service_mut(&mut cluster, 1).ports[0].prefer = Some(RoutingPreference::Local);
    put_task(&mut cluster, (1, 1, 1, 1), EndpointState::Ready);
    put_task(&mut cluster, (2, 1, 1, 2), EndpointState::Ready);
    let pool_sizes = |cluster: &View| {
        let table = build(cluster, FamilyAddressing::V4);
        let pools = table.pools.values().map(std::collections::BTreeSet::len);
        pools.collect::<Vec<_>>()
    };
    assert_eq!(
        pool_sizes(&cluster),
        [1, 2],
        "one pool of local tasks, one of all tasks"
    );
    put_task(&mut cluster, (1, 1, 1, 1), EndpointState::NotReady);
    assert_eq!(pool_sizes(&cluster), [1], "both ports forward to the other node");
}

#[test]
fn opens_a_port_only_on_its_ipv4_host_address() {
    let mut cluster = with_service();
    put_task(&mut cluster, (1, 1, 1, 2), EndpointState::Ready);
    service_mut(&mut cluster, 1).ports[0].host_ip = Some([127, 0, 0, 1].into());
    let table = build(&cluster, FamilyAddressing::V4);
    assert!(table.sets["open"].elements.is_empty() && table.sets["claimed"].elements.is_empty());
    assert!(
        table.sets["open_at"]
            .elements
            .contains_key("127.0.0.1 . tcp . 8080")
    );
}

#[test]
fn isolated_tasks_reach_only_their_gateway() {
    // Network 2 is isolated. Task 1 is only on that network, and task 2 is on both.
    let mut cluster = view(2, 2);
    put_task(&mut cluster, (1, 1, 2, 1), EndpointState::Ready);
    put_task(&mut cluster, (2, 2, 2, 1), EndpointState::Ready);
    put_task(&mut cluster, (2, 2, 1, 1), EndpointState::Ready);
    let table = build(&cluster, FamilyAddressing::V4);
    assert_eq!(
        table.sets["own"].elements.len(),
        1,
        "only the non-isolated network is in the set"
    );
    let gateways = table.sets["gateways"].elements.keys();
    assert!(
        gateways
            .map(|key| key.split(" . ").nth(1))
            .eq([Some("10.128.24.16"), Some("10.128.40.16")])
    );
    let answering: Vec<_> = table.sets["answering"].elements.keys().collect();
    assert_eq!(
        answering,
        ["10.128.32.102"],
        "the other task is on no second network"
    );
    cluster
        .networks
        .get_mut(&network(2))
        .expect("the network exists")
        .isolation = Isolation::Connected;
    assert!(
        build(&cluster, FamilyAddressing::V4).sets["answering"]
            .elements
            .is_empty()
    );
}

#[test]
fn reported_addresses_of_peers_are_masqueraded_but_not_trusted() {
    let mut cluster = view(3, 1);
    let floating = [192, 0, 2, 9].into();
    cluster.peers[&node(1)].ipv4 = vec![[192, 0, 2, 1].into(), floating];
    cluster.peers[&node(2)].ipv4 = vec![[192, 0, 2, 2].into(), floating];
    cluster.peers[&node(3)].ipv4 = vec![address(1, 101), cluster.overlay.subnet.last(), floating];
    let table = build(&cluster, FamilyAddressing::V4);
    assert_eq!(
        Vec::from_iter(table.sets["peer_sources"].elements.keys()),
        ["10.99.0.12", "10.99.0.13", "192.0.2.2", "192.0.2.9"]
    );
    assert_eq!(
        Vec::from_iter(table.sets["peers"].elements.keys()),
        ["10.99.0.12", "10.99.0.13"]
    );
    let rules = table.chains.values().flat_map(|chain| &chain.rules);
    let users = Vec::from_iter(rules.filter(|rule| rule.0.contains("@peer_sources")));
    assert!(users.len() == 1 && users[0].0.ends_with(" masquerade"));
}

/// Builds the IPv6 table for a view.
fn ipv6_table(cluster: &View) -> Ruleset {
    let (addressing, dual) = view::dual_stack(cluster).expect("a dual-stack network");
    build(&dual, addressing)
}

#[test]
fn ipv6_table_mirrors_ipv4_on_a_dual_stack_network() {
    let mut cluster = with_service();
    put_task(&mut cluster, (1, 1, 1, 2), EndpointState::Ready);
    enable_ipv6(&mut cluster, 1);
    let (ipv4, ipv6) = (build(&cluster, FamilyAddressing::V4), ipv6_table(&cluster));
    assert!(ipv4.sets.keys().eq(ipv6.sets.keys()), "the same sets");
    assert!(ipv4.chains.keys().eq(ipv6.chains.keys()), "the same chains");
    // The virtual IP 10.128.16.11, embedded in the cluster's IPv6 prefix.
    assert!(
        ipv6.sets["balanced"]
            .elements
            .contains_key("fd12:3456:789a::a80:100b")
    );
    assert!(ipv6.sets["open"].elements.contains_key("tcp . 8080"));
    let peers: Vec<_> = ipv6.sets["peers"].elements.keys().collect();
    assert_eq!(peers, ["fd99::2"], "the other node's own address");
    assert_eq!(ipv6.sets["peer_sources"].elements, ipv6.sets["peers"].elements);
}

#[test]
fn ipv6_pool_omits_tasks_on_ipv4_only_hosts() {
    let mut cluster = with_service();
    put_task(&mut cluster, (1, 1, 1, 1), EndpointState::Ready);
    put_task(&mut cluster, (2, 1, 1, 2), EndpointState::Ready);
    enable_ipv6(&mut cluster, 1);
    let pool_sizes = |table: &Ruleset| {
        let pools = table.pools.values().map(std::collections::BTreeSet::len);
        pools.collect::<Vec<_>>()
    };
    assert_eq!(pool_sizes(&ipv6_table(&cluster)), [2], "one pool with both tasks");
    cluster.peers.get_mut(&node(2)).expect("the peer exists").ipv6 = None;
    assert_eq!(
        (
            pool_sizes(&build(&cluster, FamilyAddressing::V4)),
            pool_sizes(&ipv6_table(&cluster))
        ),
        (vec![2], vec![1])
    );
}

#[test]
fn ipv6_port_needs_a_dual_stack_default_route() {
    let mut cluster = view(2, 2);
    virtual_ip(&mut cluster, 1, 1);
    virtual_ip(&mut cluster, 1, 2);
    publish(&mut cluster, 1, 2, port(8_080));
    enable_ipv6(&mut cluster, 1);
    let claimed = |cluster: &View| ipv6_table(cluster).sets["claimed"].elements.len();
    assert_eq!(
        claimed(&cluster),
        1,
        "the network of the default route is not known yet"
    );
    put_task(&mut cluster, (1, 1, 1, 2), EndpointState::Ready);
    put_task(&mut cluster, (1, 1, 2, 2), EndpointState::Ready);
    assert_eq!(
        claimed(&cluster),
        0,
        "the IPv6 port stays free for other processes"
    );
    enable_ipv6(&mut cluster, 2);
    assert_eq!(claimed(&cluster), 1);
}

#[test]
fn opens_a_port_only_on_its_ipv6_host_address() {
    let mut cluster = with_service();
    put_task(&mut cluster, (1, 1, 1, 2), EndpointState::Ready);
    enable_ipv6(&mut cluster, 1);
    service_mut(&mut cluster, 1).ports[0].host_ip = Some("2001:db8::5".parse().expect("an address"));
    assert!(
        build(&cluster, FamilyAddressing::V4).sets["claimed_at"]
            .elements
            .is_empty()
    );
    let ipv6 = ipv6_table(&cluster);
    let verdict = ipv6.sets["open_at"].elements["2001:db8::5 . tcp . 8080"].clone();
    let chain = verdict.expect("a verdict").replace("goto ", "");
    assert!(
        ipv6.chains.contains_key(&chain) && !chain.contains(':'),
        "{chain}"
    );
    service_mut(&mut cluster, 1).ports[0].host_ip = Some("::".parse().expect("an address"));
    assert!(
        ipv6_table(&cluster).sets["open"]
            .elements
            .contains_key("tcp . 8080"),
        "the port is open on all IPv6 addresses"
    );
    assert!(
        build(&cluster, FamilyAddressing::V4).sets["open"]
            .elements
            .is_empty()
    );
    assert!(
        cluster
            .overlay
            .prefix
            .is_some_and(|prefix| prefix.to_string() == PREFIX)
    );
}
