//! Predicts task placement for a dry-run deploy by running the scheduler on a copy of the state. Read-only.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_core::simulate::preview_placement;
use shoal_core::state::{State, Transaction};
use shoal_proto::id::ServiceId;
use shoal_proto::wire;
use tonic::{Code, Status};

use crate::api::Api;
use crate::api::control::simulate::run_blocking;
use crate::names::node_name;

/// Adds to each changed service the nodes that its tasks would run on, and the reasons that tasks would stay
/// pending. Adds only a warning if the manager is at its simulation limit.
pub(super) async fn add_predictions(
    api: &Api,
    state: State,
    transaction: Transaction,
    response: &mut wire::StackDeployed,
) -> Result<(), Status> {
    // Select the services that the deploy creates or updates. A removed one has no `after` spec.
    let changes = response.changes.iter();
    let services = changes.filter(|change| change.kind == "service" && change.after.is_some());
    let services: BTreeSet<ServiceId> = services.filter_map(|change| change.id.parse().ok()).collect();
    if services.is_empty() {
        return Ok(());
    }
    let state = Arc::new(state);
    let now = api.store.leader.now();
    let preview = move |state: &State| preview_placement(state, transaction, &services, now);
    let placements = match run_blocking(api, &state, preview).await {
        Err(busy) if busy.code() == Code::ResourceExhausted => {
            let warning = "task placement preview skipped: the manager is busy with other simulations";
            response.warnings.push(warning.to_owned());
            return Ok(());
        }
        placements => placements?,
    };
    for change in &mut response.changes {
        let id = change.id.parse::<ServiceId>().ok();
        if let Some(preview) = id.and_then(|id| placements.get(&id)) {
            let nodes = preview.nodes.iter();
            change.places = nodes
                .map(|(id, tasks)| (node_name(&state, *id), *tasks))
                .collect();
            change.waits.clone_from(&preview.pending_reasons);
            response
                .warnings
                .extend(preview.interruption.iter().chain(&preview.side_effects).cloned());
        }
    }
    Ok(())
}
