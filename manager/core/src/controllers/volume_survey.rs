//! Compares the copies that nodes report with the cluster's records, and brings marks and records up to date.
//! [`crate::ops::volume_copy`] explains both.
//!
//! The leader surveys a node when its session, its volume records or their tasks change, and all nodes in `cluster
//! resume` or when a copy is replaced or in doubt. A survey adopts unmarked volumes, stores the other copies for `shoal
//! why`, and marks replaced copies as superseded. A recovered cluster therefore detects a stale copy from either end of
//! a move. It cannot if the old copy's node was down ever since that copy was replaced, and the new copy's node is down
//! now. The two then differ in `data`, so the stale copy's backups do not replace the newer ones.

mod trigger;

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::volume::{
    CopyIdentity, CopyMark, CopyRecord, CopyStage, FoundCopy, OtherCopy, RelocationState, Volume,
};

use crate::ops::PlanContext;
use crate::ops::volume_copy::{Sightings, adopted, candidates, found, others, successor, unrecorded};
use crate::scheduler::data::{TaskData, named_volumes};
use crate::scheduler::volumes::{expanded_name, is_withheld_on, volume_node_of};
use crate::state::predicates::{is_lost, is_reachable};
use crate::state::{State, Transaction};

pub use trigger::SurveyTrigger;

/// Maximum number of records that one survey writes. The next survey continues.
const WRITES_MAX: usize = 256;

/// The result of comparing the nodes' reports with the records.
#[derive(Debug, Default)]
pub struct Survey {
    /// The marks to write once the transaction is committed, each with its node and volume name.
    pub marks: Vec<(NodeId, String, CopyMark)>,
    pub transaction: Transaction,
}

/// The nodes on which active slots use a volume, each with a service and the name in its template.
type CopyUsers<'s> = BTreeMap<NodeId, (ServiceId, &'s str)>;

/// Plans the changes that follow from `sightings`, which must be no older than the volume records.
pub fn survey(plan: &mut PlanContext<'_>, sightings: &Sightings) -> Survey {
    let (state, mut survey) = (plan.state, Survey::default());
    let mut users = users_by_name(state);
    let mut records = missing_records(plan, &users, sightings);
    let volumes = state.volumes().filter(|volume| volume.host_path().is_none());
    let names: BTreeSet<&str> = volumes.map(|volume| volume.name.as_str()).collect();
    for name in names {
        let users = users.remove(name).unwrap_or_default();
        let unrecorded = unrecorded(state, name, sightings);
        let mut copies = Vec::new();
        for volume in state.volumes_named(name) {
            let mut next = updated(state, volume, &users, sightings);
            let others = others(state, &next, &unrecorded, sightings);
            next.copy = Some(CopyRecord {
                others,
                ..next.copy_record()
            });
            fork_from_lost_source(plan, &mut next, sightings);
            copies.push(next);
        }
        overtake_spares(plan, &mut copies, sightings);
        let marks = due_marks(&copies, &unrecorded, sightings).into_iter();
        survey
            .marks
            .extend(marks.map(|(node, mark)| (node, name.to_owned(), mark)));
        let changed = copies
            .into_iter()
            .zip(state.volumes_named(name))
            .filter(|(next, old)| {
                !is_moving(old) && (next.copy_record(), next.service) != (old.copy_record(), old.service)
            });
        records.extend(changed.map(|(next, _)| next));
    }
    for record in records.into_iter().take(WRITES_MAX) {
        survey.transaction.put(record);
    }
    survey
}

fn users_by_name(state: &State) -> BTreeMap<String, CopyUsers<'_>> {
    let mut users = BTreeMap::<String, CopyUsers<'_>>::new();
    for task in state.tasks().filter(|task| task.plan.desired.wants_to_run()) {
        let Some(template) = state.template_of(task) else {
            continue;
        };
        for name in TaskData::of_task(state, task, template).volumes() {
            let Some(expanded) = expanded_name(state, name, task) else {
                continue;
            };
            let slot = state.slot(task.plan.service, task.plan.slot);
            let pinned = slot.and_then(|slot| volume_node_of(state, slot, template));
            let placed = task
                .plan
                .node
                .filter(|_| pinned.is_none() || is_reachable(state, task));
            let nodes = pinned
                .filter(|node| !is_withheld_on(state, &expanded, *node))
                .into_iter()
                .chain(placed);
            users
                .entry(expanded)
                .or_default()
                .extend(nodes.map(|node| (node, (task.plan.service, name))));
        }
    }
    users
}

