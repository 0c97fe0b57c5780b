//! Converts a draft into groups, the atomic units of a proposal.
//!
//! Each slot gets its own group, so a conflict in one slot does not affect the others. Each group is guarded
//! by the objects that its decisions depended on.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::id::ServiceId;
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, Task};

use super::Draft;
use crate::state::predicates::{is_lost, is_unfinished};
use crate::state::{Group, Guard, ObjectKey};

/// A group and the slot that it changes.
type SlotGroup = ((ServiceId, SlotKey), Group);

impl Draft<'_> {
    /// Converts the draft into groups, in the order in which they must be applied.
    ///
    /// Networks come first, because tasks depend on the address blocks allocated there. Services come last,
    /// because the slot groups are guarded by the old service version.
    #[must_use]
    pub fn into_groups(mut self) -> Vec<Group> {
        self.release_addresses();
        let mut groups = Vec::with_capacity(self.tasks.len() + self.slots.len());
        // `task_changes` searches `placed` by task id.
        self.placed.sort_unstable();
        self.task_changes(&mut groups);
        for ((service, key), slot) in &self.slots {
            if !self.deleted.contains(&ObjectKey::Slot(*service, *key)) {
                push_group(&mut groups, *service, *key).put(slot.clone());
            }
        }
        for (volume, key) in self.volumes.values() {
            push_group(&mut groups, volume.service, *key).put(volume.clone());
        }
        merge_by_slot(&mut groups);
        self.guard_service_versions(&mut groups);
        let mut ordered = self.pools.groups();
        ordered.extend(groups.into_iter().map(|(_, group)| group));
        ordered.extend(self.deletions());
        ordered.extend(self.service_changes());
        ordered.retain(|group| !group.is_empty());
        ordered
    }

    /// Guards each group by the stored version of its service. `groups` must be sorted by service.
    fn guard_service_versions(&self, groups: &mut [SlotGroup]) {
        let is_same_service = |((first, _), _): &SlotGroup, ((next, _), _): &SlotGroup| first == next;
        let find = |((id, _), _): &SlotGroup| self.state.service(*id);
        // Look up all services before reading any, so that the cache misses overlap.
        let services: Vec<_> = groups
            .chunk_by(is_same_service)
            .map(|service_groups| find(&service_groups[0]))
            .collect();
        for (service_groups, service) in groups.chunk_by_mut(is_same_service).zip(services) {
            let Some(version) = service.map(|service| service.meta.version) else {
                continue;
            };
            for ((id, _), group) in service_groups {
                let key = ObjectKey::Service(*id);
                group.guard(Guard::At { key, version });
            }
        }
    }

    /// Releases the addresses of the objects that this step deletes.
    fn release_addresses(&mut self) {
        let (state, now) = (self.state, self.now);
        for object in self.deleted.iter().filter_map(|key| state.object(key)) {
            self.pools.release(state, now, &object);
        }
    }

    /// Appends a group for each changed task, guarded by the revision, nodes and addresses that the change
    /// depends on.
    fn task_changes(&self, groups: &mut Vec<SlotGroup>) {
        for task in self.tasks.values() {
            if self.deleted.contains(&ObjectKey::Task(task.id)) {
                continue;
            }
            let group = push_group(groups, task.plan.service, task.plan.slot);
            group.put(task.clone());
            // Version 0 means that this step creates the task.
            if task.meta.version == 0 {
                group.guard(Guard::Exists(ObjectKey::Revision(task.plan.revision)));
            }
            let placed_index = self.placed.binary_search_by_key(&task.id, |(id, _)| *id).ok();
            if let Some(node) = placed_index.and_then(|index| self.state.node(self.placed[index].1)) {
                let (key, version) = (ObjectKey::Node(node.id), node.meta.version);
                group.guard(Guard::At { key, version }).rely_on_status(node);
                self.pools.rely_on(group, task);
            }
            let lost_node = self
                .evicted_from(task)
                .or_else(|| self.skipped_predecessor_node(task));
            if let Some(node) = lost_node {
                group.rely_on_status(node);
            }
            if let Some(node) = self.drained_from(task) {
                group.rely_on(node.clone());
            }
        }
    }

    /// Returns the lost node from which this step evicts the task. The eviction must conflict if the node
    /// recovers first.
    fn evicted_from(&self, task: &Task) -> Option<&Arc<Node>> {
        match self.new_stop_reason(task)? {
            Reason::NodeDown(node) => self.state.node(*node),
            _ => None,
        }
    }

    /// Returns the drained node from which this step stops the task. The stop must conflict if the drain is
    /// cancelled first.
    fn drained_from(&self, task: &Task) -> Option<&Arc<Node>> {
        match self.new_stop_reason(task)? {
            Reason::NodeDrained(node) => self.state.node(*node),
            _ => None,
        }
    }

    /// Returns the task's stop reason if this step set it.
    fn new_stop_reason<'t>(&self, task: &'t Task) -> Option<&'t Reason> {
        let reason = task.plan.stop_reason.as_deref()?;
        self.state
            .task(task.id)?
            .plan
            .stop_reason
            .is_none()
            .then_some(reason)
    }

    /// Returns the lost node of the task's predecessor, if this step starts the task without waiting for the
    /// predecessor to stop. The start must conflict if the node recovers first.
    fn skipped_predecessor_node(&self, task: &Task) -> Option<&Arc<Node>> {
        let (predecessor, _) = task.plan.replaces()?;
        let before = self.state.task(task.id);
        let was_held = before.is_none_or(|before| before.plan.desired == DesiredState::Ready);
        let is_released =
            was_held && matches!(task.plan.desired, DesiredState::Running | DesiredState::Complete);
        let predecessor = self
            .task(predecessor)
            .filter(|predecessor| is_released && is_unfinished(predecessor))?;
        let node = predecessor.plan.node.and_then(|node| self.state.node(node))?;
        is_lost(node).then_some(node)
    }

    /// Returns one group per deletion, so that a conflict on one object does not block the others.
    fn deletions(&self) -> impl Iterator<Item = Group> {
        let objects = self.deleted.iter().filter_map(|key| self.state.object(key));
        objects.map(|object| {
            let mut group = Group::new();
            group.delete(object);
            group
        })
    }

    /// Returns one group per changed service, including its new revisions. The services of a stack in
    /// `atomic_stacks` share a group.
    fn service_changes(&self) -> impl Iterator<Item = Group> {
        let mut groups: BTreeMap<ObjectKey, Group> = BTreeMap::new();
        for service in self.services.values() {
            let stack = service.stack.filter(|stack| self.atomic_stacks.contains(stack));
            let key = stack.map_or(ObjectKey::Service(service.id), ObjectKey::Stack);
            let group = groups.entry(key).or_default();
            for revision in self
                .revisions
                .values()
                .filter(|revision| revision.service == service.id)
            {
                group.put(revision.clone());
            }
            group.put(service.clone());
        }
        groups.into_values()
    }
}

/// Appends an empty group for a slot. `merge_by_slot` later merges the groups of each slot.
fn push_group(groups: &mut Vec<SlotGroup>, service: ServiceId, key: SlotKey) -> &mut Group {
    // Sized for the common case: one new task, guarded by its service, its revision, and its node's plan and
    // status.
    let group = Group {
        guards: Vec::with_capacity(5),
        changes: Vec::with_capacity(1),
        cause: None,
    };
    let index = groups.len();
    groups.push(((service, key), group));
    &mut groups[index].1
}

/// Sorts the groups by slot and merges those of the same slot. The input is usually sorted and unique
/// already.
fn merge_by_slot(groups: &mut Vec<SlotGroup>) {
    groups.sort_by_key(|(slot, _)| *slot);
    // `dedup_by` passes the later element first, and drops it if the closure returns true.
    groups.dedup_by(|(later_slot, later), (first_slot, first)| {
        if later_slot == first_slot {
            first.guards.append(&mut later.guards);
            first.changes.append(&mut later.changes);
        }
        later_slot == first_slot
    });
}
