//! The tasks and networks that the managers assigned to this node.
//!
//! The leader's dispatcher sends a complete set and then incremental updates. Two rules protect running
//! containers from a manager with stale state:
//!
//! - Only an explicit removal deletes a task. A task that is missing from a complete set becomes unknown, and
//!   the agent requests a decision on it from a manager.
//! - An update from another cluster, an older incarnation or an older Raft index is ignored. The incarnation
//!   counts the cluster's restores and recoveries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_proto::digest::Digest;
use shoal_proto::id::{ClusterId, NetworkId, RevisionId, ServiceId, TaskId, VersionId};
use shoal_proto::level::VERSION;
use shoal_proto::net::view::{View, ViewChange};
use shoal_proto::object::data::KeptData;
use shoal_proto::object::image::ImagePin;
use shoal_proto::object::listen::AwaitedPorts;
use shoal_proto::object::network::Network;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{NetworkTarget, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState, TaskStatus};
use shoal_proto::object::volume::ExpectedCopy;
use shoal_proto::spec::container::LogDriver;
use shoal_proto::spec::generic::GenericResources;
use shoal_proto::time::Timestamp;

use crate::engine::RegistryCredentials;

/// A task assigned to this node, with all data needed to run it except the contents of its secrets and
/// configs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Assigned")]
pub struct AssignedTask {
    pub task: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    /// The service's labels, for templates.
    pub service_labels: BTreeMap<String, String>,
    /// The name of the service's stack, if it has one.
    pub stack: Option<String>,
    /// The slot that the task fills: its replica number, or its node in a global service.
    pub slot: SlotKey,
    /// The service revision that the task runs.
    pub revision: RevisionId,
    /// The state that the managers want the task to reach.
    pub desired: DesiredState,
    /// A predecessor on this node. The task starts only after the predecessor's container is gone.
    pub inherits: Option<TaskId>,
    /// The reason for stopping the task, if it should stop.
    pub stop_reason: Option<Reason>,
    /// The task's container, network and resource settings.
    pub template: Arc<TaskTemplate>,
    /// The revision's number within the service.
    pub revision_number: u64,
    /// The content digest of each secret and config version that the task uses.
    pub contents: BTreeMap<VersionId, Digest>,
    /// Credentials for the image's registry, in the order in which to try them. Never written to disk.
    #[serde(skip)]
    pub credentials: Vec<RegistryCredentials>,
    /// The log driver to use if the template names none.
    pub default_log: Option<Arc<LogDriver>>,
    /// Unused and always empty. The stored format is positional, so the field keeps its slot.
    pub spares: Vec<TaskId>,
    /// The task's status as the managers know it.
    pub status: TaskStatus,
    /// The task's address on each cluster network.
    #[serde(default)]
    pub addresses: BTreeMap<NetworkId, Ipv4Addr>,
    /// The generic resources, such as GPUs, that are allocated to the task.
    #[serde(default)]
    #[serde(rename = "given")]
    pub generic_resources: GenericResources,
    /// The secret and config versions that are rendered as templates.
    #[serde(default)]
    pub templates: BTreeSet<VersionId>,
    /// Volumes that must exist before the task is prepared, because they held data when the cluster was restored.
    #[serde(default)]
    pub required_volumes: Vec<String>,
    /// The copies on which the task may start, by volume name. May include volumes of the service's other slots.
    #[serde(default)]
    pub expected_copies: BTreeMap<String, ExpectedCopy>,
    /// Whether to try a pull of an image that is named by its tag, even if the node has it. Never written to disk.
    #[serde(skip)]
    pub refresh_image: bool,
    /// The ports on which the task must listen before it is ready.
    #[serde(default)]
    pub awaited_ports: Option<AwaitedPorts>,
    /// How long after its start a task that has never been healthy is not stopped for that.
    #[serde(default)]
    pub start_grace_ms: u64,
    /// The instructions about anonymous volumes and host paths.
    #[serde(default, with = "nil_if_default")]
    pub kept_data: KeptData,
    /// The length of the lease without which the task must not run, or zero.
    #[serde(default)]
    pub lease_ms: u64,
    /// Whether the service declares a TCP port with `expose:`.
    #[serde(default)]
    pub declares_port: bool,
    /// The image that the task runs, whatever its tag names now.
    #[serde(default)]
    pub image_pin: Option<ImagePin>,
    /// The length of the task's trial, or zero.
    #[serde(default)]
    pub trial_ms: u64,
}

