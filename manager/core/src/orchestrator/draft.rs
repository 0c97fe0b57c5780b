//! A step's working copy: what the parts of one step have decided so far, read before the state itself.
//! Each object is written once, however many parts had a say. It turns into groups in `draft_groups`.

use std::cell::{OnceCell, RefCell};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Revision, Service, Slot, SlotKey};
use shoal_proto::task::{DesiredState, Fault, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;
use shoal_proto::volume::Volume;

use super::depends;
use super::evict::Allowance;
use super::job;
use crate::allocator::pools::Pools;
use crate::dispatcher::seen::Seen;
use crate::ids::IdSource;
use crate::scheduler::Nodes;
use crate::state::{ObjectKey, State};

/// Objects that one step changes at most, unless a large service raises it: see [`step_budget`]. The next step
/// follows at once.
pub const STEP_OBJECTS_MAX: usize = 500;

/// The objects that one step may change in a service with so many `tasks`. Every step reads all of those tasks, so a fixed
/// budget would make scaling quadratic.
#[must_use]
pub fn step_budget(tasks: usize) -> usize {
    STEP_OBJECTS_MAX.max(tasks / 2)
}

/// What a step has decided so far.
#[derive(Debug)]
pub struct Draft<'a> {
    /// What was there before the step.
    pub state: &'a State,
    /// Cluster time of the step.
    pub now: Timestamp,
    /// Whether tasks that wait for a place are tried again in this step.
    pub(crate) retries_waiting: bool,
    /// Tasks that may still be given up for lost nodes; counted when the first is.
    pub(super) evictions: Option<Allowance>,
    /// Tasks that are on their way to another node; counted when the first is asked to go.
    pub(super) moving: Option<u64>,
    pub(super) ids: &'a mut IdSource,
    pub(super) tasks: BTreeMap<TaskId, Arc<Task>>,
    pub(super) slots: BTreeMap<(ServiceId, SlotKey), Slot>,
    pub(super) services: BTreeMap<ServiceId, Service>,
    pub(crate) revisions: BTreeMap<RevisionId, Arc<Revision>>,
    pub(super) volumes: BTreeMap<(String, NodeId), (Volume, SlotKey)>,
    pub(super) deleted: BTreeSet<ObjectKey>,
    pub(super) placed: Vec<(TaskId, NodeId)>,
    /// What was heard of the nodes; none means: nothing.
    pub(crate) seen: Option<&'a Seen>,
    /// Tasks that were asked to go in this step and are being taken out of traffic first.
    pub(super) leaves: BTreeSet<TaskId>,
    /// Those of them that somebody may still send to.
    pub(crate) unheard: BTreeSet<TaskId>,
    /// Addresses on networks, as this step gives them out and takes them back.
    pub(crate) pools: Pools,
    /// See [`Draft::nodes`].
    pub(super) nodes: OnceCell<Nodes>,
    /// On which of them something was claimed, and how often.
    pub(super) claimed: Vec<NodeId>,
    stopped: Vec<(TaskId, NodeId)>,
    /// What services wait for, found out once in a step.
    waits: RefCell<BTreeMap<ServiceId, Option<Reason>>>,
    wake_at: Option<Timestamp>,
    /// Objects that this step may change.
    pub(super) budget: usize,
}

/// A task to be made.
#[derive(Debug, Clone)]
pub struct NewTask {
    /// Whose.
    pub service: ServiceId,
    /// Which place it fills.
    pub slot: SlotKey,
    /// What it is made of.
    pub revision: RevisionId,
    /// Where it should go.
    pub desired: DesiredState,
    /// The task it replaces, and why.
    pub replaces: Option<(TaskId, Reason)>,
    /// Held back until then, as since and duration.
    pub start_after: Option<(Timestamp, u64)>,
}

impl<'a> Draft<'a> {
    /// Nothing decided yet.
    #[must_use]
    pub fn new(state: &'a State, ids: &'a mut IdSource, now: Timestamp) -> Self {
        Self {
            state,
            now,
            retries_waiting: true,
            evictions: None,
            moving: None,
            ids,
            tasks: BTreeMap::new(),
            slots: BTreeMap::new(),
            services: BTreeMap::new(),
            revisions: BTreeMap::new(),
            volumes: BTreeMap::new(),
            deleted: BTreeSet::new(),
            placed: Vec::new(),
            seen: None,
            leaves: BTreeSet::new(),
            unheard: BTreeSet::new(),
            pools: Pools::default(),
            nodes: OnceCell::new(),
            claimed: Vec::new(),
            stopped: Vec::new(),
            waits: RefCell::default(),
            wake_at: None,
            budget: STEP_OBJECTS_MAX,
        }
    }

