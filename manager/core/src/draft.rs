//! The uncommitted changes of one leader step, as a copy-on-write overlay on the state.
//!
//! The orchestrator, the scheduler and the allocator all write to the same draft and read each other's
//! changes from it, so a step writes each object at most once. `Draft::into_transactions` converts the result into
//! the transactions that make up a Raft proposal.
//!
//! A *step* is one reconcile pass. A *slot* is one replica's position in a service, which successive tasks
//! fill, and its record holds the restart history. A task's *plan* is the part that the leader writes, and
//! its *status* the part that the agent reports.

mod transactions;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{NodeId, RevisionId, ServiceId, StackId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Revision, Service, Slot, SlotKey};
use shoal_proto::object::task::{DesiredState, Fault, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::object::volume::Volume;
use shoal_proto::time::Timestamp;

use crate::allocator::pools::AddressPools;
use crate::ids::IdSource;
use crate::seen::{RollCallSubject, RollCalls, Seen, Witnesses};
use crate::state::{ObjectKey, State};

/// Default limit on the objects that one step changes. A large service raises it: see [`step_budget`]. When a
/// step reaches the limit, the next step starts immediately.
pub const STEP_OBJECTS_MAX: usize = 500;

/// Returns the number of objects that one step may change in a service with this many `tasks`.
///
/// Every step reads all tasks of the service, so a fixed budget would make scaling quadratic.
pub fn step_budget(tasks: usize) -> usize {
    STEP_OBJECTS_MAX.max(tasks / 2)
}

/// The changes that the current step has made so far.
#[derive(Debug)]
pub struct Draft<'a> {
    /// The state before the step.
    pub state: &'a State,
    /// Cluster time of the step.
    pub now: Timestamp,
    /// Whether the scheduler retries pending tasks in this step.
    pub(crate) retries_pending: bool,
    /// Remaining budget for evictions from lost nodes. Computed on the first eviction.
    pub(super) evictions: Option<EvictionBudget>,
    /// Number of tasks that are moving to another node. Computed on the first move.
    pub(super) moving: Option<u64>,
    pub(super) ids: &'a mut IdSource,
    // The next four maps hold the objects that this step creates or changes.
    pub(super) tasks: BTreeMap<TaskId, Arc<Task>>,
    pub(super) slots: BTreeMap<(ServiceId, SlotKey), Slot>,
    pub(super) services: BTreeMap<ServiceId, Service>,
    pub(crate) revisions: BTreeMap<RevisionId, Arc<Revision>>,
    /// The stacks whose changed services must commit together.
    pub(super) atomic_stacks: BTreeSet<StackId>,
    /// The volumes created or changed in this step, by name and node, each with the slot whose transaction writes it.
    pub(super) volumes: BTreeMap<(String, NodeId), (Volume, (ServiceId, SlotKey))>,
    /// The objects that this step deletes.
    pub(super) deleted: BTreeSet<ObjectKey>,
    /// The tasks that this step assigns to a node.
    pub(super) placed: Vec<(TaskId, NodeId)>,
    /// The pending tasks that displace others as of this step.
    pub(crate) displacers: BTreeSet<TaskId>,
    /// The leader's in-memory reports from agents. `None` is treated as no reports.
    pub(crate) seen: Option<&'a Seen>,
    /// Tasks that this step wants to stop, but that must drain their connections first.
    pub(super) draining: BTreeSet<TaskId>,
    /// The draining tasks for which some node has not yet acknowledged the drain.
    pub(crate) unacked: BTreeSet<TaskId>,
    /// The leader's open roll calls, which it lends to the step.
    pub(crate) roll_calls: RollCalls,
    /// The services with a task that waits for the tasks of other services.
    pub(crate) waiting_services: BTreeSet<ServiceId>,
    /// Network address pools, including this step's allocations and releases.
    pub(crate) pools: AddressPools,

    /// The assigned tasks stopped since the last call of `take_stopped`.
    pub(crate) stopped: Vec<(TaskId, NodeId)>,
    /// Cache of the reason why each service waits for a dependency.
    pub(super) dependency_waits: BTreeMap<ServiceId, Option<Reason>>,
    /// The earliest wake-up time requested since the last call of `take_wake_time`.
    wake_at: Option<Timestamp>,
    /// Maximum number of objects that this step may change.
    pub(super) budget: usize,
}

