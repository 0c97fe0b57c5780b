//! Handles `RemoveNode`.
//!
//! The request only marks the node. The leader's housekeeping then drains it, removes it from Raft and
//! revokes its certificates. A forced removal, or the removal of a node that is down, takes effect
//! immediately.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_core::controllers::housekeeping;
use shoal_core::ops::volume_move;
use shoal_core::orchestrator::writer;
use shoal_core::scheduler::volumes::needed_volumes_on;
use shoal_core::state::predicates::is_lost;
use shoal_core::state::{State, Transaction};
use shoal_proto::id::NodeId;
use shoal_proto::object::node::Node;
use shoal_proto::object::volume::{describe_data, host_path_in};
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::names::node_name;
use crate::rpc::RpcResult;

/// Time that a request without `detach` waits for the drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Removes a node, immediately or after a drain. Unless `detach` is set, waits for the drain.
pub(crate) async fn remove(api: &Api, request: Request<wire::RemoveNodeRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let context = WriteContext::new(&caller, &request.request_id, format!("node rm {}", request.r#ref))?;
    let state = api.state();
    // Skip the checks on a retry, because the node may already be gone.
    if state.idempotency_record(context.request).is_none() {
        let node = refs::node(&state, &request.r#ref)?;
        if !request.force {
            check_volumes(&state, &node)?;
            check_writers(&state, &node)?;
        }
        if let Some(manager) = &node.plan.manager {
            api.store.raft.check_removal(manager.raft_id).await?;
        }
        if request.force || is_lost(&node) {
            let mut done = force_remove(api, &context, &node).await?;
            done.warnings.extend(needed_volumes_on(&state, node.id).into_iter().map(|(volume, service)| {
                let data = describe_data(volume);
                format!("{service} cannot start without its {data}; `shoal why {service}` shows how to restore it or start empty")
            }));
            return Ok(Response::new(done));
        }
    }
    // Mark the node for removal. The leader's housekeeping loop does the rest.
    let mut node_id = None;
    let outcome = api
        .write(&context, |plan| {
            let node = refs::node(plan.state, &request.r#ref)?;
            node_id = Some(node.id);
            let mut next = Node::clone(&node);
            next.plan.removing_since.get_or_insert(plan.now);
            let mut transaction = Transaction::new();
            if next.plan != node.plan {
                transaction.put(next);
            }
            Ok(transaction)
        })
        .await?;
    // A retried request skips the closure above, so resolve the node here and wait again.
    let node_id = node_id.or_else(|| Some(refs::node(&outcome.state, &request.r#ref).ok()?.id));
    let mut done = outcome.to_done();
    if let Some(node_id) = node_id.filter(|_| !request.detach) {
        done.warnings.extend(wait_for_removal(api, node_id).await?);
        done.index = api.state().index();
    }
    Ok(Response::new(done))
}

/// Rejects the removal of a lost node on which a task may still write, because another would start in its place.
fn check_writers(state: &State, node: &Node) -> Result<(), Status> {
    let mut tasks = state.tasks_on_node(node.id);
    let name = node.name();
    match tasks.find_map(|task| writer::describe_lost(state, task)) {
        Some(wait) => Err(Status::failed_precondition(format!(
            "node {name} was not removed: {wait}. If its host is off, run `shoal node rm --force {name}`"
        ))),
        None => Ok(()),
    }
}

/// Rejects the removal if the node holds a volume that a service needs.
fn check_volumes(state: &State, node: &Node) -> Result<(), Status> {
    let needed = needed_volumes_on(state, node.id);
    if needed.is_empty() {
        return Ok(());
    }
    let name = node.name();
    let list: Vec<String> = needed
        .iter()
        .map(|(volume, service)| format!("{} of service {service}", describe_data(volume)))
        .collect();
    let on_path = needed
        .iter()
        .find(|(name, _)| host_path_in(name).is_some())
        .map(|(_, service)| *service);
    // Build the commands that would move the volumes to another node, for the error message.
    let (volumes, users): (BTreeSet<&str>, BTreeSet<&str>) = needed.into_iter().unzip();
    let users: Vec<_> = users
        .into_iter()
        .filter_map(|name| Some(&**state.service_named(name)?))
        .collect();
    let (target, mut commands) = volume_move::suggest_destination(state, node.id, &users);
    commands.push(format!(
        "shoal volume move --from {name} --to {target} {}",
        volumes.iter().copied().collect::<Vec<_>>().join(" ")
    ));
    let backed_up = volumes.iter().find_map(|volume| {
        state.backup_series(volume)?.last_success.as_ref()?;
        state.service_backing_up(volume)
    });
    let remedy = if let Some(service) = backed_up.filter(|_| is_lost(node)) {
        format!(
            "Bring the node back, or restore the backup as `shoal why {}` shows",
            service.name
        )
    } else if is_lost(node) {
        "Bring the node back to keep the data".to_owned()
    } else if let Some(service) = on_path {
        format!(
            "To keep the data, first run `shoal node update --availability drain {name}`, and move it as `shoal why {service}` then shows"
        )
    } else {
        format!("To keep the data, first run `{}`", commands.join(" && "))
    };
    Err(Status::failed_precondition(format!(
        "node {name} was not removed, because it holds {}. {remedy}. To go on without it, run `shoal node rm --force {name}`",
        list.join(", ")
    )))
}

/// Waits until the node is removed. Returns a warning if leadership moves first, in which case the new leader
/// finishes the removal.
async fn wait_for_removal(api: &Api, id: NodeId) -> Result<Option<String>, Status> {
    let name = node_name(&api.state(), id);
    let mut leader_term = api.store.leader.watch_term();
    let is_removing = |state: &State| state.node(id).and_then(|node| node.plan.removing_since).is_some();
    let removal_ended = api.store.wait_for(|state| (!is_removing(state)).then_some(()));
    tokio::select! {
        _ = tokio::time::timeout(DRAIN_TIMEOUT, removal_ended) => {}
        // A leader that removes its own node transfers leadership first, and never sees the removal complete.
        _ = leader_term.wait_for(Option::is_none) => {
            return Ok(Some(format!("the leader changed; the new leader continues the removal of node {name}, see `shoal node ls`")));
        }
    }
    match api.state().node(id) {
        None => Ok(None),
        Some(node) if node.plan.removing_since.is_none() => Err(Status::aborted(format!(
            "the removal of node {name} was cancelled"
        ))),
        Some(_) => Err(Status::deadline_exceeded(format!(
            "node {name} still has tasks after {DRAIN_TIMEOUT:?}; the removal continues"
        ))),
    }
}

/// Removes the node from Raft if it is a manager, and deletes it without a drain.
async fn force_remove(api: &Api, context: &WriteContext, node: &Node) -> Result<wire::Done, Status> {
    if let Some(manager) = &node.plan.manager {
        api.store.raft.ensure_removed(manager.raft_id).await?;
    }
    let id = node.id;
    let outcome = api
        .write(context, |plan| {
            let node = plan
                .state
                .node(id)
                .ok_or_else(|| Status::not_found(format!("node {id} no longer exists")))?;
            let mut transaction = Transaction::new();
            housekeeping::delete_node(&mut transaction, plan.state, node, plan.now);
            Ok(transaction)
        })
        .await?;
    Ok(outcome.to_done())
}
