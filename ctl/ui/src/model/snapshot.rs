//! The state of the cluster from which a page is rendered.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use shoal_client::api::{ClusterStatus, NodeRow, OperatorRow, ServiceRow, StackRow, TaskRow};
use shoal_client::view::event::EventRow;
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::task::Task;

/// Tasks by service or node. Snapshots share the rows, which keeps a clone cheap.
type TaskIndex<K> = BTreeMap<K, BTreeMap<TaskId, Rc<TaskRow>>>;

/// The cluster at one moment. Nodes, services and stacks are sorted by name.
#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    pub(crate) status: ClusterStatus,
    /// The dashboard's user. The role is empty until a leader has responded.
    pub(crate) operator: OperatorRow,
    pub(crate) nodes: Vec<NodeRow>,
    pub(crate) services: Vec<ServiceRow>,
    pub(crate) stacks: Vec<StackRow>,
    /// The recent events, newest first.
    pub(crate) events: VecDeque<EventRow>,
    by_service: TaskIndex<ServiceId>,
    by_node: TaskIndex<NodeId>,
}

impl Snapshot {
    pub(crate) fn new(status: ClusterStatus, operator: OperatorRow) -> Self {
        Self {
            status,
            operator,
            nodes: Vec::new(),
            services: Vec::new(),
            stacks: Vec::new(),
            events: VecDeque::new(),
            by_service: TaskIndex::new(),
            by_node: TaskIndex::new(),
        }
    }

    /// Finds a node by name, or by ID, since two hosts may have the same name.
    pub(crate) fn node(&self, name: &str) -> Option<&NodeRow> {
        let id = name.parse::<NodeId>().ok();
        self.nodes
            .iter()
            .find(|row| Some(row.node.id) == id || row.node.name() == name)
    }

    pub(crate) fn service(&self, name: &str) -> Option<&ServiceRow> {
        self.services.iter().find(|row| row.service.name == name)
    }

    pub(crate) fn stack(&self, name: &str) -> Option<&StackRow> {
        self.stacks.iter().find(|row| row.stack.name == name)
    }

    pub(crate) fn task(&self, id: &str) -> Option<&TaskRow> {
        let id = id.parse::<TaskId>().ok()?;
        self.by_service
            .values()
            .find_map(|tasks| tasks.get(&id))
            .map(Rc::as_ref)
    }

    /// Returns all tasks, including those that have ended.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = &TaskRow> {
        self.by_service
            .values()
            .flat_map(BTreeMap::values)
            .map(Rc::as_ref)
    }

    /// Returns a service's tasks, oldest first.
    pub(crate) fn tasks_of(&self, service: ServiceId) -> impl Iterator<Item = &TaskRow> {
        self.by_service
            .get(&service)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(Rc::as_ref)
    }

    /// Returns a node's tasks, oldest first.
    pub(crate) fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &TaskRow> {
        self.by_node
            .get(&node)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(Rc::as_ref)
    }

    /// Adds or replaces a task.
    pub(crate) fn put_task(&mut self, row: TaskRow) {
        self.remove_task(&row.task);
        let (id, row) = (row.task.id, Rc::new(row));
        if let Some(node) = row.task.plan.node {
            self.by_node.entry(node).or_default().insert(id, Rc::clone(&row));
        }
        self.by_service
            .entry(row.task.plan.service)
            .or_default()
            .insert(id, row);
    }

    pub(super) fn remove_task(&mut self, task: &Task) {
        let removed = remove(&mut self.by_service, &task.plan.service, task.id);
        if let Some(node) = removed.and_then(|row| row.task.plan.node) {
            remove(&mut self.by_node, &node, task.id);
        }
    }
}

fn remove<K: Ord>(index: &mut TaskIndex<K>, key: &K, task: TaskId) -> Option<Rc<TaskRow>> {
    let tasks = index.get_mut(key)?;
    let removed = tasks.remove(&task);
    if tasks.is_empty() {
        index.remove(key);
    }
    removed
}
