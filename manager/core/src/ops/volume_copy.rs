//! Decides which copy of a volume holds a service's data.
//!
//! A command first changes the volume's record. The copy's mark follows, written by the agent before a task starts, or
//! by the leader after a [survey](crate::controllers::volume_survey). This is a move from h1 to h2, for a lineage that
//! began at time 1:
//!
//! | step | record | mark on h1 | mark on h2 |
//! | --- | --- | --- | --- |
//! | in use | h1, since 1, marked | since 1 | |
//! | the files have arrived | h2, since 7, recognised | since 1 | filled |
//! | surveyed | h2, since 7, marked | since 1, superseded | since 7 |
//!
//! If the cluster is then recovered with the first record, either mark shows that h1 is stale. Tasks wait until an
//! operator [`choose`]s a copy. No function here deletes data.
//!
//! | part of the identity | changes when | used to |
//! | --- | --- | --- |
//! | `lineage` | never; each replica has its own | find the copies that compete for one slot |
//! | `since` | the volume is moved, restored, chosen or started afresh | order those copies |
//! | `data` | the volume is restored or started afresh, or a stale or unknown copy is chosen | tell the backups of different data apart |
//!
//! A move or restore leaves a placeholder in a volume that has no mark yet, so an empty volume of the same name cannot
//! take its place before the mark arrives.
//!
//! A record that no active slot uses, while another of its name is used, is a spare. The flag outlives the service, so
//! a new deploy takes the copy that was last in use, or waits if it cannot run there. Only further replicas take
//! spares.

mod choice;
mod deploy;
mod reports;
mod restore;

use std::collections::BTreeMap;

use shoal_proto::id::NodeId;
use shoal_proto::object::volume::{
    CopyIdentity, CopyMark, CopyProblem, CopyRecord, CopyStage, FoundCopy, OtherCopy, Volume,
};
use shoal_proto::time::Timestamp;

use crate::ops::{ErrorKind, PlanError};
use crate::state::State;
use crate::state::predicates::is_lost;
use crate::text;

pub use choice::{Choice, choose, empty_start_commands, removed};
pub(super) use deploy::pinned;
pub use deploy::{adopted, candidates, reclaim, unused};
pub(crate) use reports::{others, unrecorded};
pub use restore::{restored, unused_restore_warning};

/// The volumes of the nodes that responded, by name.
pub type Sightings = BTreeMap<NodeId, BTreeMap<String, FoundCopy>>;

/// Returns a node's volume of this name, or `None` if the node did not respond.
pub(crate) fn found(sightings: &Sightings, node: NodeId, name: &str) -> Option<FoundCopy> {
    Some(
        sightings
            .get(&node)?
            .get(name)
            .copied()
            .unwrap_or(FoundCopy::Missing),
    )
}

/// Like [`found`], with an error for a node that did not respond.
fn require_found(
    state: &State,
    sightings: &Sightings,
    node: NodeId,
    name: &str,
) -> Result<FoundCopy, PlanError> {
    found(sightings, node, name).ok_or_else(|| {
        let node = text::node_name(state, node);
        ErrorKind::FailedPrecondition.error(format!(
            "node {node} did not list its volumes: see `shoal why {node}`"
        ))
    })
}

/// Returns whether a node is lost or removed.
pub(crate) fn is_gone(state: &State, node: NodeId) -> bool {
    state.node(node).is_none_or(|node| is_lost(node))
}

/// Returns whether a newer copy was reported, and has since been deleted or replaced. The recorded copy stays stale.
const fn has_vanished(other: &OtherCopy) -> bool {
    other.is_newer && other.mark.is_none()
}

/// Returns whether the volume may have moved, after the cluster's backup, to a node that cannot report it.
fn may_have_moved(state: &State, volume: &Volume) -> bool {
    let restore = state.cluster().and_then(|cluster| cluster.restore);
    restore.is_some_and(|restore| volume.identity().since < restore.restored_at)
        && state.nodes().any(|node| is_lost(node))
}

