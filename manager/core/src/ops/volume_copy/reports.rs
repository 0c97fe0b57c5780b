//! Finds the other copies of a volume in the nodes' reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use shoal_proto::object::volume::{CopyMark, FoundCopy, OtherCopy, Volume};

use super::{Sightings, found, has_vanished};
use crate::state::State;

/// Maximum number of other copies in a record.
const OTHERS_MAX: usize = 8;

/// Returns the reported copies of this name that no record describes.
pub(crate) fn unrecorded(state: &State, name: &str, sightings: &Sightings) -> Vec<OtherCopy> {
    let records: BTreeMap<_, _> = state
        .volumes_named(name)
        .map(|volume| (volume.node, volume))
        .collect();
    let copies = sightings.iter().filter_map(|(node, volumes)| {
        let mark = match volumes.get(name)? {
            FoundCopy::Missing => return None,
            // The copy may have been left before it got its mark. A newer copy had one, so it has been overwritten.
            FoundCopy::Filled => {
                let mut known = records.values().flat_map(|volume| volume.copy_record().others);
                known
                    .find(|other| other.node == *node && !other.is_newer)
                    .and_then(|other| other.mark)
            }
            found => found.mark(),
        };
        let is_unrecorded = records.get(node).is_none_or(|record| {
            record.is_spare() && mark.is_some_and(|mark| mark.identity.since > record.identity().since)
        });
        is_unrecorded.then_some(OtherCopy {
            node: *node,
            mark,
            is_newer: false,
        })
    });
    copies.collect()
}

/// Returns the other copies for a volume's record. Those on nodes that did not respond stay as they were last seen.
pub(crate) fn others(
    state: &State,
    volume: &Volume,
    unrecorded: &[OtherCopy],
    sightings: &Sightings,
) -> Vec<OtherCopy> {
    let own = volume.identity();
    let restore = state.cluster().and_then(|cluster| cluster.restore);
    // A volume that was removed and deployed again after the cluster's backup has a new lineage.
    let may_be_redeployed = |mark: CopyMark| {
        restore.is_some_and(|restore| mark.identity.since <= restore.restored_at)
            && state
                .volumes_named(&volume.name)
                .all(|other| other.id == volume.id || other.is_spare())
    };
    let mut others = volume.copy_record().others;
    others.retain_mut(|other| {
        let Some(found) = found(sightings, other.node, &volume.name) else {
            return true;
        };
        // The loss of a newer copy does not bring this one up to date.
        other.mark = None;
        let is_overwritten = state
            .volumes_named(&volume.name)
            .any(|spare| spare.node == other.node && spare.is_spare() && spare.restored_at.is_some())
            && unrecorded.iter().all(|reported| reported.node != other.node);
        other.is_newer && (found.mark().is_none() || is_overwritten)
    });
    others.extend(unrecorded.iter().filter(|other| other.node != volume.node));
    for other in others.iter_mut().filter(|other| !has_vanished(other)) {
        other.is_newer = other.mark.is_some_and(|mark| {
            mark.identity.since > own.since
                && (mark.identity.lineage == own.lineage || may_be_redeployed(mark))
        });
    }
    others.retain(|other| other.is_newer || state.node(other.node).is_some());
    others.sort_by_key(|other| {
        Reverse((
            other.is_newer,
            other.mark.map(|mark| mark.identity.since),
            other.node,
        ))
    });
    others.truncate(OTHERS_MAX);
    others
}
