//! Decides when a running cluster switches to encrypted traffic between its nodes.
//!
//! A new cluster encrypts from the start, and so does a node that joins one. After an upgrade or a change of the setting,
//! a blocked port would turn the switch into an outage. The views therefore first carry the encryption as *pending*: the
//! nodes set up WireGuard and probe through it. Once every path is proven, the leader puts the encryption in force. Only
//! the operator can take it back.

use std::net::Ipv4Addr;

use shoal_proto::net::encryption::EncryptedPairs;
use shoal_proto::net::overlay::{ENCRYPTED_PREFIX_MAX, WIREGUARD_PORT};
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::node::{Node, NodeState};

use crate::seen::Seen;
use crate::state::State;
use crate::state::predicates::has_older_agent;
use crate::text;

/// The number of nodes that a message names.
const NAMED_MAX: usize = 5;

/// Returns the cluster with its pending encryption in force, if no node holds that back.
pub fn advance(state: &State, seen: &Seen) -> Option<Cluster> {
    let cluster = state.cluster().filter(|_| !state.is_paused())?;
    let pairs = cluster.pending_encryption()?;
    // An older agent would be cut off, even if it is down now.
    let is_held = |node: &Node| has_older_agent(node) || is_unproven(state, seen, pairs, node);
    let is_ready = !has_new_pairs(state, Some(pairs)) || !state.nodes().any(|node| is_held(node));
    is_ready.then(|| Cluster {
        encryption: Some(pairs),
        ..Cluster::clone(cluster)
    })
}

/// Explains why some traffic is in clear text against the cluster's setting. `seen` is absent on a follower.
pub fn warning(state: &State, seen: Option<&Seen>) -> Option<String> {
    let cluster = state.cluster()?;
    if !has_new_pairs(state, cluster.spec.wanted_encryption()) {
        return None;
    }
    let cause = if cluster.spec.possible_encryption().is_none() {
        format!(
            "WireGuard needs an overlay subnet of /{ENCRYPTED_PREFIX_MAX} or larger; set one with `shoal cluster update \
             --overlay-subnet`"
        )
    } else if let Some(older) = names(state, has_older_agent) {
        format!("upgrade the agent on {older}")
    } else if let Some(pairs) = cluster.pending_encryption() {
        let unproven = seen.and_then(|seen| names(state, |node| is_unproven(state, seen, pairs, node)));
        let place = unproven.map(|names| format!(" on {names}")).unwrap_or_default();
        format!("WireGuard is not proven{place}; it needs UDP port {WIREGUARD_PORT} open between the nodes")
    } else {
        "that starts after `shoal cluster upgrade --finish`".to_owned()
    };
    Some(format!("traffic between nodes is not encrypted yet: {cause}"))
}

/// Returns whether any two nodes belong to `pairs`.
pub fn has_pairs(state: &State, pairs: Option<EncryptedPairs>) -> bool {
    any_pair(state, |one, other| {
        pairs.is_some_and(|pairs| pairs.include(one, other))
    })
}

/// Returns whether any two nodes belong to `pairs`, and do not encrypt their traffic yet.
fn has_new_pairs(state: &State, pairs: Option<EncryptedPairs>) -> bool {
    let current = state.cluster().and_then(|cluster| cluster.encryption);
    let include =
        |pairs: Option<EncryptedPairs>, one, other| pairs.is_some_and(|pairs| pairs.include(one, other));
    pairs > current
        && any_pair(state, |one, other| {
            include(pairs, one, other) && !include(current, one, other)
        })
}

fn any_pair(state: &State, holds: impl Fn(Ipv4Addr, Ipv4Addr) -> bool) -> bool {
    let hosts = Vec::from_iter(state.peers().values().map(|peer| peer.host));
    (0..hosts.len()).any(|index| hosts[..index].iter().any(|other| holds(hosts[index], *other)))
}

/// Returns whether a live node lacks a working path to another. A node that is down holds nothing back.
fn is_unproven(state: &State, seen: &Seen, pairs: EncryptedPairs, node: &Node) -> bool {
    let is_live = |node: &Node| matches!(node.status.state, NodeState::Ready | NodeState::EngineDown);
    let proof = seen
        .faults
        .proofs
        .get(&node.id)
        .filter(|proof| proof.pairs == pairs);
    is_live(node)
        && proof.is_none_or(|proof| {
            let mut peers = proof.unproven.iter().filter_map(|peer| state.node(*peer));
            peers.any(|peer| is_live(peer))
        })
}

fn names(state: &State, is_named: impl Fn(&Node) -> bool) -> Option<String> {
    let named = state.nodes().filter(|node| is_named(node));
    let names = Vec::from_iter(named.map(|node| node.name().into_owned()));
    (!names.is_empty()).then(|| text::short_list(names, NAMED_MAX))
}

#[cfg(test)]
mod tests;
