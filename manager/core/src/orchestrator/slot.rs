//! Classifies the tasks of a slot (one replica of a service) as the main task, its replacement, or surplus.
//! Read-only: the `slot_reconciler` module decides how to change them.
//!
//! A task is *active* while its desired state is `Ready`, `Running` or `Complete`, even if it has already
//! ended.

use std::sync::Arc;

use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::object::data::Storage;
use shoal_proto::object::overlap::TaskTraits;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::spec::container::DEFAULT_STOP_GRACE_MS;

use super::context::ServiceContext;
use crate::draft::Draft;
use crate::state::State;
use crate::state::predicates::{is_reachable, is_unfinished};

/// Time that a replacement waits for its predecessor to stop, in addition to the stop grace period. Same as
/// in Swarm.
pub const STOP_WAIT_MS: u64 = 60_000;

/// The tasks of one slot, classified by role.
#[derive(Debug)]
pub struct SlotTasks<'a> {
    /// The slot's number or node.
    pub key: SlotKey,
    /// The active task that fills the slot.
    pub main: Option<&'a Arc<Task>>,
    /// The replacement for `main`, while both are active.
    pub next: Option<&'a Arc<Task>>,
    /// All tasks of the slot, oldest first.
    pub all: Box<[&'a Arc<Task>]>,
}

/// The slots of one service, sorted by key. Each step rebuilds them, and a vector is smaller and faster to
/// build than a `BTreeMap`.
#[derive(Debug)]
pub struct SlotMap<'a>(Vec<SlotTasks<'a>>);

impl<'a> SlotMap<'a> {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, key: &SlotKey) -> Option<&SlotTasks<'a>> {
        let index = self.0.binary_search_by(|slot| slot.key.cmp(key)).ok()?;
        self.0.get(index)
    }

    pub(crate) fn contains_key(&self, key: &SlotKey) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &SlotKey> {
        self.0.iter().map(|slot| &slot.key)
    }

    pub(crate) fn values(&self) -> std::slice::Iter<'_, SlotTasks<'a>> {
        self.0.iter()
    }

    /// Removes the slots that are not in `keys`, and adds an empty slot for each new key. `keys` must be
    /// sorted and distinct.
    pub(super) fn set_keys(&mut self, keys: &[SlotKey]) {
        // Usually all slots stay and any new keys follow them, so skip the common prefix.
        let common = self.keys().zip(keys).take_while(|(old, new)| old == new).count();
        if common < self.len() {
            self.0.retain(|slot| keys.binary_search(&slot.key).is_ok());
        }
        self.insert_missing(keys[common..].iter().copied());
    }

    /// Adds an empty slot for each of the distinct `keys` that has no slot.
    fn insert_missing(&mut self, keys: impl Iterator<Item = SlotKey>) {
        let missing: Vec<SlotKey> = keys.filter(|key| !self.contains_key(key)).collect();
        if !missing.is_empty() {
            self.0.extend(missing.into_iter().map(SlotTasks::empty));
            self.0.sort_unstable_by_key(|slot| slot.key);
        }
    }
}

/// Returns all tasks of a service, sorted by slot and then oldest first.
pub fn tasks_by_slot(state: &State, service: ServiceId) -> Vec<&Arc<Task>> {
    state.tasks_of_service(service).collect()
}

/// Returns the tasks of the service's live replica set, in the same order. This excludes the extra tasks of a
/// canary or blue-green release.
pub fn live_tasks<'a>(service: &Service, tasks: &[&'a Arc<Task>]) -> Vec<&'a Arc<Task>> {
    let is_live = |task: &&Arc<Task>| service.role_of(&task.plan) == TaskRole::Live;
    let mut live = tasks.to_vec();
    live.retain(is_live);
    live
}

/// Returns the tasks of one slot. `tasks` must be sorted by slot.
pub fn tasks_in<'t, 'a>(tasks: &'t [&'a Arc<Task>], slot: SlotKey) -> &'t [&'a Arc<Task>] {
    let first = tasks.partition_point(|task| task.plan.slot < slot);
    let end = tasks.partition_point(|task| task.plan.slot <= slot);
    &tasks[first..end]
}

