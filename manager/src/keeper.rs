//! What the leader carries out beside the decisions about tasks: demotions, removals of drained nodes, what is left of
//! removed stacks, and the clearing away of bytes and tokens that nobody may use any more. Level-triggered: a new leader
//! goes on where the old one was.

use std::sync::Arc;
use std::time::Duration;

use shoal_core::ids::IdSource;
use shoal_core::orchestrator::evict::is_lost;
use shoal_core::orchestrator::reaper::is_idle;
use shoal_core::scheduler::volumes::needed_on;
use shoal_core::stack::outcome::follow;
use shoal_core::state::{Change, Group, Guard, ObjectKey, Proposal, State};
use shoal_proto::cluster::{Cluster, REMOVED_NODES_MAX};
use shoal_proto::node::{Node, Role};
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;
use tokio_util::sync::CancellationToken;

use crate::ca::rotation;
use crate::leader::LeaderHandle;
use crate::machine::StateMachine;
use crate::raft::{MembershipError, RaftHandle};

/// Between two looks when nothing changes: blobs and tokens end by time.
const LOOK_AGAIN: Duration = Duration::from_secs(30);
/// A pass visits every node and stack, so a burst of writes gets one pass in this time.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// After something that did not come through.
const RETRY: Duration = Duration::from_secs(1);
/// A token past its time is remembered for so long, so that whoever uses it is told that it is too late.
const TOKEN_GRACE_MS: u64 = 60 * 60 * 1_000;
/// Blobs forgotten in one entry.
const BLOBS_AT_ONCE: usize = 100;

/// Runs until `stop`; works while this manager leads.
pub async fn run(
    leader: LeaderHandle,
    raft: RaftHandle,
    machine: Arc<StateMachine>,
    stop: CancellationToken,
) {
    let mut leads = leader.leads();
    let mut applied = machine.applied();
    let mut last = String::new();
    loop {
        tokio::select! {
            led = leads.wait_for(Option::is_some) => if led.is_err() { return },
            () = stop.cancelled() => return,
        }
        applied.mark_unchanged();
        let pause = match look(&leader, &raft, &machine.state()).await {
            Ok(()) => LOOK_AGAIN,
            Err(error) => {
                // What stands in the way for an hour is told once.
                if error != last {
                    tracing::warn!(error, "the keeper tries again");
                    last = error;
                }
                tokio::time::sleep(RETRY).await;
                continue;
            }
        };
        last.clear();
        tokio::time::sleep(MIN_INTERVAL).await;
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => {}
            () = stop.cancelled() => return,
        }
    }
}

/// Does what is due. What cannot be done now, such as a demotion without a quorum, holds up nothing else.
async fn look(leader: &LeaderHandle, raft: &RaftHandle, state: &State) -> Result<(), String> {
    let mut failed = Vec::new();
    // Raft may have a member whose join was interrupted before its node object was written.
    let members = raft.members();
    for node in state.nodes() {
        let member = members.of_node(&node.id.text()).map(|member| member.raft_id);
        failed.extend(look_at_node(leader, raft, state, node, member).await.err());
    }
    if !state.is_paused() {
        failed.extend(follow_stacks(leader, raft, state).await.err());
    }
    failed.extend(rotate_root(leader, raft, state).await.err());
    failed.extend(clear_away(leader, raft, state).await.err());
    if failed.is_empty() {
        return Ok(());
    }
    Err(failed.join("; "))
}

async fn look_at_node(
    leader: &LeaderHandle,
    raft: &RaftHandle,
    state: &State,
    node: &Arc<Node>,
    member: Option<u64>,
) -> Result<(), String> {
    let number = node
        .plan
        .manager
        .as_ref()
        .map(|manager| manager.raft_id)
        .or(member);
    // And one whose join failed has left its key behind.
    if (number.is_some() || node.plan.keys.manager.is_some())
        && (node.plan.desired_role == Role::Worker || is_drained(state, node))
    {
        return demote(leader, raft, node, number).await;
    }
    if !is_drained(state, node) {
        return Ok(());
    }
    let mut group = Group::new();
    if !is_lost(node) {
        group.guard(Guard::Unreferenced(ObjectKey::Node(node.id)));
    }
    forget(&mut group, state, node, leader.now());
    propose(leader, raft, group, format!("node rm {}", node.name())).await
}

