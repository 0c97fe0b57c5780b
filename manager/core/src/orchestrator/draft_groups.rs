//! Turns a draft into groups: one per slot, so that a conflict in one slot does not touch the others,
//! each guarded by what it relied upon; then one per service. It decides nothing.

use std::sync::Arc;

use shoal_proto::id::ServiceId;
use shoal_proto::node::Node;
use shoal_proto::reason::Reason;
use shoal_proto::service::SlotKey;
use shoal_proto::task::{DesiredState, Task};

use super::draft::Draft;
use super::evict::is_lost;
use super::slot::is_open;
use crate::state::{Group, Guard, ObjectKey};

/// Changes of one slot.
type OfSlot = ((ServiceId, SlotKey), Group);

impl Draft<'_> {
    /// The groups of everything decided. Networks come first: tasks rely on what they are given there. Services come
    /// last: what their slots relied upon still stands then.
    #[must_use]
    pub fn into_groups(mut self) -> Vec<Group> {
        self.release_addresses();
        let mut groups = Vec::with_capacity(self.tasks.len() + self.slots.len());
        self.placed.sort_unstable();
        self.task_changes(&mut groups);
        for ((service, key), slot) in &self.slots {
            if !self.deleted.contains(&ObjectKey::Slot(*service, *key)) {
                group_of(&mut groups, *service, *key).put(slot.clone());
            }
        }
        for (volume, key) in self.volumes.values() {
            group_of(&mut groups, volume.service, *key).put(volume.clone());
        }
        join(&mut groups);
        self.rely_on_services(&mut groups);
        let mut all = self.pools.groups();
        all.extend(groups.into_iter().map(|(_, group)| group));
        all.extend(self.deletions());
        all.extend(self.service_changes());
        all.retain(|group| !group.is_empty());
        all
    }

    fn rely_on_services(&self, groups: &mut [OfSlot]) {
        let is_same = |((one, _), _): &OfSlot, ((next, _), _): &OfSlot| one == next;
        let find = |((id, _), _): &OfSlot| self.state.service(*id);
        // All are found before any is read: they come from memory together then.
        let services: Vec<_> = groups.chunk_by(is_same).map(|own| find(&own[0])).collect();
        for (own, service) in groups.chunk_by_mut(is_same).zip(services) {
            let Some(version) = service.map(|service| service.meta.version) else {
                continue;
            };
            for ((id, _), group) in own {
                let key = ObjectKey::Service(*id);
                group.guard(Guard::At { key, version });
            }
        }
    }

    /// The addresses of what is forgotten in this step.
    fn release_addresses(&mut self) {
        let (state, now) = (self.state, self.now);
        for object in self.deleted.iter().filter_map(|key| state.object(key)) {
            self.pools.release(state, now, &object);
        }
    }

    fn task_changes(&self, groups: &mut Vec<OfSlot>) {
        for task in self.tasks.values() {
            if self.deleted.contains(&ObjectKey::Task(task.id)) {
                continue;
            }
            let group = group_of(groups, task.plan.service, task.plan.slot);
            group.put(task.clone());
            if task.meta.version == 0 {
                group.guard(Guard::Exists(ObjectKey::Revision(task.plan.revision)));
            }
            let place = self.placed.binary_search_by_key(&task.id, |(id, _)| *id).ok();
            if let Some(node) = place.and_then(|at| self.state.node(self.placed[at].1)) {
                let (key, version) = (ObjectKey::Node(node.id), node.meta.version);
                group.guard(Guard::At { key, version }).rely_on_status(node);
                self.pools.rely_on(group, task);
            }
            let lost = [self.lost_to(task), self.passed_over(task)];
            if let Some(node) = lost.into_iter().flatten().next() {
                group.rely_on_status(node);
            }
            if let Some(node) = self.drained_from(task) {
                group.rely_on(node.clone());
            }
        }
    }

    /// The node whose loss is why a task is given up in this step: if it comes back first, it is not.
    fn lost_to(&self, task: &Task) -> Option<&Arc<Node>> {
        match self.stopped_now(task)? {
            Reason::NodeDown(node) => self.state.node(*node),
            _ => None,
        }
    }

    /// The node whose drain is why a task stops in this step: if that is taken back first, it does not.
    fn drained_from(&self, task: &Task) -> Option<&Arc<Node>> {
        match self.stopped_now(task)? {
            Reason::NodeDrained(node) => self.state.node(*node),
            _ => None,
        }
    }

    fn stopped_now<'t>(&self, task: &'t Task) -> Option<&'t Reason> {
        let reason = task.plan.stop_reason.as_deref()?;
        self.state
            .task(task.id)?
            .plan
            .stop_reason
            .is_none()
            .then_some(reason)
    }

    /// The lost node of a predecessor that is not waited for any longer: if it comes back first, it is.
    fn passed_over(&self, task: &Task) -> Option<&Arc<Node>> {
        let (older, _) = task.plan.replaces()?;
        let before = self.state.task(task.id);
        let held = before.is_none_or(|before| before.plan.desired == DesiredState::Ready);
        let let_go = held && matches!(task.plan.desired, DesiredState::Running | DesiredState::Complete);
        let older = self.task(older).filter(|older| let_go && is_open(older))?;
        let node = older.plan.node.and_then(|node| self.state.node(node))?;
        is_lost(node).then_some(node)
    }

    /// Each on its own: to forget one thing never waits for another.
    fn deletions(&self) -> impl Iterator<Item = Group> {
        let known = self.deleted.iter().filter_map(|key| self.state.object(key));
        known.map(|object| {
            let mut group = Group::new();
            group.delete(object);
            group
        })
    }

    fn service_changes(&self) -> impl Iterator<Item = Group> {
        self.services.values().map(|service| {
            let mut group = Group::new();
            for revision in self
                .revisions
                .values()
                .filter(|revision| revision.service == service.id)
            {
                group.put(revision.clone());
            }
            group.put(service.clone());
            group
        })
    }
}

/// One more group of a slot, to be joined with its others.
fn group_of(groups: &mut Vec<OfSlot>, service: ServiceId, key: SlotKey) -> &mut Group {
    // Room for what most of them are: one new task, which relies on its service, its revision and both halves of its node.
    let group = Group {
        guards: Vec::with_capacity(5),
        changes: Vec::with_capacity(1),
        cause: None,
    };
    let at = groups.len();
    groups.push(((service, key), group));
    &mut groups[at].1
}

/// Leaves one group for each slot, in the order of the slots. Mostly they are like that already.
fn join(groups: &mut Vec<OfSlot>) {
    groups.sort_by_key(|(slot, _)| *slot);
    groups.dedup_by(|(slot, later), (before, first)| {
        if slot == before {
            first.guards.append(&mut later.guards);
            first.changes.append(&mut later.changes);
        }
        slot == before
    });
}
