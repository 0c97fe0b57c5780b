//! Tests of the choice and validation of a new network's subnet.
//!
//! By default, automatic subnets are /20s from a pool that starts at 10.128.0.0, and the overlay subnet is
//! 10.255.0.0/16. `fixture.network(name, "")` adds a network with the next automatic subnet. The first node
//! is named `n1`.

use std::assert_matches;

use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::network::NetworkSpec;

use super::{SubnetError, allocate, ingress};
use crate::fixture::Fixture;

fn spec(subnet: &str) -> NetworkSpec {
    NetworkSpec {
        name: "new".to_owned(),
        subnet: subnet.to_owned(),
        ..NetworkSpec::default()
    }
}

/// Returns the subnet that a new network would get, or the error message. An empty `subnet` requests an
/// automatic one.
fn try_allocate(fixture: &Fixture, subnet: &str) -> String {
    match allocate(&fixture.state, &spec(subnet)) {
        Ok(subnet) => subnet.to_string(),
        Err(error) => error.to_string(),
    }
}

/// Makes `pool` the only address pool, divided into subnets of length `prefix`.
fn set_pool(fixture: &mut Fixture, pool: &str, prefix: u8) {
    let mut cluster = Cluster::clone(fixture.state.cluster().unwrap());
    cluster.spec.address_pools = vec![pool.parse().unwrap()];
    cluster.spec.address_pool_prefix = prefix;
    fixture.put(cluster);
}

fn add_node_with_route(fixture: &mut Fixture, route: &str) {
    let node = fixture.node();
    let mut changed = shoal_proto::object::node::Node::clone(fixture.state.node(node).unwrap());
    changed.status.version = 2;
    changed.status.description.as_mut().unwrap().routes = vec![route.parse().unwrap()];
    fixture.change(crate::state::Change::NodeStatus {
        node,
        status: Box::new(changed.status),
    });
}

#[test]
fn allocates_the_subnet_after_the_newest_network() {
    let mut fixture = Fixture::new();
    // Each network is named after its subnet.
    for expected in ["10.128.0.0/20", "10.128.16.0/20", "10.128.32.0/20"] {
        assert_eq!(try_allocate(&fixture, ""), expected);
        fixture.now = fixture.now + 1;
        fixture.network(expected, "");
    }
    // The subnet of a deleted network is not reused at once.
    let second = fixture.state.network_named("10.128.16.0/20").unwrap().clone();
    fixture
        .transaction(|transaction| {
            transaction.delete(second);
        })
        .unwrap();
    assert_eq!(try_allocate(&fixture, ""), "10.128.48.0/20");
}

#[test]
fn allocation_skips_networks_routes_and_the_overlay() {
    let mut fixture = Fixture::new();
    set_pool(&mut fixture, "10.254.0.0/15", 16);
    assert_eq!(try_allocate(&fixture, ""), "10.254.0.0/16");
    // A host route takes the first of four subnets. The default route is ignored.
    set_pool(&mut fixture, "10.1.0.0/24", 26);
    add_node_with_route(&mut fixture, "10.1.0.0/26");
    add_node_with_route(&mut fixture, "0.0.0.0/0");
    for expected in ["10.1.0.64/26", "10.1.0.128/26", "10.1.0.192/26"] {
        assert_eq!(try_allocate(&fixture, ""), expected);
        fixture.now = fixture.now + 1;
        fixture.network(expected, "");
    }
    let error = try_allocate(&fixture, "");
    assert!(
        error.contains("no /26 is free in the address pools (10.1.0.0/24) for network new: 3 of 4 are used"),
        "{error}"
    );
    assert!(
        error.contains("1 overlap other ranges such as the route to 10.1.0.0/26 on node n1"),
        "{error}"
    );
}

