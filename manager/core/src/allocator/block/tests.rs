//! Tests of the address blocks that nodes get from the upper half of a network's subnet.
//!
//! The first address of a block is the node's gateway. A block is a single address unless the network is
//! attachable. It is then 1/256 of the subnet, but at least 4 and at most 16 addresses.

use shoal_proto::id::NetworkId;
use shoal_proto::object::network::Network;
use shoal_proto::object::task::TaskState;

use super::{QUARANTINE_MS, allocate, is_reconciled, next_free, reconcile, size};
use crate::fixture::Fixture;
use crate::state::{Change, ObjectKey};

/// Returns a copy of a stored network. The tests change the copy and never store it.
fn network(fixture: &Fixture, id: NetworkId) -> Network {
    Network::clone(fixture.state.network(id).unwrap())
}

#[test]
fn block_size_depends_on_subnet_and_attachable() {
    // Among single addresses, the broadcast address is not a block, which leaves 31 of 32 in a /26.
    for (subnet, attachable, first_block, count) in [
        ("10.1.0.0/26", false, "10.1.0.32/32", 31),
        ("10.1.0.0/20", false, "10.1.8.0/32", 2_047),
        ("10.1.0.0/26", true, "10.1.0.32/30", 8),
        ("10.1.0.0/20", true, "10.1.8.0/28", 128),
        ("10.0.0.0/16", true, "10.0.128.0/28", 2_048),
    ] {
        let mut fixture = Fixture::new();
        let id = fixture.network_with("net", subnet, |spec| spec.attachable = attachable);
        let mut net = network(&fixture, id);
        assert_eq!(next_free(&net).unwrap().unwrap().to_string(), first_block);
        assert_eq!(size(&net, net.subnet.unwrap()), count, "{subnet}");
        // Exhaust the small subnets.
        if count < 100 {
            for _ in 0..count {
                let node = fixture.node();
                allocate(&mut net, node).unwrap();
            }
            let node = fixture.node();
            let text = allocate(&mut net, node).unwrap_err().to_string();
            assert!(text.contains("no address for nodes left"), "{text}");
        }
    }
}

#[test]
fn releases_an_idle_block_after_the_quarantine() {
    let mut fixture = Fixture::new();
    let (node, id) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
    let web = fixture.service_on("web", 1, &[id]);
    let task = fixture.task_with(web, 1, Some(node), |task| {
        task.plan.addresses = vec![(id, [10, 1, 0, 7].into())];
    });
    let mut net = network(&fixture, id);

    // The node gets a block for its task.
    let no_new_tasks = |_| false;
    assert!(!is_reconciled(&fixture.state, &net));
    assert_eq!(
        reconcile(&fixture.state, &mut net, no_new_tasks, fixture.now),
        Ok(None)
    );
    assert!(is_reconciled(&fixture.state, &net));
    assert_eq!(net.gateway_of(node), Some([10, 1, 0, 128].into()));

    // The task ends, so the block becomes idle. A second pass changes nothing.
    fixture.report(task, node, TaskState::Failed, 1);
    assert!(!is_reconciled(&fixture.state, &net));
    let until = fixture.now + QUARANTINE_MS;
    for _ in 0..2 {
        assert_eq!(
            reconcile(&fixture.state, &mut net, no_new_tasks, fixture.now),
            Ok(Some(until))
        );
        assert_eq!(net.blocks[&node].idle_since, Some(fixture.now));
    }

    // A new task clears the idle mark.
    assert_eq!(
        reconcile(&fixture.state, &mut net, |_| true, fixture.now),
        Ok(None)
    );
    assert_eq!(net.blocks[&node].idle_since, None);

    // The block becomes idle again, and is released when the quarantine ends.
    reconcile(&fixture.state, &mut net, no_new_tasks, fixture.now).unwrap();
    assert_eq!(reconcile(&fixture.state, &mut net, no_new_tasks, until), Ok(None));
    assert!(net.blocks.is_empty());
}

#[test]
fn on_an_attachable_network_a_node_keeps_its_block_until_it_is_removed() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let id = fixture.network_with("net", "10.1.0.0/24", |spec| spec.attachable = true);
    let mut net = network(&fixture, id);
    allocate(&mut net, node).unwrap();
    assert_eq!(
        reconcile(&fixture.state, &mut net, |_| false, fixture.now),
        Ok(None)
    );
    assert!(net.blocks.contains_key(&node));
    fixture.change(Change::Delete(ObjectKey::Node(node)));
    reconcile(&fixture.state, &mut net, |_| false, fixture.now).unwrap();
    assert!(net.blocks.is_empty());
}

#[test]
fn reuses_a_released_block_last() {
    let mut fixture = Fixture::new();
    let id = fixture.network("net", "10.1.0.0/26");
    let mut net = network(&fixture, id);
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    // The first two nodes get .32 and .33. The third gets .34, although .32 is free again.
    allocate(&mut net, nodes[0]).unwrap();
    allocate(&mut net, nodes[1]).unwrap();
    net.blocks.remove(&nodes[0]);
    allocate(&mut net, nodes[2]).unwrap();
    assert_eq!(net.gateway_of(nodes[2]), Some([10, 1, 0, 34].into()));
}
