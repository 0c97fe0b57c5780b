//! Keeps the records of a service's [data](crate::scheduler::data) up to date with the reports of its tasks.
//!
//! | a task | its data |
//! | --- | --- |
//! | has written to an anonymous volume | gets a record, and the slot's next task mounts it |
//! | runs on a host path without a record, as after an upgrade or a scale to one replica | is adopted where it is |
//! | runs away from the recorded data, as after the removal of a mark | takes the place of that |
//! | finds a network file system or a socket at a host path | pins no task from then on |
//! | finds a disk mounted at a host path | needs that disk from then on |
//! | has started | is in use |
//! | could not start, and no task has ever started on the node | loses its records, so the next task may go elsewhere |

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::level;
use shoal_proto::object::data::{DataMount, DataOrigin, Storage};
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::volume::{CopyRecord, CopyStage, Volume};
use shoal_proto::time::Timestamp;

use super::slot::SlotTasks;
use crate::draft::Draft;
use crate::scheduler::data::{TaskData, named_volumes};
use crate::state::predicates::{could_not_start, has_started, is_unfinished, origin_names};
use crate::state::{ObjectKey, State};

/// The longest time from a task's first write to an anonymous volume until the report of it.
const WRITE_REPORT_LAG_MS: u64 = 90_000;

/// Updates the records from the service's `tasks`, which are sorted by slot. Returns whether the place of any data has
/// changed. The rest of the service must then wait for the next step, which sees that.
pub(super) fn update_records(draft: &mut Draft<'_>, service: &Service, tasks: &[&Arc<Task>]) -> bool {
    let state = draft.state;
    let mut templates = state.revisions_of(service.id).map(|revision| &revision.template);
    let may_have_data = templates.any(|template| !template.container.mounts.is_empty())
        || tasks.iter().any(|task| !task.status.mounts.is_empty());
    if !may_have_data || state.level() < level::FIFTH {
        return false;
    }
    // Right after a scale-down, it is not decided yet which replica stays.
    let staying = tasks
        .iter()
        .filter(|task| task.plan.desired.wants_to_run() && !task.plan.has_disowned_data());
    let is_settled = service.settings.mode.is_job()
        || staying.map(|task| task.plan.slot).collect::<BTreeSet<_>>().len() <= 1;
    let mut has_moved = false;
    for tasks in tasks.chunk_by(|task, next| task.plan.slot == next.plan.slot) {
        let placed = || {
            tasks
                .iter()
                .rev()
                .filter_map(|task| PlacedTask::new(state, service, task))
        };
        let latest_run = placed().find(|placed| may_have_written(placed.task));
        // Two leaders' tasks of one millisecond have no order, so the pin shows which was placed last.
        let pinned = state
            .slot(service.id, tasks[0].plan.slot)
            .and_then(|slot| slot.volume_node);
        let latest = placed()
            .find(|placed| Some(placed.node) == pinned)
            .or_else(|| placed().next());
        if let Some(run) = latest_run {
            run.mark_used(draft);
        }
        has_moved |= latest_run
            .is_some_and(|run| (is_settled || run.has_just_run_alone(draft.now)) && run.adopt(draft))
            || latest.is_some_and(|latest| latest.release(draft));
    }
    has_moved
}

/// Marks the tasks of a slot that a scale-down removes from among others, so that their data is not adopted.
pub(super) fn mark_one_of_several(draft: &mut Draft<'_>, slot_tasks: &SlotTasks<'_>) {
    let has_reported = slot_tasks
        .all
        .iter()
        .filter(|task| !task.status.mounts.is_empty());
    for task in has_reported.filter(|task| !task.plan.disowns_data) {
        if let Some(task) = draft.task_mut(task.id) {
            task.plan.disowns_data = true;
        }
    }
}

/// Clears the mark of a slot's running tasks after a scale-down that was undone in time.
pub(super) fn unmark_staying(draft: &mut Draft<'_>, slot_tasks: &SlotTasks<'_>) {
    let is_marked =
        |task: &&Arc<Task>| task.plan.disowns_data && !task.plan.has_disowned_data() && is_unfinished(task);
    for task in slot_tasks.live().filter(is_marked) {
        if let Some(task) = draft.task_mut(task.id) {
            task.plan.disowns_data = false;
        }
    }
}

/// Returns whether the task's process has existed, or may have.
fn may_have_written(task: &Task) -> bool {
    has_started(task)
        || match task.status.state {
            TaskState::Starting | TaskState::Running | TaskState::Complete => true,
            TaskState::Failed => !could_not_start(task),
            _ => false,
        }
}

