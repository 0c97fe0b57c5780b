//! The steps of the moves in progress, and their results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::service::Slot;
use shoal_proto::object::volume::{Relocation, RelocationState, Volume};

use super::{services, tied_volumes, with_relocation};
use crate::ops::{ErrorKind, PlanError, volume_copy};
use crate::state::predicates::is_lost;
use crate::state::{State, Transaction};

/// A copy, or the deletion of a source. The volumes of a service are copied in one step, because its tasks could not
/// start if only some of them arrived.
#[derive(Debug, Clone)]
pub struct MoveStep {
    /// Not empty, and sorted by id.
    pub volumes: Vec<Arc<Volume>>,
    /// The nodes and the state that the volumes' moves share.
    pub relocation: Relocation,
}

/// Returns the moves that have a step left to execute.
fn in_progress(state: &State) -> impl Iterator<Item = (&Arc<Volume>, &Relocation)> {
    let moves = state
        .volumes()
        .filter_map(|volume| Some((volume, volume.relocation.as_ref()?)));
    moves.filter(|(_, relocation)| !matches!(relocation.state, RelocationState::Failed(_)))
}

/// Fails while a volume of this name is being moved, because its copies on both nodes then only appear to be unused.
pub fn check_no_move(state: &State, name: &str) -> Result<(), PlanError> {
    if in_progress(state).all(|(volume, _)| volume.name != name) {
        return Ok(());
    }
    Err(ErrorKind::FailedPrecondition.error(format!(
        "volume {name} is being moved: wait, or run `shoal volume move --cancel {name}`"
    )))
}

/// Returns the steps to execute.
pub fn steps(state: &State) -> Vec<MoveStep> {
    let mut taken = BTreeSet::new();
    let mut steps = Vec::new();
    for (volume, relocation) in in_progress(state) {
        if !taken.contains(&volume.id) {
            let volumes = with_companions(state, volume);
            taken.extend(volumes.iter().map(|volume| volume.id));
            steps.push(MoveStep {
                volumes,
                relocation: relocation.clone(),
            });
        }
    }
    steps
}

/// Returns a volume, and those that are being copied on the same way and are tied to it through services.
fn with_companions(state: &State, volume: &Arc<Volume>) -> Vec<Arc<Volume>> {
    let ends = |volume: &Volume| {
        volume
            .copying()
            .map(|relocation| (relocation.from, relocation.to))
    };
    let mut group = tied_volumes(state, volume, |other| {
        ends(other).is_some() && ends(other) == ends(volume)
    });
    group.sort_by_key(|volume| volume.id);
    group
}

impl MoveStep {
    pub fn is_copy(&self) -> bool {
        self.relocation.state == RelocationState::Copying
    }

    /// Returns the source and, for a copy, the destination.
    pub fn needed_nodes(&self) -> impl Iterator<Item = NodeId> {
        std::iter::once(self.relocation.from).chain(self.is_copy().then_some(self.relocation.to))
    }

    /// Returns an error if the step needs a node that is down or removed.
    pub fn lost_node_error(&self, state: &State) -> Option<String> {
        self.needed_nodes().find_map(|id| match state.node(id) {
            Some(node) => is_lost(node).then(|| format!("node {} is down", node.name())),
            None => Some(format!("node {id} was removed")),
        })
    }

    /// Records the step's result.
    pub fn finish(&self, state: &State, result: &Result<(), impl Display>) -> Transaction {
        let result = match result {
            Ok(()) => self.check_destination(state).map_err(|error| error.message),
            Err(error) => Err(error.to_string()),
        };
        let mut transaction = Transaction::new();
        for volume in &self.volumes {
            transaction.put(match &result {
                Ok(()) if self.is_copy() => self.arrived(state, volume),
                Ok(()) => self.without_source(volume),
                Err(error) => self.failed(volume, error),
            });
        }
        if result.is_ok() && self.is_copy() {
            for slot in self.pinned_slots(state).into_values() {
                transaction.put(Slot {
                    volume_node: Some(self.relocation.to),
                    ..Slot::clone(slot)
                });
            }
        }
        transaction
    }

    /// Fails if a restore that began before the move may have replaced the copied files.
    fn check_destination(&self, state: &State) -> Result<(), PlanError> {
        let mut recorded = state
            .volumes_on_node(self.relocation.to)
            .filter(|_| self.is_copy());
        match recorded.find(|other| self.volumes.iter().any(|volume| volume.name == other.name)) {
            Some(other) => Err(ErrorKind::FailedPrecondition.error(format!(
                "a restore wrote to volume {} on the destination",
                other.name
            ))),
            None => Ok(()),
        }
    }

    fn pinned_slots<'s>(&'s self, state: &'s State) -> BTreeMap<impl Ord, &'s Arc<Slot>> {
        let users = self.volumes.iter().flat_map(|volume| services(state, volume));
        users
            .flat_map(|(service, _)| state.slots_of(service.id))
            .filter(|slot| slot.volume_node == Some(self.relocation.from))
            .map(|slot| ((slot.service, slot.key), slot))
            .collect()
    }

    fn arrived(&self, state: &State, volume: &Volume) -> Volume {
        let removal = volume.copying().filter(|relocation| relocation.remove_source);
        let removal = removal.map(|relocation| Relocation {
            state: RelocationState::RemovingSource,
            ..relocation.clone()
        });
        Volume {
            node: self.relocation.to,
            copy: Some(volume_copy::moved(state, volume)),
            ..with_relocation(volume, removal)
        }
    }

    fn without_source(&self, volume: &Volume) -> Volume {
        let mut next = with_relocation(volume, None);
        if let Some(copy) = &mut next.copy {
            copy.others.retain(|other| other.node != self.relocation.from);
        }
        next
    }

    fn failed(&self, volume: &Volume, error: &str) -> Volume {
        let relocation = Relocation {
            state: RelocationState::Failed(error.to_owned()),
            ..self.relocation.clone()
        };
        with_relocation(volume, Some(relocation))
    }
}

/// Fails the copies of these volumes, and of those that move with them.
pub fn cancel(state: &State, volumes: &[Arc<Volume>]) -> Transaction {
    let is_named = |step: &MoveStep| {
        step.volumes
            .iter()
            .any(|moved| volumes.iter().any(|named| named.id == moved.id))
    };
    let mut transaction = Transaction::new();
    for step in steps(state)
        .iter()
        .filter(|step| step.is_copy() && is_named(step))
    {
        for volume in &step.volumes {
            transaction.put(step.failed(volume, "it was cancelled"));
        }
    }
    transaction
}