/// Returns records for the volumes with a placeholder in their name, which the scheduler does not expand, and for
/// those that a recovered service first used after the cluster's backup.
fn missing_records(
    plan: &mut PlanContext<'_>,
    users: &BTreeMap<String, CopyUsers<'_>>,
    sightings: &Sightings,
) -> Vec<Volume> {
    let state = plan.state;
    let mut copies = BTreeSet::new();
    for (name, users) in users {
        let expanded = users
            .iter()
            .filter(|(_, (_, template))| *template != name.as_str());
        copies.extend(expanded.map(|(node, _)| (name.as_str(), *node)));
    }
    let recovered = state
        .services()
        .filter(|service| state.is_paused() && service.removed_at.is_none());
    let revisions = recovered.filter_map(|service| state.revision(service.revision));
    for name in revisions.flat_map(|revision| named_volumes(&revision.template)) {
        if state.volumes_named(name).next().is_none() {
            let is_marked = |node: &NodeId| found(sightings, *node, name).and_then(FoundCopy::mark).is_some();
            copies.extend(
                candidates(name, sightings)
                    .into_iter()
                    .filter(is_marked)
                    .map(|node| (name, node)),
            );
        }
    }
    copies.retain(|&(name, node)| {
        matches!(
            found(sightings, node, name),
            Some(FoundCopy::Unmarked | FoundCopy::Filled | FoundCopy::Marked(_))
        ) && state.volumes_named(name).all(|volume| volume.node != node)
    });
    copies
        .into_iter()
        .map(|(name, node)| adopted(plan, name, node, sightings))
        .collect()
}

/// Updates a record from the slots that use it, and from the report of its own node.
fn updated(state: &State, volume: &Volume, users: &CopyUsers<'_>, sightings: &Sightings) -> Volume {
    let (mut next, mut copy) = (volume.clone(), volume.copy_record());
    // Unless the slots use some copy, the last value stays. The only copy is thus never a spare.
    if state
        .volumes_named(&volume.name)
        .any(|copy| users.contains_key(&copy.node))
    {
        copy.is_spare = !users.contains_key(&volume.node);
    }
    if let Some(&(service, template)) = users.get(&volume.node)
        && template != volume.name
    {
        (next.service, copy.template) = (service, Some(template.to_owned()));
    }
    if let Some(found) = found(sightings, volume.node, &volume.name) {
        let restore = state.cluster().and_then(|cluster| cluster.restore);
        let restore = restore.filter(|restore| !copy.is_spare && copy.identity.since < restore.restored_at);
        let was_in_use = restore.is_some_and(|restore| match copy.stage {
            // The volume may have been created, filled and deleted since, so no task starts without it.
            CopyStage::New | CopyStage::Empty if found == FoundCopy::Missing => true,
            CopyStage::New => false,
            // A copy that was chosen before the cluster's backup has long had its mark.
            _ => restore.paused,
        });
        if was_in_use {
            copy.stage = CopyStage::Marked;
        }
        if copy.stage == CopyStage::Recognised && found == FoundCopy::Unmarkable {
            copy.stage = CopyStage::Chosen;
        }
        let mut expected = copy.expected();
        expected.is_disputed = false;
        copy.problem = expected.problem(found);
        // A later mark on a spare copy is evidence against the copy in use, so the record must not absorb it.
        if let Some(mark) = found.mark()
            && copy.problem.is_none()
            && expected.due_mark(found).is_none()
            && (!copy.is_spare || mark.identity.since <= copy.identity.since)
        {
            next.restored_at = next
                .restored_at
                .filter(|_| mark.identity.data == copy.identity.data);
            (copy.identity, copy.stage) = (mark.identity, CopyStage::Marked);
        }
    }
    Volume {
        copy: Some(copy),
        ..next
    }
}

