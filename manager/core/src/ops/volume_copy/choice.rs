//! Plans an operator's choice of a copy: `shoal volume use` and `rm`.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::service::{Service, Slot};
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::{CopyProblem, CopyRecord, CopyStage, FoundCopy, Volume, host_path_in};

use super::{
    Sightings, adopted, idle_copies, known_identities, left_behind, may_have_moved, require_found, successor,
};
use crate::ops::volume_move::{
    best_destination, check_no_move, services, services_with_removed, suggest_destination, validate_service,
};
use crate::ops::{ErrorKind, PlanContext, PlanError};
use crate::scheduler::data::TaskData;
use crate::scheduler::filter::availability_obstacle;
use crate::state::predicates::is_unfinished;
use crate::state::{Guard, ObjectKey, State, Transaction};
use crate::text;

/// The request of `shoal volume use`.
#[derive(Debug, Clone, Copy)]
pub struct Choice<'a> {
    /// Distinct volume names.
    pub names: &'a [String],
    /// The node with the copies to use.
    pub node: NodeId,
    /// The node with the copies to give up, if the services use several.
    pub from: Option<NodeId>,
    /// Whether the volumes that the node lacks start empty.
    pub allow_empty: bool,
}

pub(super) fn refuse<T>(message: String) -> Result<T, PlanError> {
    Err(ErrorKind::FailedPrecondition.error(message))
}

/// Makes the services use the copies on one node. The copies that they leave stay on their nodes.
pub fn choose(
    plan: &mut PlanContext<'_>,
    choice: &Choice<'_>,
    sightings: &Sightings,
) -> Result<Transaction, PlanError> {
    let (state, node) = (plan.state, text::node_name(plan.state, choice.node));
    let mut switches = Vec::new();
    for name in choice.names {
        if host_path_in(name).is_some() {
            switches.push(chosen_path(state, name, choice)?);
            continue;
        }
        let found = require_found(state, sightings, choice.node, name)?;
        let old = replaced_record(state, name, choice.node, choice.from)?;
        if found == FoundCopy::Missing && old.is_none() {
            return refuse(format!(
                "volume {name:?} not found on node {node}: list volumes with `shoal volume ls`"
            ));
        }
        if found == FoundCopy::Missing && !choice.allow_empty {
            return refuse(format!(
                "node {node} has no volume {name}: restore it, or pass --empty to start without its data"
            ));
        }
        let old = old.unwrap_or_else(|| Arc::new(adopted(plan, name, choice.node, sightings)));
        let next = chosen_record(plan, &old, (choice.node, found), sightings);
        switches.push((old, next));
    }
    if choice.allow_empty
        && switches
            .iter()
            .all(|(_, next)| next.host_path().is_none() && next.copy_record().stage != CopyStage::Empty)
    {
        return refuse(format!(
            "node {node} has {}: omit --empty to use that data, or first run `docker volume rm` on the node",
            text::volumes(choice.names)
        ));
    }
    switch_records(state, switches)
}

/// Returns the record of a host path, and the one that says that its files are on the chosen node.
fn chosen_path(state: &State, name: &str, choice: &Choice<'_>) -> Result<(Arc<Volume>, Volume), PlanError> {
    let is_known = state.volumes_named(name).next().is_some();
    let Some(old) = replaced_record(state, name, choice.node, choice.from.filter(|_| is_known))? else {
        return refuse(format!(
            "no service uses the host path {name}: list them with `shoal volume ls`"
        ));
    };
    let mut next = Volume {
        node: choice.node,
        is_unused: false,
        ..Volume::clone(&old)
    };
    if let Some(origin) = &mut next.origin {
        origin.is_mount_point = false;
    }
    Ok((old, next))
}

/// Returns the record that follows `old`. A copy that is stale, unknown or empty counts as other data.
fn chosen_record(
    plan: &mut PlanContext<'_>,
    old: &Volume,
    (node, found): (NodeId, FoundCopy),
    sightings: &Sightings,
) -> Volume {
    let known = known_identities(plan.state, &old.name, sightings);
    let latest = found
        .mark()
        .filter(|mark| !mark.is_superseded)
        .map(|mark| mark.identity);
    let latest = latest.filter(|own| {
        known
            .iter()
            .all(|other| other.data != own.data || other.since <= own.since)
    });
    let intact = record_on(plan.state, &old.name, node).filter(|record| {
        found != FoundCopy::Missing
            && record.copy_record().expected().problem(found).is_none()
            && latest.is_none_or(|own| own.since <= record.identity().since)
    });
    let identity = intact.map(|record| record.identity()).or(latest);
    let mut copy = successor(plan.state, plan.now, old, sightings);
    copy.identity.data = identity.map_or_else(|| plan.ids.volume(plan.now), |identity| identity.data);
    copy.stage = found.stage_when_chosen();
    Volume {
        node,
        copy: Some(copy),
        restored_at: intact.and_then(|record| record.restored_at),
        ..old.clone()
    }
}

