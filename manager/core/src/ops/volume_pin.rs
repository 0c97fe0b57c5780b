//! Pins the replicas of new services to chosen copies of their volumes, in the transaction that creates them.
//!
//! Swarm leaves a copy of a volume on every node where a task once ran, so a search by name is ambiguous. A pin writes
//! the records that the scheduler would write for a first task on that node. The template gets no constraint, so a
//! later deploy of the same file changes nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::data::{DataOrigin, Storage};
use shoal_proto::object::service::{Service, Slot, SlotKey};
use shoal_proto::object::volume::Volume;

use super::{PlanContext, volume_copy};
use crate::scheduler::data::named_volumes;
use crate::state::predicates::origin_names;
use crate::state::{Change, Object, Transaction};

/// The pins of a request, by service name.
pub type VolumePins = BTreeMap<String, VolumePin>;

/// The location of a new service's data.
#[derive(Debug, Clone)]
pub struct VolumePin {
    /// The node of each replica, from slot 1 on.
    pub nodes: Vec<NodeId>,
    /// The anonymous volumes that the first replica takes over: each name, by its path in the container.
    pub anonymous_volumes: BTreeMap<String, String>,
}

/// Adds the slots and volume records for the pinned services that `transaction` creates.
pub fn add(plan: &mut PlanContext<'_>, transaction: &mut Transaction, pins: &VolumePins) {
    let (mut pinned, mut revisions, mut heirs) = (Vec::new(), BTreeMap::new(), Vec::new());
    for change in &transaction.changes {
        match change {
            Change::Put(Object::Service(service)) if plan.state.service(service.id).is_none() => {
                if let Some(pin) = pins.get(&service.name) {
                    pinned.push((service.revision, &pin.nodes));
                    heirs.push((Arc::clone(service), pin));
                }
            }
            Change::Put(Object::Revision(revision)) => drop(revisions.insert(revision.id, revision.clone())),
            _ => {}
        }
    }
    for (service, pin) in heirs {
        add_anonymous(plan, transaction, &service, pin);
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
            for name in named_volumes(&revision.template) {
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

/// Records the pin's anonymous volumes as if a task of the service had written to them.
fn add_anonymous(plan: &mut PlanContext<'_>, transaction: &mut Transaction, heir: &Service, pin: &VolumePin) {
    let Some(&node) = pin.nodes.first() else {
        return;
    };
    let new_stack = transaction.changes.iter().find_map(|change| match change {
        Change::Put(Object::Stack(stack)) if Some(stack.id) == heir.stack => Some(stack.name.clone()),
        _ => None,
    });
    let (stack, service_name) = origin_names(plan.state, heir);
    let (names, service) = ((new_stack.as_deref().unwrap_or(stack), service_name), heir.id);
    for (path, name) in &pin.anonymous_volumes {
        let origin = Some(DataOrigin::new(names, 1, path, Storage::Written));
        let is_chosen = |volume: &Volume| volume.name == *name && volume.node == node;
        // An earlier move can have left another volume for this path. It stays, as a volume without a service.
        for other in plan
            .state
            .volumes()
            .filter(|other| other.origin == origin && !is_chosen(other))
        {
            transaction.put(Volume {
                origin: None,
                ..Volume::clone(other)
            });
        }
        let record = match plan.state.volumes_named(name).find(|volume| is_chosen(volume)) {
            Some(earlier) => Volume::clone(earlier),
            None => Volume::new(plan.ids.volume(plan.now), name, node, service),
        };
        transaction.put(Volume {
            service,
            origin,
            ..volume_copy::pinned(plan, &record).unwrap_or(record)
        });
    }
}