/// A task of a numbered slot, on a node that exists.
#[derive(Clone, Copy)]
struct PlacedTask<'a> {
    service: &'a Service,
    task: &'a Task,
    data: TaskData<'a>,
    node: NodeId,
    slot: u64,
}

impl<'a> PlacedTask<'a> {
    fn new(state: &'a State, service: &'a Service, task: &'a Task) -> Option<Self> {
        let SlotKey::Number(slot) = task.plan.slot else {
            return None;
        };
        Some(Self {
            service,
            task,
            data: TaskData::of(state, task)?,
            node: state.node(task.plan.node?)?.id,
            slot,
        })
    }

    /// Returns the records of the task's data on its node.
    fn records(self) -> impl Iterator<Item = &'a Arc<Volume>> {
        let records = self
            .data
            .names()
            .flat_map(move |name| self.data.state.volumes_named(name));
        records.filter(move |volume| volume.node == self.node)
    }

    /// A job's task may still be desired to run after it has ended.
    fn is_disowned(self) -> bool {
        self.task.plan.has_disowned_data() || (self.task.plan.disowns_data && !is_unfinished(self.task))
    }

    fn mark_used(self, draft: &mut Draft<'_>) {
        // A write to the record would restart a move.
        for volume in self
            .records()
            .filter(|volume| volume.is_unused && volume.copying().is_none())
        {
            let used = Volume {
                is_unused: false,
                ..Volume::clone(volume)
            };
            draft.put_volume(self.task, used);
        }
    }

    /// Records the anonymous volumes and host paths of the slot's latest run. Returns whether it found any news.
    fn adopt(self, draft: &mut Draft<'_>) -> bool {
        let pinned = draft
            .slot(self.service.id, self.task.plan.slot)
            .and_then(|slot| slot.volume_node);
        // If the slot is pinned elsewhere, an operator has given this place up.
        if self.is_disowned() || pinned.is_some_and(|pinned| pinned != self.node) {
            return false;
        }
        let mut records = self.data.new_path_records(draft, self.task, self.node);
        // The files of a task that has ended may have been copied to the node of another record since.
        records.retain(|record| {
            is_unfinished(self.task) || self.data.state.volumes_named(&record.name).next().is_none()
        });
        for mount in &self.task.status.mounts {
            records.extend(match mount.storage {
                Storage::Written => self.anonymous_record(draft, mount),
                Storage::Network | Storage::Special => {
                    self.changed_path(mount, |it| it.storage = mount.storage)
                }
                // An operator may have accepted the path without its disk since the task ended.
                Storage::MountPoint if is_unfinished(self.task) => {
                    self.changed_path(mount, |it| it.is_mount_point = true)
                }
                Storage::Untouched | Storage::Local | Storage::MountPoint => None,
            });
        }
        let has_news = !records.is_empty();
        let has_data = self.records().next().is_some()
            || records
                .iter()
                .flat_map(|record| &record.origin)
                .any(|origin| matches!(origin.storage, Storage::Written | Storage::Local));
        for record in records {
            if record.meta.version == 0 {
                self.retire_older(draft, &record);
            }
            draft.put_volume(self.task, record);
        }
        if has_data && (has_news || is_unfinished(self.task)) {
            draft.pin_slot(self.task, Some(self.node));
        }
        has_news
    }

    /// Gives up the service's earlier place for the data of `new`. It has run without that, as while the path was marked,
    /// and must not return to it. The files stay.
    fn retire_older(self, draft: &mut Draft<'_>, new: &Volume) {
        let state = self.data.state;
        let is_older = |volume: &&Arc<Volume>| {
            let origins = volume.origin.as_ref().zip(new.origin.as_ref());
            origins.is_some_and(|(old, new)| (&old.service, &old.path) == (&new.service, &new.path))
        };
        for old in self.data.anonymous_volumes().filter(is_older) {
            let plain = Volume {
                origin: None,
                ..Volume::clone(old)
            };
            draft.put_volume(self.task, plain);
        }
        for old in self.data.host_paths().filter(is_older) {
            let mut others = state
                .tasks_on_node(old.node)
                .filter(|task| task.plan.desired.wants_to_run());
            if !others.any(|task| TaskData::of(state, task).is_some_and(|data| data.uses(old))) {
                draft.delete(ObjectKey::Volume(old.id));
            }
        }
    }

    /// Returns whether the task was the only replica until a scale-up, which the report of its first write may lag behind.
    fn has_just_run_alone(self, now: Timestamp) -> bool {
        let (settings, plan) = (&self.service.settings, &self.task.plan);
        let scaled_at = self.service.settings_changed_at.get("replicas").copied();
        let Some(at) = scaled_at.filter(|at| now.ms_since(*at) <= WRITE_REPORT_LAG_MS) else {
            return false;
        };
        let tasks = self.data.state.tasks_of_service(self.service.id);
        let mut earlier = tasks
            .filter(|task| task.meta.created_at < at && task.plan.stop_since.is_none_or(|end| end >= at));
        settings.release.is_none()
            && !settings.mode.is_job()
            && self.task.meta.created_at < at
            && plan.desired.wants_to_run()
            && earlier.all(|task| task.plan.slot == plan.slot)
    }

    /// Returns the record for a written anonymous volume, unless it has one or goes with its task.
    fn anonymous_record(self, draft: &mut Draft<'_>, mount: &DataMount) -> Option<Volume> {
        let settings = &self.service.settings;
        let is_kept = settings.keeps_anonymous_volumes() || self.has_just_run_alone(draft.now);
        if !is_kept || settings.data_scope(&mount.destination).is_some() {
            return None;
        }
        let names = origin_names(self.data.state, self.service);
        let origin = DataOrigin::new(names, self.slot, &mount.destination, Storage::Written);
        let is_at_path =
            |volume: &&Arc<Volume>| volume.origin.as_ref().is_some_and(|it| it.path == origin.path);
        let is_active = self.task.plan.desired.wants_to_run();
        let mut kept = self.data.anonymous_volumes().filter(is_at_path);
        let record = match kept.find(|volume| volume.name == mount.source || !is_active) {
            // The only replica has another number than the slot that wrote the volume.
            Some(kept) if kept.relocation.is_none() && is_active => {
                Some(Volume::clone(kept)).filter(|kept| kept.origin.as_ref() != Some(&origin))?
            }
            Some(_) => return None,
            None => {
                let new = draft.new_volume(self.task, &mount.source, self.node)?;
                Volume {
                    copy: Some(CopyRecord::new(new.identity(), CopyStage::Chosen)),
                    ..new
                }
            }
        };
        Some(Volume {
            origin: Some(origin),
            ..record
        })
    }

    /// Returns the record of a host path, if `change` makes a difference to it.
    fn changed_path(self, mount: &DataMount, change: impl FnOnce(&mut DataOrigin)) -> Option<Volume> {
        let is_mounted =
            |volume: &&Arc<Volume>| volume.host_path().map(Path::new) == Some(Path::new(&mount.source));
        let stored = self.records().find(is_mounted)?;
        let mut record = Volume::clone(stored);
        change(record.origin.as_mut()?);
        record.is_unused = false;
        (record.origin != stored.origin).then_some(record)
    }

    /// Frees the slot of its latest task if no data holds it. Returns whether the next task may go elsewhere for that.
    fn release(self, draft: &mut Draft<'_>) -> bool {
        let state = self.data.state;
        let is_awaited = |volume: &Volume| {
            state.tasks_on_node(self.node).any(|task| {
                (is_unfinished(task) || may_have_written(task))
                    && TaskData::of(state, task).is_some_and(|data| data.uses(volume))
            })
        };
        let has_failed = could_not_start(self.task);
        let empty = self
            .records()
            .filter(|volume| has_failed && volume.is_empty() && !is_awaited(volume));
        let empty: Vec<_> = empty.collect();
        for volume in &empty {
            draft.delete(ObjectKey::Volume(volume.id));
        }
        // The pin of a named volume also serves a rollback to a revision that mounts it.
        let has_no_data = || {
            state.revisions_of(self.service.id).all(|revision| {
                named_volumes(&revision.template).next().is_none()
                    && !TaskData::of_task(state, self.task, &revision.template).is_node_bound()
            })
        };
        let pinned = draft
            .slot(self.service.id, self.task.plan.slot)
            .and_then(|slot| slot.volume_node);
        let was_never_used = has_failed && pinned == Some(self.node) && self.records().count() == empty.len();
        if pinned.is_some() && (was_never_used || has_no_data()) {
            draft.pin_slot(self.task, None);
            return was_never_used;
        }
        !empty.is_empty()
    }
}
