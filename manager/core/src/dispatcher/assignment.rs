//! What a node must run, as a function of the state: its tasks with all that running them takes.
//! It names what is wanted; it never says anything by leaving something out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::container::LogDriver;
use shoal_proto::id::{ClusterId, NetworkId, NodeId, TaskId};
use shoal_proto::network::Network;
use shoal_proto::registry::{Registry, registry_of};
use shoal_proto::service::TaskTemplate;
use shoal_proto::task::Task;
use shoal_proto::view::View;
use shoal_proto::volume::Volume;

use super::content::{ContentRef, contents_of};
use super::view::view_for;
use crate::allocator::address::networks_named;
use crate::orchestrator::slot::is_open;
use crate::scheduler::volumes::node_bound;
use crate::state::State;

/// Everything a node must run at one index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignmentSet {
    /// Whose; an agent of another cluster refuses it.
    pub cluster: Option<ClusterId>,
    /// An agent removes nothing on an older one than it has seen.
    pub incarnation: u64,
    /// Index of the state it was made from.
    pub index: u64,
    /// All tasks that have this node, ended ones among them until they are forgotten.
    pub tasks: BTreeMap<TaskId, Assignment>,
    /// Networks of tasks that have not ended, as this node sees them.
    pub networks: BTreeMap<NetworkId, Arc<Network>>,
    /// What the node must know of networks.
    pub view: View,
}

/// One task with all that running it takes, but for the bytes of its secrets and configs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The task: desired state, slot, the predecessor whose container must be gone first.
    pub task: Arc<Task>,
    /// What it is made of.
    pub template: Arc<TaskTemplate>,
    /// For names, labels and placeholders; empty once the service is forgotten.
    pub service_name: String,
    /// Service labels.
    pub service_labels: BTreeMap<String, String>,
    /// The stack's name.
    pub stack_name: Option<String>,
    /// Number of the revision.
    pub revision_number: u64,
    /// Versions of secrets and configs it uses; none once it is to stop.
    pub contents: Vec<ContentRef>,
    /// For the registry of its image, where the cluster has any.
    pub credential: Option<Arc<Registry>>,
    /// For a template that names no log driver; the tasks of a node share it.
    pub default_log_driver: Arc<LogDriver>,
    /// Successors made in advance, to be started in order while no manager answers.
    pub spares: Vec<Assignment>,
    /// The volumes that the task's node held at the last restore. They may have been deleted after the backup, and must not be
    /// created empty.
    pub required_volumes: Vec<String>,
}

/// What this node must run.
#[must_use]
pub fn assignments_for(state: &State, node: NodeId) -> AssignmentSet {
    let default_log_driver = Arc::new(state.cluster_spec().log_driver.clone());
    let tasks = state.tasks_on_node(node);
    let tasks = tasks.filter_map(|task| Some((task.id, assignment(state, task, &default_log_driver)?)));
    let tasks: BTreeMap<TaskId, Assignment> = tasks.collect();
    AssignmentSet {
        cluster: state.cluster().map(|cluster| cluster.id),
        incarnation: state.cluster().map_or(0, |cluster| cluster.incarnation),
        index: state.index(),
        networks: networks_for(state, node, &tasks),
        tasks,
        view: view_for(state, node),
    }
}

/// Networks of those of these tasks that have not ended, as a node sees them.
fn networks_for(
    state: &State,
    node: NodeId,
    tasks: &BTreeMap<TaskId, Assignment>,
) -> BTreeMap<NetworkId, Arc<Network>> {
    let found = networks_used(tasks)
        .into_iter()
        .filter_map(|id| state.network(id));
    found
        .map(|network| (network.id, Arc::new(network.seen_from(node))))
        .collect()
}

/// Networks of those of these tasks that have not ended.
pub(super) fn networks_used(tasks: &BTreeMap<TaskId, Assignment>) -> BTreeSet<NetworkId> {
    let open = tasks.values().filter(|assignment| is_open(&assignment.task));
    open.flat_map(|assignment| networks_named(&assignment.template))
        .collect()
}

impl Assignment {
    /// Whether both ask the same of the agent. What the agent reported itself is not echoed.
    #[must_use]
    pub fn asks_the_same(&self, other: &Self) -> bool {
        self.task.id == other.task.id
            && self.task.plan == other.task.plan
            && (Arc::ptr_eq(&self.template, &other.template) || self.template == other.template)
            && self.service_name == other.service_name
            && self.service_labels == other.service_labels
            && self.stack_name == other.stack_name
            && self.contents == other.contents
            && self.credential == other.credential
            && self.default_log_driver == other.default_log_driver
            && self.required_volumes == other.required_volumes
            && self.spares.len() == other.spares.len()
            && self
                .spares
                .iter()
                .zip(&other.spares)
                .all(|(one, other)| one.asks_the_same(other))
    }
}

/// A task whose revision is gone cannot be described; the state keeps revisions as long as their tasks.
pub(super) fn assignment(
    state: &State,
    task: &Arc<Task>,
    default_log_driver: &Arc<LogDriver>,
) -> Option<Assignment> {
    let revision = state.revision(task.plan.revision)?;
    let service = state.service(task.plan.service);
    let stack = service
        .and_then(|service| service.stack)
        .and_then(|id| state.stack(id));
    let wanted = task.plan.desired.wants_to_run() && is_open(task);
    let container = &revision.template.container;
    Some(Assignment {
        task: task.clone(),
        template: revision.template.clone(),
        service_name: service.map(|service| service.name.clone()).unwrap_or_default(),
        service_labels: service
            .map(|service| service.settings.labels.clone())
            .unwrap_or_default(),
        stack_name: stack.map(|stack| stack.name.clone()),
        revision_number: revision.number,
        contents: if wanted {
            contents_of(state, container)
        } else {
            Vec::new()
        },
        credential: wanted
            .then(|| state.registry(registry_of(&container.image)).cloned())
            .flatten(),
        default_log_driver: Arc::clone(default_log_driver),
        spares: Vec::new(),
        required_volumes: required_volumes(state, task, &revision.template),
    })
}

fn required_volumes(state: &State, task: &Task, template: &TaskTemplate) -> Vec<String> {
    let Some(restore) = state.cluster().and_then(|cluster| cluster.restore) else {
        return Vec::new();
    };
    let was_there = |volume: &Arc<Volume>| {
        Some(volume.node) == task.plan.node && volume.meta.created_at < restore.restored_at
    };
    let names =
        node_bound(template).filter(|name| !name.contains("{{") && state.volumes_named(name).any(was_there));
    names.map(str::to_owned).collect()
}

#[cfg(test)]
#[path = "assignment_test.rs"]
mod tests;