/// The evictions that the rate limit still allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionBudget {
    /// No limit applies, or no node is lost.
    Unlimited,
    Limited {
        /// Number of evictions still allowed.
        left: u32,
        /// The time at which the oldest eviction leaves the window.
        next_at: Timestamp,
    },
}

impl EvictionBudget {
    /// Consumes one eviction from the budget.
    ///
    /// Fails if the budget is exhausted, returns the time at which the next eviction is allowed.
    pub fn take(&mut self) -> Result<(), Timestamp> {
        match self {
            Self::Unlimited => Ok(()),
            Self::Limited { left: 0, next_at } => Err(*next_at),
            Self::Limited { left, .. } => {
                *left -= 1;
                Ok(())
            }
        }
    }
}

/// Parameters for creating a task.
#[derive(Debug, Clone)]
pub struct NewTask {
    /// The service that owns the task.
    pub service: ServiceId,
    /// The replica set that the task joins.
    pub replica_set: u64,
    /// The slot that the task fills.
    pub slot: SlotKey,
    /// The revision that provides the task's template.
    pub revision: RevisionId,
    /// The initial desired state.
    pub desired: DesiredState,
    pub replaces: Option<(TaskId, Reason)>,
    /// The restart delay, as its start time and its length in milliseconds.
    pub start_after: Option<(Timestamp, u64)>,
}

impl<'a> Draft<'a> {
    /// Creates an empty draft on top of `state`.
    pub fn new(state: &'a State, ids: &'a mut IdSource, now: Timestamp) -> Self {
        Self {
            state,
            now,
            retries_pending: true,
            evictions: None,
            moving: None,
            ids,
            tasks: BTreeMap::new(),
            slots: BTreeMap::new(),
            services: BTreeMap::new(),
            revisions: BTreeMap::new(),
            atomic_stacks: BTreeSet::new(),
            volumes: BTreeMap::new(),
            deleted: BTreeSet::new(),
            placed: Vec::new(),
            displacers: state.displacers().map(|task| task.id).collect(),
            seen: None,
            draining: BTreeSet::new(),
            unacked: BTreeSet::new(),
            roll_calls: RollCalls::default(),
            waiting_services: BTreeSet::new(),
            pools: AddressPools::default(),
            stopped: Vec::new(),
            dependency_waits: BTreeMap::new(),
            wake_at: None,
            budget: STEP_OBJECTS_MAX,
        }
    }

    /// Returns whether the step has used up its object budget.
    pub fn is_full(&self) -> bool {
        self.tasks.len() + self.slots.len() + self.deleted.len() >= self.budget
    }

    /// Raises the step's budget to that of a service with this many `tasks`.
    pub fn grow_budget(&mut self, tasks: usize) {
        self.budget = self.budget.max(step_budget(tasks));
    }

    /// Requests another reconcile no later than `at`.
    pub fn wake_by(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns whether the time `at` has come. If not, requests another reconcile at that time.
    pub fn is_due(&mut self, at: Timestamp) -> bool {
        if at > self.now {
            self.wake_by(at);
        }
        at <= self.now
    }

    /// Opens or continues a roll call. Returns the time of its opening until enough witnesses have responded.
    pub(crate) fn roll_call(
        &mut self,
        service: ServiceId,
        subject: RollCallSubject,
        witnesses: &Witnesses,
    ) -> Option<Timestamp> {
        self.roll_calls
            .pending_since((service, subject), witnesses, self.seen, self.now)
    }

    /// Returns and clears the earliest requested wake-up time.
    pub fn take_wake_time(&mut self) -> Option<Timestamp> {
        self.wake_at.take()
    }

    /// Returns a task, including this step's changes.
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        self.shared_task(id).map(Arc::as_ref)
    }

    /// Returns a task as an `Arc`, which the caller can clone and hold while it modifies the draft.
    pub(crate) fn shared_task(&self, id: TaskId) -> Option<&Arc<Task>> {
        self.tasks.get(&id).or_else(|| self.state.task(id))
    }

    /// Returns the draft's version of `stored`, or `stored` itself if it is unchanged. Avoids a state lookup.
    pub(super) fn latest_task<'t>(&'t self, stored: &'t Task) -> &'t Task {
        self.tasks.get(&stored.id).map_or(stored, Arc::as_ref)
    }

