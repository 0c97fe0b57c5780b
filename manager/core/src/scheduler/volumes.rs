//! Pins tasks to the nodes that hold their [data](super::data).
//!
//! Each slot (one replica of a service) has its own copy of a named volume, and records the node with its data as
//! `volume_node`. A slot never starts with empty data on another node unless an operator requests it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::level;
use shoal_proto::object::overlap::exclusive_mount;
use shoal_proto::object::service::{Slot, SlotKey, TaskTemplate};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::volume::{CopyProblem, CopyStage, Volume, host_path_name};
use shoal_proto::spec::container::Mount;
use shoal_proto::spec::placeholder::{Segment, parse_segments};

use super::claims;
use super::data::{TaskData, named_volumes};
use super::filter::{VolumeBinding, VolumeLocation};
use crate::draft::Draft;
use crate::state::predicates::{host_path_owner, is_lost, is_reachable};
use crate::state::{ObjectKey, State};

/// Returns the records of the copies of volumes on `node` that the tasks mount.
pub fn mounted_copies(data: TaskData<'_>, node: NodeId) -> impl Iterator<Item = &Arc<Volume>> {
    data.volumes().flat_map(move |name| {
        data.state
            .volumes_on_node(node)
            .filter(move |volume| volume.name == name || volume.mounted_as() == name)
    })
}

/// Returns the records of the copies on `node` that this task mounts.
pub fn task_copies<'a>(
    state: &'a State,
    task: &'a Task,
    node: NodeId,
) -> impl Iterator<Item = &'a Arc<Volume>> {
    let copies = TaskData::of(state, task)
        .into_iter()
        .flat_map(move |data| mounted_copies(data, node));
    copies
        .filter(move |volume| expanded_name(state, volume.mounted_as(), task).as_ref() == Some(&volume.name))
}

/// Expands the placeholders in a volume's name. Returns `None` unless the slot's next task gets the same volume.
pub fn expanded_name(state: &State, name: &str, task: &Task) -> Option<String> {
    let service = state.service(task.plan.service)?;
    let description = || state.node(task.plan.node?)?.status.description.as_ref();
    let expand = |segment: Segment<'_>| {
        Some(match segment {
            Segment::Text(text) => text.to_owned(),
            Segment::Label(key) => service.settings.labels.get(key).cloned().unwrap_or_default(),
            Segment::Value(".Service.ID") => service.id.to_string(),
            Segment::Value(".Service.Name") => service.name.clone(),
            Segment::Value(".Node.ID") => task.plan.node?.to_string(),
            Segment::Value(".Node.Hostname") => state.node(task.plan.node?)?.name().into_owned(),
            Segment::Value(".Node.Platform.OS") => description()?.os.clone(),
            Segment::Value(".Node.Platform.Architecture") => description()?.arch.clone(),
            Segment::Value(".Task.Slot") => match task.plan.slot {
                SlotKey::Number(number) => number.to_string(),
                SlotKey::Node(node) => node.to_string(),
            },
            Segment::Value(_) => return None,
        })
    };
    parse_segments(name).ok()?.into_iter().map(expand).collect()
}

/// Returns data of the task that is on another node after all. An operator has chosen the copy there, or the task's
/// predecessor wrote to an anonymous volume as it stopped.
pub fn switched_volume<'a>(state: &'a State, task: &Task) -> Option<&'a str> {
    TaskData::of(state, task)?.names().find(|name| {
        let chosen = state
            .slot(task.plan.service, task.plan.slot)
            .and_then(|slot| slot.volume_node);
        let copy_on = |node| state.volumes_named(name).find(|volume| Some(volume.node) == node);
        chosen.is_some()
            && chosen != task.plan.node
            && copy_on(task.plan.node).is_none()
            && copy_on(chosen).is_some_and(|volume| volume.copy.is_some() || volume.origin.is_some())
    })
}

/// Returns a volume on which the task has kept running through a recovery of the cluster, although an operator had
/// replaced that copy. A newer copy of another lineage is no proof of that, because it may be a further replica's.
pub fn superseded_volume<'a>(state: &'a State, task: &'a Task) -> Option<&'a str> {
    let restore = state.cluster()?.restore?;
    if task.meta.created_at >= restore.restored_at
        || task.status.state != TaskState::Running
        || !is_reachable(state, task)
    {
        return None;
    }
    task_copies(state, task, task.plan.node?).find_map(|volume| {
        let copy = volume.copy.as_ref()?;
        let has_successor = copy.others.iter().any(|other| {
            other.is_newer
                && other
                    .mark
                    .is_some_and(|mark| mark.identity.lineage == copy.identity.lineage)
        });
        (has_successor || copy.problem == Some(CopyProblem::Stale)).then_some(volume.name.as_str())
    })
}

