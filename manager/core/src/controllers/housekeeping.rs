//! Decides the leader's housekeeping: the demotion and deletion of nodes, and garbage collection.

use std::sync::Arc;

use shoal_proto::ingress::proxy::BALANCER_NOTICE_MS;
use shoal_proto::object::cluster::{Cluster, REMOVED_NODES_MAX};
use shoal_proto::object::node::{Node, NodeRole};
use shoal_proto::time::Timestamp;

use crate::orchestrator::reaper::all_terminal;
use crate::orchestrator::writer;
use crate::scheduler::volumes::needed_volumes_on;
use crate::state::predicates::is_lost;
use crate::state::{Change, Guard, ObjectKey, State, Transaction};

/// How long an expired token is kept, so that its user gets an "expired" error instead of "invalid".
const TOKEN_GRACE_MS: u64 = 60 * 60 * 1_000;
/// Maximum number of blobs deleted in one log entry.
const BLOB_BATCH_MAX: usize = 100;

/// The next step for a node that gives up its manager role or its membership.
#[derive(Debug)]
pub enum DepartureStep {
    /// Remove the Raft member, if there is one, and only then store the node as [`demoted`]. In that order, every
    /// member keeps the manager role until it has left.
    Demote {
        raft_id: Option<u64>,
    },
    Delete(Transaction),
}

/// Returns the step that is due for a node. A manager's removal takes both steps. `member_id` is the node's id in the
/// Raft membership, which the node itself lacks after an interrupted join.
pub fn departure_step(
    state: &State,
    node: &Arc<Node>,
    member_id: Option<u64>,
    now: Timestamp,
) -> Option<DepartureStep> {
    let recorded_id = node.plan.manager.as_ref().map(|manager| manager.raft_id);
    let raft_id = recorded_id.or(member_id);
    // A failed join can also leave a manager key without a Raft member.
    let has_manager_state = raft_id.is_some() || node.plan.keys.manager.is_some();
    let should_delete = is_ready_for_deletion(state, node);
    if has_manager_state && (should_delete || node.plan.desired_role == NodeRole::Worker) {
        return Some(DepartureStep::Demote { raft_id });
    }
    should_delete.then(|| {
        // Unless the node is down, the transaction fails if a task was placed on it in the meantime.
        let mut transaction = Transaction::new();
        if !is_lost(node) {
            transaction.guard(Guard::Unreferenced(ObjectKey::Node(node.id)));
        }
        delete_node(&mut transaction, state, node, now);
        DepartureStep::Delete(transaction)
    })
}

/// Returns whether a node is being removed, its tasks have stopped, and it holds no volume that a service still uses.
/// A lost node's tasks are not waited for, because it will never report that they have stopped, unless one is the only
/// writer of shared storage.
pub fn is_ready_for_deletion(state: &State, node: &Node) -> bool {
    node.plan.removing_since.is_some()
        && (is_lost(node) || all_terminal(state.tasks_on_node(node.id)))
        && needed_volumes_on(state, node.id).is_empty()
        && !state
            .tasks_on_node(node.id)
            .any(|task| writer::may_write(state, task))
}

/// Returns whether load balancers have had the time to see the health path of a node fail that is being removed.
pub fn has_given_notice(node: &Node, now: Timestamp) -> bool {
    node.plan
        .removing_since
        .is_some_and(|since| now >= since + BALANCER_NOTICE_MS)
}

/// Returns the node as it is after its manager has left the Raft group: a worker, with its manager keys
/// revoked.
pub fn demoted(node: &Node) -> Node {
    let mut next = node.clone();
    next.plan.role = NodeRole::Worker;
    next.plan.desired_role = NodeRole::Worker;
    next.plan.manager = None;
    next.plan.keys.manager = None;
    next.plan.keys.manager_next = None;
    next
}

/// Adds the changes that delete a node, record it as removed, and revoke its one-use tokens.
pub fn delete_node(transaction: &mut Transaction, state: &State, node: &Arc<Node>, now: Timestamp) {
    transaction.delete(node.clone());
    if let Some(cluster) = state.cluster() {
        let mut next = Cluster::clone(cluster);
        next.removed_nodes.push((node.id, now));
        let surplus = next.removed_nodes.len().saturating_sub(REMOVED_NODES_MAX);
        next.removed_nodes.drain(..surplus);
        next.one_use_tokens.retain(|token| token.node != Some(node.id));
        transaction.put(next);
    }
}

/// Deletes blobs that have been unused for an hour, and tokens that expired more than `TOKEN_GRACE_MS` ago.
/// Blobs expire in cluster time, and tokens by the leader's system clock.
pub fn collect_garbage(state: &State, now: Timestamp, system_now: Timestamp) -> Transaction {
    let (due, _) = state.expired_blobs(now);
    let mut transaction = Transaction::new();
    for digest in due.into_iter().take(BLOB_BATCH_MAX) {
        transaction
            .guard(Guard::BlobUnused(digest))
            .change(Change::BlobDelete(digest));
    }
    if let Some(cluster) = state.cluster()
        && cluster
            .one_use_tokens
            .iter()
            .any(|token| token.expires_at + TOKEN_GRACE_MS < system_now)
    {
        let mut next = Cluster::clone(cluster);
        next.one_use_tokens
            .retain(|token| token.expires_at + TOKEN_GRACE_MS >= system_now);
        transaction.put(next);
    }
    transaction
}