    /// Returns a task for modification, copying it into the draft on first use.
    pub fn task_mut(&mut self, id: TaskId) -> Option<&mut Task> {
        let task = match self.tasks.entry(id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Arc::clone(self.state.task(id)?)),
        };
        Some(Arc::make_mut(task))
    }

    /// Like `task_mut`, for a task that the caller has just read from this draft. Avoids a state lookup.
    pub(crate) fn task_mut_from(&mut self, task: Arc<Task>) -> &mut Task {
        let task = match self.tasks.entry(task.id) {
            Entry::Occupied(entry) => {
                // Drop the extra reference so that `make_mut` does not have to clone.
                drop(task);
                entry.into_mut()
            }
            Entry::Vacant(entry) => entry.insert(task),
        };
        Arc::make_mut(task)
    }

    /// Sets or clears a task's pending reason. Does not write the task if the reason is unchanged.
    pub(super) fn set_pending(&mut self, id: TaskId, reason: Option<Reason>) {
        let reason = reason.map(|reason| reason.storable_at(self.state.level()));
        if self
            .task(id)
            .is_some_and(|task| task.plan.pending.as_deref() != reason.as_ref())
            && let Some(task) = self.task_mut(id)
        {
            task.plan.pending = reason.map(Box::new);
        }
    }

    /// Returns each pending task that displaces others, with its node and those tasks.
    pub(crate) fn displacements(&self) -> impl Iterator<Item = (&Task, NodeId, &[TaskId])> {
        self.displacers.iter().filter_map(|id| {
            let task = self.task(*id)?;
            let (node, victims) = task.plan.displacement()?;
            Some((task, node, victims))
        })
    }

    /// Returns the tasks of a service that this step has assigned to a node.
    pub(crate) fn placed_tasks_of(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        let placed = self.placed.iter().filter_map(|(id, _)| self.task(*id));
        placed.filter(move |task| task.plan.service == service)
    }

    /// Returns a slot record, including this step's changes.
    pub fn slot(&self, service: ServiceId, key: SlotKey) -> Option<&Slot> {
        self.slots
            .get(&(service, key))
            .or_else(|| self.state.slot(service, key).map(Arc::as_ref))
    }

    /// Returns a slot record for modification, creating it for `revision` if none exists.
    pub fn slot_mut(&mut self, service: ServiceId, key: SlotKey, revision: RevisionId) -> &mut Slot {
        let state = self.state;
        self.slots
            .entry((service, key))
            .or_insert_with(|| match state.slot(service, key) {
                Some(slot) => Slot::clone(slot),
                None => Slot::new(service, key, revision),
            })
    }

    /// Returns a copy of a service, including this step's changes.
    pub fn service(&self, id: ServiceId) -> Option<Service> {
        self.services
            .get(&id)
            .cloned()
            .or_else(|| self.state.service(id).map(|stored| Service::clone(stored)))
    }

    /// Writes a service to the draft.
    pub fn put_service(&mut self, service: Service) {
        self.services.insert(service.id, service);
    }

    /// Returns a revision from the draft or the state.
    pub fn revision(&self, id: RevisionId) -> Option<Arc<Revision>> {
        self.revisions
            .get(&id)
            .or_else(|| self.state.revision(id))
            .cloned()
    }

    /// Creates a copy of `older` with a new id and the given revision number.
    pub fn copy_revision(&mut self, older: &Revision, number: u64) -> RevisionId {
        let id = self.ids.revision(self.now);
        let revision = Revision {
            id,
            meta: Meta::default(),
            number,
            ..older.clone()
        };
        self.revisions.insert(id, Arc::new(revision));
        id
    }

    /// Creates a task without a node.
    pub fn create(&mut self, new: NewTask) -> TaskId {
        let id = self.ids.task(self.now);

        let plan = TaskPlan {
            replaces: new.replaces.map(Box::new),
            start_after: new.start_after.map(Box::new),
            replica_set: new.replica_set,
            ..TaskPlan::new(new.service, new.slot, new.revision, new.desired)
        };
        let status = TaskStatus {
            since: self.now,
            ..TaskStatus::default()
        };
        let task = Task {
            id,
            meta: Meta::default(),
            plan,
            status,
        };
        self.tasks.insert(id, Arc::new(task));
        id
    }

    /// Marks a task as orphaned. Used when its node was removed, because no agent will report on it again.
    pub fn orphan(&mut self, id: TaskId, reason: Reason) {
        let now = self.now;
        let is_unfinished = self.task(id).is_some_and(|task| !task.status.state.is_terminal());
        if is_unfinished && let Some(task) = self.task_mut(id) {
            set_terminal_state(task, TaskState::Orphaned, now);
            task.status.reason = Some(Box::new(reason));
        }
    }

    /// Marks an object for deletion.
    pub fn delete(&mut self, key: ObjectKey) {
        self.deleted.insert(key);
    }

    /// Returns the tasks that were stopped since the last call, each with its node.
    pub fn take_stopped(&mut self) -> Vec<(TaskId, NodeId)> {
        std::mem::take(&mut self.stopped)
    }

    /// Returns the node of each task that this step changes. May contain duplicates.
    pub fn touched_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.tasks.values().filter_map(|task| task.plan.node)
    }

    /// Returns the services affected by any change in this step.
    pub fn touched_services(&self) -> BTreeSet<ServiceId> {
        let tasks = self.tasks.values().map(|task| task.plan.service);
        let slots = self.slots.keys().map(|(service, _)| *service);
        let deleted = self
            .deleted
            .iter()
            .filter_map(|key| self.state.object(key)?.service());
        tasks
            .chain(slots)
            .chain(self.volumes.values().map(|(_, (service, _))| *service))
            .chain(self.services.keys().copied())
            .chain(deleted)
            .collect()
    }

    /// Returns the tasks created in this step, in id order.
    pub fn created(&self) -> Vec<TaskId> {
        // Only an object that was never stored has version 0.
        self.tasks
            .values()
            .filter(|task| task.meta.version == 0)
            .map(|task| task.id)
            .collect()
    }

    /// Returns the node and the owning service of each volume with this name, including volumes created in
    /// this step.
    pub fn volumes_named(&self, name: &str) -> Vec<(NodeId, ServiceId)> {
        let stored = self
            .state
            .volumes_named(name)
            .map(|volume| (volume.node, volume.service));
        let created = self
            .changed_volumes()
            .filter(|volume| volume.name == name && volume.meta.version == 0);
        stored
            .chain(created.map(|volume| (volume.node, volume.service)))
            .collect()
    }

    /// Returns the nodes to which volumes pin any slot of the service.
    pub fn volume_nodes(&self, service: ServiceId) -> BTreeSet<NodeId> {
        let stored = self
            .state
            .slots_of(service)
            .map(|slot| (slot.key, slot.volume_node));
        let mut volume_nodes: BTreeMap<SlotKey, Option<NodeId>> = stored.collect();
        // This step's slot records override the stored ones. Slot 0 is the lowest key of a service.
        let first = (service, SlotKey::Number(0));
        for ((_, key), slot) in self
            .slots
            .range(first..)
            .take_while(|((owner, _), _)| *owner == service)
        {
            volume_nodes.insert(*key, slot.volume_node);
        }
        volume_nodes.into_values().flatten().collect()
    }

    /// Returns the volume records that this step creates or changes.
    pub fn changed_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.values().map(|(volume, _)| volume)
    }

    /// Writes a volume record in the transaction of the task's slot.
    pub fn put_volume(&mut self, task: &Task, volume: Volume) {
        let slot = (task.plan.service, task.plan.slot);
        self.volumes
            .insert((volume.name.clone(), volume.node), (volume, slot));
    }

    /// Returns a new record of the task's service on `node`, unless one of that name is there.
    pub fn new_volume(&mut self, task: &Task, name: &str, node: NodeId) -> Option<Volume> {
        let is_new = self.volumes_named(name).iter().all(|(holder, _)| *holder != node);
        is_new.then(|| Volume::new(self.ids.volume(self.now), name, node, task.plan.service))
    }

    /// Pins the task's slot to `node`, or frees it. The slot of a global service needs no pin.
    pub fn pin_slot(&mut self, task: &Task, node: Option<NodeId>) {
        let (service, key) = (task.plan.service, task.plan.slot);
        let volume_node = self.slot(service, key).and_then(|slot| slot.volume_node);
        if volume_node != node && matches!(key, SlotKey::Number(_)) {
            self.slot_mut(service, key, task.plan.revision).volume_node = node;
        }
    }
}

pub(crate) fn set_terminal_state(task: &mut Task, state: TaskState, now: Timestamp) {
    task.status.state = state;
    task.status.since = now;
    task.status.fault = Fault::None;
}
