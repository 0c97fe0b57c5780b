//! Computes a node's assignment set from the state: its tasks and all the data needed to run them.
//!
//! The set lists only desired state. The absence of a task from the set is never an instruction to stop it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{ClusterId, NetworkId, NodeId, RevisionId, TaskId, VolumeId};
use shoal_proto::level;
use shoal_proto::net::view::View;
use shoal_proto::object::data::KeptData;
use shoal_proto::object::network::Network;
use shoal_proto::object::registry::{Registry, registry_of};
use shoal_proto::object::service::{Service, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::{CopyIdentity, CopyStage, ExpectedCopy, Volume};
use shoal_proto::spec::container::LogDriver;
use shoal_proto::time::Timestamp;

use super::content::{ContentRef, contents_of};
use super::data::kept_data;
use super::hostname::template_for_agents;
use super::view::view_for;
use crate::allocator::address::attached_networks;
use crate::scheduler::data::{TaskData, named_volumes};
use crate::scheduler::volumes::{mounted_copies, switched_volume};
use crate::state::State;
use crate::state::predicates::is_unfinished;

/// The complete assignments of one node at one log index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignmentSet {
    /// The cluster id. An agent of another cluster rejects the set.
    pub cluster: Option<ClusterId>,
    /// The cluster's incarnation, which a restore or recovery increments. An agent removes no containers
    /// based on an incarnation older than one it has seen.
    pub incarnation: u64,
    /// Log index of the state that the set was computed from.
    pub index: u64,
    /// All tasks assigned to the node, including terminal tasks until they are deleted.
    pub tasks: BTreeMap<TaskId, Assignment>,
    /// The networks of the node's non-terminal tasks, reduced to the parts that concern this node.
    pub networks: BTreeMap<NetworkId, Arc<Network>>,
    /// The node's network view.
    pub view: View,
}

/// A task and all the data needed to run it, except the contents of its secrets and configs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The task, including its desired state, its slot and the predecessor that must be gone before it
    /// starts.
    pub task: Arc<Task>,
    /// The data that the node's tasks of this revision share.
    pub config: Arc<AssignmentConfig>,
    pub kept_data: KeptData,
}

/// The part of an assignment that depends only on the node, the revision and whether the task should run.
#[derive(Debug, PartialEq, Eq)]
pub struct AssignmentConfig {
    /// The template of the task's revision.
    pub template: Arc<TaskTemplate>,
    /// The service's name, used in container names, labels and placeholders. Empty once the service is
    /// deleted.
    pub service_name: String,
    pub service_labels: BTreeMap<String, String>,
    pub stack_name: Option<String>,
    /// The number of the task's revision.
    pub revision_number: u64,
    /// The secret and config versions that the task uses. Empty once the task is terminal or should stop.
    pub contents: Vec<ContentRef>,
    /// The credentials for the image's registry, in the order in which a pull tries them.
    pub credentials: Vec<Arc<Registry>>,
    /// The log driver to use if the template specifies none.
    pub default_log_driver: LogDriver,
    /// The volumes that the task's node held at the last restore. They may have been deleted after the
    /// backup, and must not be created empty.
    pub required_volumes: Vec<String>,
    /// The copies on which the task may start, by volume name. Empty once the task is terminal or should stop.
    pub expected_copies: BTreeMap<String, ExpectedCopy>,
    /// Whether the agent first tries to pull an image that is named by its tag, as Swarm does.
    pub refresh_image: bool,
}

impl Assignment {
    /// Returns whether an agent of this level knows all of the task's options, or only has to stop the task.
    pub fn is_supported_at(&self, agent_level: u32) -> bool {
        !self.task.plan.desired.wants_to_run()
            || level::missing_at(agent_level, &self.config.template).is_none()
    }
}

