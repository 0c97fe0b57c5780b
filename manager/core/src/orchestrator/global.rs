//! Computes the desired slots of a global service. A *slot* is one replica, and a global service has one per
//! suitable node. The caller creates and stops the tasks.

use shoal_proto::id::RevisionId;
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::update::RolloutState;

use super::context::ServiceContext;
use super::slot::SlotMap;
use super::{DesiredSlots, SlotRemoval};
use crate::scheduler::explain::tally;
use crate::scheduler::filter;
use crate::state::State;
use crate::state::predicates::{is_drained, is_reachable, node_of, rollout_state};

/// Returns the desired slots of a global service.
///
/// An existing slot is kept while its node is down or paused. A new slot is created only on an available
/// node.
pub(super) fn desired_slots(scope: &ServiceContext<'_>, slots: &SlotMap<'_>) -> DesiredSlots {
    let mut desired = DesiredSlots::default();
    let kept_revision = refused_placement(scope).and(revision_to_keep(scope));
    let revision = kept_revision.unwrap_or(scope.desired.id);
    for node in scope.state.nodes() {
        let key = SlotKey::Node(node.id);
        let slot_tasks = slots.get(&key);
        let is_active = slot_tasks.is_some_and(|slot_tasks| slot_tasks.main.is_some());
        if let Some(reason) = ineligible_for(scope, revision, node) {
            let removal = match reason {
                Reason::ScaledDown => SlotRemoval::ScaledDown,
                reason => SlotRemoval::Stopped(reason),
            };
            desired.surplus.extend(slot_tasks.map(|_| (key, removal)));
        } else if is_active || scope.exhausted_slot(key).is_some() {
            desired.kept.push(key);
        } else if filter::availability_obstacle(node).is_none() {
            desired.create.push(key);
        }
    }
    desired.remove_slots_of_removed_nodes(scope.state, slots.keys());
    desired
}

/// Returns the reason why a node must not run a task of a global service or job.
pub(super) fn ineligible_reason(scope: &ServiceContext<'_>, node: &Node) -> Option<Reason> {
    ineligible_for(scope, scope.desired.id, node)
}

fn ineligible_for(scope: &ServiceContext<'_>, revision: RevisionId, node: &Node) -> Option<Reason> {
    if scope.service.stopped_replicas.is_some() {
        return Some(Reason::ScaledDown);
    }
    if is_drained(node) {
        return Some(Reason::NodeDrained(node.id));
    }
    let request = scope.request(revision)?;
    let obstacle = request.suitability_obstacle(node)?;
    Some(Reason::NodeUnsuitable(node.id, Box::new(obstacle)))
}

/// Returns whether any node can start or keep a task of the desired revision.
pub(super) fn has_node(scope: &ServiceContext<'_>) -> bool {
    let available = scope
        .state
        .nodes()
        .filter(|node| filter::availability_obstacle(node).is_none());
    let mut nodes = available
        .map(AsRef::as_ref)
        .chain(nodes_in_use(scope.state, scope.service));
    nodes.any(|node| ineligible_reason(scope, node).is_none())
}

/// Returns the revision that an unfinished update, or a rollback to a template that is not the good one, replaces.
fn revision_to_keep(scope: &ServiceContext<'_>) -> Option<RevisionId> {
    let is_on_trial = rollout_state(scope.service) != RolloutState::Completed && scope.has_new_template();
    scope
        .revision_before_update()
        .or(scope.service.good_revision.filter(|_| is_on_trial))
}

/// Returns the obstacles if a rollout's placement would stop all tasks of a global service that has `min_available` or
/// rolls back on failure. That rollout fails. With `failure_action: pause`, it parks the service.
pub(super) fn refused_placement(scope: &ServiceContext<'_>) -> Option<Reason> {
    let settings = &scope.service.settings;
    let is_guarded = settings.min_available > 0 || settings.update.failure_action.may_roll_back();
    let kept = revision_to_keep(scope).filter(|_| scope.is_global() && is_guarded && !has_node(scope))?;
    let (request, kept) = (scope.request(scope.desired.id)?, scope.request(kept)?);
    let suits_no_node = scope
        .state
        .nodes()
        .all(|node| request.suitability_obstacle(node).is_some());
    let nodes = scope.state.nodes().filter(|node| {
        let key = SlotKey::Node(node.id);
        let mut tasks = scope.state.tasks_of_slot(scope.service.id, key);
        // A drained node would get its task back later.
        tasks.any(|task| task.plan.desired.wants_to_run())
            || scope.exhausted_slot(key).is_some()
            || (suits_no_node && is_drained(node) && kept.suitability_obstacle(node).is_none())
    });
    let obstacles = tally(nodes.filter_map(|node| request.suitability_obstacle(node)));
    (!obstacles.is_empty()).then_some(Reason::NoSuitableNode(obstacles))
}

/// Returns the node of each task that should run, unless the node is lost.
pub(super) fn nodes_in_use<'a>(state: &'a State, service: &Service) -> impl Iterator<Item = &'a Node> {
    let tasks = state.tasks_of_service(service.id);
    let active = tasks.filter(|task| task.plan.desired.wants_to_run() && is_reachable(state, task));
    active.filter_map(|task| node_of(state, task)).map(AsRef::as_ref)
}

impl DesiredSlots {
    /// Marks those of `keys` as surplus whose node was removed from the cluster.
    pub(super) fn remove_slots_of_removed_nodes<'k>(
        &mut self,
        state: &State,
        keys: impl Iterator<Item = &'k SlotKey>,
    ) {
        for key in keys {
            if let SlotKey::Node(node) = *key
                && state.node(node).is_none()
            {
                let reason = Reason::NodeRemoved(node);
                self.surplus.push((*key, SlotRemoval::NodeRemoved(reason)));
            }
        }
    }
}