/// Classifies `tasks`, which must be sorted by slot. The result also includes exhausted slots that have no
/// tasks.
pub fn classify_slots<'a>(scope: &ServiceContext<'a>, tasks: &[&'a Arc<Task>]) -> SlotMap<'a> {
    let mut slots = SlotMap(Vec::with_capacity(tasks.len()));
    for slot_tasks in tasks.chunk_by(|task, next| task.plan.slot == next.plan.slot) {
        let key = slot_tasks[0].plan.slot;
        slots.0.push(SlotTasks::classify(scope, key, slot_tasks));
    }
    let records = scope.state.slots_of(scope.service.id);
    let exhausted = records.filter(|slot| slot.exhausted.is_some());
    slots.insert_missing(exhausted.map(|slot| slot.key));
    slots
}

impl<'a> SlotTasks<'a> {
    /// Picks `main` and `next` among the slot's active tasks. `next` must replace another active task. Of the
    /// others, `main` is the one on a usable node that has progressed furthest.
    fn classify(scope: &ServiceContext<'a>, key: SlotKey, tasks: &[&'a Arc<Task>]) -> Self {
        let all = Box::from(tasks);
        let active = tasks.iter().copied();
        let mut active = active.filter(|task| task.plan.desired.wants_to_run());
        let (main, second) = (active.next(), active.next());
        if second.is_none() {
            // Fast path: most slots have at most one active task.
            return Self {
                key,
                main,
                next: None,
                all,
            };
        }
        let active: Vec<&'a Arc<Task>> = main.into_iter().chain(second).chain(active).collect();
        let replaces_active = |task: &Task| {
            let old = task.plan.replaces().map(|(old, _)| old);
            old.is_some_and(|old| active.iter().any(|other| other.id == old))
        };
        let (replacements, originals): (Vec<&'a Arc<Task>>, Vec<&'a Arc<Task>>) =
            active.iter().copied().partition(|task| replaces_active(task));
        let main = originals.iter().copied().max_by_key(|task| {
            (
                scope.task_node_state(task).is_valid(),
                is_unfinished(task),
                task.status.state,
                task.id,
            )
        });
        let next = replacements
            .iter()
            .copied()
            .max_by_key(|task| (scope.is_up_to_date(task), task.id));
        Self { key, main, next, all }
    }

    /// Creates a slot without tasks.
    pub fn empty(key: SlotKey) -> Self {
        Self {
            key,
            main: None,
            next: None,
            all: Box::default(),
        }
    }

    /// Returns the main task and its replacement.
    pub fn live(&self) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
        self.main.into_iter().chain(self.next)
    }

    /// Returns the active tasks other than `main` and `next`.
    pub fn extra(&self) -> impl Iterator<Item = &'a Arc<Task>> {
        let tasks = self.all.iter().copied();
        tasks.filter(move |task| {
            task.plan.desired.wants_to_run() && self.live().all(|live| live.id != task.id)
        })
    }

    /// Returns whether the main task is running.
    pub fn is_running(&self) -> bool {
        self.main
            .is_some_and(|task| task.status.state == TaskState::Running)
    }

    /// Returns the newest task that should stop but is not terminal yet.
    pub fn stopping_task(&self) -> Option<&'a Arc<Task>> {
        let stopping = |task: &&&Arc<Task>| !task.plan.desired.wants_to_run() && is_unfinished(task);
        self.all.iter().rev().find(stopping).copied()
    }
}

/// Returns the predecessor that must stop before `task` may start.
pub fn blocking_predecessor<'d>(draft: &'d Draft<'_>, task: &Task) -> Option<&'d Task> {
    let (replaced, _) = task.plan.replaces()?;
    // The last report of a task with an untouched anonymous volume decides which volume the next one mounts.
    let may_write_at_stop = |old: &Task| {
        let service = draft.state.service(old.plan.service);
        service.is_some_and(|service| TaskTraits::of(&old.status, &service.settings).has_image_volume)
            && old
                .status
                .mounts
                .iter()
                .any(|mount| mount.storage == Storage::Untouched)
    };
    let inherits = task.plan.inherits_from;
    unfinished_predecessor(
        draft,
        replaced,
        inherits.filter(|old| !draft.task(*old).is_some_and(may_write_at_stop)),
    )
}

/// Returns the first task in the replacement chain of `replaced` that has yet to stop.
///
/// The search continues only past tasks that never ran. It skips tasks on lost nodes, and the task
/// `inherits`, because the agent itself waits for a task with an inherited reservation.
pub fn unfinished_predecessor<'d>(
    draft: &'d Draft<'_>,
    replaced: TaskId,
    inherits: Option<TaskId>,
) -> Option<&'d Task> {
    let mut predecessor = draft.task(replaced)?;
    loop {
        if is_unfinished(predecessor)
            && inherits != Some(predecessor.id)
            && is_reachable(draft.state, predecessor)
        {
            return Some(predecessor);
        }
        if predecessor.status.running_since.is_some() {
            return None;
        }
        let (older, _) = predecessor.plan.replaces()?;
        predecessor = draft.task(older)?;
    }
}

/// Returns how long a replacement waits for `task` to stop before it starts anyway.
pub fn stop_timeout_ms(state: &State, task: &Task) -> u64 {
    let grace = state
        .template_of(task)
        .and_then(|template| template.container.stop_grace_ms);
    STOP_WAIT_MS.saturating_add(grace.unwrap_or(DEFAULT_STOP_GRACE_MS))
}

#[cfg(test)]
mod tests;
