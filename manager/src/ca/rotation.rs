//! Root CA rotation, in two stages:
//!
//! 1. `Announced`: every daemon adds the new root to its trusted roots. The old root still signs node
//!    certificates.
//! 2. `Retiring`: the new root signs, and every daemon renews its certificate. The old root is then dropped.
//!
//! A stage ends only when every daemon has confirmed that the stage's roots are on its disk, so no daemon
//! ever sees a certificate that it cannot verify. An offline node delays the rotation instead of being locked
//! out.

use shoal_core::state::State;
use shoal_identity::Role;
use shoal_proto::digest::Digest;
use shoal_proto::object::cluster::{Cluster, OperatorRevocation, RootCa, RootRotation};
use shoal_proto::object::node::Node;

use super::token::rotate_token;

/// Maximum number of pending nodes that the progress message names.
const NAMED_MAX: usize = 5;

/// Starts a rotation to the root `next`, unless one is in progress. Join tokens and operator certificates are
/// revoked immediately, because they could otherwise be exchanged for certificates of the new root.
pub fn begin(cluster: &mut Cluster, next: RootCa, revocation: OperatorRevocation) {
    if cluster.rotation.is_some() {
        return;
    }
    cluster.rotation = Some(RootRotation::Announced(next));
    cluster.revoked_operators = Some(revocation);
    for role in [Role::Worker, Role::Manager, Role::Operator] {
        rotate_token(cluster, role);
    }
}

/// Returns the digest of the root bundle that every daemon must have.
pub fn roots_digest(cluster: &Cluster) -> Digest {
    Digest::of(cluster.roots_pem().as_bytes())
}

/// Returns whether the node's daemon for `role` must renew its certificate to get the current roots.
pub fn needs_renewal(cluster: &Cluster, node: &Node, role: Role) -> bool {
    has_outdated_roots(cluster, roots_digest(cluster), node, role)
}

/// Returns whether the node has a daemon for `role` whose roots differ from `expected`. A daemon that never
/// reported its roots counts as outdated only during a rotation.
fn has_outdated_roots(cluster: &Cluster, expected: Digest, node: &Node, role: Role) -> bool {
    let keys = &node.plan.keys;
    let (key, held) = match role {
        Role::Manager => (keys.manager, keys.manager_roots),
        _ => (keys.agent, keys.agent_roots),
    };
    key.is_some() && held.map_or(cluster.rotation.is_some(), |held| held != expected)
}

/// Returns the root that signs certificates for `role`. A rotation does not wait for operators, so they get
/// certificates of the new root from the first stage on.
pub const fn signer(cluster: &Cluster, role: Role) -> &RootCa {
    match (&cluster.rotation, role) {
        (Some(RootRotation::Announced(next)), Role::Operator) => next,
        _ => &cluster.ca,
    }
}

/// Returns the cluster object in the next stage. Returns `None` if no rotation is in progress or a node is
/// still pending.
pub fn advance(state: &State) -> Option<Cluster> {
    let cluster = state.cluster()?;
    let stage = cluster.rotation.as_ref()?;
    if pending_nodes(state, cluster).next().is_some() {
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

/// Describes the rotation's progress for display. Returns `None` if no rotation is in progress.
pub fn progress(state: &State) -> Option<String> {
    let cluster = state.cluster()?;
    let (step, goal) = match cluster.rotation.as_ref()? {
        RootRotation::Announced(_) => (1, "trust the new root"),
        RootRotation::Retiring { .. } => (2, "have certificates signed by the new root"),
    };
    let mut names: Vec<_> = pending_nodes(state, cluster).map(Node::name).collect();
    let total = state.node_count();
    let summary = format!(
        "step {step} of 2: {} of {total} nodes {goal}",
        total - names.len()
    );
    if names.is_empty() {
        return Some(summary);
    }
    let more = if names.len() > NAMED_MAX { ", …" } else { "" };
    names.truncate(NAMED_MAX);
    Some(format!("{summary}; waiting for {}{more}", names.join(", ")))
}

/// Returns the nodes whose agent or manager has not confirmed the current stage's roots.
fn pending_nodes<'a>(state: &'a State, cluster: &'a Cluster) -> impl Iterator<Item = &'a Node> {
    let expected = roots_digest(cluster);
    let is_pending = move |node: &&Node| {
        has_outdated_roots(cluster, expected, node, Role::Worker)
            || has_outdated_roots(cluster, expected, node, Role::Manager)
    };
    state.nodes().map(AsRef::as_ref).filter(is_pending)
}
