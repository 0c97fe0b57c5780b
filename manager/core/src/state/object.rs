//! A stored object of any kind, and its key. Both are cheap to clone.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_proto::id::{
    ConfigId, NetworkId, NodeId, OperatorId, RevisionId, SecretId, ServiceId, StackId, TaskId, VolumeId,
};
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::config::Config;
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::network::Network;
use shoal_proto::object::node::Node;
use shoal_proto::object::operator::Operator;
use shoal_proto::object::registry::Registry;
use shoal_proto::object::secret::Secret;
use shoal_proto::object::service::{Revision, Service, Slot, SlotKey};
use shoal_proto::object::stack::Stack;
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::Volume;
use shoal_proto::object::{Meta, ObjectKind};

/// The key of an object in the state.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ObjectKey {
    /// The cluster singleton.
    Cluster,
    /// A node.
    Node(NodeId),
    /// A service.
    Service(ServiceId),
    /// A service revision.
    Revision(RevisionId),
    /// A slot of a service.
    Slot(ServiceId, SlotKey),
    /// A task.
    Task(TaskId),
    /// A network.
    Network(NetworkId),
    /// A secret.
    Secret(SecretId),
    /// A config.
    Config(ConfigId),
    /// A volume on a node.
    Volume(VolumeId),
    /// A stack.
    Stack(StackId),
    /// Registry credentials, keyed by host.
    Registry(String),
    /// An operator.
    Operator(OperatorId),
}

/// An object in the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Object {
    /// The cluster singleton.
    Cluster(Arc<Cluster>),
    /// A node.
    Node(Arc<Node>),
    /// A service.
    Service(Arc<Service>),
    /// A service revision.
    Revision(Arc<Revision>),
    /// A slot.
    Slot(Arc<Slot>),
    /// A task.
    Task(Arc<Task>),
    /// A network.
    Network(Arc<Network>),
    /// A secret.
    Secret(Arc<Secret>),
    /// A config.
    Config(Arc<Config>),
    /// A volume.
    Volume(Arc<Volume>),
    /// A stack.
    Stack(Arc<Stack>),
    /// Credentials for a registry.
    Registry(Arc<Registry>),
    /// An operator.
    Operator(Arc<Operator>),
}

impl ObjectKey {
    /// Returns the kind of the object.
    #[must_use]
    pub fn kind(&self) -> ObjectKind {
        match self {
            Self::Cluster => ObjectKind::Cluster,
            Self::Node(_) => ObjectKind::Node,
            Self::Service(_) => ObjectKind::Service,
            Self::Revision(_) => ObjectKind::Revision,
            Self::Slot(..) => ObjectKind::Slot,
            Self::Task(_) => ObjectKind::Task,
            Self::Network(_) => ObjectKind::Network,
            Self::Secret(_) => ObjectKind::Secret,
            Self::Config(_) => ObjectKind::Config,
            Self::Volume(_) => ObjectKind::Volume,
            Self::Stack(_) => ObjectKind::Stack,
            Self::Registry(_) => ObjectKind::Registry,
            Self::Operator(_) => ObjectKind::Operator,
        }
    }
}

/// Evaluates an expression on the inner value of any variant.
macro_rules! with_inner {
    ($object:expr, $inner:ident => $then:expr) => {
        match $object {
            Object::Cluster($inner) => $then,
            Object::Node($inner) => $then,
            Object::Service($inner) => $then,
            Object::Revision($inner) => $then,
            Object::Slot($inner) => $then,
            Object::Task($inner) => $then,
            Object::Network($inner) => $then,
            Object::Secret($inner) => $then,
            Object::Config($inner) => $then,
            Object::Volume($inner) => $then,
            Object::Stack($inner) => $then,
            Object::Registry($inner) => $then,
            Object::Operator($inner) => $then,
        }
    };
}

