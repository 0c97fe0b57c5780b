//! Handles `RemoveNode`.
//!
//! The request only marks the node. The leader's housekeeping then drains it, removes it from Raft and
//! revokes its certificates. A forced removal, or the removal of a node that is down, takes effect
//! immediately.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_core::orchestrator::evict::is_lost;
use shoal_core::relocation;
use shoal_core::scheduler::volumes::needed_on;
use shoal_core::state::{Group, State};
use shoal_proto::id::NodeId;
use shoal_proto::node::Node;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use super::Answer;
use crate::api::write::{Intent, open};
use crate::api::{Api, fault, refs};
use crate::keeper;

/// Time that a request without `detach` waits for the drain.
const WAIT: Duration = Duration::from_secs(10 * 60);

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveNodeRequest>) -> Answer<wire::Done> {
    let (caller, asked) = open(request)?;
    let intent = Intent::new(&caller, &asked.request_id, format!("node rm {}", asked.r#ref))?;
    let state = api.inner.machine.state();
    if state.answer(intent.request).is_none() {
        let node = refs::node(&state, &asked.r#ref)?;
        if !asked.force {
            check_volumes(&state, &node)?;
        }
        if let Some(manager) = &node.plan.manager {
            api.inner
                .raft
                .check_removal(manager.raft_id)
                .await
                .map_err(|error| fault::membership(&error))?;
        }
        if asked.force || is_lost(&node) {
            let mut done = force(api, &intent, &node).await?;
            done.warnings.extend(needed_on(&state, node.id).into_iter().map(|(volume, service)| {
                format!("{service} cannot start without its volume {volume}; `shoal why {service}` shows how to restore it or start empty")
            }));
            return Ok(Response::new(done));
        }
    }
    let mut meant = None;
    let outcome = api
        .write(&intent, |plan| {
            let node = refs::node(plan.state, &asked.r#ref)?;
            meant = Some(node.id);
            let mut next = Node::clone(&node);
            next.plan.removing_since.get_or_insert(plan.now);
            let mut group = Group::new();
            if next.plan != node.plan {
                group.put(next);
            }
            Ok(group)
        })
        .await?;
    // A retried request skips the closure above, so resolve the node here and wait again.
    let meant = meant.or_else(|| refs::node(&outcome.state, &asked.r#ref).ok().map(|node| node.id));
    let mut done = outcome.done();
    if let Some(meant) = meant.filter(|_| !asked.detach) {
        done.warnings.extend(wait(api, meant).await?);
        done.index = api.inner.machine.state().index();
    }
    Ok(Response::new(done))
}

/// Rejects the removal if the node holds a volume that a service needs.
fn check_volumes(state: &State, node: &Node) -> Result<(), Status> {
    let needed = needed_on(state, node.id);
    if needed.is_empty() {
        return Ok(());
    }
    let name = node.name();
    let list: Vec<String> = needed
        .iter()
        .map(|(volume, service)| format!("volume {volume} of service {service}"))
        .collect();
    let users: BTreeSet<&str> = needed.values().copied().collect();
    let users: Vec<_> = users
        .into_iter()
        .filter_map(|name| Some(&**state.service_named(name)?))
        .collect();
    let (target, mut commands) = relocation::suggest_destination(state, node.id, &users);
    commands.push(format!(
        "shoal volume move --from {name} --to {target} {}",
        needed.into_keys().collect::<Vec<_>>().join(" ")
    ));
    let keep = if is_lost(node) {
        "Bring the node back to keep the data".to_owned()
    } else {
        format!("To keep the data, first run `{}`", commands.join(" && "))
    };
    Err(Status::failed_precondition(format!(
        "node {name} was not removed, because it holds {}. {keep}. To go on without it, run `shoal node rm --force {name}`",
        list.join(", ")
    )))
}

/// Waits until the node is removed. Returns a warning if leadership moves first, in which case the new leader
/// finishes the removal.
async fn wait(api: &Api, id: NodeId) -> Result<Option<String>, Status> {
    let machine = api.inner.machine.clone();
    let (mut applied, mut leads) = (machine.applied(), api.inner.leader.leads());
    let has_ended = |_: &u64| {
        machine
            .state()
            .node(id)
            .is_none_or(|node| node.plan.removing_since.is_none())
    };
    tokio::select! {
        _ = tokio::time::timeout(WAIT, applied.wait_for(has_ended)) => {}
        // A leader that removes its own node transfers leadership first, and never sees the removal complete.
        _ = leads.wait_for(Option::is_none) => {
            return Ok(Some(format!("the leadership moved meanwhile; the new leader goes on, see `shoal node ls` for node {id}")));
        }
    }
    match machine.state().node(id) {
        None => Ok(None),
        Some(node) if node.plan.removing_since.is_none() => Err(Status::aborted(format!(
            "the removal of node {} was cancelled",
            node.name()
        ))),
        Some(node) => Err(Status::deadline_exceeded(format!(
            "node {} still has tasks after {WAIT:?}; the removal continues",
            node.name()
        ))),
    }
}

async fn force(api: &Api, intent: &Intent, node: &Node) -> Result<wire::Done, Status> {
    if let Some(manager) = &node.plan.manager {
        let removed = api.inner.raft.remove_manager(manager.raft_id).await;
        match removed {
            Ok(()) | Err(crate::raft::MembershipError::Unknown(_)) => {}
            Err(error) => return Err(fault::membership(&error)),
        }
    }
    let id = node.id;
    let outcome = api
        .write(intent, |plan| {
            let node = plan
                .state
                .node(id)
                .ok_or_else(|| Status::not_found(format!("node {id} is not there any more")))?;
            let mut group = Group::new();
            keeper::forget(&mut group, plan.state, node, plan.now);
            Ok(group)
        })
        .await?;
    Ok(outcome.done())
}