#[test]
fn overlap_error_names_the_conflicting_range() {
    let mut fixture = Fixture::new();
    fixture.network("front", "10.1.0.0/24");
    add_node_with_route(&mut fixture, "192.168.7.0/24");
    assert_eq!(try_allocate(&fixture, "10.2.0.0/24"), "10.2.0.0/24");
    for (subnet, expected) in [
        ("10.1.0.0/16", "overlaps 10.1.0.0/24 of network front"),
        (
            "10.255.7.0/24",
            "overlaps the cluster's overlay subnet 10.255.0.0/16",
        ),
        (
            "192.168.0.0/16",
            "overlaps the route to 192.168.7.0/24 on node n1",
        ),
    ] {
        let error = try_allocate(&fixture, subnet);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn rejects_an_invalid_subnet_with_a_hint() {
    let fixture = Fixture::new();
    for (subnet, expected) in [
        (
            "10.1.0.0/27",
            "10.1.0.0/27 of network new is out of range: the prefix must be /8 to /26",
        ),
        ("10.1.0.7/24", "use 10.1.0.0/24"),
        ("fd00::/64", "omit the subnet and pass --ipv6"),
    ] {
        let error = try_allocate(&fixture, subnet);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn rejects_a_gateway_outside_the_subnet() {
    let fixture = Fixture::new();
    let spec_with = |subnet: &str, gateway: &str| NetworkSpec {
        gateway: gateway.to_owned(),
        ..spec(subnet)
    };
    assert!(allocate(&fixture.state, &spec_with("10.1.0.0/24", "10.1.0.1")).is_ok());
    let outside = allocate(&fixture.state, &spec_with("10.1.0.0/24", "10.1.1.1"));
    assert_matches!(outside, Err(SubnetError::GatewayOutsideSubnet { .. }));
    let without_subnet = allocate(&fixture.state, &spec_with("", "10.1.1.1"));
    assert_matches!(without_subnet, Err(SubnetError::GatewayWithoutSubnet { .. }));
}

#[test]
fn guard_rejects_a_duplicate_subnet() {
    let mut fixture = Fixture::new();
    // A second writer chooses its subnet from a state that lacks the first network.
    let stale = fixture.state.clone();
    fixture.network("first", "");
    let subnet = allocate(&stale, &spec("")).unwrap();
    let id = fixture.ids.network(fixture.now);
    let second = shoal_proto::object::network::Network {
        subnet: Some(subnet),
        ..shoal_proto::object::network::Network::new(id, None, spec(""))
    };
    let conflict = fixture
        .transaction(|transaction| {
            transaction.put(second);
        })
        .unwrap_err();
    assert!(
        conflict.to_string().contains("subnet 10.128.0.0/20 overlaps"),
        "{conflict}"
    );
}

#[test]
fn ingress_gets_the_first_subnet_of_the_pool() {
    let mut fixture = Fixture::new();
    let network = ingress(fixture.state.cluster_spec(), &[]).unwrap();
    assert_eq!(network.subnet.unwrap().to_string(), "10.128.0.0/16");
    fixture.put(network);
    assert_eq!(try_allocate(&fixture, ""), "10.129.0.0/20");
    set_pool(&mut fixture, "10.1.0.0/24", 26);
    let small = ingress(fixture.state.cluster_spec(), &[]).unwrap();
    assert_eq!(small.subnet.unwrap().to_string(), "10.1.0.0/24");
}

#[test]
fn ingress_avoids_what_the_first_host_uses() {
    let choose = |pool: &str, on_host: &[&str]| {
        let spec = shoal_proto::object::cluster::ClusterSpec {
            address_pools: vec![pool.parse().unwrap()],
            ..Default::default()
        };
        let on_host: Vec<_> = on_host.iter().map(|range| range.parse().unwrap()).collect();
        super::ingress(&spec, &on_host).map(|network| network.subnet.unwrap().to_string())
    };
    assert_eq!(choose("10.128.0.0/9", &[]).unwrap(), "10.128.0.0/16");
    assert_eq!(
        choose("10.128.0.0/9", &["10.128.0.2/32", "10.129.4.0/24"]).unwrap(),
        "10.130.0.0/16"
    );
    assert_eq!(
        choose("10.128.0.0/9", &["10.0.0.0/8", "10.128.0.2/32"]).unwrap(),
        "10.129.0.0/16"
    );
    assert_eq!(
        choose("10.128.0.0/16", &["10.128.0.2/32"]),
        Err(super::SubnetError::NoIngressSubnet)
    );
}