/// Counts a moved copy as other data if its source was lost before it could be superseded. A recovered cluster might
/// run on that source, whose backups must then not replace this copy's.
fn fork_from_lost_source(plan: &mut PlanContext<'_>, volume: &mut Volume, sightings: &Sightings) {
    let own = volume.identity();
    let has_lost_source = volume.copy_record().others.iter().any(|other| {
        other.mark.is_some_and(|mark| {
            !mark.is_superseded && mark.identity.data == own.data && mark.identity.since < own.since
        }) && plan.state.node(other.node).is_some_and(|node| is_lost(node))
    });
    if has_lost_source && can_advance(volume, sightings) {
        let mut copy = successor(plan.state, plan.now, volume, sightings);
        copy.identity.data = plan.ids.volume(plan.now);
        volume.copy = Some(copy);
    }
}

/// Returns whether a copy may get a later identity: it is in use, and its node has just reported it intact.
fn can_advance(volume: &Volume, sightings: &Sightings) -> bool {
    !volume.is_spare()
        && !is_moving(volume)
        && volume.problem().is_none()
        && sightings.contains_key(&volume.node)
}

/// Returns whether a move is in progress. A write to the record would restart it.
fn is_moving(volume: &Volume) -> bool {
    volume
        .relocation
        .as_ref()
        .is_some_and(|it| !matches!(it.state, RelocationState::Failed(_)))
}

/// Makes a copy in use later than the spare ones of its lineage. A spare is later if it was restored for a lost node
/// that then returned in time.
fn overtake_spares(plan: &PlanContext<'_>, copies: &mut [Volume], sightings: &Sightings) {
    let spares: Vec<_> = copies
        .iter()
        .filter(|volume| volume.is_spare())
        .map(Volume::identity)
        .collect();
    for volume in copies {
        let own = volume.identity();
        if can_advance(volume, sightings)
            && spares
                .iter()
                .any(|spare| spare.lineage == own.lineage && spare.since > own.since)
        {
            volume.copy = Some(successor(plan.state, plan.now, volume, sightings));
        }
    }
}

/// Returns the mark for a spare that was restored over an earlier copy. It keeps that copy's place in the lineage, but
/// must not pass for its data after a recovery.
fn overwritten_mark(spare: &Volume, mark: CopyMark) -> Option<CopyMark> {
    let own = spare.identity();
    let identity = CopyIdentity {
        data: own.data,
        since: mark.identity.since + 1,
        ..mark.identity
    };
    (spare.restored_at.is_some() && mark.identity.data != own.data && identity.since < own.since)
        .then_some(CopyMark { identity, ..mark })
}

/// Returns the marks that supersede the replaced copies, and those that the copies in use or the restored spares lack.
fn due_marks(copies: &[Volume], unrecorded: &[OtherCopy], sightings: &Sightings) -> Vec<(NodeId, CopyMark)> {
    let found = |volume: &Volume| found(sightings, volume.node, &volume.name);
    let (spares, used): (Vec<&Volume>, Vec<&Volume>) = copies.iter().partition(|volume| volume.is_spare());
    let overwritten = spares
        .iter()
        .filter_map(|volume| Some((volume.node, overwritten_mark(volume, found(volume)?.mark()?)?)));
    let spares = spares
        .iter()
        .filter_map(|volume| Some((volume.node, found(volume)?.mark()?)));
    let idle = spares.chain(
        unrecorded
            .iter()
            .filter_map(|other| Some((other.node, other.mark?))),
    );
    let replaced = idle.filter(|(_, mark)| {
        let idle = mark.identity;
        let mut identities = used.iter().map(|volume| volume.identity());
        // A volume that was removed and then started empty has a new lineage. As the only record, it is no other replica's.
        // It replaces nothing until a task has started on it, because a task that cannot start tries one node after another.
        let is_restart = |own: CopyIdentity| {
            matches!(copies, [only] if !only.is_empty()) && own.lineage.created_at() > idle.since
        };
        !mark.is_superseded
            && identities
                .any(|own| own.since > idle.since && (own.lineage == idle.lineage || is_restart(own)))
    });
    let lacking = used.iter().filter_map(|volume| {
        Some((
            volume.node,
            volume.copy_record().expected().due_mark(found(volume)?)?,
        ))
    });
    replaced
        .map(|(node, mark)| {
            (
                node,
                CopyMark {
                    is_superseded: true,
                    ..mark
                },
            )
        })
        .chain(lacking)
        .chain(overwritten)
        .collect()
}
