//! Handles `UseVolumes`: queries the nodes for their copies, and records the operator's choice.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_core::ops::volume_copy::{self, Choice, Sightings};
use shoal_core::ops::volume_move;
use shoal_core::scheduler::volumes::switched_volume;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::object::volume::host_path_in;
use shoal_proto::wire;
use tonic::{Request, Response};

use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::dispatcher::volumes::sightings;
use crate::rpc::{RpcResult, error};

const SWITCH_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn handle(
    api: &Api,
    request: Request<wire::UseVolumesRequest>,
) -> RpcResult<wire::UseVolumesResponse> {
    let (caller, request) = split_request(request)?;
    let names = super::distinct_names(&request.names)?;
    let empty = if request.empty { " --empty" } else { "" };
    let action = format!("volume use{empty} --node {} {}", request.node, names.join(" "));
    let context = WriteContext::new(&caller, &request.request_id, action)?;
    let state = api.linearizable_view().await?.state;
    let from = match request.from.parse::<NodeId>() {
        // A removed node has only its ID.
        Ok(id) => Some(id),
        Err(_) if request.from.is_empty() => None,
        Err(_) => Some(refs::node(&state, &request.from)?.id),
    };
    let choice = Choice {
        names: &names,
        node: refs::node(&state, &request.node)?.id,
        from,
        allow_empty: request.empty,
    };
    super::paths::check_choice(api, &state, &choice).await?;
    let seen = match names.iter().all(|name| host_path_in(name).is_some()) {
        true => Sightings::new(),
        false => sightings(&api.dispatcher.list_all_volumes(&state, false).await),
    };
    let outcome = api
        .write(&context, |plan| {
            volume_copy::choose(plan, &choice, &seen).map_err(error::from_rejection)
        })
        .await?;
    wait_for_switch(api).await;
    let volumes = names
        .iter()
        .flat_map(|name| outcome.state.volumes_named(name))
        .filter(|volume| volume.node == choice.node);
    let services = volumes.flat_map(|volume| volume_move::services(&outcome.state, volume));
    // While scheduling is paused, no service changes.
    let services = services.filter(|_| !state.is_paused());
    let services: BTreeSet<_> = services.map(|(service, _)| service.id.to_string()).collect();
    Ok(Response::new(wire::UseVolumesResponse {
        index: outcome.index,
        service_ids: services.into_iter().collect(),
    }))
}

/// Waits until the orchestrator has stopped the tasks on the copies that were given up. Until then, their services
/// would look settled to the client.
pub(super) async fn wait_for_switch(api: &Api) {
    let is_done = |state: &State| {
        let mut active = state
            .tasks()
            .filter(|task| task.plan.desired.wants_to_run() && task.plan.node.is_some());
        let is_pending = active.any(|task| switched_volume(state, task).is_some());
        (state.is_paused() || !is_pending).then_some(())
    };
    tokio::time::timeout(SWITCH_TIMEOUT, api.store.wait_for(is_done))
        .await
        .ok();
}