pub(super) fn record_on<'s>(state: &'s State, name: &str, node: NodeId) -> Option<&'s Arc<Volume>> {
    state.volumes_named(name).find(|volume| volume.node == node)
}

/// Returns the record of the copy in whose place the one on `node` is used.
pub(super) fn replaced_record(
    state: &State,
    name: &str,
    node: NodeId,
    from: Option<NodeId>,
) -> Result<Option<Arc<Volume>>, PlanError> {
    if let Some(from) = from {
        return match record_on(state, name, from) {
            Some(record) => Ok(Some(record.clone())),
            None => refuse(format!(
                "no service uses volume {name} on node {}: omit --from",
                text::node_name(state, from)
            )),
        };
    }
    let used: Vec<_> = state
        .volumes_named(name)
        .filter(|volume| !volume.is_spare())
        .collect();
    match (record_on(state, name, node), used.as_slice()) {
        (Some(own), _) if !own.is_spare() => Ok(Some(own.clone())),
        (own, []) => Ok(own.cloned()),
        (_, [only]) => Ok(Some(Arc::clone(only))),
        _ => refuse(format!(
            "services use volume {name} on several nodes: name the copy to give up with `shoal volume use --from NODE`"
        )),
    }
}

/// Like [`switched`], but fails if the services cannot follow.
pub(super) fn switch_records(
    state: &State,
    switches: Vec<(Arc<Volume>, Volume)>,
) -> Result<Transaction, PlanError> {
    let all: Vec<_> = switches.iter().map(|(old, _)| old.clone()).collect();
    for (old, next) in &switches {
        check_switch(state, (old, &all), next.node)?;
    }
    Ok(switched(state, switches))
}

/// Replaces each record by its successor, and pins the slots to that. The orchestrator stops the tasks left behind.
pub(super) fn switched(state: &State, switches: Vec<(Arc<Volume>, Volume)>) -> Transaction {
    let all: Vec<_> = switches.iter().map(|(old, _)| old.clone()).collect();
    let (mut transaction, mut slots) = (Transaction::new(), BTreeMap::new());
    for (old, mut next) in switches {
        // A copy without a mark must be remembered until a survey has superseded it.
        if let Some(copy) = &mut next.copy
            && old.node != next.node
            && old.copy_record().stage == CopyStage::Recognised
        {
            copy.others.push(left_behind(&old));
        }
        let mut left = vec![old.node];
        for other in state.volumes_named(&old.name).filter(|other| other.id != old.id) {
            if other.node == next.node
                || (other.is_spare() && other.identity().lineage == old.identity().lineage)
            {
                left.push(other.node);
                transaction.delete(other.clone());
            }
        }
        for slot in services_with_removed(state, &old).flat_map(|(service, _)| state.slots_of(service.id)) {
            if slot
                .volume_node
                .is_some_and(|node| node != next.node && left.contains(&node))
            {
                slots.insert(
                    (slot.service, slot.key),
                    Slot {
                        volume_node: Some(next.node),
                        ..Slot::clone(slot)
                    },
                );
            }
        }
        transaction.put(Volume {
            relocation: None,
            ..next
        });
    }
    for slot in slots.into_values() {
        transaction.put(slot);
    }
    cancel_first_placements(state, &mut transaction, all.iter().map(Arc::as_ref));
    transaction
}

/// Checks that the services of `old` can follow it to `node`. `all` holds the volumes of the request.
fn check_switch(state: &State, (old, all): (&Volume, &[Arc<Volume>]), node: NodeId) -> Result<(), PlanError> {
    let name = &old.name;
    let is_held = state
        .backup_series(name)
        .is_some_and(|series| series.held_node().is_some());
    if is_held {
        return refuse(format!("volume {name} is being backed up: try again afterwards"));
    }
    check_no_move(state, name)?;
    let Some(to) = state.node(node).filter(|_| node != old.node) else {
        return Ok(());
    };
    if old.mounted_as() != name {
        return refuse(format!(
            "volume {name} cannot change its node, because its name comes from a template"
        ));
    }
    if let Some(obstacle) = availability_obstacle(to) {
        return refuse(format!("node {} cannot take tasks: {obstacle}", to.name()));
    }
    for (service, template) in services(state, old) {
        validate_service(state, (service, template), (old, all), to)?;
        let has_slot_on = |node| {
            state
                .slots_of(service.id)
                .any(|slot| slot.volume_node == Some(node))
        };
        if has_slot_on(old.node)
            && has_slot_on(node)
            && record_on(state, name, node).is_some_and(|own| !own.is_spare())
        {
            return refuse(format!(
                "another replica of {} uses volume {name} on node {}: choose another node",
                service.name,
                to.name()
            ));
        }
    }
    Ok(())
}