/// Returns whether a copy was restored beside the one in use, and has not been chosen. A slot must not take it merely
/// because its other volumes are on that node, or the services that share the volume would write to two copies.
pub fn is_withheld(state: &State, volume: &Volume) -> bool {
    volume.is_spare()
        && volume.restored_at.is_some()
        && volume.copy_record().stage != CopyStage::Marked
        && state
            .volumes_named(&volume.name)
            .any(|other| !other.is_spare() && state.node(other.node).is_some())
}

/// Returns whether the node's copy of this name [is withheld](is_withheld).
pub fn is_withheld_on(state: &State, name: &str, node: NodeId) -> bool {
    state
        .volumes_named(name)
        .any(|volume| volume.node == node && is_withheld(state, volume))
}

/// Returns the first node-bound volume that the template mounts writable.
pub fn exclusive_volume(template: &TaskTemplate) -> Option<&str> {
    exclusive_mount(template).and_then(Mount::local_volume)
}

/// Returns the node that holds a slot's data.
///
/// If that node is lost or removed, returns the node to which a backup has since been restored, if any. Other
/// volumes of the same name are ignored, because they may have started empty.
pub fn volume_node_of(state: &State, slot: &Slot, template: &TaskTemplate) -> Option<NodeId> {
    let volume_node = slot.volume_node?;
    let data = TaskData::of_service(state, slot.service, template).in_slot(slot.key);
    let volumes = || data.names().flat_map(move |name| state.volumes_named(name));
    let lost_at = match state.node(volume_node) {
        Some(node) if !is_lost(node) => return Some(volume_node),
        Some(node) => node.status.since,
        None => {
            // The node was removed, so the last time that its volumes changed hands stands in for the time of loss.
            let lost_copies = volumes().filter(|volume| volume.node == volume_node);
            lost_copies
                .map(|volume| {
                    volume
                        .copy
                        .as_ref()
                        .map_or(volume.meta.updated_at, |copy| copy.identity.since)
                })
                .max()
                .unwrap_or_default()
        }
    };
    // Find the newest copy that was restored after the loss, on a node that no other slot uses.
    let belongs_to_other_slot = |node: NodeId| {
        let mut slots = state.slots_of(slot.service);
        slots.any(|other| other.key != slot.key && other.volume_node == Some(node))
    };
    let restored = volumes().filter(|volume| !volume.is_spare()).filter(|volume| {
        let is_other_node = volume.node != volume_node && state.node(volume.node).is_some();
        is_other_node && volume.restored_at > Some(lost_at) && !belongs_to_other_slot(volume.node)
    });
    let newest = restored.max_by_key(|volume| (volume.restored_at, volume.id));
    // Deleting the records of a removed node's volumes is how an operator lets the slot start empty.
    let is_abandoned =
        state.node(volume_node).is_none() && volumes().all(|volume| volume.node != volume_node);
    newest
        .map(|volume| volume.node)
        .or((!is_abandoned).then_some(volume_node))
}

/// Returns the node with a task's data. For a slot without a copy of its own, that is the node of the only copy in use.
pub fn data_node(state: &State, task: &Task, template: &TaskTemplate) -> Option<NodeId> {
    let slot = state.slot(task.plan.service, task.plan.slot);
    let pinned = slot.and_then(|slot| volume_node_of(state, slot, template));
    let data = TaskData::of_task(state, task, template);
    let copies = || data.names().flat_map(|name| state.volumes_named(name));
    let has_own = copies().any(|volume| Some(volume.node) == pinned);
    if has_own || task.plan.node.is_some() || matches!(task.plan.slot, SlotKey::Node(_)) {
        return pinned;
    }
    let has_used = copies().any(|volume| !volume.is_spare());
    let mut nodes: BTreeSet<NodeId> = copies()
        .filter(|volume| !(has_used && volume.is_spare()))
        .map(|volume| volume.node)
        .collect();
    nodes.retain(|node| {
        state
            .slots_of(task.plan.service)
            .all(|slot| slot.volume_node != Some(*node))
    });
    nodes.first().copied().filter(|_| nodes.len() == 1).or(pinned)
}

