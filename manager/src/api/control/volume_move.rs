//! Handles `MoveVolumes`: validates the volumes on their nodes and records the move. A background job on the
//! leader then copies the data.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_core::relocation;
use shoal_core::state::{Group, State};
use shoal_proto::id::{NodeId, VolumeId};
use shoal_proto::level;
use shoal_proto::node::Node;
use shoal_proto::volume::{RelocationState, Volume};
use shoal_proto::wire::{self, Invalid};
use tonic::{Request, Response, Status};

use super::volume_rows::Heard;
use super::{Answer, volume};
use crate::api::read::Freshness;
use crate::api::write::{Intent, open};
use crate::api::{Api, fault, refs};

/// Minimum cluster level for volume moves. The write would be rejected below this level anyway, but only
/// after the nodes have been queried.
const LEVEL: u32 = 2;
const VOLUMES_MAX: usize = 100;

pub(super) async fn handle(
    api: &Api,
    request: Request<wire::MoveVolumesRequest>,
) -> Answer<wire::MoveVolumesResponse> {
    let (caller, asked) = open(request)?;
    let names: BTreeSet<&str> = asked.names.iter().map(String::as_str).collect();
    if !(1..=VOLUMES_MAX).contains(&names.len()) {
        return Err(Invalid::new("names", format!("must name 1 to {VOLUMES_MAX} volumes")).into());
    }
    let action = format!("volume move {}", asked.names.join(" "));
    let intent = Intent::new(&caller, &asked.request_id, action)?;
    let state = api.view(Freshness::Linearizable).await?.state;
    if state.level() < LEVEL {
        let message = level::upgrade_needed("`shoal volume move`", LEVEL);
        return Err(Status::failed_precondition(message));
    }
    let from = (!asked.from.is_empty())
        .then(|| refs::node(&state, &asked.from))
        .transpose()?
        .map(|node| node.id);
    let heard = volume::ask_all(api, &state, false).await;
    let volumes = names.iter().map(|name| find(&state, &heard, name, from));
    let volumes = volumes.collect::<Result<Vec<_>, _>>()?;

    let outcome = if asked.cancel {
        api.write(&intent, |plan| cancel(&current(plan.state, &volumes)?))
            .await?
    } else {
        let to = refs::node(&state, &asked.to)?;
        for volume in volumes
            .iter()
            .filter(|volume| needs_copy(volume, to.id) && volume.copying().is_none())
        {
            check_nodes(&state, &heard, volume, &to).map_err(Status::failed_precondition)?;
        }
        let begin = |state: &State| {
            let mut volumes = current(state, &volumes)?;
            volumes.retain(|volume| needs_copy(volume, to.id));
            relocation::begin(state, &volumes, &to, asked.remove_source).map_err(fault::refused)
        };
        api.write(&intent, |plan| begin(plan.state)).await?
    };
    let services = volumes
        .iter()
        .flat_map(|volume| relocation::services(&state, volume));
    let services: BTreeSet<_> = services.map(|(service, _)| service.id.to_string()).collect();
    Ok(Response::new(wire::MoveVolumesResponse {
        index: outcome.index,
        volume_ids: volumes.iter().map(|volume| volume.id.to_string()).collect(),
        service_ids: services.into_iter().collect(),
    }))
}

/// Returns false for a volume that is already on the destination, as after a repeated command. That command
/// only waits for the services.
fn needs_copy(volume: &Volume, to: NodeId) -> bool {
    volume.node != to
}

fn current(state: &State, volumes: &[Arc<Volume>]) -> Result<Vec<Arc<Volume>>, Status> {
    let read = |id: VolumeId| {
        state
            .volume(id)
            .cloned()
            .ok_or_else(|| Status::aborted("a volume was removed meanwhile"))
    };
    volumes.iter().map(|volume| read(volume.id)).collect()
}

fn find(state: &State, heard: &Heard, name: &str, from: Option<NodeId>) -> Result<Arc<Volume>, Status> {
    let mut known = state
        .volumes_named(name)
        .filter(|volume| state.node(volume.node).is_some() && from.is_none_or(|from| volume.node == from));
    match (known.next(), known.next()) {
        (Some(volume), None) => Ok(volume.clone()),
        (Some(_), Some(_)) => Err(Status::invalid_argument(format!(
            "several nodes have a volume {name}: choose the source with --from"
        ))),
        (None, _) => {
            let mut seen = heard
                .values()
                .flatten()
                .flatten()
                .filter(|seen| seen.name == name);
            Err(match seen.find(|seen| !is_plain_directory(seen)) {
                Some(seen) => Status::failed_precondition(driver_backed(seen)),
                None => Status::not_found(format!(
                    "no service has used a local volume {name:?} on a node of the cluster: `shoal volume ls` lists the volumes and their nodes"
                )),
            })
        }
    }
}

fn is_plain_directory(seen: &wire::VolumeSeen) -> bool {
    seen.driver == "local"
        && !["type", "device", "o"]
            .iter()
            .any(|key| seen.options.contains_key(*key))
}

fn driver_backed(seen: &wire::VolumeSeen) -> String {
    format!(
        "volume {} is backed by a driver or a mounted device, so its data is not the node's to move: use the storage's own tools",
        seen.name
    )
}

fn check_nodes(state: &State, heard: &Heard, volume: &Volume, to: &Node) -> Result<(), String> {
    let name = &volume.name;
    let on = |node: &Node| match heard.get(&node.id) {
        Some(Ok(volumes)) => Ok(volumes.iter().find(|seen| seen.name == *name)),
        Some(Err(why)) => Err(format!(
            "cannot move volume {name}, because node {} is unreachable: {why}",
            node.name()
        )),
        None => Err(format!(
            "cannot move volume {name}, because node {} has no agent",
            node.name()
        )),
    };
    let restore = format!(
        "restore it with `shoal volume restore --node {} {name} FILE`",
        to.name()
    );
    let from = state
        .node(volume.node)
        .ok_or_else(|| format!("the node of volume {name} was removed: {restore}"))?;
    let source =
        on(from)?.ok_or_else(|| format!("volume {name} is gone from node {}: {restore}", from.name()))?;
    if !is_plain_directory(source) {
        return Err(driver_backed(source));
    }
    if let Some(user) = source
        .users
        .iter()
        .find(|user| user.task_id.is_empty() && !user.ended)
    {
        return Err(format!(
            "container {} on {} uses volume {name} and is not a task: stop it first",
            user.container,
            from.name()
        ));
    }
    if on(to)?.is_some() || state.volumes_named(name).any(|other| other.node == to.id) {
        return Err(format!(
            "node {0} already has a volume {name}: if its data can go, run `shoal volume rm --node {0} {name}` first",
            to.name()
        ));
    }
    Ok(())
}

fn cancel(volumes: &[Arc<Volume>]) -> Result<Group, Status> {
    let mut group = Group::new();
    for volume in volumes {
        let state = volume.relocation.as_ref().map(|relocation| &relocation.state);
        if state != Some(&RelocationState::Copying) {
            return Err(Status::failed_precondition(format!(
                "volume {} is not being copied: `shoal volume ls` shows where it is",
                volume.name
            )));
        }
        group.put(relocation::fail(volume, "it was cancelled".to_owned()));
    }
    Ok(group)
}
