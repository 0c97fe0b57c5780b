//! Volume handlers: list and remove.
//!
//! Volume data lives on the nodes, and the cluster state only records which node holds a volume. Handlers
//! therefore query every agent and merge the results with those records. A volume can be removed only while
//! it is unused. A host path has only a record, and its removal leaves the files.

pub(super) mod choice;
mod compose;
pub(super) mod discovery;
pub(super) mod guard;
mod paths;
pub(super) mod relocate;
pub(super) mod rows;
pub(super) mod search;
mod sharing;
pub(super) mod transfer;

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_core::ops::volume_copy;
use shoal_core::state::{State, Transaction};
use shoal_proto::id::NodeId;
use shoal_proto::object::task::DesiredState;
use shoal_proto::object::volume::{describe_data, host_path_in};
use shoal_proto::wire;
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Response, Status};

use crate::api::filters::Filters;
use crate::api::redact::Redactor;
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::dispatcher::volumes::{LIST_TIMEOUT, NodeVolumes, VolumeListing};
use crate::rpc::RpcResult;

/// Time that a removal waits for the agents to delete the containers of removed tasks.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of volumes in one request.
const VOLUMES_MAX: usize = 100;
const FILTERS: [&str; 6] = ["name", "node", "service", "stack", "label", "driver"];

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListVolumesRequest>,
) -> RpcResult<wire::ListVolumesResponse> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let filters = Filters::parse(&request.filters, &FILTERS)?;
    let view = api.view(request.stale).await?;
    let node_volumes = if request.stale {
        NodeVolumes::new()
    } else {
        api.dispatcher.list_all_volumes(&view.state, request.sizes).await
    };
    let unresponsive_nodes = unresponsive_nodes(&view.state, &node_volumes);
    let compose_mounts = compose::mounts(&view.state, &node_volumes, &redactor);
    let mut volumes = rows::rows(&view.state, node_volumes);
    volumes.retain(|row| rows::matches_filters(&filters, row));
    volumes.iter_mut().for_each(|row| redactor.volume(row));
    Ok(view.respond(wire::ListVolumesResponse {
        volumes,
        silent: unresponsive_nodes,
        index: view.index(),
        compose_mounts,
    }))
}

fn unresponsive_nodes(state: &State, node_volumes: &NodeVolumes) -> Vec<wire::SilentNode> {
    let unresponsive_nodes = node_volumes.iter().filter_map(|(node, result)| {
        let hostname = state.node(*node).map(|node| node.name().into_owned());
        Some(wire::SilentNode {
            node_id: node.to_string(),
            hostname: hostname.unwrap_or_default(),
            why: rows::gap(result)?,
        })
    });
    unresponsive_nodes.collect()
}

/// Deletes a volume's record and then its data. Fails if a task, a container or a move uses the volume.
pub(super) async fn remove(api: &Api, request: Request<wire::RemoveVolumeRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let action = format!("volume rm {}", request.name);
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let state = api.linearizable_view().await?.state;
    let node_volumes = match host_path_in(&request.name) {
        Some(_) => NodeVolumes::new(),
        None => list_once_released(api, &state, &request.name, &request.node).await,
    };
    // A retry finds no volume if the first attempt removed it. The data is known to be gone only if every
    // node has responded.
    let all_responded = node_volumes.values().all(|result| rows::gap(result).is_none());
    let is_retry = state.idempotency_record(context.request).is_some();
    let row = match select(
        &state,
        node_volumes,
        &request.name,
        &request.node,
        VolumeCandidates::All,
    ) {
        Err(status) if status.code() == Code::NotFound && is_retry && all_responded => {
            // The write returns the result of the first attempt.
            let outcome = api.write(&context, |_| Ok(Transaction::new())).await?;
            return Ok(Response::new(outcome.to_done()));
        }
        row => row?,
    };
    api.authorize_volume(&context, &row)?;
    let node = node_of(&row)?;
    let check_no_task_or_move = |state: &State| match rows::mounting_task(state, &row.name, node) {
        Some(task) => Err(in_use(&row, &format!("task {task}"))),
        None if state
            .volumes_named(&row.name)
            .any(|volume| volume.copying().is_some()) =>
        {
            Err(Status::failed_precondition(format!(
                "volume {0} is being moved: wait, or run `shoal volume move --cancel {0}`",
                row.name
            )))
        }
        None => check_no_backup(state, &row.name, node),
    };
    check_no_task_or_move(&api.state())?;
    check_no_container(&row)?;
    // Delete the record first, unless a task has started to use the volume. If deleting the data then fails,
    // the volume is still listed and the removal can be retried.
    let outcome = api
        .write(&context, |plan| {
            check_no_task_or_move(plan.state)?;
            Ok(volume_copy::removed(plan.state, &row.name, node))
        })
        .await?;
    if outcome.written.is_empty() {
        // The volume had no record, so the write left no trace in the audit log.
        api.auditor
            .record_access(&caller, &context.cause.action, &format!("volume {}", row.name))
            .await;
    }
    // `seen` is set if the node reported the volume, so there is data to delete.
    if row.seen.is_some() {
        api.dispatcher
            .remove_volume(node, &row.name)
            .await
            .map_err(|reason| {
                Status::failed_precondition(format!(
                    "node {} failed to remove volume {}: {reason}",
                    row.hostname, row.name
                ))
            })?;
    }
    Ok(Response::new(outcome.to_done()))
}

