//! Decides the steps of the volume moves in progress, and records their results. [`crate::ops::volume_move`] begins and
//! cancels a move.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::service::Slot;
use shoal_proto::object::volume::{Relocation, RelocationState, Volume};

use crate::ops::volume_copy;
use crate::ops::volume_move::{failed, groups, services, with_relocation};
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

/// Returns the steps to execute.
pub fn steps(state: &State) -> Vec<MoveStep> {
    let step = |(volumes, relocation)| MoveStep { volumes, relocation };
    groups(state).into_iter().map(step).collect()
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
            Ok(()) => self.overwrite_error(state).map_or(Ok(()), Err),
            Err(error) => Err(error.to_string()),
        };
        let mut transaction = Transaction::new();
        for volume in &self.volumes {
            transaction.put(match &result {
                Ok(()) if self.is_copy() => self.arrived(state, volume),
                Ok(()) => self.without_source(volume),
                Err(error) => failed(volume, &self.relocation, error),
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

    /// Returns an error if a restore that began before the move may have replaced the copied files.
    fn overwrite_error(&self, state: &State) -> Option<String> {
        let mut recorded = state
            .volumes_on_node(self.relocation.to)
            .filter(|_| self.is_copy());
        let other = recorded.find(|other| self.volumes.iter().any(|volume| volume.name == other.name))?;
        Some(format!(
            "a restore wrote to volume {} on the destination",
            other.name
        ))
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
}
