//! Tests of overlay numbers. A node's number, counted from 1, determines its address in the cluster's overlay
//! subnet. `fixture.node()` adds a node that has no number yet.

use std::collections::BTreeSet;

use shoal_proto::id::NodeId;
use shoal_proto::object::cluster::Cluster;

use super::{OverlayNumber, allocate, size, validate_subnet};
use crate::fixture::Fixture;
use crate::state::{Change, ObjectKey};

/// Allocates an overlay number for `node` and returns it.
fn number(fixture: &mut Fixture, node: NodeId) -> u16 {
    let transaction = allocate(&fixture.state, &BTreeSet::from([node])).unwrap();
    let applied = fixture.transactions(vec![transaction]);
    assert!(applied.results[0].is_ok());
    let number = fixture.state.node(node).unwrap().plan.overlay;
    number.map(OverlayNumber::get).unwrap()
}

#[test]
fn does_not_reuse_the_number_of_a_removed_node_at_once() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    assert_eq!(number(&mut fixture, nodes[0]), 1);
    assert_eq!(number(&mut fixture, nodes[1]), 2);
    fixture.change(Change::Delete(ObjectKey::Node(nodes[1])));
    let new_node = fixture.node();
    assert_eq!(number(&mut fixture, new_node), 3);
    // A node that has a number needs no further change.
    assert!(
        allocate(&fixture.state, &BTreeSet::from([new_node]))
            .unwrap()
            .is_empty()
    );
}

#[test]
fn rejects_an_overlapping_or_too_small_subnet() {
    let mut fixture = Fixture::new();
    fixture.network("net", "10.1.0.0/24");
    let error = validate_subnet(&fixture.state, "10.0.0.0/8".parse().unwrap())
        .unwrap_err()
        .to_string();
    assert!(error.contains("overlaps 10.1.0.0/24 of network net"), "{error}");
    // Number 300 does not fit in the 254 addresses of a /24, but fits in a /23.
    let node = fixture.node();
    fixture.edit_node(node, |node| node.plan.overlay = OverlayNumber::new(300).ok());
    let error = validate_subnet(&fixture.state, "10.2.0.0/24".parse().unwrap())
        .unwrap_err()
        .to_string();
    assert!(error.contains("has 254 addresses, but node"), "{error}");
    assert_eq!(
        validate_subnet(&fixture.state, "10.2.0.0/23".parse().unwrap()),
        Ok(())
    );
}

#[test]
fn numbers_wrap_around_until_exhausted() {
    let mut fixture = Fixture::new();
    let mut cluster = Cluster::clone(fixture.state.cluster().unwrap());
    // A /29 has the numbers 1 to 6, and allocation continues after 5.
    cluster.spec.overlay_subnet = "10.255.0.0/29".parse().unwrap();
    cluster.last_overlay = 5;
    fixture.put(cluster);
    for expected in [6, 1, 2, 3, 4, 5] {
        let node = fixture.node();
        assert_eq!(number(&mut fixture, node), expected);
    }
    let node = fixture.node();
    let error = allocate(&fixture.state, &BTreeSet::from([node]))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("10.255.0.0/29 has no free address for node"),
        "{error}"
    );
    // Numbers have 15 bits, however large the subnet is.
    assert_eq!(size("10.0.0.0/8".parse().unwrap()), 0x7fff);
    assert_eq!(size("10.255.0.0/16".parse().unwrap()), 0x7ffe);
}
