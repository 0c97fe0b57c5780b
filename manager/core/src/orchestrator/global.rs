//! Computes the desired slots of a global service. A *slot* is one replica, and a global service has one per
//! suitable node. The caller creates and stops the tasks.

use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;

use super::context::ServiceContext;
use super::slot::SlotMap;
use super::{DesiredSlots, SlotRemoval};
use crate::scheduler::filter;
use crate::state::State;
use crate::state::predicates::is_drained;

/// Returns the desired slots of a global service.
///
/// An existing slot is kept while its node is down or paused. A new slot is created only on an available
/// node.
pub(super) fn desired_slots(scope: &ServiceContext<'_>, slots: &SlotMap<'_>) -> DesiredSlots {
    let mut desired = DesiredSlots::default();
    for node in scope.state.nodes() {
        let key = SlotKey::Node(node.id);
        let slot_tasks = slots.get(&key);
        let is_active = slot_tasks.is_some_and(|slot_tasks| slot_tasks.main.is_some());
        if let Some(reason) = ineligible_reason(scope, node) {
            desired
                .surplus
                .extend(slot_tasks.map(|_| (key, SlotRemoval::Stopped(reason))));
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
    if is_drained(node) {
        return Some(Reason::NodeDrained(node.id));
    }
    let request = scope.request(scope.desired.id)?;
    let obstacle = request.suitability_obstacle(node)?;
    Some(Reason::NodeUnsuitable(node.id, Box::new(obstacle)))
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
