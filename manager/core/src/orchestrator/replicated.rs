//! Computes the desired slots (numbered replicas) of a replicated service. Scaling up uses the lowest free
//! slot numbers, and scaling down removes the least useful tasks first. The caller creates and stops the
//! tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::DesiredState;
use shoal_proto::object::volume::Volume;

use super::context::{ServiceContext, TaskNodeState};
use super::slot::{SlotMap, SlotTasks};
use super::{DesiredSlots, SlotRemoval};
use crate::draft::Draft;
use crate::scheduler::data::TaskData;
use crate::scheduler::spread::{label_value, spread_labels};
use crate::state::predicates::node_of;

/// The order in which slots are removed on scale-down. Later variants are removed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RemovalPriority {
    /// The slot has the anonymous volume or the host path of the service's time with one replica.
    HasData,
    Running,
    /// The task runs, but is draining its connections or must leave its node.
    Leaving,
    /// The task has a node but is not running.
    Assigned,
    /// The task's node is down or removed, or the task must leave it and is not running.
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
    }
    // A slot that was stopped but not removed, as for a backup, returns under its number to find its claim.
    let is_interrupted = |slot: &&SlotTasks<'_>| {
        !is_occupied(slot)
            && slot
                .all
                .iter()
                .any(|task| task.plan.desired == DesiredState::Shutdown)
    };
    let interrupted = slots.values().filter(is_interrupted).map(|slot| slot.key);
    kept.extend(interrupted.take(wanted - kept.len()));
    kept.sort_unstable();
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

/// Sorts slots so that those to keep come first: by task state, then evenly over the spread preferences and
/// the nodes, then by lowest number. The primary of a stateful service tends to have a low slot number.
fn rank_for_keeping<'s, 'a: 's>(
    scope: &ServiceContext<'_>,
    slots: impl Iterator<Item = &'s SlotTasks<'a>>,
) -> Vec<SlotKey> {
    let mut ranked: Vec<_> = slots.map(|slot| (removal_priority(scope, slot), slot)).collect();
    ranked.sort_by_key(|(priority, slot)| (*priority, slot.key));
    let volume_node = |key| scope.state.slot(scope.service.id, key)?.volume_node;
    interleave(&mut ranked, |slot| {
        slot.main
            .and_then(|main| main.plan.node)
            .or_else(|| volume_node(slot.key))
    });
    let labels = spread_labels(&scope.desired.template.placement.spread);
    for depth in (1..=labels.len()).rev() {
        interleave(&mut ranked, |slot| {
            let node = node_of(scope.state, slot.main?)?;
            Some(
                labels[..depth]
                    .iter()
                    .map(|label| label_value(label, node))
                    .collect::<Vec<_>>(),
            )
        });
    }
    ranked.into_iter().map(|(_, slot)| slot.key).collect()
}

/// Reorders the slots of each priority so that every group's first slot comes before any second one, and so on. Slots
/// without a group come last, because they hold no place.
fn interleave<G: Ord>(
    ranked: &mut [(RemovalPriority, &SlotTasks<'_>)],
    group: impl Fn(&SlotTasks<'_>) -> Option<G>,
) {
    let (mut sizes, mut positions) = (BTreeMap::new(), BTreeMap::new());
    for (_, slot) in ranked.iter() {
        if let Some(group) = group(slot) {
            let size = sizes.entry(group).or_insert(0_u64);
            *size += 1;
            positions.insert(slot.key, *size);
        }
    }
    let position = |slot: &SlotTasks<'_>| positions.get(&slot.key).copied().unwrap_or(u64::MAX);
    ranked.sort_by_cached_key(|(priority, slot)| (*priority, position(slot)));
}

fn removal_priority(scope: &ServiceContext<'_>, slot_tasks: &SlotTasks<'_>) -> RemovalPriority {
    let data = TaskData::of_revision(scope.state, scope.desired);
    let is_own = |volume: &Arc<Volume>| {
        volume.origin.as_ref().map(|it| SlotKey::Number(it.slot)) == Some(slot_tasks.key)
    };
    let is_on_node =
        |volume: &Arc<Volume>| slot_tasks.main.and_then(|main| main.plan.node) == Some(volume.node);
    match slot_tasks.main {
        _ if data.anonymous_volumes().any(is_own) || data.host_paths().any(is_on_node) => {
            RemovalPriority::HasData
        }
        None => RemovalPriority::Exhausted,
        Some(main) if main.plan.node.is_none() => RemovalPriority::Unassigned,
        Some(main) => match (scope.task_node_state(main), slot_tasks.is_running()) {
            (TaskNodeState::Valid, true) if main.plan.connection_drain.is_none() => RemovalPriority::Running,
            (TaskNodeState::Valid | TaskNodeState::MustLeave(_), true) => RemovalPriority::Leaving,
            (TaskNodeState::Valid, false) => RemovalPriority::Assigned,
            _ => RemovalPriority::Lost,
        },
    }
}