async fn rotate_root(leader: &LeaderHandle, raft: &RaftHandle, state: &State) -> Result<(), String> {
    let Some(next) = rotation::advance(state) else {
        return Ok(());
    };
    let mut group = Group::new();
    group.put(next);
    propose(leader, raft, group, "cluster ca --rotate".to_owned()).await
}

/// Each deployment is driven to an outcome and each removal to its end, whoever asked for it and went away.
async fn follow_stacks(leader: &LeaderHandle, raft: &RaftHandle, state: &State) -> Result<(), String> {
    let mut ids = IdSource::from_entropy(rand::random());
    for stack in state.stacks() {
        if let Some((group, action)) = follow(state, &mut ids, leader.now(), stack) {
            propose(leader, raft, group, action).await?;
        }
    }
    Ok(())
}

/// Whether a node that is being removed may go. One that is down will never report that its tasks have stopped.
fn is_drained(state: &State, node: &Node) -> bool {
    node.plan.removing_since.is_some()
        && (is_lost(node) || is_idle(state.tasks_on_node(node.id)))
        && needed_on(state, node.id).is_empty()
}

/// Out of Raft first, then out of the plan: the role says manager exactly while it is a member.
async fn demote(
    leader: &LeaderHandle,
    raft: &RaftHandle,
    node: &Node,
    raft_id: Option<u64>,
) -> Result<(), String> {
    let removed = match raft_id {
        Some(raft_id) => raft.remove_manager(raft_id).await,
        None => Ok(()),
    };
    match removed {
        Ok(()) | Err(MembershipError::Unknown(_)) => {}
        // The leadership was handed over, or the quorum would be lost: the next look tells.
        Err(error) => return Err(format!("node {} is not demoted: {error}", node.id)),
    }
    let mut group = Group::new();
    group.put(demoted(node));
    propose(leader, raft, group, format!("node demote {}", node.name())).await
}

/// The node once its manager is out of the group: that one's key opens nothing any more.
#[must_use]
pub fn demoted(node: &Node) -> Node {
    let mut next = node.clone();
    next.plan.role = Role::Worker;
    next.plan.desired_role = Role::Worker;
    next.plan.manager = None;
    (next.plan.keys.manager, next.plan.keys.manager_next) = (None, None);
    next
}

/// Takes a node out of the state and remembers that it was removed.
pub fn forget(group: &mut Group, state: &State, node: &Arc<Node>, now: Timestamp) {
    group.delete(node.clone());
    if let Some(cluster) = state.cluster() {
        let mut next = Cluster::clone(cluster);
        next.removed_nodes.push((node.id, now));
        let surplus = next.removed_nodes.len().saturating_sub(REMOVED_NODES_MAX);
        next.removed_nodes.drain(..surplus);
        next.one_use_tokens.retain(|token| token.node != Some(node.id));
        group.put(next);
    }
}

/// Bytes that nothing has used for an hour, and tokens past their time.
async fn clear_away(leader: &LeaderHandle, raft: &RaftHandle, state: &State) -> Result<(), String> {
    let now = leader.now();
    let (due, _) = state.blobs_to_forget(now);
    let mut group = Group::new();
    for digest in due.into_iter().take(BLOBS_AT_ONCE) {
        group
            .guard(Guard::BlobUnused(digest))
            .change(Change::BlobDelete(digest));
    }
    if let Some(cluster) = state.cluster()
        && cluster
            .one_use_tokens
            .iter()
            .any(|token| token.expires_at + TOKEN_GRACE_MS < now)
    {
        let mut next = Cluster::clone(cluster);
        next.one_use_tokens
            .retain(|token| token.expires_at + TOKEN_GRACE_MS >= now);
        group.put(next);
    }
    if group.is_empty() {
        return Ok(());
    }
    propose(leader, raft, group, "clear away".to_owned()).await
}

async fn propose(
    leader: &LeaderHandle,
    raft: &RaftHandle,
    group: Group,
    action: String,
) -> Result<(), String> {
    let cause = Cause {
        action,
        ..Cause::default()
    };
    let entry = leader
        .encode(&mut Proposal::new(leader.now(), cause, vec![group]))
        .map_err(|error| error.to_string())?;
    // A conflict is no error: the next look sees what changed.
    raft.propose(entry)
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}
