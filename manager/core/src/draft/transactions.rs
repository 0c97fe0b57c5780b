//! Converts a draft, the uncommitted changes of one reconcile pass of the leader, into the transactions of a
//! Raft proposal. Each transaction is applied atomically, and only if its guards (preconditions) still hold.
//!
//! Each slot, which is one replica's position in a service, gets its own transaction, so a conflict in one
//! slot does not affect the others. Each transaction is guarded by the objects that its decisions depended
//! on.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use shoal_proto::id::ServiceId;
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::spec::container::Mount;

use super::Draft;
use crate::state::predicates::{is_lost, is_unfinished};
use crate::state::{Guard, ObjectKey, Transaction};

/// A transaction and the slot that it changes.
type SlotTransaction = ((ServiceId, SlotKey), Transaction);

impl Draft<'_> {
    /// Converts the draft into transactions, in the order in which they must be applied.
    ///
    /// Networks come first, because tasks depend on the address blocks allocated there. Services come last,
    /// because the slot transactions are guarded by the old service version.
    pub fn into_transactions(mut self) -> Vec<Transaction> {
        self.release_addresses();
        // Build one transaction per slot from its tasks, its record and its new volumes.
        let mut transactions = Vec::with_capacity(self.tasks.len() + self.slots.len());
        // `task_changes` searches `placed` by task id.
        self.placed.sort_unstable();
        self.task_changes(&mut transactions);
        for ((service, key), slot) in &self.slots {
            if !self.deleted.contains(&ObjectKey::Slot(*service, *key)) {
                push_transaction(&mut transactions, *service, *key).put(slot.clone());
            }
        }
        for (volume, (service, key)) in self.volumes.values() {
            push_transaction(&mut transactions, *service, *key).put(volume.clone());
        }
        merge_by_slot(&mut transactions);
        self.guard_service_versions(&mut transactions);
        // Put them between the network changes and the deletions and service changes.
        let mut ordered = self.pools.transactions();
        ordered.extend(transactions.into_iter().map(|(_, transaction)| transaction));
        ordered.extend(self.deletions());
        ordered.extend(self.service_changes());
        ordered.retain(|transaction| !transaction.is_empty());
        ordered
    }

    /// Guards each transaction by the stored version of its service. `transactions` must be sorted by service.
    fn guard_service_versions(&self, transactions: &mut [SlotTransaction]) {
        let is_same_service =
            |((first, _), _): &SlotTransaction, ((next, _), _): &SlotTransaction| first == next;
        let find = |((id, _), _): &SlotTransaction| self.state.service(*id);
        // Look up all services before reading any, so that the cache misses overlap.
        let services: Vec<_> = transactions
            .chunk_by(is_same_service)
            .map(|service_transactions| find(&service_transactions[0]))
            .collect();
        for (service_transactions, service) in transactions.chunk_by_mut(is_same_service).zip(services) {
            let Some(version) = service.map(|service| service.meta.version) else {
                continue;
            };
            for ((id, _), transaction) in service_transactions {
                let key = ObjectKey::Service(*id);
                transaction.guard(Guard::At { key, version });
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

    /// Appends a transaction for each changed task, guarded by the revision, nodes and addresses that the change
    /// depends on.
    fn task_changes(&self, transactions: &mut Vec<SlotTransaction>) {
        for task in self.tasks.values() {
            if self.deleted.contains(&ObjectKey::Task(task.id)) {
                continue;
            }
            let transaction = push_transaction(transactions, task.plan.service, task.plan.slot);
            transaction.put(task.clone());
            // Version 0 means that this step creates the task.
            if task.meta.version == 0 {
                transaction.guard(Guard::Exists(ObjectKey::Revision(task.plan.revision)));
            }
            // A placement holds only while its node, its networks and its volumes are unchanged.
            let placed_index = self.placed.binary_search_by_key(&task.id, |(id, _)| *id).ok();
            if let Some(node) = placed_index.and_then(|index| self.state.node(self.placed[index].1)) {
                let (key, version) = (ObjectKey::Node(node.id), node.meta.version);
                transaction.guard(Guard::At { key, version }).rely_on_status(node);
                self.pools.rely_on(transaction, task);
                self.rely_on_volumes(transaction, task, node);
            }
            let lost_node = self
                .evicted_from(task)
                .or_else(|| self.orphaned_on(task))
                .or_else(|| self.skipped_predecessor_node(task));
            if let Some(node) = lost_node {
                transaction.rely_on_status(node);
            }
            if let Some(node) = self.drained_from(task) {
                transaction.rely_on(node.clone());
            }
        }
    }

    fn rely_on_volumes(&self, transaction: &mut Transaction, task: &Task, node: &Node) {
        for volume in self.state.volumes_on_node(node.id) {
            let revision = self.revision(task.plan.revision);
            let mut mounts = revision
                .iter()
                .flat_map(|revision| &revision.template.container.mounts);
            let is_mounted = |mount: &Mount| match volume.host_path() {
                Some(path) => mount.host_path().map(Path::new) == Some(Path::new(path)),
                None => mount.volume() == Some(volume.name.as_str()),
            };
            // A record that this step changes has a guard of its own, and a new version.
            let is_changed = || self.volumes.contains_key(&(volume.name.clone(), node.id));
            if mounts.any(is_mounted) && !is_changed() {
                transaction.rely_on(volume.clone());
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

    /// Returns the lost node on which the task's lease has run out. If the node recovers first, it may renew the lease.
    fn orphaned_on(&self, task: &Task) -> Option<&Arc<Node>> {
        let node = task
            .plan
            .node
            .filter(|_| task.status.state == TaskState::Orphaned)?;
        self.state.node(node).filter(|_| {
            self.state
                .task(task.id)
                .is_some_and(|stored| is_unfinished(stored))
        })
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
        // A task with the desired state `Ready` is prepared, but held back from starting.
        let was_held = before.is_none_or(|before| before.plan.desired == DesiredState::Ready);
        let is_released =
            was_held && matches!(task.plan.desired, DesiredState::Running | DesiredState::Complete);
        let predecessor = self
            .task(predecessor)
            .filter(|predecessor| is_released && is_unfinished(predecessor))?;
        let node = predecessor.plan.node.and_then(|node| self.state.node(node))?;
        is_lost(node).then_some(node)
    }

    /// Returns one transaction per deletion, so that a conflict on one object does not block the others.
    fn deletions(&self) -> impl Iterator<Item = Transaction> {
        let objects = self.deleted.iter().filter_map(|key| self.state.object(key));
        objects.map(|object| {
            let mut transaction = Transaction::new();
            transaction.delete(object);
            transaction
        })
    }

    /// Returns one transaction per changed service, including its new revisions. The services of a stack in
    /// `atomic_stacks` share a transaction.
    fn service_changes(&self) -> impl Iterator<Item = Transaction> {
        let mut transactions: BTreeMap<ObjectKey, Transaction> = BTreeMap::new();
        for service in self.services.values() {
            let stack = service.stack.filter(|stack| self.atomic_stacks.contains(stack));
            let key = stack.map_or(ObjectKey::Service(service.id), ObjectKey::Stack);
            let transaction = transactions.entry(key).or_default();
            for revision in self
                .revisions
                .values()
                .filter(|revision| revision.service == service.id)
            {
                transaction.put(revision.clone());
            }
            transaction.put(service.clone());
        }
        transactions.into_values()
    }
}

/// Appends an empty transaction for a slot. `merge_by_slot` later merges the transactions of each slot.
fn push_transaction(
    transactions: &mut Vec<SlotTransaction>,
    service: ServiceId,
    key: SlotKey,
) -> &mut Transaction {
    // Sized for the common case: one new task, guarded by its service, its revision, and its node's plan and
    // status.
    let transaction = Transaction {
        guards: Vec::with_capacity(5),
        changes: Vec::with_capacity(1),
        cause: None,
    };
    let index = transactions.len();
    transactions.push(((service, key), transaction));
    &mut transactions[index].1
}

/// Sorts the transactions by slot and merges those of the same slot. The input is usually sorted and unique
/// already.
fn merge_by_slot(transactions: &mut Vec<SlotTransaction>) {
    transactions.sort_by_key(|(slot, _)| *slot);
    // `dedup_by` passes the later element first, and drops it if the closure returns true.
    transactions.dedup_by(|(later_slot, later), (first_slot, first)| {
        if later_slot == first_slot {
            first.guards.append(&mut later.guards);
            first.changes.append(&mut later.changes);
        }
        later_slot == first_slot
    });
}
