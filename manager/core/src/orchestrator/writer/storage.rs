//! Decides whether a task is a *sole writer*: its service runs one task at a time, and it can write to shared storage.
//!
//! | a writable mount of | is shared storage |
//! | --- | --- |
//! | a named volume | unless it is local |
//! | a host path | if it is marked as shared, or has no mark and is on a network file system |

use shoal_proto::object::data::Storage;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;
use shoal_proto::spec::container::Mount;

use crate::state::State;
use crate::state::predicates::update_order;

/// Returns whether the task would be a sole writer if its host paths turned out to be shared.
pub(super) fn may_be_sole_writer(state: &State, task: &Task) -> bool {
    exclusive_service(state, task).is_some() && candidate_mounts(state, task).next().is_some()
}

pub(super) fn is_sole_writer(state: &State, task: &Task) -> bool {
    shared_mounts(state, task).next().is_some()
}

/// Returns whether `task` could write to the storage of the sole writer `writer`. Two volumes can name the same
/// device, so within one service any shared storage counts.
pub(super) fn is_contended(state: &State, writer: &Task, task: &Task) -> bool {
    let is_mounted = |held: &Mount| candidate_mounts(state, task).any(|mount| source(mount) == source(held));
    shared_mounts(state, writer).any(is_mounted)
        || (writer.plan.service == task.plan.service && is_sole_writer(state, task))
}

/// Returns the task's service if that runs one task at a time. A stopped one counts with the replicas that it had.
fn exclusive_service<'s>(state: &'s State, task: &Task) -> Option<&'s Service> {
    let service = state.service(task.plan.service)?;
    let had_several = service.is_stopped() && service.stopped_replicas > Some(1);
    let is_single = service.settings.is_exclusive(update_order(service)) && service.release.is_none();
    (is_single && !had_several).then_some(service)
}

fn source(mount: &Mount) -> Option<&str> {
    mount.volume().or(mount.host_path())
}

fn candidate_mounts<'s>(state: &'s State, task: &Task) -> impl Iterator<Item = &'s Mount> + use<'s> {
    let template = state.template_of(task).into_iter();
    let mounts = template.flat_map(|template| &template.container.mounts);
    mounts.filter(|mount| mount.may_be_shared())
}

/// Returns the mounts that make the task a sole writer.
fn shared_mounts<'s>(state: &'s State, task: &'s Task) -> impl Iterator<Item = &'s Mount> {
    let service = exclusive_service(state, task).into_iter();
    service.flat_map(move |service| {
        candidate_mounts(state, task).filter(move |mount| {
            service
                .settings
                .shares_storage(mount, |path| is_on_network(state, task, path))
        })
    })
}

/// Returns whether a host path is on a network file system. Until the task's agent has reported that, the service's
/// other tasks and the records of the path decide.
fn is_on_network(state: &State, task: &Task, path: &str) -> bool {
    let reported = |task: &Task| {
        let mount = task.status.mounts.iter().find(|mount| mount.source == path)?;
        Some(mount.storage == Storage::Network)
    };
    reported(task).unwrap_or_else(|| {
        let mut origins = state.volumes().filter_map(|volume| volume.origin.as_ref());
        state
            .tasks_of_service(task.plan.service)
            .any(|other| reported(other) == Some(true))
            || origins.any(|origin| origin.storage == Storage::Network && origin.path == path)
    })
}
