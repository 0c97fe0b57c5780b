//! The leader's housekeeping loop, for work other than task scheduling. It demotes managers, removes drained
//! nodes, drives stack deployments and removals, advances root CA rotation, and garbage-collects unused blobs
//! and expired tokens.
//!
//! The loop is level-triggered: each pass derives its work from the state, so a new leader continues where
//! the old one stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::ids::IdSource;
use shoal_core::ops::stack::outcome::reconcile_stack;
use shoal_core::orchestrator::reaper::all_terminal;
use shoal_core::scheduler::volumes::needed_volumes_on;
use shoal_core::state::predicates::is_lost;
use shoal_core::state::{Change, Guard, ObjectKey, Proposal, State, Transaction};
use shoal_proto::id::NodeId;
use shoal_proto::object::Actor;
use shoal_proto::object::cluster::{Cluster, REMOVED_NODES_MAX};
use shoal_proto::object::node::{Node, NodeRole};
use shoal_proto::time::Timestamp;
use tokio_util::sync::CancellationToken;

use crate::ca::rotation;
use crate::clock::system_now;
use crate::leader::LeaderHandle;
use crate::names::with_names;
use crate::raft::RaftHandle;
use crate::state_machine::{StateMachine, new_cause};

/// Interval between passes while the state does not change. Blobs and tokens expire with time alone.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum interval between passes. A pass visits every node and stack, so a burst of writes is handled in
/// one.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// Retry delay after a failed pass.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long an expired token is kept, so that its user gets an "expired" error instead of "invalid".
const TOKEN_GRACE_MS: u64 = 60 * 60 * 1_000;
/// Maximum number of blobs deleted in one log entry.
const BLOB_BATCH_MAX: usize = 100;

