//! Node promotion and demotion, as a part of `UpdateNode`.
//!
//! The node's record holds the desired role, and the request waits until the actual role matches. A promotion
//! sends a one-use join token to the node's agent, which passes it to the standby manager on its host: a
//! `shoal-manager` that runs but belongs to no cluster. A demotion is performed by the leader's housekeeping
//! loop.

use std::time::Duration;

use shoal_core::ops::PlanContext;
use shoal_core::state::predicates::is_lost;
use shoal_core::state::{State, Transaction};
use shoal_identity::Role as TokenRole;
use shoal_proto::id::NodeId;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::node::{Node, NodeRole};
use shoal_proto::wire::{self, session_down::Message};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::api::Api;
use crate::api::read::{authority, require_cluster};
use crate::ca::{add_one_use_token, one_use_token};
use crate::clock::system_now;
use crate::names::{node_name, with_names};

/// Lifetime of a promotion token.
const TOKEN_LIFETIME_MS: u64 = 10 * 60 * 1_000;
const TOKEN_RESEND_INTERVAL: Duration = Duration::from_secs(3);
/// Time that a request waits for the role change. The change continues in the background afterwards.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a request waits for its preconditions. An agent reports a standby manager up to 10 s after that manager
/// has deleted its old state.
const PRECONDITION_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 3 } else { 20 });
const PRECONDITION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Validates that the node can take the role. Waits for an obstacle that may be brief: a manager that is restarting, an
/// agent that is reconnecting, or a standby manager that is not reported yet. The error includes the remedy.
pub(super) async fn check(api: &Api, node: &Node, role: NodeRole) -> Result<(), Status> {
    let deadline = Instant::now() + PRECONDITION_TIMEOUT;
    loop {
        let latest = api.state().node(node.id).cloned();
        let node = latest.as_deref().unwrap_or(node);
        let Err(obstacle) = check_now(api, node, role).await else {
            return Ok(());
        };
        let is_lasting = match role {
            NodeRole::Manager => is_lost(node),
            NodeRole::Worker => api.store.raft.members().voters.len() == 1,
        };
        // After a change of leader, the client must repeat the request there.
        if api
            .store
            .raft
            .current_leadership()
            .leader
            .is_some_and(|leader| leader.raft_id != api.store.raft.id())
        {
            return Err(Status::unavailable("the leader has changed: try again"));
        }
        if is_lasting || Instant::now() >= deadline {
            return Err(obstacle);
        }
        sleep(PRECONDITION_POLL_INTERVAL).await;
    }
}

async fn check_now(api: &Api, node: &Node, role: NodeRole) -> Result<(), Status> {
    if node.plan.role == role {
        return Ok(());
    }
    match (role, &node.plan.manager) {
        (NodeRole::Worker, Some(manager)) => Ok(api.store.raft.check_removal(manager.raft_id).await?),
        (NodeRole::Worker, None) => Ok(()),
        (NodeRole::Manager, _) => check_promotion(api, node),
    }
}

fn check_promotion(api: &Api, node: &Node) -> Result<(), Status> {
    let name = node.name();
    if !api.dispatcher.sessions.is_open(node.id) {
        return Err(Status::failed_precondition(format!(
            "cannot promote node {name}: its agent is not connected and cannot deliver the token; run \
             `shoal-manager join` on that host with a manager token instead"
        )));
    }
    if node
        .status
        .description
        .as_ref()
        .is_some_and(|description| description.has_standby_manager)
    {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "no standby shoal-manager is running on node {name}: install it on that host and start its \
         unit (`systemctl enable --now shoal-manager`), then promote again"
    )))
}

/// Creates the one-use join token for a promotion, and adds its registration to `transaction`.
pub(super) fn create_promotion_token(
    transaction: &mut Transaction,
    plan: &PlanContext<'_>,
    node: &Node,
) -> Result<String, Status> {
    let cluster = require_cluster(plan.state)?;
    let expires_at = system_now() + TOKEN_LIFETIME_MS;
    let (token, stored) = one_use_token(
        &authority(cluster)?,
        TokenRole::Manager,
        Some(node.id),
        expires_at,
    );
    let mut next = Cluster::clone(cluster);
    add_one_use_token(&mut next, stored, system_now())
        .map_err(|error| Status::resource_exhausted(error.to_string()))?;
    transaction.put(next);
    Ok(token.reveal().to_string())
}

/// Sends the promotion token, if any, to the agent and waits until the node has the role. Returns a warning
/// on a timeout or a leader change.
pub(super) async fn wait_for_role(
    api: &Api,
    node: NodeId,
    role: NodeRole,
    promotion: Option<String>,
) -> Result<Vec<String>, Status> {
    if let Some(token) = &promotion {
        send_token(api, node, token)?;
    }
    let name = node_name(&api.state(), node);
    let mut leader_term = api.store.leader.watch_term();
    let has_role = |state: &State| state.node(node).is_none_or(|node| node.plan.role == role);
    let reached = api.store.wait_for(|state| has_role(state).then_some(()));
    let reached = tokio::select! {
        reached = tokio::time::timeout(ROLE_CHANGE_TIMEOUT, reached) => reached,
        never = resend_token(api, node, promotion.as_deref()) => match never {},
        () = async { _ = leader_term.wait_for(Option::is_none).await } => {
            return Ok(vec![format!("the leader changed; the new leader continues the role change of node {name}, see `shoal \
                 node ls`")]);
        }
    };
    if reached.is_ok() {
        return Ok(Vec::new());
    }
    if role == NodeRole::Manager {
        return Ok(vec![format!(
            "node {name} is not a manager after {ROLE_CHANGE_TIMEOUT:?}: check that the other managers can connect to its \
             manager's port, see `journalctl -u shoal-manager` on it, and promote it again"
        )]);
    }
    let suffix = blocked_reason(api, node, role).await;
    Ok(vec![format!(
        "node {name} is not a {role} after {ROLE_CHANGE_TIMEOUT:?}{suffix}; the role change continues in \
         the background, see `shoal node ls`"
    )])
}

fn send_token(api: &Api, node: NodeId, token: &str) -> Result<(), Status> {
    let (token, managers) = (token.to_owned(), api.store.raft.voter_addresses());
    api.dispatcher
        .sessions
        .send_command(node, Message::Promote(wire::Promote { token, managers }))
}

/// Sends the token again for as long as it is unused. A manager that was demoted a moment ago may not accept it yet.
async fn resend_token(api: &Api, node: NodeId, token: Option<&str>) -> ! {
    loop {
        sleep(TOKEN_RESEND_INTERVAL).await;
        let is_unused = api
            .state()
            .node(node)
            .is_some_and(|node| node.plan.keys.manager.is_none());
        if let Some(token) = token.filter(|_| is_unused) {
            // An agent without a session gets the token in a later round.
            send_token(api, node, token).ok();
        }
    }
}

/// Returns the reason that a demotion is blocked, as a message suffix. Empty if the reason is unknown.
async fn blocked_reason(api: &Api, node: NodeId, role: NodeRole) -> String {
    let state = api.state();
    let Some(node) = state.node(node) else {
        return String::new();
    };
    match check_now(api, node, role).await {
        Err(reason) => format!(": {}", with_names(&state, reason.message())),
        Ok(()) => String::new(),
    }
}