impl Object {
    /// Returns the object's key.
    #[must_use]
    pub fn key(&self) -> ObjectKey {
        match self {
            Self::Cluster(_) => ObjectKey::Cluster,
            Self::Node(node) => ObjectKey::Node(node.id),
            Self::Service(service) => ObjectKey::Service(service.id),
            Self::Revision(revision) => ObjectKey::Revision(revision.id),
            Self::Slot(slot) => ObjectKey::Slot(slot.service, slot.key),
            Self::Task(task) => ObjectKey::Task(task.id),
            Self::Network(network) => ObjectKey::Network(network.id),
            Self::Secret(secret) => ObjectKey::Secret(secret.id),
            Self::Config(config) => ObjectKey::Config(config.id),
            Self::Volume(volume) => ObjectKey::Volume(volume.id),
            Self::Stack(stack) => ObjectKey::Stack(stack.id),
            Self::Registry(registry) => ObjectKey::Registry(registry.host.clone()),
            Self::Operator(operator) => ObjectKey::Operator(operator.id),
        }
    }

    /// Returns the object's metadata. For a task or node, it describes the plan and not the status.
    #[must_use]
    pub fn meta(&self) -> &Meta {
        with_inner!(self, inner => &inner.meta)
    }

    #[must_use]
    pub(crate) fn with_meta(mut self, meta: Meta) -> Self {
        with_inner!(&mut self, inner => Arc::make_mut(inner).meta = meta);
        self
    }

    /// Returns the unique name that the object reserves. `None` if its kind has no unique names or it is
    /// marked as removed.
    #[must_use]
    pub fn unique_name(&self) -> Option<&str> {
        match self {
            Self::Service(service) if service.removed_at.is_none() => Some(&service.name),
            Self::Network(network) => Some(&network.spec.name),
            Self::Secret(secret) => Some(&secret.name),
            Self::Config(config) => Some(&config.name),
            Self::Stack(stack) if stack.removed_at.is_none() => Some(&stack.name),
            Self::Operator(operator) if operator.revoked_at.is_none() => operator.name.as_deref(),
            _ => None,
        }
    }

    /// Returns the versions of a secret or config. Other objects have none.
    pub(crate) fn versions(&self) -> &[ContentVersion] {
        match self {
            Self::Secret(secret) => &secret.versions,
            Self::Config(config) => &config.versions,
            _ => &[],
        }
    }

    /// Returns the stack that the object belongs to, or its own id for a stack.
    #[must_use]
    pub fn stack(&self) -> Option<StackId> {
        match self {
            Self::Service(service) => service.stack,
            Self::Network(network) => network.stack,
            Self::Secret(secret) => secret.stack,
            Self::Config(config) => config.stack,
            Self::Stack(stack) => Some(stack.id),
            _ => None,
        }
    }

    /// Returns the service that the object belongs to, or its own id for a service.
    #[must_use]
    pub fn service(&self) -> Option<ServiceId> {
        match self {
            Self::Service(service) => Some(service.id),
            Self::Revision(revision) => Some(revision.service),
            Self::Slot(slot) => Some(slot.service),
            Self::Task(task) => Some(task.plan.service),
            Self::Volume(volume) => Some(volume.service),
            _ => None,
        }
    }

    /// Returns the node that the object is on, or its own id for a node.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Node(node) => Some(node.id),
            Self::Task(task) => task.plan.node,
            Self::Volume(volume) => Some(volume.node),
            _ => None,
        }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => write!(f, "cluster"),
            Self::Node(id) => write!(f, "node {id}"),
            Self::Service(id) => write!(f, "service {id}"),
            Self::Revision(id) => write!(f, "revision {id}"),
            Self::Slot(service, key) => write!(f, "slot {key} of service {service}"),
            Self::Task(id) => write!(f, "task {id}"),
            Self::Network(id) => write!(f, "network {id}"),
            Self::Secret(id) => write!(f, "secret {id}"),
            Self::Config(id) => write!(f, "config {id}"),
            Self::Volume(id) => write!(f, "volume {id}"),
            Self::Stack(id) => write!(f, "stack {id}"),
            Self::Registry(host) => write!(f, "registry {host}"),
            Self::Operator(id) => write!(f, "operator {id}"),
        }
    }
}

/// Implements `From<T>` and `From<Arc<T>>` for each kind of object.
macro_rules! impl_from {
    ($($kind:ident),*) => {$(
        impl From<$kind> for Object {
            fn from(object: $kind) -> Self {
                Self::$kind(Arc::new(object))
            }
        }
        impl From<Arc<$kind>> for Object {
            fn from(object: Arc<$kind>) -> Self {
                Self::$kind(object)
            }
        }
    )*};
}
impl_from!(
    Cluster, Node, Service, Revision, Slot, Task, Network, Secret, Config, Volume, Stack, Registry, Operator
);
