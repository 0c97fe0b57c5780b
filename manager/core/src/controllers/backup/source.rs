//! Finds the copy of a volume that a backup reads, and checks that it can be read.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::backup::BackupSeries;
use shoal_proto::object::service::{Service, Slot};
use shoal_proto::object::update::RolloutState;
use shoal_proto::object::volume::Volume;

use crate::ops::volume_move::{restart_error, users};
use crate::ops::{ErrorKind, PlanError};
use crate::scheduler::volumes::volume_node_of;
use crate::state::State;
use crate::state::predicates::{is_lost, is_running, is_unfinished, rollout_state};
use crate::text;

pub(crate) const SETTING_REMOVED: &str = "the backup's setting was removed";

/// Returns the record of the copy that the service uses. Other nodes may have outdated copies of the same name.
pub(crate) fn locate(
    state: &State,
    service: &Service,
    series: &BackupSeries,
) -> Result<Arc<Volume>, PlanError> {
    let name = &series.name;
    let nodes = data_nodes(state, service);
    let mut copies = state
        .volumes_named(name)
        .filter(|volume| nodes.is_empty() || nodes.contains(&volume.node));
    let volume = copies.next().ok_or_else(|| {
        ErrorKind::FailedPrecondition.error(format!(
            "volume {name} is on no node, because no task has used it: see `shoal why {}`",
            service.name
        ))
    })?;
    if let Some(other) = copies.find(|other| other.node != volume.node) {
        return Err(ErrorKind::FailedPrecondition.error(format!(
            "nodes {} and {} each have a volume {name}, and a backup reads one: keep service {} and its volume on one node",
            text::node_name(state, volume.node),
            text::node_name(state, other.node),
            service.name
        )));
    }
    if let Some(error) = obstacle(state, volume) {
        return Err(ErrorKind::FailedPrecondition.error(error));
    }
    Ok(volume.clone())
}

/// Returns the nodes with the data of the service's active slots, or of all slots if none is active.
pub(crate) fn data_nodes(state: &State, service: &Service) -> BTreeSet<NodeId> {
    let is_active = |slot: &Slot| {
        state
            .tasks_of_slot(service.id, slot.key)
            .any(|task| task.plan.desired.wants_to_run())
    };
    let is_idle = !state.slots_of(service.id).any(|slot| is_active(slot));
    let slots = state
        .slots_of(service.id)
        .filter(|slot| is_idle || is_active(slot));
    slots
        .filter_map(|slot| volume_node_of(state, slot, &state.revision(service.revision)?.template))
        .collect()
}

/// Returns the reason why a backup of this copy cannot begin or continue.
pub fn obstacle(state: &State, volume: &Volume) -> Option<String> {
    let name = &volume.name;
    let Some(service) = state.service_backing_up(name) else {
        return Some(SETTING_REMOVED.to_owned());
    };
    let Some(node) = state.node(volume.node) else {
        return Some(format!(
            "the node of volume {name} was removed: see `shoal why {}`",
            service.name
        ));
    };
    if is_lost(node) {
        return Some(format!(
            "volume {name} is on node {}, which is down: see `shoal why {}`",
            node.name(),
            service.name
        ));
    }
    let is_in_place = state.volume(volume.id).is_some_and(|stored| {
        stored.copying().is_none() && (stored.node, stored.restored_at) == (volume.node, volume.restored_at)
    });
    (!is_in_place).then(|| {
        format!("volume {name} is being moved or replaced: run `shoal backup run {name}` afterwards")
    })
}

/// Fails if a task that mounts the volume could not start again after a stop.
pub fn check_restart(state: &State, volume: &Volume) -> Result<(), PlanError> {
    restart_error(state, std::iter::once(volume), volume.node).map_or(Ok(()), |error| {
        Err(ErrorKind::FailedPrecondition.error(format!(
            "nothing was stopped, because {error}: resolve that, then run `shoal backup run {}`",
            volume.name
        )))
    })
}

/// Returns whether stopping the volume's tasks would interrupt a job or an update.
pub fn is_busy(state: &State, volume: &Volume) -> bool {
    users(state, volume)
        .filter(|task| is_unfinished(task))
        .filter_map(|task| Some((task, state.service(task.plan.service)?)))
        .any(|(task, service)| match rollout_state(service) {
            RolloutState::Running => true,
            // The task's replacement would get the revision that the pause holds back.
            RolloutState::Paused => task.plan.revision != service.revision,
            RolloutState::Completed => service.settings.mode.is_job(),
        })
}

/// Returns the tasks that mount the volume, once all of them have ended.
pub fn ended_users(state: &State, volume: &Volume) -> Option<BTreeSet<TaskId>> {
    users(state, volume)
        .map(|task| task.status.state.is_terminal().then_some(task.id))
        .collect()
}

/// Returns the task in which a backup's command runs.
pub fn command_task(state: &State, volume: &Volume) -> Option<TaskId> {
    let service = state.service_backing_up(&volume.name)?.id;
    users(state, volume)
        .find(|task| {
            task.plan.service == service && task.plan.desired.wants_to_run() && is_running(state, task)
        })
        .map(|task| task.id)
}
