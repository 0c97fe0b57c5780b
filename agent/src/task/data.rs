//! The part of the reconciler that deals with anonymous volumes and host paths. It is pure.
//!
//! A task's status lists its container's [`DataMount`]s. The leader records the written volumes, and names them in the
//! [`KeptData`] of the slot's next task. That task's container usually exists by then, so it is created again:
//!
//! ```text
//! old task   runs ───────────── writes, exits ── reports Written ──┐
//! new task   is created with a new volume ─────────────────────────┴── is created with the old volume ── starts
//! ```

use std::collections::BTreeSet;
use std::iter::successors;
use std::sync::Arc;

use shoal_proto::id::TaskId;
use shoal_proto::object::data::{DataMount, KeptData, Storage};
use shoal_proto::object::service::TaskTemplate;

use super::TaskRecord;
use super::assignments::AssignedTask;
use super::reconcile::LocalState;
use crate::engine::ObservedContainer;
use crate::engine::data::{
    is_same_path, is_scratch, keep_written, kept_volume_at, kept_volumes, outlives_container,
};

/// The longest chain of predecessors that is searched. A task that never started passes its predecessor's data on.
const PREDECESSORS_MAX: usize = 8;

impl TaskRecord {
    /// Remembers the latest instructions, because they apply after the assignment is gone.
    pub(super) fn remember_kept_data(&mut self, assigned: &AssignedTask) {
        // The assignment of a deleted service lacks the service's settings.
        let is_unknown = assigned.service_name.is_empty() && assigned.kept_data == KeptData::default();
        if !is_unknown && self.kept_data.as_ref() != Some(&assigned.kept_data) {
            self.kept_data = Some(assigned.kept_data.clone());
        }
    }

    /// Lists the container's anonymous volumes and the template's bind mounts in the status.
    pub(super) fn observe_mounts(&mut self, seen: &ObservedContainer) {
        if self.status.state.is_terminal() {
            return;
        }
        let mounts = Vec::from_iter(seen.mounts.iter().filter_map(|mount| self.reported_mount(mount)));
        if mounts != self.status.mounts {
            self.status.mounts = mounts;
            self.status.version += 1;
        }
    }

    fn reported_mount(&self, seen: &DataMount) -> Option<DataMount> {
        let mut mount = seen.clone();
        let mut earlier = self.status.mounts.iter();
        if mount.storage.is_anonymous_volume() {
            let mut known = earlier.chain(self.kept_data.iter().flat_map(|kept| &kept.mounts));
            if known.any(|known| known.source == mount.source && known.storage == Storage::Written) {
                mount.storage = Storage::Written;
            }
            return Some(mount);
        }
        bind_source(self.template.as_ref()?, &mount.destination)?.clone_into(&mut mount.source);
        // A running container keeps its file system, whatever the host mounts at that path later.
        let earlier = earlier.find(|earlier| earlier.destination == mount.destination);
        if let Some(earlier) = earlier.filter(|_| self.status.running_since.is_some()) {
            mount.storage = earlier.storage;
        }
        Some(mount)
    }

    /// Returns the volumes to which the task may have written since their last scan.
    fn unscanned_volumes(&self) -> Vec<String> {
        if self.started.is_none() || self.status.state.is_terminal() || self.has_final_scan {
            return Vec::new();
        }
        let untouched = self
            .status
            .mounts
            .iter()
            .filter(|mount| mount.storage == Storage::Untouched);
        untouched.map(|mount| mount.source.clone()).collect()
    }
}

/// Returns whether a template's path, which may have placeholders, can stand for `destination`.
fn may_expand_to(written: &str, destination: &str) -> bool {
    match (written.split_once("{{"), written.rsplit_once("}}")) {
        (Some((before, _)), Some((_, after))) => {
            destination.starts_with(before) && destination.ends_with(after.trim_end_matches('/'))
        }
        _ => is_same_path(written, destination),
    }
}

/// Returns whether the template puts a mount, a config or a secret at `destination`.
fn has_mount_at(template: &TaskTemplate, destination: &str) -> bool {
    let container = &template.container;
    let mounts = container.mounts.iter().map(|mount| &mount.destination);
    let configs = container.configs.iter().map(|used| &used.file.path);
    let secrets = container.secret_files().map(|used| &used.file.path);
    (mounts.chain(configs).chain(secrets)).any(|path| may_expand_to(path, destination))
}

/// Returns the template's source of the bind mount at `destination`. The mounts of secrets and configs have none.
fn bind_source<'a>(template: &'a TaskTemplate, destination: &str) -> Option<&'a str> {
    let mounts = template.container.mounts.iter();
    let mounts =
        mounts.filter(|mount| mount.host_path().is_some() && may_expand_to(&mount.destination, destination));
    mounts
        .min_by_key(|mount| mount.destination.contains("{{"))?
        .host_path()
}