/// Returns the known copies of this name that no replica uses, with their marks.
pub fn idle_copies(state: &State, name: &str) -> BTreeMap<NodeId, Option<CopyMark>> {
    let spares = state.volumes_named(name).filter(|volume| {
        volume.is_spare()
            && volume.copy_record().stage != CopyStage::Empty
            && volume.problem() != Some(CopyProblem::Missing)
    });
    let spares = spares.map(|volume| {
        let mark = CopyMark {
            identity: volume.identity(),
            is_superseded: volume.problem().is_some(),
        };
        (
            volume.node,
            (volume.problem() != Some(CopyProblem::Replaced)).then_some(mark),
        )
    });
    let others = state
        .volumes_named(name)
        .flat_map(|volume| volume.copy_record().others)
        .filter(|other| !has_vanished(other));
    spares
        .chain(others.map(|other| (other.node, other.mark)))
        .collect()
}

/// Returns every identity that is recorded or reported for this name.
fn known_identities(state: &State, name: &str, sightings: &Sightings) -> Vec<CopyIdentity> {
    let reported = sightings.values().filter_map(|volumes| volumes.get(name)?.mark());
    let others = state
        .volumes_named(name)
        .flat_map(|volume| volume.copy_record().others);
    let marks = reported.chain(others.filter_map(|other| other.mark));
    let recorded = state.volumes_named(name).map(|volume| volume.identity());
    recorded.chain(marks.map(|mark| mark.identity)).collect()
}

/// Returns the record of the copy that follows `volume` in its lineage. It is later than all known copies, whatever
/// the clocks of earlier leaders were.
pub(crate) fn successor(state: &State, now: Timestamp, volume: &Volume, sightings: &Sightings) -> CopyRecord {
    let known = known_identities(state, &volume.name, sightings);
    let since = known
        .iter()
        .map(|identity| identity.since + 1)
        .fold(now, Ord::max);
    let found = found(sightings, volume.node, &volume.name).unwrap_or_default();
    CopyRecord {
        template: volume.copy_record().template,
        ..CopyRecord::new(
            CopyIdentity {
                since,
                ..volume.identity()
            },
            found.stage_when_chosen(),
        )
    }
}

/// Describes the copy of `volume` for the record of its successor on another node.
fn left_behind(volume: &Volume) -> OtherCopy {
    let mark = CopyMark {
        identity: volume.identity(),
        is_superseded: false,
    };
    let stage = volume.copy_record().stage;
    OtherCopy {
        node: volume.node,
        mark: matches!(stage, CopyStage::Marked | CopyStage::Recognised).then_some(mark),
        is_newer: false,
    }
}

/// Returns the record of the copy that a move has made.
pub(crate) fn moved(state: &State, volume: &Volume) -> CopyRecord {
    CopyRecord {
        stage: CopyStage::Recognised,
        others: vec![left_behind(volume)],
        is_spare: volume.is_spare(),
        ..successor(state, state.newest_time(), volume, &Sightings::new())
    }
}

/// Fails unless the volume's node has reported the recorded copy, and no node a newer one. A backup or a move must
/// not pass other data off as this volume's.
pub fn verify(state: &State, volume: &Volume, sightings: &Sightings) -> Result<(), PlanError> {
    let planned = volume.identity().data;
    let volume = state.volume(volume.id).map_or(volume, |stored| &**stored);
    let found = require_found(state, sightings, volume.node, &volume.name)?;
    let mut copy = volume.copy_record();
    copy.others = reports::others(
        state,
        volume,
        &reports::unrecorded(state, &volume.name, sightings),
        sightings,
    );
    // A recovered cluster adopts a later copy on the same node at its next survey.
    let is_adopting = copy.expected().due_mark(found).is_none()
        && found.mark().is_some_and(|mark| mark.identity.data != planned);
    match copy.expected().problem(found) {
        Some(problem) => Err(ErrorKind::FailedPrecondition.error(problem_error(state, volume, problem))),
        None if is_adopting => Err(ErrorKind::FailedPrecondition.error(format!(
            "volume {} on node {} has other data than the cluster knew at the start: try again",
            volume.name,
            text::node_name(state, volume.node)
        ))),
        None => Ok(()),
    }
}

pub(super) fn problem_error(state: &State, volume: &Volume, problem: CopyProblem) -> String {
    format!(
        "volume {} {problem} on node {}: restore it, or choose a copy with `shoal volume use`",
        volume.name,
        text::node_name(state, volume.node)
    )
}

#[cfg(test)]
mod tests;