/// Stores empty instructions as nil, which an older format can omit.
mod nil_if_default {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};
    use shoal_proto::object::data::KeptData;

    pub(super) fn serialize<S: Serializer>(kept: &KeptData, serializer: S) -> Result<S::Ok, S::Error> {
        (*kept != KeptData::default())
            .then_some(kept)
            .serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<KeptData, D::Error> {
        Option::deserialize(deserializer).map(Option::unwrap_or_default)
    }
}

/// The version of an assignment set. Versions are ordered by incarnation first, then by index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename = "SetIndex")]
pub struct AssignmentVersion {
    /// Increases when the cluster is restored or recovered.
    pub incarnation: u64,
    /// The Raft index from which the set was computed.
    pub index: u64,
}

/// Whether an update is complete or incremental.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UpdateKind {
    /// The update lists all assignments of this node.
    #[default]
    Complete,
    /// The update lists the changes since the previous message. The session preserves their order.
    Incremental,
}

/// An assignment update from the dispatcher.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AssignmentUpdate {
    /// Whether the update is complete or incremental.
    pub kind: UpdateKind,
    /// The cluster that sent the update.
    pub cluster: Option<ClusterId>,
    /// The version of the set after this update.
    pub index: AssignmentVersion,
    /// Tasks that are new or changed, or all tasks in a complete update.
    pub tasks: Vec<AssignedTask>,
    pub removed: Vec<TaskId>,
    /// Networks that are new or changed, or all networks in a complete update.
    pub networks: Vec<Network>,
    pub removed_networks: Vec<NetworkId>,
    /// Changes to the cluster's network view, or the whole view in a complete update.
    pub view: Option<ViewChange>,
}

impl AssignmentUpdate {
    /// Returns the tasks for which the managers have stored no progress yet.
    pub fn newly_assigned(&self) -> impl Iterator<Item = TaskId> {
        let new = self
            .tasks
            .iter()
            .filter(|task| task.status.state <= TaskState::Assigned);
        new.map(|task| task.task)
    }
}

/// The result of applying an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyResult {
    Applied,
    /// The update was ignored because it is older than the current set.
    Stale,
    /// The update was ignored because it belongs to another cluster.
    WrongCluster,
}

/// The node's current assignment set. It is persisted across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignments {
    /// The cluster that the set belongs to. `None` before the first update.
    pub cluster: Option<ClusterId>,
    /// The version of the newest accepted update.
    pub index: AssignmentVersion,
    /// The tasks assigned to this node. Jobs and snapshots of the state share the entries.
    pub tasks: BTreeMap<TaskId, Arc<AssignedTask>>,
    /// Tasks to remove. An entry stays until the task's container is gone.
    pub removed: BTreeSet<TaskId>,
    /// Unassigned tasks that a manager has decided to keep.
    pub kept: BTreeSet<TaskId>,
    /// The networks that the tasks use, each with this node's address block.
    #[serde(default)]
    #[serde(rename = "carried")]
    pub networks: BTreeMap<NetworkId, Network>,
    /// This node's network view: the peers, networks, services and endpoints that it routes traffic to.
    #[serde(default)]
    pub view: Option<Arc<View>>,
}

