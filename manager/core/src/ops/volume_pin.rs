//! Pins the replicas of new services to chosen copies of their volumes, in the transaction that creates them.
//!
//! Swarm leaves a copy of a volume on every node where a task once ran, so a search by name is ambiguous. A pin writes
//! the records that the scheduler would write for a first task on that node. The template gets no constraint, so a
//! later deploy of the same file changes nothing.

use std::collections::BTreeMap;

use shoal_proto::id::NodeId;
use shoal_proto::object::service::{Slot, SlotKey};
use shoal_proto::object::volume::Volume;

use super::{PlanContext, volume_copy};
use crate::scheduler::volumes::node_bound;
use crate::state::{Change, Object, Transaction};

/// The node of each replica, from slot 1 on, by service name.
pub type VolumePins = BTreeMap<String, Vec<NodeId>>;

/// Adds the slots and volume records for the pinned services that `transaction` creates.
pub fn add(plan: &mut PlanContext<'_>, transaction: &mut Transaction, pins: &VolumePins) {
    let (mut pinned, mut revisions) = (Vec::new(), BTreeMap::new());
    for change in &transaction.changes {
        match change {
            Change::Put(Object::Service(service)) if plan.state.service(service.id).is_none() => {
                pinned.extend(pins.get(&service.name).map(|nodes| (service.revision, nodes)));
            }
            Change::Put(Object::Revision(revision)) => drop(revisions.insert(revision.id, revision.clone())),
            _ => {}
        }
    }
    // The owning service of each chosen copy, by volume name and node.
    let mut copies: BTreeMap<&str, BTreeMap<NodeId, _>> = BTreeMap::new();
    for (revision, nodes) in pinned
        .into_iter()
        .filter_map(|(id, nodes)| Some((revisions.get(&id)?, nodes)))
    {
        for (number, node) in (1..).zip(nodes) {
            transaction.put(Slot {
                volume_node: Some(*node),
                ..Slot::new(revision.service, SlotKey::Number(number), revision.id)
            });
            for name in node_bound(&revision.template) {
                copies.entry(name).or_default().insert(*node, revision.service);
            }
        }
    }
    for (name, mut unrecorded) in copies {
        for record in plan.state.volumes_named(name) {
            if unrecorded.remove(&record.node).is_some()
                && let Some(chosen) = volume_copy::pinned(plan, record)
            {
                transaction.put(chosen);
            }
        }
        for (node, service) in unrecorded {
            let record = Volume::new(plan.ids.volume(plan.now), name, node, service);
            transaction.put(volume_copy::pinned(plan, &record).unwrap_or(record));
        }
    }
}
