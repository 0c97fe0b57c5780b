//! Writes one change to the state: updates the version, timestamps and indexes, and emits the event.
//!
//! The caller has already validated the change's transaction, so a write cannot fail.

use std::sync::Arc;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::object::node::{Node, NodeStatus};
use shoal_proto::object::task::{Task, TaskStatus};
use shoal_proto::time::Timestamp;

use super::State;
use super::apply::WriteContext;
use super::change::Change;
use super::event::StateEvent;
use super::idempotency::{WriteEffect, WriteResult};
use super::merge;
use super::object::{Object, ObjectKey};

impl State {
    /// Writes a change. Returns `None` for blob changes.
    pub(super) fn write(
        &mut self,
        entry: &WriteContext,
        change: &Change,
        events: &mut Vec<StateEvent>,
    ) -> Option<WriteResult> {
        match change {
            Change::Put(object) => Some(self.write_put(entry, object, events)),
            Change::Delete(key) => Some(self.write_delete(entry, key, events)),
            Change::TaskStatus { task, node, status } => {
                Some(self.write_task_status(*task, *node, status, events))
            }
            Change::NodeStatus { node, status } => Some(self.write_node_status(*node, status, events)),
            Change::BlobChunk(chunk) => {
                self.write_chunk(chunk, entry.now);
                None
            }
            Change::BlobDelete(digest) => {
                self.blobs.delete(digest);
                None
            }
        }
    }

    fn write_put(
        &mut self,
        entry: &WriteContext,
        object: &Object,
        events: &mut Vec<StateEvent>,
    ) -> WriteResult {
        let key = object.key();
        let before = self.object(&key);
        let old = before.as_ref().map(Object::meta);
        let version = old.map_or(1, |meta| meta.version + 1);
        let meta = Meta {
            version,
            changed_at: entry.index,
            created_at: old.map_or(entry.now, |meta| meta.created_at),
            updated_at: entry.now,
            cause: Arc::clone(&entry.cause),
        };
        let after = as_stored(before.as_ref(), object, meta);
        self.touch_blobs(before.as_ref(), entry.now);
        self.touch_blobs(Some(&after), entry.now);
        self.replace(before, after, events);
        applied(key, version)
    }

    fn write_delete(
        &mut self,
        entry: &WriteContext,
        key: &ObjectKey,
        events: &mut Vec<StateEvent>,
    ) -> WriteResult {
        if let Some(before) = self.object(key) {
            self.touch_blobs(Some(&before), entry.now);
            self.indexes.remove(&before);
            self.tables.delete(key);
            events.push(StateEvent::Delete { before });
        }
        applied(key.clone(), 0)
    }

    fn write_task_status(
        &mut self,
        id: TaskId,
        node: NodeId,
        report: &TaskStatus,
        events: &mut Vec<StateEvent>,
    ) -> WriteResult {
        let key = ObjectKey::Task(id);
        let Some(task) = self.task(id).cloned() else {
            return ignored(key, 0);
        };
        let node_epoch = self.node(node).map_or(0, |node| node.status.epoch);
        let Some(status) = merge::task_report(&task, node, node_epoch, report) else {
            return ignored(key, task.status.version);
        };
        let version = status.version;
        let mut after = Task::clone(&task);
        after.status = status;
        self.replace(Some(task.into()), after.into(), events);
        applied(key, version)
    }

    fn write_node_status(
        &mut self,
        id: NodeId,
        report: &NodeStatus,
        events: &mut Vec<StateEvent>,
    ) -> WriteResult {
        let key = ObjectKey::Node(id);
        let Some(node) = self.node(id).cloned() else {
            return ignored(key, 0);
        };
        let Some(status) = merge::node_report(&node, report) else {
            return ignored(key, node.status.version);
        };
        let version = status.version;
        let mut after = Node::clone(&node);
        after.status = status;
        self.replace(Some(node.into()), after.into(), events);
        applied(key, version)
    }

    /// Stores and indexes an object, and emits the event.
    fn replace(&mut self, before: Option<Object>, after: Object, events: &mut Vec<StateEvent>) {
        match &before {
            Some(before) => self.indexes.replace(before, &after),
            None => self.indexes.insert(&after),
        }
        self.tables.put(after.clone());
        events.push(StateEvent::Put { before, after });
    }

    /// Inserts and indexes an object without changing its metadata. Used to load a snapshot.
    pub(super) fn insert_row(&mut self, object: Object) {
        self.indexes.insert(&object);
        self.tables.put(object);
    }

    /// Restarts the retention period of the blobs that a secret or config refers to.
    fn touch_blobs(&mut self, object: Option<&Object>, now: Timestamp) {
        for version in object.into_iter().flat_map(Object::versions) {
            if let Some(mut blob) = self.blobs.get(&version.digest).cloned() {
                Arc::make_mut(&mut blob).touched_at = now;
                self.blobs.put(version.digest, blob);
            }
        }
    }
}

/// Returns the object to store. An existing node keeps its status, and an existing task's status is merged.
fn as_stored(before: Option<&Object>, object: &Object, meta: Meta) -> Object {
    match object {
        Object::Task(task) => {
            let status = match before {
                Some(Object::Task(stored)) => merge::task_plan(&stored.status, &task.status),
                _ => TaskStatus {
                    version: 1,
                    ..task.status.clone()
                },
            };
            let (id, plan) = (task.id, task.plan.clone());
            Object::from(Task {
                id,
                meta,
                plan,
                status,
            })
        }
        Object::Node(node) => {
            let status = match before {
                Some(Object::Node(stored)) => stored.status.clone(),
                _ => NodeStatus {
                    version: 1,
                    ..node.status.clone()
                },
            };
            let (id, plan) = (node.id, node.plan.clone());
            Object::from(Node {
                id,
                meta,
                plan,
                status,
            })
        }
        other => other.clone().with_meta(meta),
    }
}

fn applied(key: ObjectKey, version: u64) -> WriteResult {
    let effect = WriteEffect::Applied;
    WriteResult { key, version, effect }
}

fn ignored(key: ObjectKey, version: u64) -> WriteResult {
    let effect = WriteEffect::Ignored;
    WriteResult { key, version, effect }
}
