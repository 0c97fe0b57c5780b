//! Finds the copy for a service that begins to mount a volume.

use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::volume::{CopyMark, CopyProblem, CopyRecord, CopyStage, FoundCopy, Volume};

use super::{Sightings, found, has_vanished, may_have_moved, reports, successor};
use crate::ops::{PlanContext, volume_move};
use crate::scheduler::data::named_volumes;
use crate::state::State;

/// Returns the records of the template's volumes that no service mounts, as after `stack rm`.
pub fn unused(state: &State, template: &TaskTemplate) -> Vec<Arc<Volume>> {
    let volumes = named_volumes(template).flat_map(|name| {
        state
            .volumes()
            .filter(move |volume| volume.name == name || volume.mounted_as() == name)
    });
    volumes
        .filter(|volume| is_unused(state, volume))
        .cloned()
        .collect()
}

fn is_unused(state: &State, volume: &Volume) -> bool {
    let has_owner = state
        .service(volume.service)
        .is_some_and(|service| service.removed_at.is_none());
    let is_template_in_use = has_owner && volume.mounted_as() != volume.name;
    !is_template_in_use
        && !volume.name.contains("{{")
        && volume_move::services(state, volume).next().is_none()
}

/// Returns the record with which a deploy starts afresh, if an [`unused`] volume was deleted or replaced on its node.
/// Removing both a service and its volume is an operator's choice.
pub fn reclaim(plan: &mut PlanContext<'_>, volume: &Volume, sightings: &Sightings) -> Option<Volume> {
    let state = plan.state;
    // The sightings are outdated if the volume has been restored or deployed since.
    let stored = state
        .volume(volume.id)
        .filter(|stored| stored.identity() == volume.identity() && is_unused(state, stored))?;
    let is_gone = match found(sightings, volume.node, &volume.name)? {
        FoundCopy::Missing => true,
        // The files of a move or restore that a recovered cluster has no record of may be stale.
        FoundCopy::Filled => false,
        found => volume.copy_record().expected().problem(found) == Some(CopyProblem::Replaced),
    };
    let others = reports::others(
        state,
        stored,
        &reports::unrecorded(state, &volume.name, sightings),
        sightings,
    );
    let has_newer = others.iter().any(|other| other.is_newer && !has_vanished(other));
    if !is_gone || has_newer || may_have_moved(state, stored) || may_have_switched(state, stored, sightings) {
        return None;
    }
    Some(afresh(plan, stored, sightings, stored.is_spare()))
}

/// Returns whether a spare may have come into use after the cluster's backup.
fn may_have_switched(state: &State, volume: &Volume, sightings: &Sightings) -> bool {
    let is_recovered = state.cluster().is_some_and(|cluster| cluster.restore.is_some());
    let spares = state
        .volumes_named(&volume.name)
        .filter(|other| other.id != volume.id && other.is_spare());
    let mut marks = spares.filter_map(|spare| found(sightings, spare.node, &volume.name)?.mark());
    is_recovered && marks.any(|mark| !mark.is_superseded)
}

/// Returns the record for a copy that a deploy names, unless a service already uses the volume.
pub(crate) fn pinned(plan: &mut PlanContext<'_>, volume: &Volume) -> Option<Volume> {
    is_unused(plan.state, volume).then(|| afresh(plan, volume, &Sightings::new(), false))
}

/// Returns a record that accepts any volume on the node, or none, as other data.
fn afresh(plan: &mut PlanContext<'_>, volume: &Volume, sightings: &Sightings, is_spare: bool) -> Volume {
    let mut copy = CopyRecord {
        stage: CopyStage::Empty,
        is_spare,
        ..successor(plan.state, plan.now, volume, sightings)
    };
    copy.identity.data = plan.ids.volume(plan.now);
    Volume {
        copy: Some(copy),
        restored_at: None,
        ..volume.clone()
    }
}

/// Returns the nodes with a volume of this name, except those whose copy another reported one has replaced.
pub fn candidates(name: &str, sightings: &Sightings) -> Vec<NodeId> {
    let copies = || {
        sightings
            .iter()
            .filter_map(|(node, volumes)| Some((*node, *volumes.get(name)?)))
    };
    let is_replaced = |own: CopyMark| {
        let mut marks = copies().filter_map(|(_, found)| found.mark());
        marks.any(|mark| {
            mark.identity.since > own.identity.since
                && (own.is_superseded || mark.identity.lineage == own.identity.lineage)
        })
    };
    let current =
        copies().filter(|(_, found)| *found != FoundCopy::Missing && !found.mark().is_some_and(is_replaced));
    current.map(|(node, _)| node).collect()
}

/// Returns the record for an existing volume, with the identity that it has on its node.
pub fn adopted(plan: &mut PlanContext<'_>, name: &str, node: NodeId, sightings: &Sightings) -> Volume {
    // The owner's id belongs to no service, so any service that mounts the volume can use the data.
    let mut volume = Volume::new(plan.ids.volume(plan.now), name, node, plan.ids.service(plan.now));
    // A copy of an anonymous volume belongs to the same path of the same service.
    volume.origin = plan
        .state
        .volumes_named(name)
        .find_map(|other| other.origin.clone());
    if let Some(mark) = found(sightings, node, name).and_then(FoundCopy::mark) {
        volume.copy = Some(CopyRecord::new(mark.identity, CopyStage::Marked));
        // Copies of other lineages belong to the other replicas that are being adopted.
        let mut relatives = reports::unrecorded(plan.state, name, sightings);
        relatives.retain(|other| {
            other
                .mark
                .is_some_and(|it| it.identity.lineage == mark.identity.lineage)
        });
        let others = reports::others(plan.state, &volume, &relatives, sightings);
        volume.copy = Some(CopyRecord {
            others,
            ..volume.copy_record()
        });
    }
    volume
}
