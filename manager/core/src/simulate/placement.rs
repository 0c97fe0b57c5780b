//! Previews task placement for a proposed change, by running the real leader on a copy of the state.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::Cause;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::differs_only_in_placement;
use shoal_proto::object::task::Task;
use shoal_proto::time::Timestamp;

use super::cluster::DryRunCluster;
use super::compare::displacement;
use super::release::place_new_sets;
use crate::ids::IdSource;
use crate::state::predicates::{is_serving, is_unfinished, lost_since};
use crate::state::{Proposal, State, Transaction};
use crate::text;

/// The predicted placement of one service's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlacementPreview {
    /// The number of tasks on each node.
    pub nodes: BTreeMap<NodeId, u64>,
    /// The distinct reasons why other tasks would stay pending.
    pub pending_reasons: Vec<String>,
    /// A warning if a change of the placement alone interrupts the service, which its spec does not show.
    pub interruption: Option<String>,
    /// A warning for each task of another service that is displaced, and for each partner that is interrupted.
    pub side_effects: Vec<String>,
}

/// Predicts the placement of `services` after `transaction` is applied. Returns an empty map if the transaction would
/// be rejected. For a service that starts a release, the prediction is that of the new replica set.
pub fn preview_placement(
    state: &State,
    transaction: Transaction,
    services: &BTreeSet<ServiceId>,
    now: Timestamp,
) -> BTreeMap<ServiceId, PlacementPreview> {
    let mut new_sets = place_new_sets(state, &transaction, now);
    let Some(after) = state_after(state, transaction, now) else {
        return BTreeMap::new();
    };
    let mut cluster = DryRunCluster::new(&after, now, IdSource::from_seed(state.index()));
    let moved = services
        .iter()
        .copied()
        .filter(|id| changes_only_placement(state, &after, *id));
    cluster.interruptions.add(state, moved);
    let revision = |state: &State, id| state.service(id).map(|service| service.revision);
    let separated = after.separated_services().into_iter();
    cluster.interruptions.add(
        state,
        separated.filter(|id| revision(state, *id) == revision(&after, *id)),
    );
    cluster.run();
    let mut preview = |id| {
        new_sets.remove(&id).unwrap_or_else(|| PlacementPreview {
            side_effects: side_effects(state, &cluster, id, services),
            ..preview_service(&cluster, id)
        })
    };
    services.iter().map(|id| (*id, preview(*id))).collect()
}

/// Returns the state after `transaction`, or `None` if that would be rejected.
pub fn state_after(state: &State, transaction: Transaction, now: Timestamp) -> Option<State> {
    let mut after = state.clone();
    let proposal = Proposal::new(now.max(state.newest_time()), Cause::default(), vec![transaction]);
    let applied = after.apply(state.index() + 1, &proposal);
    applied.results.iter().all(Result::is_ok).then_some(after)
}

fn changes_only_placement(before: &State, after: &State, service: ServiceId) -> bool {
    let [old, new] = [before, after].map(|state| state.revision(state.service(service)?.revision));
    old.zip(new)
        .is_some_and(|(old, new)| old.id != new.id && differs_only_in_placement(&old.template, &new.template))
}

/// Describes the effects of one of the `changed` services on other services.
fn side_effects(
    before: &State,
    cluster: &DryRunCluster,
    id: ServiceId,
    changed: &BTreeSet<ServiceId>,
) -> Vec<String> {
    let after = &cluster.state;
    let Some(service) = after.service(id) else {
        return Vec::new();
    };
    let cause = Reason::Displaced(service.name.clone());
    let victims = after
        .tasks_since(before)
        .filter_map(|(old, _)| old)
        .filter(|old| old.plan.desired.wants_to_run() && displacement(after, old.id) == Some(&cause));
    let displaced = victims.map(|victim| {
        let replaced = after
            .tasks_of_slot(victim.plan.service, victim.plan.slot)
            .any(|next| is_serving(after, next));
        let result = if replaced {
            "restarts on another node"
        } else {
            "then stays pending"
        };
        format!(
            "{} displaces {}, which {result}",
            service.name,
            text::task_name(after, victim)
        )
    });
    let partners: BTreeSet<ServiceId> = after
        .partners_of(service)
        .iter()
        .map(|(partner, _)| partner.id)
        .collect();
    let unchanged = partners.difference(changed);
    let interrupted =
        unchanged.filter_map(|partner| cluster.interruptions.warning(after, *partner, "update"));
    displaced.chain(interrupted).collect()
}

fn preview_service(cluster: &DryRunCluster, service: ServiceId) -> PlacementPreview {
    let state = &cluster.state;
    let mut preview = PlacementPreview::default();
    for task in state.tasks_of_service(service) {
        if task.plan.desired.wants_to_run() && is_unfinished(task) && lost_since(state, task).is_none() {
            preview.add(state, task);
        }
    }
    // A service that is left without a node has a warning of its own.
    if !preview.nodes.is_empty() {
        preview.interruption = cluster.interruptions.warning(state, service, "update");
    }
    preview
}

impl PlacementPreview {
    /// Records the node of a task, or the reason why it has none.
    pub(super) fn add(&mut self, state: &State, task: &Task) {
        if let Some(node) = task.plan.node {
            *self.nodes.entry(node).or_default() += 1;
            return;
        }
        let pending = task.plan.pending.as_deref();
        let reason = pending.map_or_else(
            || "not placed yet".to_owned(),
            |reason| text::reason(state, reason),
        );
        if !self.pending_reasons.contains(&reason) {
            self.pending_reasons.push(reason);
        }
    }
}
