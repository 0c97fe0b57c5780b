//! Handles `MoveVolumes`: validates the volumes on their nodes, gets their services' images to the destination, and
//! records the move. A background job on the leader then copies the data.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_core::ops::{host_path, volume_move};
use shoal_core::state::{State, Transaction};
use shoal_proto::id::{NodeId, VolumeId};
use shoal_proto::object::node::Node;
use shoal_proto::object::volume::{FoundCopy, Volume};
use shoal_proto::suggest::suggest_names;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use super::rows::{self};
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::dispatcher::volumes::{NodeVolumes, losing_attributes};
use crate::names::node_name;
use crate::rpc::{RpcResult, error};

/// Starts or cancels the moves. Returns the ids of the volumes and of the services that mount them, without
/// waiting for the copy.
pub(crate) async fn handle(
    api: &Api,
    request: Request<wire::MoveVolumesRequest>,
) -> RpcResult<wire::MoveVolumesResponse> {
    let (caller, request) = split_request(request)?;
    let names = super::distinct_names(&request.names)?;
    let action = format!("volume move {}", request.names.join(" "));
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let state = api.linearizable_view().await?.state;
    for name in &names {
        host_path::check_is_volume(name, "move").map_err(error::from_rejection)?;
    }
    // Resolve each name to one volume record.
    let from = (!request.from.is_empty())
        .then(|| refs::node(&state, &request.from))
        .transpose()?
        .map(|node| node.id);
    let node_volumes = api.dispatcher.list_all_volumes(&state, false).await;
    let volumes = names.iter().map(|name| find(&state, &node_volumes, name, from));
    let volumes = volumes.collect::<Result<Vec<_>, _>>()?;

    let mut warnings = Vec::new();
    let outcome = if request.cancel {
        api.write(&context, |plan| {
            cancel(plan.state, &reload(plan.state, &volumes)?)
        })
        .await?
    } else {
        let to = refs::node(&state, &request.to)?;
        // Check the nodes only for new moves. A repeated command may find the copy already in progress.
        for volume in volumes
            .iter()
            .filter(|volume| needs_copy(volume, to.id) && volume.copying().is_none())
        {
            check_nodes(&state, &node_volumes, volume, &to)?;
            warnings.extend(check_attributes(
                &state,
                &node_volumes,
                volume,
                to.id,
                request.remove_source,
            )?);
        }
        let begin = |state: &State| {
            let mut volumes = reload(state, &volumes)?;
            volumes.retain(|volume| needs_copy(volume, to.id));
            volume_move::begin(state, &volumes, &to, request.remove_source).map_err(error::from_rejection)
        };
        if !begin(&state)?.changes.is_empty() {
            fetch_images(api, &state, &volumes, &to).await?;
        }
        api.write(&context, |plan| begin(plan.state)).await?
    };
    let services = volumes
        .iter()
        .flat_map(|volume| volume_move::services(&state, volume));
    let services: BTreeSet<_> = services.map(|(service, _)| service.id.to_string()).collect();
    Ok(Response::new(wire::MoveVolumesResponse {
        index: outcome.index,
        volume_ids: volumes.iter().map(|volume| volume.id.to_string()).collect(),
        service_ids: services.into_iter().collect(),
        warnings,
    }))
}

/// Gets the images of the tasks that a move stops to its destination, so that they are not down during a pull.
async fn fetch_images(api: &Api, state: &State, volumes: &[Arc<Volume>], to: &Node) -> Result<(), Status> {
    let moving = volumes.iter().filter(|volume| needs_copy(volume, to.id));
    let tasks = moving.flat_map(|volume| volume_move::users(state, volume));
    let active = tasks.filter(|task| task.plan.desired.wants_to_run());
    let services: BTreeSet<_> = active.map(|task| task.plan.service).collect();
    for service in services.into_iter().filter_map(|id| state.service(id)) {
        let Some(revision) = state.revision(service.revision) else {
            continue;
        };
        let (dispatcher, image) = (&api.dispatcher, revision.template.container.image_reference());
        let found = dispatcher.look_for_image(&[to.id], &image).await;
        if found.values().any(|found| found.present) || dispatcher.pull_image(revision, to.id).await {
            continue;
        }
        dispatcher.copy_image(revision, to.id).await.map_err(|cause| {
            Status::failed_precondition(format!(
                "nothing was moved, because node {0} can neither pull nor copy the image {image} of service {1} \
                 ({cause}): run `docker pull` or `docker load` on {0}, and try again",
                to.name(),
                service.name
            ))
        })?;
    }
    Ok(())
}

/// Returns false for a volume that is already on the destination, as after a repeated command. That command
/// only waits for the services.
fn needs_copy(volume: &Volume, to: NodeId) -> bool {
    volume.node != to
}

/// Returns the current records of `volumes`. Fails if one was removed.
fn reload(state: &State, volumes: &[Arc<Volume>]) -> Result<Vec<Arc<Volume>>, Status> {
    let read = |id: VolumeId| {
        state
            .volume(id)
            .cloned()
            .ok_or_else(|| Status::aborted("a volume was removed during the request"))
    };
    volumes.iter().map(|volume| read(volume.id)).collect()
}