impl Assignments {
    /// Applies an update, unless it is stale or belongs to another cluster.
    pub fn apply(&mut self, update: AssignmentUpdate) -> ApplyResult {
        if self.cluster.is_some() && update.cluster != self.cluster {
            return ApplyResult::WrongCluster;
        }
        if update.index < self.index {
            return ApplyResult::Stale;
        }
        if update.kind == UpdateKind::Complete {
            // A task that a complete set omits is not removed. It becomes unknown, and a manager decides on
            // it. Kept tasks become unknown again too, because an operator may have released them since.
            self.kept.clear();
            self.tasks.clear();
            self.networks.clear();
        }
        self.cluster = update.cluster.or(self.cluster);
        self.index = update.index;
        for task in update.removed {
            self.mark_removed(task);
        }
        for task in update.tasks {
            self.removed.remove(&task.task);
            self.kept.remove(&task.task);
            self.tasks.insert(task.task, Arc::new(task));
        }
        let networks = update.networks.into_iter();
        self.networks
            .extend(networks.map(|network| (network.id, network)));
        self.networks
            .retain(|id, _| !update.removed_networks.contains(id));
        if let Some(change) = update.view {
            self.apply_view(change, update.kind);
        }
        ApplyResult::Applied
    }

    /// Merges an incremental change into the network view, or replaces the view with a complete one. An
    /// update without a view never gets here and leaves the view unchanged.
    fn apply_view(&mut self, change: ViewChange, kind: UpdateKind) {
        match (kind, &mut self.view) {
            (UpdateKind::Incremental, Some(view)) => Arc::make_mut(view).apply(change),
            _ => self.view = change.into_view().map(Arc::new),
        }
    }

    /// Returns a task's name for a message, or its id if the task is not assigned to this node.
    pub fn task_name(&self, task: TaskId) -> String {
        self.tasks
            .get(&task)
            .map_or_else(|| task.to_string(), |assigned| assigned.task_name())
    }

    /// Marks a task for removal.
    pub fn mark_removed(&mut self, task: TaskId) {
        self.tasks.remove(&task);
        self.kept.remove(&task);
        self.removed.insert(task);
    }

    /// Records a manager's decision to keep an unassigned task.
    pub fn mark_kept(&mut self, task: TaskId) {
        if !self.tasks.contains_key(&task) {
            self.kept.insert(task);
        }
    }

    /// Drops the removal or keep mark of a task that has no container left on this node.
    pub fn clear_marks(&mut self, task: TaskId) {
        self.removed.remove(&task);
        self.kept.remove(&task);
    }
}

impl AssignedTask {
    /// Returns a placeholder for an assignment that cannot be decoded. The agent reports the task as
    /// rejected, and stops its container if it has one.
    pub fn undecodable(task: TaskId, error: &str) -> Self {
        let message =
            format!("agent {VERSION} cannot decode this task ({error}): upgrade Shoal on this node");
        Self {
            task,
            service: ServiceId::new(Timestamp::ZERO, 0),
            service_name: String::new(),
            service_labels: BTreeMap::new(),
            stack: None,
            slot: SlotKey::Number(0),
            revision: RevisionId::new(Timestamp::ZERO, 0),
            desired: DesiredState::Shutdown,
            inherits: None,
            stop_reason: Some(Reason::Other(message.clone())),
            template: Arc::default(),
            revision_number: 0,
            contents: BTreeMap::new(),
            credentials: Vec::new(),
            default_log: None,
            spares: Vec::new(),
            status: TaskStatus {
                state: TaskState::Rejected,
                message,
                ..TaskStatus::default()
            },
            addresses: BTreeMap::new(),
            generic_resources: GenericResources::new(),
            templates: BTreeSet::new(),
            required_volumes: Vec::new(),
            kept_data: Default::default(),
            expected_copies: Default::default(),
            refresh_image: false,
            awaited_ports: None,
            start_grace_ms: 0,
            lease_ms: 0,
            declares_port: false,
            image_pin: None,
            trial_ms: 0,
        }
    }

    /// Returns the cluster networks that the task is attached to.
    pub fn networks(&self) -> impl Iterator<Item = NetworkId> + '_ {
        self.template
            .networks
            .iter()
            .filter_map(|used| match used.network {
                NetworkTarget::Cluster(id) => Some(id),
                _ => None,
            })
    }

    /// Returns `service.slot.task`, the name that `ps` shows.
    pub fn task_name(&self) -> String {
        format!("{}.{}.{}", self.service_name, self.slot, self.task)
    }
}

#[cfg(test)]
mod tests;