/// Runs housekeeping whenever this manager is the leader, until `stop` is cancelled.
pub async fn run(
    leader: LeaderHandle,
    raft: RaftHandle,
    machine: Arc<StateMachine>,
    stop: CancellationToken,
) {
    let mut leader_term = leader.watch_term();
    let mut applied = machine.applied();
    let mut last_error = String::new();
    loop {
        tokio::select! {
            result = leader_term.wait_for(Option::is_some) => if result.is_err() { return },
            () = stop.cancelled() => return,
        }
        applied.mark_unchanged();
        if let Err(error) = run_pass(&leader, &raft, &machine.state()).await {
            // Log a persistent error only once.
            if error != last_error {
                tracing::warn!(error, "housekeeping failed; retrying");
                last_error = error;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        last_error.clear();
        tokio::time::sleep(MIN_INTERVAL).await;
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(IDLE_INTERVAL) => {}
            () = stop.cancelled() => return,
        }
    }
}

/// Runs one pass. A failed job, such as a demotion that would lose quorum, does not block the others.
async fn run_pass(leader: &LeaderHandle, raft: &RaftHandle, state: &State) -> Result<(), String> {
    let mut errors = Vec::new();
    // An interrupted join can leave a Raft member that its node object does not record.
    let members = raft.members();
    let raft_ids: BTreeMap<NodeId, u64> = members
        .all()
        .filter_map(|member| Some((member.node.parse().ok()?, member.raft_id)))
        .collect();
    for node in state.nodes() {
        let raft_id_in_membership = raft_ids.get(&node.id).copied();
        errors.extend(
            reconcile_node(leader, raft, state, node, raft_id_in_membership)
                .await
                .err(),
        );
    }
    if !state.is_paused() {
        errors.extend(reconcile_stacks(leader, raft, state).await.err());
    }
    errors.extend(rotate_root(leader, raft, state).await.err());
    errors.extend(collect_garbage(leader, raft, state).await.err());
    if errors.is_empty() {
        return Ok(());
    }
    Err(with_names(state, &errors.join("; ")))
}

/// Demotes a manager whose desired role is worker or that is about to be deleted. Deletes a node that is
/// being removed once it is no longer a manager, so a manager's removal takes two passes.
async fn reconcile_node(
    leader: &LeaderHandle,
    raft: &RaftHandle,
    state: &State,
    node: &Arc<Node>,
    raft_id_in_membership: Option<u64>,
) -> Result<(), String> {
    let raft_id = node
        .plan
        .manager
        .as_ref()
        .map(|manager| manager.raft_id)
        .or(raft_id_in_membership);
    // A failed join can also leave a manager key without a Raft member.
    let has_manager_state = raft_id.is_some() || node.plan.keys.manager.is_some();
    let should_demote = node.plan.desired_role == NodeRole::Worker || is_ready_for_deletion(state, node);
    if has_manager_state && should_demote {
        return demote(leader, raft, node, raft_id).await;
    }
    if !is_ready_for_deletion(state, node) {
        return Ok(());
    }
    // Unless the node is down, the transaction fails if a task was placed on it in the meantime.
    let mut transaction = Transaction::new();
    if !is_lost(node) {
        transaction.guard(Guard::Unreferenced(ObjectKey::Node(node.id)));
    }
    delete_node(&mut transaction, state, node, leader.now());
    propose(leader, raft, transaction, format!("node rm {}", node.name())).await
}

/// Advances a root CA rotation to its next stage once every node has completed the current one.
async fn rotate_root(leader: &LeaderHandle, raft: &RaftHandle, state: &State) -> Result<(), String> {
    let Some(next) = rotation::advance(state) else {
        return Ok(());
    };
    let mut transaction = Transaction::new();
    transaction.put(next);
    propose(leader, raft, transaction, "cluster ca --rotate".to_owned()).await
}

/// Drives each stack deployment and removal to completion, even if the client that started it has
/// disconnected.
async fn reconcile_stacks(leader: &LeaderHandle, raft: &RaftHandle, state: &State) -> Result<(), String> {
    let mut ids = IdSource::from_entropy(rand::random());
    for stack in state.stacks() {
        if let Some((transaction, action)) = reconcile_stack(state, &mut ids, leader.now(), stack) {
            propose(leader, raft, transaction, action).await?;
        }
    }
    Ok(())
}

/// Returns whether a node is being removed, its tasks have stopped, and it holds no volume that a service still uses.
/// A lost node's tasks are not waited for, because it will never report that they have stopped.
fn is_ready_for_deletion(state: &State, node: &Node) -> bool {
    node.plan.removing_since.is_some()
        && (is_lost(node) || all_terminal(state.tasks_on_node(node.id)))
        && needed_volumes_on(state, node.id).is_empty()
}

/// Removes the manager from Raft first and updates its node afterwards, so that every Raft member keeps the
/// manager role until it has left.
async fn demote(
    leader: &LeaderHandle,
    raft: &RaftHandle,
    node: &Node,
    raft_id: Option<u64>,
) -> Result<(), String> {
    if let Some(raft_id) = raft_id {
        // This fails if leadership was transferred, or the removal would lose quorum. The next pass retries.
        let removed = raft.ensure_removed(raft_id).await;
        removed.map_err(|error| format!("cannot demote node {}: {error}", node.id))?;
    }
    let mut transaction = Transaction::new();
    transaction.put(demoted(node));
    propose(leader, raft, transaction, format!("node demote {}", node.name())).await
}

/// Returns the node as it is after its manager has left the Raft group: a worker, with its manager keys
/// revoked.
#[must_use]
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
async fn collect_garbage(leader: &LeaderHandle, raft: &RaftHandle, state: &State) -> Result<(), String> {
    let (due, _) = state.expired_blobs(leader.now());
    let mut transaction = Transaction::new();
    for digest in due.into_iter().take(BLOB_BATCH_MAX) {
        transaction
            .guard(Guard::BlobUnused(digest))
            .change(Change::BlobDelete(digest));
    }
    let now = system_now();
    if let Some(cluster) = state.cluster()
        && cluster
            .one_use_tokens
            .iter()
            .any(|token| token.expires_at + TOKEN_GRACE_MS < now)
    {
        let mut next = Cluster::clone(cluster);
        next.one_use_tokens
            .retain(|token| token.expires_at + TOKEN_GRACE_MS >= now);
        transaction.put(next);
    }
    if transaction.is_empty() {
        return Ok(());
    }
    propose(leader, raft, transaction, "garbage collection".to_owned()).await
}

async fn propose(
    leader: &LeaderHandle,
    raft: &RaftHandle,
    transaction: Transaction,
    action: String,
) -> Result<(), String> {
    let cause = new_cause(Actor::Leader, action);
    let entry = leader
        .encode(&mut Proposal::new(leader.now(), cause, vec![transaction]))
        .map_err(|error| error.to_string())?;
    // A conflict is not an error, because the next pass sees the new state.
    raft.propose(entry)
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}
