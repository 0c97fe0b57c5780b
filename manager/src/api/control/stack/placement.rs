//! Predicts task placement for a dry-run deploy by running the scheduler on a copy of the state. Read-only.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_core::scheduler::colocation::{VolumeGroup, volume_groups};
use shoal_core::simulate::{preview_placement, state_after};
use shoal_core::state::{State, Transaction};
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::node::Availability;
use shoal_proto::wire;
use tonic::{Code, Status};

use super::host_paths::lacking_nodes;
use crate::api::Api;
use crate::api::control::simulate::run_blocking;
use crate::names::node_name;

/// Adds the nodes of the tasks and of the volumes.
pub(super) async fn add_predictions(
    api: &Api,
    state: State,
    transaction: Transaction,
    response: &mut wire::StackDeployed,
) -> Result<(), Status> {
    let after = state_after(&state, transaction.clone(), api.store.leader.now());
    add_task_nodes(api, state, transaction, response).await?;
    if let Some((after, stack)) = after.zip(response.id.parse().ok()) {
        for group in volume_groups(&after, stack) {
            let ranked = rank_nodes(api, &after, group, &response.changes).await;
            response.volume_groups.push(ranked);
        }
    }
    Ok(())
}

/// Prefers the nodes that have the services' host paths, then those that take new tasks, then the scheduler's choice.
async fn rank_nodes(
    api: &Api,
    state: &State,
    mut group: VolumeGroup,
    changes: &[wire::StackChange],
) -> wire::VolumeGroup {
    let mut services = Vec::new();
    for service in group.services.iter().filter_map(|id| state.service(*id)) {
        services.extend(
            state
                .revision(service.revision)
                .map(|revision| (service.name.as_str(), &*revision.template)),
        );
    }
    let names = BTreeSet::from_iter(services.iter().map(|(name, _)| (*name).to_owned()));
    let lacking = match group.nodes.len() {
        0 | 1 => BTreeSet::new(),
        _ => lacking_nodes(api, &services, &group.nodes).await,
    };
    let rank = |id: &NodeId| {
        let is_shunned = state
            .node(*id)
            .is_none_or(|node| node.plan.availability != Availability::Active || node.full_disk().is_some());
        let own = changes.iter().filter(|change| names.contains(&change.name));
        let tasks: u64 = own
            .filter_map(|change| change.places.get(&node_name(state, *id)))
            .sum();
        (lacking.contains(id), is_shunned, Reverse(tasks))
    };
    group.nodes.sort_by_cached_key(rank);
    wire::VolumeGroup {
        volumes: group.volumes.into_iter().collect(),
        services: names.into_iter().collect(),
        node_ids: group.nodes.iter().map(NodeId::to_string).collect(),
    }
}

/// Adds to each changed service the nodes that its tasks would run on, and the reasons that tasks would stay
/// pending. Adds only a warning if the manager is at its simulation limit.
async fn add_task_nodes(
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
