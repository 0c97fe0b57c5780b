//! Previews task placement for a proposed change, by running the real leader on a copy of the state.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;

use super::cluster::DryRunCluster;
use crate::ids::IdSource;
use crate::state::predicates::is_unfinished;
use crate::state::{Group, Proposal, State};
use crate::text;

/// The predicted placement of one service's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlacementPreview {
    /// The number of tasks on each node.
    pub nodes: BTreeMap<NodeId, u64>,
    /// The distinct reasons why other tasks would stay pending.
    pub pending_reasons: Vec<String>,
}

/// Predicts the placement of `services` after `group` is applied. Returns an empty map if the group would be
/// rejected.
#[must_use]
pub fn preview_placement(
    state: &State,
    group: Group,
    services: &BTreeSet<ServiceId>,
    now: Timestamp,
) -> BTreeMap<ServiceId, PlacementPreview> {
    let mut after = state.clone();
    let proposal = Proposal::new(now.max(state.newest_time()), Cause::default(), vec![group]);
    let applied = after.apply(state.index() + 1, &proposal);
    if applied.results.iter().any(Result::is_err) {
        return BTreeMap::new();
    }
    let mut cluster = DryRunCluster::new(&after, now, IdSource::from_seed(state.index()));
    cluster.run();
    services
        .iter()
        .map(|id| (*id, preview_service(&cluster.state, *id)))
        .collect()
}

fn preview_service(state: &State, service: ServiceId) -> PlacementPreview {
    let mut preview = PlacementPreview::default();
    let tasks = state.tasks_of_service(service);
    for task in tasks.filter(|task| task.plan.desired.wants_to_run() && is_unfinished(task)) {
        match (task.plan.node, task.plan.pending.as_deref()) {
            (Some(node), _) => *preview.nodes.entry(node).or_default() += 1,
            (None, reason) => {
                let reason = reason.map_or_else(
                    || "not placed yet".to_owned(),
                    |reason| text::reason(state, reason),
                );
                if !preview.pending_reasons.contains(&reason) {
                    preview.pending_reasons.push(reason);
                }
            }
        }
    }
    preview
}
