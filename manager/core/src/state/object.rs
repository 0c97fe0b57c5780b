//! Declares the kinds of stored object.
//!
//! A row of the list gives a kind its variants of [`Object`] and [`ObjectKey`], its table and its lookups. Writes,
//! snapshots, checksums and watches work on those. The two matches below the list hold the differences between kinds.
//!
//! For example:
//!
//! ```text
//! Network(id: NetworkId) in networks, by_id network(NetworkId), by_name network_named;
//! ```
//!
//! The row gives `Object::Network`, `ObjectKey::Network`, the table, and the methods `network`, `networks` and
//! `network_named` of `State`. To add a kind:
//!
//! 1. Define the type, with a `meta` field, in `proto/src/object/`, and its id in `proto/src/id.rs`.
//! 2. Append a variant to `ObjectKind` and a row to the list. Both go last, because the order is stored.
//! 3. List the variant in `ADDITIONS` in `proto/src/level.rs`, for `Kind`, `Object` and `ObjectKey`. `tests/compat` checks this.
//! 4. Complete the matches that the compiler reports. They decide the kind's name and owners, whether its events reach
//!    agents, its indexes and referrers, a deployer's access, its removal from a stack, and its message in the watch API.
//!
//! A snapshot holds one list of objects, so an older snapshot opens with the new table empty.

mod expand;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_proto::id::{
    ConfigId, NetworkId, NodeId, OperatorId, RevisionId, SecretId, ServiceId, StackId, TaskId, VolumeId,
};
use shoal_proto::object::backup::{BackupSeries, BackupTarget};
use shoal_proto::object::certificate::Certificate;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::config::Config;
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::ingress::Ingress;
use shoal_proto::object::network::Network;
use shoal_proto::object::node::Node;
use shoal_proto::object::notification::{Notifier, Outbox};
use shoal_proto::object::operator::Operator;
use shoal_proto::object::registry::Registry;
use shoal_proto::object::secret::Secret;
use shoal_proto::object::service::{Revision, Service, Slot, SlotKey};
use shoal_proto::object::stack::Stack;
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::Volume;
use shoal_proto::object::{Meta, ObjectKind};

use super::State;
use super::table::Table;

// The names and the order of the rows are stored. A new kind goes last.
expand::kinds! {
    Cluster in cluster;
    Node(id: NodeId) in nodes, by_id node(NodeId);
    Service(id: ServiceId) in services, by_id service(ServiceId), by_name service_named;
    Revision(id: RevisionId) in revisions, by_id revision(RevisionId);
    Slot(service: ServiceId, key: SlotKey) in slots;
    Task(id: TaskId) in tasks, by_id task(TaskId);
    Network(id: NetworkId) in networks, by_id network(NetworkId), by_name network_named;
    Secret(id: SecretId) in secrets, by_id secret(SecretId), by_name secret_named;
    Config(id: ConfigId) in configs, by_id config(ConfigId), by_name config_named;
    Volume(id: VolumeId) in volumes, by_id volume(VolumeId);
    Stack(id: StackId) in stacks, by_id stack(StackId), by_name stack_named;
    Registry(host: String) in registries;
    Operator(id: OperatorId) in operators, by_id operator(OperatorId);
    Ingress in ingress;
    Certificate(name: String) in certificates;
    BackupTarget(name: String) in backup_targets;
    BackupSeries(name: String) in backup_series;
    Notifier(name: String) in notifiers;
    Outbox in outbox;
}

/// The values by which indexes and watch filters find an object.
#[derive(Default)]
struct SearchFields<'a> {
    name: Option<&'a str>,
    stack: Option<StackId>,
    service: Option<ServiceId>,
    node: Option<NodeId>,
    versions: &'a [ContentVersion],
}

