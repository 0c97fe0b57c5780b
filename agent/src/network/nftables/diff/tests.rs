//! Tests of the nftables transactions that turn an observed table into the desired one.
//!
//! The fixtures take numbers: `view(nodes, networks)` is node 1's view of a cluster, `virtual_ip` takes a
//! service and a network, and `put_task` takes `(task, service, network, node)`. Networks 1 and 2 are
//! 10.128.16.0/20 and 10.128.32.0/20, and the overlay between the nodes is 10.255.0.0/16.

use super::difference;
use crate::network::model::addressing::{FamilyAddressing, IpFamily};
use crate::network::model::nft::{NftChange, ObservedRuleset, Ruleset};
use crate::network::model::view::EndpointState;
use crate::network::nftables::{ruleset, script};
use crate::network::testing::{put_task, view, virtual_ip};

/// Returns the desired table of a small cluster, and the transactions that create it from nothing.
fn initial_changes() -> (Ruleset, Vec<Vec<NftChange>>) {
    let mut cluster = view(2, 2);
    virtual_ip(&mut cluster, 1, 1);
    put_task(&mut cluster, (1, 1, 1, 1), EndpointState::Ready);
    put_task(&mut cluster, (2, 1, 1, 2), EndpointState::Ready);
    let wanted = ruleset::build(&cluster, FamilyAddressing::V4);
    let changes = difference(Some(&wanted), None);
    (wanted, changes)
}

#[test]
fn recreates_an_incompatible_table_atomically() {
    let (wanted, _) = initial_changes();
    let mut observed = ObservedRuleset::default();
    // The desired `subnets` is an interval set, but this one is a plain set.
    observed
        .sets
        .insert("subnets".to_owned(), ("ipv4_addr".to_owned(), [].into()));
    let changes = difference(Some(&wanted), Some(&observed));
    assert_eq!(changes.len(), 1);
    assert_eq!(changes[0][..2], [NftChange::RemoveTable, NftChange::AddTable]);
}

#[test]
fn refills_a_chain_with_a_missing_rule() {
    let (wanted, _) = initial_changes();
    let mut observed = ObservedRuleset::default();
    for (name, chain) in &wanted.chains {
        observed.chains.insert(name.clone(), chain.to_observed());
    }
    observed
        .chains
        .get_mut("guard")
        .expect("the chain exists")
        .fingerprints
        .pop();
    let changes = difference(Some(&wanted), Some(&observed)).concat();
    let filled = changes
        .iter()
        .filter(|change| matches!(change, NftChange::ReplaceRules(..)));
    assert_eq!(filled.count(), 1, "{changes:?}");
}

#[test]
fn elements_of_a_set_share_a_line() {
    let (_, changes) = initial_changes();
    let text = script(IpFamily::V4, &changes[0]);
    let lines: Vec<_> = text
        .lines()
        .filter(|line| line.contains(" subnets { 10."))
        .collect();
    assert_eq!(
        lines,
        ["add element ip shoal subnets { 10.128.16.0/20, 10.128.32.0/20, 10.255.0.0/16 }"]
    );
    assert!(
        text.lines()
            .all(|line| line.matches('{').count() == line.matches('}').count()),
        "{text}"
    );
}
