//! The replacement of the root: all nodes learn to believe the next one, all get certificates of it, the old one goes.
//!
//! A stage ends only when every daemon has said that it is on its disk. So nobody is ever shown a certificate that it cannot
//! check, and a node that is away holds the rotation up rather than lose its cluster.

use shoal_core::state::State;
use shoal_proto::cluster::{Cluster, RootCa, RootRotation, ShutOut};
use shoal_proto::digest::Digest;
use shoal_proto::identity::Role;
use shoal_proto::node::Node;

use super::token::rotate_token;

/// Nodes that are named where more are waited for.
const NAMED_MAX: usize = 5;

/// Announces `next`, unless a rotation is under way. Tokens and operators end now: later they could still be exchanged for
/// certificates of the new root.
pub fn begin(cluster: &mut Cluster, next: RootCa, shut_out: ShutOut) {
    if cluster.rotation.is_some() {
        return;
    }
    cluster.rotation = Some(RootRotation::Announced(next));
    cluster.shut_out = Some(shut_out);
    for role in [Role::Worker, Role::Manager, Role::Operator] {
        rotate_token(cluster, role);
    }
}

/// Digest of the roots that every daemon is to hold.
#[must_use]
pub fn wanted(cluster: &Cluster) -> Digest {
    Digest::of(cluster.roots_pem().as_bytes())
}

/// Whether the node's daemon of this role has to renew for the sake of the roots.
#[must_use]
pub fn is_behind(cluster: &Cluster, node: &Node, role: Role) -> bool {
    lacks(cluster, wanted(cluster), node, role)
}

fn lacks(cluster: &Cluster, wanted: Digest, node: &Node, role: Role) -> bool {
    let keys = &node.plan.keys;
    let (key, held) = match role {
        Role::Manager => (keys.manager, keys.manager_roots),
        _ => (keys.agent, keys.agent_roots),
    };
    key.is_some() && held.map_or(cluster.rotation.is_some(), |held| held != wanted)
}

/// Who signs for this role. Nobody waits for a workstation, so it is given at once what outlasts the rotation.
#[must_use]
pub const fn signer(cluster: &Cluster, role: Role) -> &RootCa {
    match (&cluster.rotation, role) {
        (Some(RootRotation::Announced(next)), Role::Operator) => next,
        _ => &cluster.ca,
    }
}

/// The cluster in the next stage, once nobody is waited for.
#[must_use]
pub fn advance(state: &State) -> Option<Cluster> {
    let cluster = state.cluster()?;
    let stage = cluster.rotation.as_ref()?;
    if waited_for(state, cluster).next().is_some() {
        return None;
    }
    let mut next = Cluster::clone(cluster);
    next.rotation = match stage {
        RootRotation::Announced(new) => {
            let certificate_pem = std::mem::replace(&mut next.ca, new.clone()).certificate_pem;
            Some(RootRotation::Retiring { certificate_pem })
        }
        RootRotation::Retiring { .. } => None,
    };
    Some(next)
}

/// How far it is, in words; none while no rotation is under way.
#[must_use]
pub fn progress(state: &State) -> Option<String> {
    let cluster = state.cluster()?;
    let (step, what) = match cluster.rotation.as_ref()? {
        RootRotation::Announced(_) => (1, "believe the new root"),
        RootRotation::Retiring { .. } => (2, "have certificates of the new root"),
    };
    let mut names: Vec<_> = waited_for(state, cluster).map(Node::name).collect();
    let all = state.nodes().count();
    let done = format!("step {step} of 2: {} of {all} nodes {what}", all - names.len());
    if names.is_empty() {
        return Some(done);
    }
    let more = if names.len() > NAMED_MAX { ", …" } else { "" };
    names.truncate(NAMED_MAX);
    Some(format!("{done}; waiting for {}{more}", names.join(", ")))
}

fn waited_for<'a>(state: &'a State, cluster: &'a Cluster) -> impl Iterator<Item = &'a Node> {
    let wanted = wanted(cluster);
    let behind = move |node: &&Node| {
        lacks(cluster, wanted, node, Role::Worker) || lacks(cluster, wanted, node, Role::Manager)
    };
    state.nodes().map(AsRef::as_ref).filter(behind)
}
