//! Computes the desired slots of a global service: one per suitable node. The caller creates and stops the
//! tasks.

use std::collections::BTreeMap;

use shoal_proto::object::node::Availability;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;

use super::context::ServiceContext;
use super::restart;
use super::slot::SlotTasks;
use super::{DesiredSlots, SlotRemoval};
use crate::draft::Draft;
use crate::scheduler::filter;

/// Returns the desired slots of a global service.
///
/// An existing slot is kept while its node is down or paused. A new slot is created only on an available
/// node.
#[must_use]
pub(super) fn desired_slots(
    draft: &Draft<'_>,
    scope: &ServiceContext<'_>,
    slots: &BTreeMap<SlotKey, SlotTasks<'_>>,
) -> DesiredSlots {
    let mut desired = DesiredSlots::default();
    let request = scope.request(scope.desired.id);
    for node in scope.state.nodes() {
        let key = SlotKey::Node(node.id);
        let slot_tasks = slots.get(&key);
        let has_history = slot_tasks.is_some();
        let unsuitable = request.as_ref().and_then(|request| request.suitability(node));
        if node.plan.removing_since.is_some() || node.plan.availability == Availability::Drain {
            if has_history {
                desired
                    .surplus
                    .push((key, SlotRemoval::Stopped(Reason::NodeDrained(node.id))));
            }
        } else if let Some(obstacle) = unsuitable {
            if has_history {
                let reason = Reason::NodeUnsuitable(node.id, Box::new(obstacle));
                desired.surplus.push((key, SlotRemoval::Stopped(reason)));
            }
        } else if slot_tasks.is_some_and(|slot_tasks| slot_tasks.main.is_some())
            || is_exhausted(draft, scope, key)
        {
            desired.kept.insert(key);
        } else if filter::availability(node).is_none() {
            desired.create.push(key);
        }
    }
    let removed = slots.keys().filter_map(|key| match key {
        SlotKey::Node(node) if scope.state.node(*node).is_none() => {
            Some((*key, SlotRemoval::NodeRemoved(Reason::NodeRemoved(*node))))
        }
        _ => None,
    });
    desired.surplus.extend(removed);
    desired
}

fn is_exhausted(draft: &Draft<'_>, scope: &ServiceContext<'_>, key: SlotKey) -> bool {
    let policy = &scope.service.settings.restart;
    draft
        .slot(scope.service.id, key)
        .is_some_and(|slot| restart::is_exhausted(policy, slot))
}
