//! Predicts task placement for a dry-run deploy by running the scheduler on a copy of the state. Read-only.

use std::collections::BTreeSet;

use shoal_core::simulate::{PlacementPreview, preview_placement};
use shoal_core::state::{Group, State};
use shoal_proto::id::ServiceId;
use shoal_proto::wire;
use tonic::Status;

use crate::api::{Api, error, try_acquire};

/// Adds to each changed service the nodes that its tasks would run on, and the reasons that tasks would stay
/// pending. Adds only a warning if the manager is at its simulation limit.
pub(super) async fn add_predictions(
    api: &Api,
    (state, group): (State, Group),
    response: &mut wire::StackDeployed,
) -> Result<(), Status> {
    let changes = response.changes.iter();
    let services = changes.filter(|change| change.kind == "service" && change.after.is_some());
    let services: BTreeSet<ServiceId> = services.filter_map(|change| change.id.parse().ok()).collect();
    if services.is_empty() {
        return Ok(());
    }
    let Ok(permit) = try_acquire(
        &api.inner.simulations,
        "simulations",
        crate::api::control::SIMULATIONS_MAX,
    ) else {
        response
            .warnings
            .push("task placement preview skipped: the manager is busy with other simulations".to_owned());
        return Ok(());
    };
    let now = api.inner.leader.now();
    let placements = tokio::task::spawn_blocking(move || {
        let placements = preview_placement(&state, group, &services, now);
        drop(permit);
        (state, placements)
    });
    let (state, placements) = placements.await.map_err(error::internal)?;
    for change in &mut response.changes {
        let id = change.id.parse::<ServiceId>().ok();
        let Some(PlacementPreview {
            nodes,
            pending_reasons: waits,
        }) = id.and_then(|id| placements.get(&id))
        else {
            continue;
        };
        let name = |(id, tasks): (&shoal_proto::id::NodeId, &u64)| {
            let node = state.node(*id);
            (
                node.map_or_else(|| id.to_string(), |node| node.name().into_owned()),
                *tasks,
            )
        };
        change.places = nodes.iter().map(name).collect();
        change.waits.clone_from(waits);
    }
    Ok(())
}