/// An object whose events reach the agents' sessions. The dispatcher matches on this type exhaustively.
pub(crate) enum AgentInput<'a> {
    Cluster,
    Registry,
    Node(&'a Node),
    Service(&'a Service),
    Task(&'a Task),
    Network(&'a Network),
    /// The record of a volume on this node.
    Volume(NodeId),
}

impl Object {
    #[inline]
    fn search_fields(&self) -> SearchFields<'_> {
        let mut fields = SearchFields::default();
        match self {
            Self::Cluster(_)
            | Self::Registry(_)
            | Self::Ingress(_)
            | Self::Certificate(_)
            | Self::BackupTarget(_)
            | Self::BackupSeries(_)
            | Self::Notifier(_)
            | Self::Outbox(_) => {}
            Self::Node(node) => fields.node = Some(node.id),
            Self::Service(service) => {
                fields.name = service.removed_at.is_none().then_some(service.name.as_str());
                fields.stack = service.stack;
                fields.service = Some(service.id);
            }
            Self::Revision(revision) => fields.service = Some(revision.service),
            Self::Slot(slot) => fields.service = Some(slot.service),
            Self::Task(task) => {
                fields.service = Some(task.plan.service);
                fields.node = task.plan.node;
            }
            Self::Network(network) => {
                fields.name = Some(&network.spec.name);
                fields.stack = network.stack;
            }
            Self::Secret(secret) => {
                fields.name = Some(&secret.name);
                fields.stack = secret.stack;
                fields.versions = &secret.versions;
            }
            Self::Config(config) => {
                fields.name = Some(&config.name);
                fields.stack = config.stack;
                fields.versions = &config.versions;
            }
            Self::Volume(volume) => {
                fields.service = Some(volume.service);
                fields.node = Some(volume.node);
            }
            Self::Stack(stack) => {
                fields.name = stack.removed_at.is_none().then_some(stack.name.as_str());
                fields.stack = Some(stack.id);
            }
            Self::Operator(operator) => {
                fields.name = operator.name.as_deref().filter(|_| operator.revoked_at.is_none());
            }
        }
        fields
    }

    /// Returns `None` if a write of this kind alone needs no message to an agent.
    pub(crate) fn agent_input(&self) -> Option<AgentInput<'_>> {
        match self {
            Self::Cluster(_) => Some(AgentInput::Cluster),
            Self::Registry(_) => Some(AgentInput::Registry),
            Self::Node(node) => Some(AgentInput::Node(node)),
            Self::Service(service) => Some(AgentInput::Service(service)),
            Self::Task(task) => Some(AgentInput::Task(task)),
            Self::Network(network) => Some(AgentInput::Network(network)),
            Self::Volume(volume) => Some(AgentInput::Volume(volume.node)),
            // An agent receives these for the task that uses them.
            Self::Revision(_) | Self::Secret(_) | Self::Config(_) => None,
            Self::Slot(_)
            | Self::Stack(_)
            | Self::Operator(_)
            | Self::BackupTarget(_)
            | Self::BackupSeries(_)
            | Self::Notifier(_)
            | Self::Outbox(_) => None,
            // These reach the agents in an `IngressUpdate`, which needs no events.
            Self::Ingress(_) | Self::Certificate(_) => None,
        }
    }

    /// Returns the unique name that the object reserves. `None` if its kind has no unique names or it is
    /// marked as removed.
    pub fn unique_name(&self) -> Option<&str> {
        self.search_fields().name
    }

    /// Returns the versions of a secret or config. Other objects have none.
    pub(crate) fn versions(&self) -> &[ContentVersion] {
        self.search_fields().versions
    }

    /// Returns the stack that the object belongs to, or its own id for a stack.
    pub fn stack(&self) -> Option<StackId> {
        self.search_fields().stack
    }

    /// Returns the service that the object belongs to, or its own id for a service.
    pub fn service(&self) -> Option<ServiceId> {
        self.search_fields().service
    }

    /// Returns the node that the object is on, or its own id for a node.
    pub fn node(&self) -> Option<NodeId> {
        self.search_fields().node
    }
}

impl ObjectKey {
    /// Returns the id that the API shows: the key's fields joined by dots, or the kind of a singleton.
    pub fn id(&self) -> String {
        match self.fields().as_slice() {
            [] => self.kind().to_string(),
            fields => fields.join("."),
        }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Slot(service, key) = self {
            return write!(f, "slot {key} of service {service}");
        }
        write!(f, "{}", self.kind())?;
        self.fields().iter().try_for_each(|field| write!(f, " {field}"))
    }
}