    /// Whether this step has decided enough.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.tasks.len() + self.slots.len() + self.deleted.len() >= self.budget
    }

    /// Raises this step's budget to that of a service with so many `tasks`.
    pub fn grow_budget(&mut self, tasks: usize) {
        self.budget = self.budget.max(step_budget(tasks));
    }

    /// Asks for a look no later than `at`.
    pub fn wake_by(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// The earliest look asked for since the last call.
    pub fn take_wake(&mut self) -> Option<Timestamp> {
        self.wake_at.take()
    }

    /// A task as decided so far.
    #[must_use]
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        self.shared_task(id).map(Arc::as_ref)
    }

    /// The same, to be kept while others are changed.
    pub(crate) fn shared_task(&self, id: TaskId) -> Option<&Arc<Task>> {
        self.tasks.get(&id).or_else(|| self.state.task(id))
    }

    /// What has become of a stored task so far, for who has it at hand.
    pub(super) fn as_decided<'t>(&'t self, stored: &'t Task) -> &'t Task {
        self.tasks.get(&stored.id).map_or(stored, Arc::as_ref)
    }

    /// A task to change.
    pub fn task_mut(&mut self, id: TaskId) -> Option<&mut Task> {
        let task = match self.tasks.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(free) => free.insert(Arc::clone(self.state.task(id)?)),
        };
        Some(Arc::make_mut(task))
    }

    /// The same, for who has just read the task from here: it is not looked for again.
    pub(crate) fn task_as_read(&mut self, task: Arc<Task>) -> &mut Task {
        let task = match self.tasks.entry(task.id) {
            Entry::Occupied(known) => {
                // It can be changed in its place then.
                drop(task);
                known.into_mut()
            }
            Entry::Vacant(free) => free.insert(task),
        };
        Arc::make_mut(task)
    }

    /// Says what a task waits for, or that it no longer does; writes nothing where that is known.
    pub(super) fn set_pending(&mut self, id: TaskId, why: Option<Reason>) {
        if self
            .task(id)
            .is_some_and(|task| task.plan.pending.as_deref() != why.as_ref())
            && let Some(task) = self.task_mut(id)
        {
            task.plan.pending = why.map(Box::new);
        }
    }

    /// A slot's memory as decided so far.
    #[must_use]
    pub fn slot(&self, service: ServiceId, key: SlotKey) -> Option<&Slot> {
        self.slots
            .get(&(service, key))
            .or_else(|| self.state.slot(service, key).map(Arc::as_ref))
    }

    /// A slot's memory to change; made when it is the first thing to remember.
    pub fn slot_mut(&mut self, service: ServiceId, key: SlotKey, revision: RevisionId) -> &mut Slot {
        let state = self.state;
        self.slots
            .entry((service, key))
            .or_insert_with(|| match state.slot(service, key) {
                Some(slot) => Slot::clone(slot),
                None => empty_slot(service, key, revision),
            })
    }

    /// A service as decided so far.
    #[must_use]
    pub fn service(&self, id: ServiceId) -> Option<Service> {
        self.services
            .get(&id)
            .cloned()
            .or_else(|| self.state.service(id).map(|s| Service::clone(s)))
    }

    /// Writes a service.
    pub fn put_service(&mut self, service: Service) {
        self.services.insert(service.id, service);
    }

    /// A revision, also one made in this step.
    #[must_use]
    pub fn revision(&self, id: RevisionId) -> Option<Arc<Revision>> {
        self.revisions
            .get(&id)
            .or_else(|| self.state.revision(id))
            .cloned()
    }

    /// Makes a revision with the content of an older one under the next number of its service.
    pub fn repeat_revision(&mut self, older: &Revision, number: u64) -> RevisionId {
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

    /// Makes a task.
    pub fn create(&mut self, new: NewTask) -> TaskId {
        let id = self.ids.task(self.now);
        let waits = self.waits_for(new.service, new.revision);
        let desired = if waits.is_some() {
            DesiredState::Ready
        } else {
            new.desired
        };
        let plan = TaskPlan {
            replaces: new.replaces.map(Box::new),
            start_after: new.start_after.map(Box::new),
            pending: waits.map(Box::new),
            ..TaskPlan::new(new.service, new.slot, new.revision, desired)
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

    /// Raises the desired state of a task that should end, once it is out of traffic: until then it is asked again in
    /// each step. One that no agent ever had ends here and now.
    pub fn stop(&mut self, id: TaskId, desired: DesiredState, reason: Reason) {
        if !self.is_needed(id, &reason) && self.may_stop(id) {
            self.stop_at_once(id, desired, reason);
        }
    }

    /// The same, whoever may still send to it.
    pub fn stop_at_once(&mut self, id: TaskId, desired: DesiredState, reason: Reason) {
        let now = self.now;
        let Some(task) = self.task(id).filter(|task| task.plan.desired < desired) else {
            return;
        };
        if let Some(node) = task.plan.node.filter(|_| task.plan.desired.wants_to_run()) {
            self.stopped.push((id, node));
        }
        let Some(task) = self.task_mut(id) else {
            return;
        };
        task.plan.desired = desired;
        task.plan.pending = None;
        task.plan.stop_reason.get_or_insert_with(|| Box::new(reason));
        task.plan.stop_since.get_or_insert(now);
        if task.plan.node.is_none() && !task.status.state.is_terminal() {
            end(task, TaskState::Shutdown, now);
        }
    }

    /// Which other service tasks of this content wait for, prepared.
    #[must_use]
    pub fn waits_for(&self, service: ServiceId, revision: RevisionId) -> Option<Reason> {
        if !depends::holds(self.state, service, revision) {
            return None;
        }
        let found = self.state.service(service)?;
        let mut known = self.waits.borrow_mut();
        let reason = known
            .entry(service)
            .or_insert_with(|| depends::reason(self.state, found));
        reason.clone()
    }

    /// Lets a task run, unless another service has to be there first.
    pub fn promote(&mut self, id: TaskId) {
        let state = self.state;
        let free = |task: &Task| !depends::holds(state, task.plan.service, task.plan.revision);
        if self
            .task(id)
            .is_some_and(|task| task.plan.desired == DesiredState::Ready && free(task))
            && let Some(task) = self.task_mut(id)
        {
            task.plan.desired = job::goal(state, task.plan.service);
        }
    }

    /// Ends a task whose node is gone for good: nobody else will ever speak for it.
    pub fn orphan(&mut self, id: TaskId, reason: Reason) {
        let now = self.now;
        let open = self.task(id).is_some_and(|task| !task.status.state.is_terminal());
        if open && let Some(task) = self.task_mut(id) {
            end(task, TaskState::Orphaned, now);
            task.status.reason = Some(Box::new(reason));
        }
    }

    /// Forgets an object.
    pub fn delete(&mut self, key: ObjectKey) {
        self.deleted.insert(key);
    }

    /// Notes that a task got this node in this step.
    pub(crate) fn placed(&mut self, task: TaskId, node: NodeId) {
        self.placed.push((task, node));
    }

    /// Tasks that were told to stop since the last call, and where they are.
    pub fn take_stopped(&mut self) -> Vec<(TaskId, NodeId)> {
        std::mem::take(&mut self.stopped)
    }

    /// The node of each task that this step changes.
    pub fn touched_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.tasks.values().filter_map(|task| task.plan.node)
    }

    /// Services of which this step changes anything.
    #[must_use]
    pub fn touched_services(&self) -> BTreeSet<ServiceId> {
        let tasks = self.tasks.values().map(|task| task.plan.service);
        let slots = self.slots.keys().map(|(service, _)| *service);
        let deleted = self
            .deleted
            .iter()
            .filter_map(|key| self.state.object(key)?.service());
        tasks
            .chain(slots)
            .chain(self.services.keys().copied())
            .chain(deleted)
            .collect()
    }

    /// Tasks made in this step, in the order of their ids.
    #[must_use]
    pub fn created(&self) -> Vec<TaskId> {
        self.tasks
            .values()
            .filter(|task| task.meta.version == 0)
            .map(|task| task.id)
            .collect()
    }

    /// Nodes that hold a volume of this name, and the services it was made for.
    #[must_use]
    pub fn volumes_named(&self, name: &str) -> Vec<(NodeId, ServiceId)> {
        let stored = self
            .state
            .volumes_named(name)
            .map(|volume| (volume.node, volume.service));
        let made = self.volumes.values().filter(|(volume, _)| volume.name == name);
        stored
            .chain(made.map(|(volume, _)| (volume.node, volume.service)))
            .collect()
    }

    /// Nodes that some slot of the service calls its home.
    #[must_use]
    pub fn homes(&self, service: ServiceId) -> BTreeSet<NodeId> {
        let stored = self.state.slots_of(service).map(|slot| (slot.key, slot.home));
        let mut homes: BTreeMap<SlotKey, Option<NodeId>> = stored.collect();
        let first = (service, SlotKey::Number(0));
        for ((_, key), slot) in self
            .slots
            .range(first..)
            .take_while(|((of, _), _)| *of == service)
        {
            homes.insert(*key, slot.home);
        }
        homes.into_values().flatten().collect()
    }

    /// Records that the data of these volumes is on the node from now on, and that the slot belongs there.
    pub fn hold_volumes(&mut self, task: &Task, names: &[String], node: NodeId) {
        if names.is_empty() {
            return;
        }
        let (service, key) = (task.plan.service, task.plan.slot);
        for name in names {
            if self.volumes_named(name).iter().any(|(holder, _)| *holder == node) {
                continue;
            }
            let id = self.ids.volume(self.now);
            let volume = Volume::new(id, name, node, service);
            self.volumes.insert((name.clone(), node), (volume, key));
        }
        let home = self.slot(service, key).and_then(|slot| slot.home);
        if home != Some(node) && matches!(key, SlotKey::Number(_)) {
            self.slot_mut(service, key, task.plan.revision).home = Some(node);
        }
    }
}

fn end(task: &mut Task, state: TaskState, now: Timestamp) {
    task.status.state = state;
    task.status.since = now;
    task.status.fault = Fault::None;
}

fn empty_slot(service: ServiceId, key: SlotKey, revision: RevisionId) -> Slot {
    Slot {
        service,
        key,
        meta: Meta::default(),
        revision,
        attempts: Vec::new(),
        attempts_total: 0,
        spent: None,
        home: None,
        update_failed_at: None,
        crashes: None,
    }
}
