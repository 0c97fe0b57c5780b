//! Computes the desired slots (numbered replicas) of a replicated service. Scaling up uses the lowest free
//! slot numbers, and scaling down removes the least useful tasks first. The caller creates and stops the
//! tasks.

use std::collections::BTreeMap;

use shoal_proto::id::NodeId;
use shoal_proto::object::service::SlotKey;

use super::context::ServiceContext;
use super::slot::{SlotMap, SlotTasks};
use super::{DesiredSlots, SlotRemoval};
use crate::draft::Draft;

/// The order in which slots are removed on scale-down. Later variants are removed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RemovalPriority {
    Running,
    /// The task runs but is draining its connections.
    Draining,
    /// The task has a node but is not running.
    Assigned,
    /// The task's node is down, drained, unsuitable or removed.
    Lost,
    Unassigned,
    /// The restart policy leaves the slot empty.
    Exhausted,
}

/// Returns the desired slots of a service with this many replicas.
pub(super) fn desired_slots(
    draft: &Draft<'_>,
    scope: &ServiceContext<'_>,
    slots: &SlotMap<'_>,
    replicas: u64,
) -> DesiredSlots {
    // A slot is occupied if it has an active task (`main`), or if the restart policy leaves it empty.
    let is_occupied = |slot: &&SlotTasks<'_>| slot.main.is_some() || scope.exhausted_slot(slot.key).is_some();
    let occupied = slots.values().filter(is_occupied);
    let mut kept: Vec<SlotKey> = Vec::with_capacity(slots.len());
    kept.extend(occupied.clone().map(|slot_tasks| slot_tasks.key));
    let wanted = usize::try_from(replicas).unwrap_or(usize::MAX);
    if kept.len() > wanted {
        kept = rank_for_keeping(scope, occupied);
        kept.truncate(wanted);
        kept.sort_unstable();
    }
    let missing = wanted - kept.len();
    let free = (1_u64..)
        .map(SlotKey::Number)
        .filter(|key| kept.binary_search(key).is_err());
    let create = free.take(missing.min(draft.budget)).collect();
    // `kept` is a subsequence of the slot keys, so one pass finds the other keys.
    let mut remaining = kept.iter().copied().peekable();
    let surplus = slots
        .keys()
        .copied()
        .filter(|key| remaining.next_if_eq(key).is_none());
    let surplus = surplus.map(|key| (key, SlotRemoval::ScaledDown)).collect();
    DesiredSlots {
        kept,
        create,
        surplus,
        truncated: missing > draft.budget,
    }
}

/// Sorts slots so that those to keep come first: by task state, then by fewest replicas on the same node,
/// then by lowest number. The primary of a stateful service tends to have a low slot number.
fn rank_for_keeping<'s, 'a: 's>(
    scope: &ServiceContext<'_>,
    slots: impl Iterator<Item = &'s SlotTasks<'a>>,
) -> Vec<SlotKey> {
    let mut by_priority: Vec<_> = slots.map(|slot| (removal_priority(scope, slot), slot)).collect();
    by_priority.sort_by_key(|(priority, slot)| (*priority, slot.key));
    // Number the slots on each node. Sorting by that number keeps every node's first replica before any
    // second one.
    let mut replicas_by_node: BTreeMap<NodeId, u64> = BTreeMap::new();
    let mut ranked = Vec::new();
    for (priority, slot) in by_priority {
        let nth = slot.main.and_then(|main| main.plan.node).map_or(0, |node| {
            let nth = replicas_by_node.entry(node).or_default();
            *nth += 1;
            *nth
        });
        ranked.push((priority, nth, slot.key));
    }
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, _, key)| key).collect()
}

fn removal_priority(scope: &ServiceContext<'_>, slot_tasks: &SlotTasks<'_>) -> RemovalPriority {
    match slot_tasks.main {
        None => RemovalPriority::Exhausted,
        Some(main) if main.plan.node.is_none() => RemovalPriority::Unassigned,
        Some(main) if !scope.task_node_state(main).is_valid() => RemovalPriority::Lost,
        // Prefer to remove a task that is already draining its connections.
        Some(main) if slot_tasks.is_running() && main.plan.connection_drain.is_some() => {
            RemovalPriority::Draining
        }
        Some(_) if slot_tasks.is_running() => RemovalPriority::Running,
        Some(_) => RemovalPriority::Assigned,
    }
}