/// Returns whether a container that has not started has other anonymous volumes than it would get now.
pub(super) fn has_outdated_volumes(assigned: &AssignedTask, seen: &ObservedContainer) -> bool {
    let kept = &assigned.kept_data;
    let lacks_kept = kept_volumes(kept).any(|volume| {
        kept_volume_at(kept, &volume.destination) == Some(volume)
            && !seen.volumes.contains(&volume.source)
            && !has_mount_at(&assigned.template, &volume.destination)
    });
    let mut volumes = seen
        .mounts
        .iter()
        .filter(|mount| mount.storage.is_anonymous_volume());
    lacks_kept
        || volumes.any(|mount| match kept_volume_at(kept, &mount.destination) {
            Some(wanted) => !seen.volumes.contains(&wanted.source),
            None => mount.storage == Storage::Written && is_scratch(kept, &mount.destination),
        })
}

impl LocalState {
    /// Returns the instructions for the removal of a task's container. No volume that any task is to mount is deleted.
    pub fn retention(&self, task: TaskId) -> KeptData {
        let own = self
            .records
            .get(&task)
            .and_then(|record| record.kept_data.clone());
        let mut kept = own.unwrap_or_else(keep_written);
        let assigned = self.assignments.tasks.values();
        kept.mounts
            .extend(assigned.flat_map(|other| kept_volumes(&other.kept_data)).cloned());
        kept
    }

    /// Adds the written volumes of its predecessors to the `kept_data` of each task that has yet to start. Such a task
    /// may start as soon as its predecessor has exited, and the leader has no report of the last writes by then.
    pub(super) fn pass_on_written_volumes(&mut self) {
        let waits = |assigned: &&Arc<AssignedTask>| {
            assigned.kept_data.outlives_task
                && assigned.inherits.is_some()
                && assigned.desired.wants_to_run()
                && self
                    .records
                    .get(&assigned.task)
                    .is_none_or(|record| record.started.is_none())
        };
        let heirs = self.assignments.tasks.values().filter(waits);
        let volumes = Vec::from_iter(heirs.flat_map(|heir| {
            let volumes = self
                .predecessors(heir)
                .flat_map(|task| self.existing_mounts(task));
            let volumes = volumes.filter(|mount| outlives_container(&heir.kept_data, mount));
            volumes.map(|mount| (heir.task, mount.clone()))
        }));
        for (task, volume) in volumes {
            if let Some(heir) = self.assignments.tasks.get_mut(&task)
                && kept_volume_at(&heir.kept_data, &volume.destination).is_none()
                && volume.storage == Storage::Written
            {
                Arc::make_mut(heir).kept_data.mounts.push(volume);
            }
        }
    }

    /// Returns the tasks of the same slot that `assigned` replaces on this node, the latest first.
    fn predecessors<'a>(&'a self, assigned: &'a AssignedTask) -> impl Iterator<Item = TaskId> + 'a {
        let chain = successors(Some(assigned), move |task| {
            let earlier = self.assignments.tasks.get(&task.inherits?)?;
            ((earlier.service, earlier.slot) == (assigned.service, assigned.slot)).then_some(&**earlier)
        });
        chain.skip(1).take(PREDECESSORS_MAX).map(|task| task.task)
    }

    /// Returns a task's mounts, unless it has ended and lost its container: an operator may have deleted those volumes.
    fn existing_mounts(&self, task: TaskId) -> &[DataMount] {
        if let Some(seen) = self.containers.values().find(|seen| seen.task == task) {
            return &seen.mounts;
        }
        let record = self
            .records
            .get(&task)
            .filter(|record| !record.status.state.is_terminal());
        record.map_or(&[], |record| &record.status.mounts)
    }

    /// Returns whether a task must wait because its predecessor's last writes are not known yet.
    pub(super) fn awaits_scan(&self, assigned: &AssignedTask, own: &ObservedContainer) -> bool {
        assigned.kept_data.outlives_task
            && own.mounts.iter().any(|mount| mount.storage == Storage::Untouched)
            && self
                .predecessors(assigned)
                .any(|task| self.unreadable.contains_key(&task))
    }

    /// Holds up each task whose container was removed before its last scan, as by `docker rm -f`. Returns the volumes
    /// to scan for [`Self::observe_final_scan`].
    pub fn hold_for_final_scans(&mut self) -> Vec<(TaskId, Vec<String>)> {
        let present = BTreeSet::from_iter(self.containers.values().map(|seen| seen.task));
        let gone = self
            .records
            .values()
            .filter(|record| !present.contains(&record.task));
        let mut due = Vec::from_iter(gone.map(|record| (record.task, record.unscanned_volumes())));
        due.retain(|(_, volumes)| !volumes.is_empty());
        for (task, _) in &due {
            self.unreadable.entry(*task).or_default();
        }
        due
    }

    /// Records the volumes that a task without a container has written to, and lets the task end.
    pub fn observe_final_scan(&mut self, task: TaskId, written: &[String]) {
        self.unreadable.remove(&task);
        let Some(record) = self.records.get_mut(&task) else {
            return;
        };
        record.has_final_scan = true;
        for mount in record
            .status
            .mounts
            .iter_mut()
            .filter(|mount| written.contains(&mount.source))
        {
            mount.storage = Storage::Written;
            record.status.version += 1;
        }
    }
}

#[cfg(test)]
mod tests;