/// Returns the distinct volume names of a request.
fn distinct_names(names: &[String]) -> Result<Vec<String>, Status> {
    let names: BTreeSet<&String> = names.iter().collect();
    if !(1..=VOLUMES_MAX).contains(&names.len()) {
        return Err(wire::InvalidField::new("names", format!("must name 1 to {VOLUMES_MAX} volumes")).into());
    }
    Ok(names.into_iter().cloned().collect())
}

/// The volumes that a name may resolve to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VolumeCandidates {
    /// Considers every volume, including the records on removed nodes.
    All,
    /// Considers the record on a removed node only if no current member has a volume of that name.
    PreferMembers,
}

/// Queries the nodes for the volume to back up or restore. An empty `node` matches any node.
async fn resolve(api: &Api, name: &str, node: &str) -> Result<wire::VolumeRow, Status> {
    let state = api.linearizable_view().await?.state;
    let node_volumes = api.dispatcher.list_all_volumes(&state, false).await;
    select(&state, node_volumes, name, node, VolumeCandidates::PreferMembers)
}

/// Resolves a volume name and an optional node to one volume. Fails if the volume's node is a member that did
/// not respond.
fn select(
    state: &State,
    node_volumes: NodeVolumes,
    name: &str,
    node: &str,
    candidates: VolumeCandidates,
) -> Result<wire::VolumeRow, Status> {
    let unresponsive_nodes = unresponsive_nodes(state, &node_volumes);
    let mut rows = rows::rows(state, node_volumes);
    // A row has no hostname if its node was removed.
    let is_on_member = |row: &wire::VolumeRow| row.name == name && !row.hostname.is_empty();
    if candidates == VolumeCandidates::PreferMembers && rows.iter().any(is_on_member) {
        rows.retain(is_on_member);
    }
    let row = rows::select_one(rows, &unresponsive_nodes, name, node)?;
    // `answered` means that the node responded. The record on a removed node needs no response, nor does
    // that of a host path.
    if row.answered || row.hostname.is_empty() || host_path_in(name).is_some() {
        return Ok(row);
    }
    let reason = unresponsive_nodes.iter().find(|node| node.node_id == row.node_id);
    let reason = reason.map_or("it was not queried", |node| &node.why);
    let text = format!(
        "volume {} is on node {}, which cannot be reached: {reason}",
        row.name, row.hostname
    );
    Err(Status::failed_precondition(text))
}

pub(super) fn node_of(row: &wire::VolumeRow) -> Result<NodeId, Status> {
    row.node_id
        .parse()
        .map_err(|_| Status::internal("a volume has no node"))
}

fn in_use(row: &wire::VolumeRow, user: &str) -> Status {
    Status::failed_precondition(format!(
        "{} on node {} is in use by {user}: remove that first",
        describe_data(&row.name),
        row.hostname
    ))
}

/// Lists the volumes on all nodes, once no container of a removed task mounts the volume `name`. An agent reports a
/// task as stopped before it deletes the container. If `only_node` names a node, the copies on others are not awaited.
async fn list_once_released(api: &Api, state: &State, name: &str, only_node: &str) -> NodeVolumes {
    let only_node = Some(only_node).filter(|node| !node.is_empty());
    let only_node = only_node.and_then(|node| refs::node(state, node).ok());
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let is_held = |result: &VolumeListing| {
        let volumes = rows::reported(result).iter().filter(|volume| volume.name == name);
        volumes
            .flat_map(|volume| &volume.users)
            .any(|user| is_being_deleted(state, user))
    };
    let mut node_volumes = api.dispatcher.list_all_volumes(state, false).await;
    for (&node, result) in &mut node_volumes {
        let is_selected = only_node.as_ref().is_none_or(|only| only.id == node);
        while is_selected && is_held(result) && Instant::now() < deadline {
            sleep(RELEASE_POLL_INTERVAL).await;
            (_, *result) = api
                .dispatcher
                .list_node_volumes(node, wire::LookAtVolumes::default(), LIST_TIMEOUT)
                .await;
        }
    }
    node_volumes
}

fn is_being_deleted(state: &State, user: &wire::VolumeUser) -> bool {
    let is_removed = |id| {
        state
            .task(id)
            .is_none_or(|task| task.plan.desired == DesiredState::Remove)
    };
    !user.running && user.task_id.parse().is_ok_and(is_removed)
}

/// Fails if a container on the node holds the volume: a task container that has not ended, or any container
/// that is not a task.
fn check_no_container(row: &wire::VolumeRow) -> Result<(), Status> {
    let users = row.seen.iter().flat_map(|volume| &volume.users);
    let mut holding = users.filter(|user| !user.ended || user.task_id.is_empty());
    match holding.next() {
        None => Ok(()),
        Some(user) => Err(in_use(row, &format!("container {}", user.container))),
    }
}

/// Fails while a backup has stopped the tasks of this volume, which then only appears to be unused.
fn check_no_backup(state: &State, name: &str, node: NodeId) -> Result<(), Status> {
    if state.backup_series(name).and_then(|series| series.held_node()) != Some(node) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "volume {name} is being backed up: wait until `shoal backup status` shows the result"
    )))
}