/// Returns the volumes on a node that replicated services or jobs still need, as pairs of a volume's and a
/// service's name.
pub fn needed_volumes_on(state: &State, node: NodeId) -> BTreeSet<(&str, &str)> {
    let held: BTreeSet<&str> = state
        .volumes_on_node(node)
        .map(|volume| volume.name.as_str())
        .collect();
    let mut needed = BTreeSet::new();
    for service in state
        .services()
        .filter(|service| service.removed_at.is_none() && service.settings.mode.scale().is_some())
    {
        let Some(template) = state
            .revision(service.revision)
            .map(|revision| &revision.template)
        else {
            continue;
        };
        let is_volume_node = || {
            state
                .slots_of(service.id)
                .any(|slot| volume_node_of(state, slot, template) == Some(node))
        };
        let is_only_copy = |name: &str| {
            state
                .volumes_named(name)
                .all(|volume| volume.node == node || state.node(volume.node).is_none())
        };
        let names = TaskData::of_service(state, service.id, template)
            .names()
            .filter(|name| held.contains(name) && (is_only_copy(name) || is_volume_node()));
        needed.extend(names.map(|name| (name, service.name.as_str())));
    }
    needed
}

/// Returns a volume of the tasks that is being copied from or to `node`, or between any nodes if `node` is
/// `None`.
pub fn moving_volume(data: TaskData<'_>, node: Option<NodeId>) -> Option<&str> {
    data.volumes().find(|name| {
        let mut moves = data
            .state
            .volumes_named(name)
            .filter_map(|volume| volume.copying());
        moves.any(|relocation| node.is_none_or(|node| [relocation.from, relocation.to].contains(&node)))
    })
}

/// Returns a volume of the tasks that a backup holds on `node`, or on any node if `node` is `None`.
pub fn held_volume(data: TaskData<'_>, node: Option<NodeId>) -> Option<&str> {
    data.volumes().find(|name| {
        let held = data
            .state
            .backup_series(name)
            .and_then(|series| series.held_node());
        held.is_some_and(|held| node.is_none_or(|node| node == held))
    })
}

/// Returns the nodes to which a task's volumes restrict it.
pub fn binding(draft: &Draft<'_>, template: &TaskTemplate, task: &Task) -> VolumeBinding {
    let data = TaskData::of_task(draft.state, task, template);
    if data.volumes().next().is_none() && data.binds().next().is_none() {
        return VolumeBinding::Free;
    }
    let slot = draft.slot(task.plan.service, task.plan.slot);
    let volume_node = match task.plan.slot {
        SlotKey::Node(node) => Some(node),
        SlotKey::Number(_) => slot.and_then(|slot| volume_node_of(draft.state, slot, template)),
    };
    if let Some(volume) = moving_volume(data, volume_node) {
        return VolumeBinding::Moving(volume.to_owned());
    }
    if let Some(volume) = held_volume(data, volume_node) {
        return VolumeBinding::Held(volume.to_owned());
    }
    // A task of a global service is already tied to its node.
    if matches!(task.plan.slot, SlotKey::Node(_)) {
        return VolumeBinding::Free;
    }
    // For each volume, allow the slot's volume node if it has a copy, and else any copy that the slot may
    // use.
    let previous_node = slot.and_then(|slot| slot.volume_node);
    let volumes = data.volumes().map(|name| {
        let volumes = draft.volumes_named(name);
        let pinned_node = volume_node.filter(|pinned| {
            volumes.iter().any(|(node, _)| node == pinned) && !is_withheld_on(draft.state, name, *pinned)
        });
        let mut nodes = match pinned_node {
            Some(volume_node) => BTreeSet::from([volume_node]),
            None => usable_copies(draft, task, name, &volumes, previous_node),
        };
        if nodes.is_empty() {
            // A new volume is created on the node that has the slot's other volumes.
            nodes.extend(volume_node);
        }
        (name.to_owned(), nodes)
    });
    let paths = data.binds().filter_map(|(_, path)| {
        let owner = host_path_owner(draft.state, draft.state.service(task.plan.service)?);
        let mut nodes = data.nodes_with(draft, path);
        if let Some(pinned) = volume_node.filter(|pinned| nodes.contains(pinned)) {
            nodes = BTreeSet::from([pinned]);
        }
        Some((host_path_name(owner, path), nodes))
    });
    let locations = volumes.chain(paths).filter_map(|(volume, nodes)| {
        // Prefer to name a node that still exists, which is more useful in a message.
        let existing = nodes.iter().find(|node| draft.state.node(**node).is_some());
        let holder = *existing.or(nodes.first())?;
        Some(VolumeLocation {
            volume,
            holder,
            nodes,
        })
    });
    let locations: Vec<VolumeLocation> = locations.collect();
    if locations.is_empty() {
        claims::unpinned_binding(draft.state, template, task)
    } else {
        VolumeBinding::Pinned(locations)
    }
}

