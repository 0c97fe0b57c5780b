//! Tests of `AddressPools`, which collects the address allocations of one reconcile pass of the leader.
//!
//! A /26 network has 31 task addresses. A node's first task on a network also allocates the node's block,
//! which holds its gateway. Blocks and quarantined addresses are stored on the network, so only those cause a
//! write of it.

use std::collections::BTreeSet;

use shoal_proto::id::NodeId;
use shoal_proto::object::task::TaskState;

use super::AddressPools;
use crate::fixture::Fixture;
use crate::state::{Object, Transaction};

#[test]
fn one_step_allocates_distinct_addresses_and_writes_the_network_once() {
    let mut fixture = Fixture::new();
    let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/26"));
    let networks = BTreeSet::from([network]);
    let context = (&fixture.state, fixture.now);
    let mut pools = AddressPools::default();
    let allocated: BTreeSet<_> = (0..31)
        .map(|_| pools.allocate(context, &networks, node).unwrap())
        .collect();
    assert_eq!(allocated.len(), 31);
    assert!(pools.allocate(context, &networks, node).is_err());
    assert_eq!(pools.frees_at(), None, "all addresses are in use");
    assert_eq!(pools.transactions().len(), 1);
    assert_eq!(pools.changed().collect::<Vec<_>>(), [network]);
}

#[test]
fn allocates_on_all_task_networks_or_none() {
    let mut fixture = Fixture::new();
    let (node, narrow) = (fixture.node(), fixture.network("narrow", "10.1.0.0/26"));
    fixture.now = fixture.now + 1;
    let wide = fixture.network("wide", "10.2.0.0/24");
    let context = (&fixture.state, fixture.now);
    let mut pools = AddressPools::default();
    for _ in 0..31 {
        pools.allocate(context, &BTreeSet::from([narrow]), node).unwrap();
    }
    let both = BTreeSet::from([narrow, wide]);
    assert_eq!(
        pools.allocate(context, &both, node).unwrap_err().network,
        "narrow"
    );
    // The failed request took no address from `wide`, so its first one is still free.
    let next = pools.allocate(context, &BTreeSet::from([wide]), node).unwrap();
    assert_eq!(next, [(wide, [10, 2, 0, 1].into())]);
}

#[test]
fn quarantines_the_address_of_a_deleted_task() {
    let mut fixture = Fixture::new();
    let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/26"));
    let web = fixture.service_on("web", 1, &[network]);
    let task = fixture.task_with(web, 1, Some(node), |task| {
        task.plan.addresses = vec![(network, [10, 1, 0, 7].into())];
    });
    fixture.report(task, node, TaskState::Shutdown, 1);
    let ended = Object::from(fixture.get_task(task));
    // The quarantine lasts 60 s from the end of the task. A later deletion has nothing to record.
    for (later_ms, quarantined) in [(0, true), (59_999, true), (60_000, false)] {
        let mut pools = AddressPools::default();
        pools.release(&fixture.state, fixture.now + later_ms, &ended);
        assert_eq!(pools.transactions().len(), usize::from(quarantined), "{later_ms}");
    }
}

#[test]
fn task_transaction_is_guarded_by_the_network_version() {
    let mut fixture = Fixture::new();
    let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/26"));
    let web = fixture.service_on("web", 2, &[network]);
    // Places a task and returns the result of its transaction. `drop_network_transaction` omits the write of the
    // network, as if that had hit a conflict.
    let place = |fixture: &mut Fixture, slot: u64, drop_network_transaction: bool| {
        let mut pools = AddressPools::default();
        let addresses = pools.allocate((&fixture.state, fixture.now), &BTreeSet::from([network]), node);
        let id = fixture.task_with(web, slot, None, |_| {});
        let mut task = fixture.get_task(id);
        (task.plan.node, task.plan.addresses) = (Some(node), addresses.unwrap());
        let mut transaction = Transaction::new();
        pools.rely_on(&mut transaction, &task);
        transaction.put(task);
        let mut transactions = pools.transactions();
        if drop_network_transaction {
            transactions.clear();
        }
        transactions.push(transaction);
        fixture.transactions(transactions).results.pop().unwrap()
    };
    // The first task needs the write that gives the node its block. Later tasks do not change the network.
    assert!(place(&mut fixture, 1, true).is_err(), "without the node's block");
    assert!(place(&mut fixture, 2, false).is_ok());
    assert!(place(&mut fixture, 3, true).is_ok(), "the node has its block");
    let block_holders: Vec<NodeId> = fixture
        .state
        .network(network)
        .unwrap()
        .blocks
        .keys()
        .copied()
        .collect();
    assert_eq!(block_holders, [node]);
}