/// Writes the services of the volumes that get their first record. A scheduling step that is about to create such a
/// volume elsewhere relies on no record, but conflicts with the service's new version.
pub(super) fn cancel_first_placements<'s>(
    state: &'s State,
    transaction: &mut Transaction,
    volumes: impl IntoIterator<Item = &'s Volume>,
) {
    let users: BTreeMap<_, _> = volumes
        .into_iter()
        .filter(|volume| state.volumes_named(&volume.name).next().is_none())
        .flat_map(|volume| services(state, volume))
        .map(|(service, _)| (service.id, service))
        .collect();
    for service in users.into_values() {
        transaction.put(service.clone());
    }
}

/// Forgets the copy on `node`. If a newer copy is known, that takes over the record, so that no task starts empty.
/// If it may be on a lost node, the record stays as that of a missing volume.
pub fn removed(state: &State, name: &str, node: NodeId) -> Transaction {
    let mut transaction = Transaction::new();
    // Two concurrent deploys may each have created a record.
    for volume in state.volumes_named(name).filter(|volume| volume.node == node) {
        transaction.guard(Guard::Unreferenced(ObjectKey::Volume(volume.id)));
        let newer = volume
            .copy_record()
            .others
            .into_iter()
            .find(|other| other.is_newer && state.node(other.node).is_some());
        let heir = newer.filter(|other| !volume.is_spare() && record_on(state, name, other.node).is_none());
        let awaits_heir = !volume.is_spare()
            && volume.problem() == Some(CopyProblem::Stale)
            && state.node(node).is_some()
            && may_have_moved(state, volume);
        match heir.and_then(|other| Some((other.node, other.mark?))) {
            Some((node, mark)) => transaction.put(Volume {
                node,
                restored_at: None,
                relocation: None,
                copy: Some(CopyRecord::new(mark.identity, CopyStage::Marked)),
                ..Volume::clone(volume)
            }),
            None if awaits_heir => transaction.put(Volume {
                copy: Some(CopyRecord {
                    stage: CopyStage::Marked,
                    problem: Some(CopyProblem::Missing),
                    ..volume.copy_record()
                }),
                ..Volume::clone(volume)
            }),
            None => transaction.delete(volume.clone()),
        };
    }
    disown_in_history(state, &mut transaction, name, node);
    transaction
}

/// Marks the ended tasks that used an anonymous volume or a host path, because their reports would restore its record.
fn disown_in_history(state: &State, transaction: &mut Transaction, name: &str, node: NodeId) {
    let Some(volume) = record_on(state, name, node).filter(|volume| volume.origin.is_some()) else {
        return;
    };
    // After a move, the tasks that wrote to the volume's only copy may be on another node.
    let is_last_copy = volume.host_path().is_none() && state.volumes_named(name).count() == 1;
    for task in state.tasks() {
        if (is_last_copy || task.plan.node == Some(node))
            && !is_unfinished(task)
            && !task.plan.disowns_data
            && TaskData::of(state, task).is_some_and(|data| data.uses(volume))
        {
            let mut task = Task::clone(task);
            task.plan.disowns_data = true;
            transaction.put(task);
        }
    }
}

/// Returns the commands that start a service empty once the node `lost` is removed.
pub fn empty_start_commands(state: &State, service: &Service, lost: NodeId, names: &[String]) -> Vec<String> {
    let (node, mut commands) = suggest_destination(state, lost, &[service]);
    let has_idle_copies = names.iter().any(|name| {
        // The record of a spare attracts the slot even if that copy is missing.
        let spares = state.volumes_named(name).filter(|volume| volume.is_spare());
        spares
            .map(|volume| volume.node)
            .chain(idle_copies(state, name).into_keys())
            .any(|node| node != lost)
    });
    if !has_idle_copies || best_destination(state, lost, &[service]).is_none() {
        // A slot stays pinned to a node after its volume was removed there.
        let mut recorded = names.to_vec();
        recorded.retain(|name| record_on(state, name, lost).is_some());
        if !recorded.is_empty() {
            commands.insert(
                0,
                format!("shoal volume rm --force --node {lost} {}", recorded.join(" ")),
            );
        }
        return commands;
    }
    // Without its record, the slot could be placed on an idle copy.
    commands.push(format!(
        "shoal volume use --empty --node {node} --from {lost} {}",
        names.join(" ")
    ));
    commands
}