/// Returns the record of the volume to move. `from` selects the source if several nodes have the name.
fn find(
    state: &State,
    node_volumes: &NodeVolumes,
    name: &str,
    from: Option<NodeId>,
) -> Result<Arc<Volume>, Status> {
    let is_used = |volume: &Arc<Volume>| !volume.is_spare() && state.node(volume.node).is_some();
    let skips_spares = from.is_none() && state.volumes_named(name).any(is_used);
    let mut records = state
        .volumes_named(name)
        .filter(|volume| !(skips_spares && volume.is_spare()))
        .filter(|volume| state.node(volume.node).is_some() && from.is_none_or(|from| volume.node == from));
    match (records.next(), records.next()) {
        (Some(volume), None) => Ok(volume.clone()),
        (Some(_), Some(_)) => Err(Status::invalid_argument(format!(
            "several nodes have a volume {name}: choose the source with --from"
        ))),
        (None, _) => {
            if let Some(used) = state
                .volumes_named(name)
                .find(|volume| state.node(volume.node).is_some())
            {
                return Err(Status::not_found(format!(
                    "the copy of volume {name} that services use is on node {}: omit --from to move that one",
                    node_name(state, used.node)
                )));
            }
            let mut reported = node_volumes
                .values()
                .flat_map(rows::reported)
                .filter(|reported| reported.name == name);
            Err(match reported.find(|reported| !is_plain_directory(reported)) {
                Some(reported) => Status::failed_precondition(driver_backed_message(reported)),
                None => Status::not_found(format!(
                    "no service has used a local volume {name:?} on a node of the cluster: `shoal volume ls` lists the volumes and their nodes{}",
                    suggest_names(name, state.volumes().map(|volume| &volume.name))
                )),
            })
        }
    }
}

/// Returns whether the volume is a directory of the `local` driver, with no device or share mounted.
fn is_plain_directory(reported: &wire::VolumeSeen) -> bool {
    reported.driver == "local"
        && !["type", "device", "o"]
            .iter()
            .any(|key| reported.options.contains_key(*key))
}

fn driver_backed_message(reported: &wire::VolumeSeen) -> String {
    format!(
        "cannot move volume {}: it is backed by a driver or a mounted device; use the storage system's own \
         tools",
        reported.name
    )
}

/// Checks that the source node has the volume as a plain directory that no running container other than a
/// task uses, and that `to` has no volume of that name, except the one that a failed move left there.
fn check_nodes(state: &State, node_volumes: &NodeVolumes, volume: &Volume, to: &Node) -> Result<(), Status> {
    let name = &volume.name;
    let find_on = |node: &Node| match node_volumes.get(&node.id) {
        Some(Ok(report)) => Ok(report.volumes.iter().find(|reported| reported.name == *name)),
        Some(Err(error)) => Err(Status::failed_precondition(format!(
            "cannot move volume {name}, because node {} is unreachable: {error}",
            node.name()
        ))),
        None => Err(Status::failed_precondition(format!(
            "cannot move volume {name}, because node {} has no agent",
            node.name()
        ))),
    };
    let restore = format!(
        "restore it with `shoal volume restore --node {} {name} FILE`",
        to.name()
    );
    let from = state.node(volume.node).ok_or_else(|| {
        Status::failed_precondition(format!("the node of volume {name} was removed: {restore}"))
    })?;
    let source = find_on(from)?.ok_or_else(|| {
        Status::failed_precondition(format!(
            "volume {name} is gone from node {}: {restore}",
            from.name()
        ))
    })?;
    if !is_plain_directory(source) {
        return Err(Status::failed_precondition(driver_backed_message(source)));
    }
    if let Some(user) = source
        .users
        .iter()
        .find(|user| user.task_id.is_empty() && !user.ended)
    {
        return Err(Status::failed_precondition(format!(
            "container {} on {} uses volume {name} and is not a task: stop it first",
            user.container,
            from.name()
        )));
    }
    let is_left_over = |found: &wire::VolumeSeen| {
        volume
            .relocation
            .as_ref()
            .is_some_and(|failed| failed.to == to.id)
            && FoundCopy::from_text(found.mark.as_deref()) == FoundCopy::Filled
            && found.users.is_empty()
    };
    if find_on(to)?.is_some_and(|found| !is_left_over(found))
        || state.volumes_named(name).any(|other| other.node == to.id)
    {
        return Err(Status::failed_precondition(format!(
            "node {0} already has a volume {name}: if its data is no longer needed, run `shoal volume rm \
             --node {0} {name}` first",
            to.name()
        )));
    }
    Ok(())
}

/// Returns a warning if a copy between the two nodes loses attributes. Fails instead if the source would be deleted.
fn check_attributes(
    state: &State,
    node_volumes: &NodeVolumes,
    volume: &Volume,
    to: NodeId,
    remove_source: bool,
) -> Result<Option<String>, Status> {
    let Some(node) = losing_attributes(node_volumes, [volume.node, to]) else {
        return Ok(None);
    };
    let loss = format!(
        "the copy of volume {} loses its files' ACLs, extended attributes and holes, because node {} has an \
         Engine with userns-remap",
        volume.name,
        node_name(state, node)
    );
    if remove_source {
        return Err(Status::failed_precondition(format!(
            "{loss}: move it without --remove-source, check the copy, then run `shoal volume rm --node`"
        )));
    }
    Ok(Some(loss))
}

/// Marks the moves as failed. Only a move that is still copying can be cancelled.
fn cancel(state: &State, volumes: &[Arc<Volume>]) -> Result<Transaction, Status> {
    match volumes.iter().find(|volume| volume.copying().is_none()) {
        Some(volume) => Err(Status::failed_precondition(format!(
            "volume {} is not being copied: `shoal volume ls` shows where it is",
            volume.name
        ))),
        None => Ok(volume_move::cancel(state, volumes)),
    }
}