/// Computes the complete assignment set of `node`.
pub fn assignments_for(state: &State, node: NodeId) -> AssignmentSet {
    let mut configs = ConfigCache::new();
    let tasks = state.tasks_on_node(node);
    let tasks = tasks.filter_map(|task| Some((task.id, assignment(state, task, &mut configs)?)));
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

/// Returns the networks of the non-terminal `tasks`, reduced to the parts that concern `node`.
fn networks_for(
    state: &State,
    node: NodeId,
    tasks: &BTreeMap<TaskId, Assignment>,
) -> BTreeMap<NetworkId, Arc<Network>> {
    let networks = networks_used(tasks)
        .into_iter()
        .filter_map(|id| state.network(id));
    networks
        .map(|network| (network.id, Arc::new(network.for_node(node))))
        .collect()
}

/// Returns the ids of the networks of the non-terminal `tasks`.
pub(super) fn networks_used(tasks: &BTreeMap<TaskId, Assignment>) -> BTreeSet<NetworkId> {
    let active = tasks
        .values()
        .filter(|assignment| is_unfinished(&assignment.task));
    active
        .flat_map(|assignment| attached_networks(&assignment.config.template))
        .collect()
}

impl Assignment {
    /// Returns whether both assignments have the same desired state. Ignores the task status, so an agent's
    /// own reports are not echoed back to it.
    pub fn has_same_config(&self, other: &Self) -> bool {
        self.task.id == other.task.id
            && self.task.plan == other.task.plan
            && self.config == other.config
            && self.kept_data == other.kept_data
    }
}

/// The configs built for one node from one state, by revision and by whether the task should run.
pub(super) type ConfigCache = BTreeMap<(RevisionId, bool), Arc<AssignmentConfig>>;

/// Builds the assignment for a task. Returns `None` if the task's revision is missing, which should not
/// happen: revisions are kept as long as their tasks.
pub(super) fn assignment(state: &State, task: &Arc<Task>, configs: &mut ConfigCache) -> Option<Assignment> {
    let should_run = task.plan.desired.wants_to_run() && is_unfinished(task);
    let config = match configs.entry((task.plan.revision, should_run)) {
        Entry::Occupied(cached) => cached.into_mut(),
        Entry::Vacant(slot) => slot.insert(Arc::new(config_for(state, task, should_run)?)),
    };
    Some(Assignment {
        task: Arc::clone(task),
        config: Arc::clone(config),
        kept_data: kept_data(state, task).unwrap_or_default(),
    })
}

fn config_for(state: &State, task: &Task, should_run: bool) -> Option<AssignmentConfig> {
    let revision = state.revision(task.plan.revision)?;
    let service = state.service(task.plan.service);
    let stack = service
        .and_then(|service| service.stack)
        .and_then(|id| state.stack(id));
    let container = &revision.template.container;
    Some(AssignmentConfig {
        template: template_for_agents(service.map(Arc::as_ref), &revision.template),
        service_name: service.map(|service| service.name.clone()).unwrap_or_default(),
        service_labels: service
            .map(|service| service.settings.labels.clone())
            .unwrap_or_default(),
        stack_name: stack.map(|stack| stack.name.clone()),
        revision_number: revision.number,
        contents: if should_run {
            contents_of(state, container)
        } else {
            Vec::new()
        },
        credentials: match service.filter(|_| should_run) {
            Some(service) => credentials_for(state, service, &container.image),
            None => Vec::new(),
        },
        default_log_driver: state.cluster_spec().log_driver.clone(),
        required_volumes: required_volumes(state, task, &revision.template),
        expected_copies: if should_run {
            expected_copies(state, task, &revision.template)
        } else {
            BTreeMap::new()
        },
        refresh_image: service.is_some_and(|service| service.docker_write.is_some()),
    })
}

/// Returns the service's own credential for the registry of `image`, then the cluster's if the service may use it, and
/// then the earlier ones.
pub fn credentials_for(state: &State, service: &Service, image: &str) -> Vec<Arc<Registry>> {
    let own = service.credential_for(image);
    let shared = state.registry(registry_of(image)).filter(|shared| {
        own.is_none_or(|own| own.may_use_cluster_credential && !own.registry.is_same_login(shared))
    });
    own.map(|own| &own.registry)
        .into_iter()
        .chain(shared)
        .chain(service.credentials_kept_for(image))
        .cloned()
        .collect()
}

fn expected_copies(state: &State, task: &Task, template: &TaskTemplate) -> BTreeMap<String, ExpectedCopy> {
    let Some(node) = task.plan.node else {
        return BTreeMap::new();
    };
    // The record has left this node. The task must not start before the orchestrator has stopped it.
    let given_up = switched_volume(state, task).map(|name| {
        let none = VolumeId::new(Timestamp::ZERO, 0);
        let identity = CopyIdentity {
            lineage: none,
            data: none,
            since: Timestamp::ZERO,
        };
        (
            name.to_owned(),
            ExpectedCopy {
                identity,
                stage: CopyStage::Marked,
                is_disputed: true,
            },
        )
    });
    mounted_copies(TaskData::of_service(state, task.plan.service, template), node)
        .map(|volume| (volume.name.clone(), volume.copy_record().expected()))
        .chain(given_up)
        .collect()
}

/// Returns the template's volumes that were on the task's node before the last restore. Skips names with
/// placeholders.
fn required_volumes(state: &State, task: &Task, template: &TaskTemplate) -> Vec<String> {
    let Some(restore) = state.cluster().and_then(|cluster| cluster.restore) else {
        return Vec::new();
    };
    let predates_restore = |volume: &Arc<Volume>| {
        Some(volume.node) == task.plan.node && volume.identity().since < restore.restored_at
    };
    let names = named_volumes(template)
        .filter(|name| !name.contains("{{") && state.volumes_named(name).any(predates_restore));
    names.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests;