/// Records that the task's data is on `node`, and pins its slot there.
pub fn bind(draft: &mut Draft<'_>, template: &TaskTemplate, task: &Task, node: NodeId) {
    let state = draft.state;
    let data = TaskData::of_task(state, task, template);
    // A record that another service's task has just given up is needed after all.
    for volume in data
        .names()
        .flat_map(|name| state.volumes_named(name))
        .filter(|volume| volume.node == node)
    {
        draft.deleted.remove(&ObjectKey::Volume(volume.id));
    }
    let mut records = data.new_path_records(draft, task, node);
    records.extend(named_volumes(template).filter_map(|name| draft.new_volume(task, name, node)));
    let has_data = !records.is_empty()
        || data.is_node_bound()
        || data
            .binds()
            .any(|(_, path)| data.nodes_with(draft, path).contains(&node));
    let is_unused = state.level() >= level::FIFTH
        && task.plan.node.is_none()
        && matches!(task.plan.slot, SlotKey::Number(_));
    for record in records {
        draft.put_volume(task, Volume { is_unused, ..record });
    }
    if has_data {
        draft.pin_slot(task, Some(node));
    }
}

/// Returns the nodes with a copy of a volume that a slot may use. `volumes` holds the node and the owning
/// service of each copy. `previous_node` is the slot's previous volume node.
///
/// A copy that was last in use excludes the spare ones, even if the task cannot run on its node. The task then waits.
fn usable_copies(
    draft: &Draft<'_>,
    task: &Task,
    name: &str,
    volumes: &[(NodeId, ServiceId)],
    previous_node: Option<NodeId>,
) -> BTreeSet<NodeId> {
    let (state, service) = (draft.state, task.plan.service);
    let spares: BTreeMap<NodeId, &Arc<Volume>> = state
        .volumes_named(name)
        .filter(|volume| volume.is_spare())
        .map(|volume| (volume.node, volume))
        .collect();
    // Each slot has its own copy of a named volume, unless only other services own the copies in use. A relative
    // directory is the same for all replicas.
    let is_directory = state.template_of(task).is_some_and(|template| {
        let mut mounts = template.container.mounts.iter();
        mounts.any(|mount| mount.volume() == Some(name) && mount.replaces_local_path())
    });
    let is_shared = is_directory
        || state.volumes_named(name).any(|volume| volume.origin.is_some())
        || (volumes.iter().any(|(_, owner)| *owner != service)
            && volumes
                .iter()
                .all(|(node, owner)| *owner != service || spares.contains_key(node)));
    let claimed = draft.volume_nodes(service);
    let is_free = |node: NodeId| Some(node) == previous_node || !claimed.contains(&node);
    let mut nodes: BTreeSet<NodeId> = volumes
        .iter()
        .filter(|(node, owner)| is_shared || (*owner == service && is_free(*node)))
        .map(|(node, _)| *node)
        .collect();
    let Some(expanded) = expanded_name(state, name, task) else {
        return nodes;
    };
    let last_used: BTreeSet<NodeId> = state
        .volumes_named(&expanded)
        .filter(|volume| !volume.is_spare() && nodes.contains(&volume.node))
        .map(|volume| volume.node)
        .collect();
    if last_used.is_empty() || (expanded == name && spares.is_empty()) {
        return nodes;
    }
    let replicas = state.service(service).and_then(|it| it.settings.mode.scale());
    if is_directory || expanded != name || claimed.is_empty() || replicas <= Some(last_used.len() as u64) {
        return last_used;
    }
    // Further replicas take the spare copies, but never one that a later copy has replaced.
    nodes.retain(|node| spares.get(node).is_none_or(|spare| spare.problem().is_none()));
    nodes
}

#[cfg(test)]
mod tests;
