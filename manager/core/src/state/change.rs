//! The contents of a log entry: a proposal consists of transactions, and a transaction consists of guards and changes.
//! This module defines the data; `apply` executes it.

use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NetworkId, NodeId, RequestId, ServiceId, TaskId};
use shoal_proto::level;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::node::{Node, NodeStatus};
use shoal_proto::object::service::{Protocol, Service};
use shoal_proto::object::task::{Task, TaskStatus};
use shoal_proto::object::{Cause, ObjectKind};
use shoal_proto::time::Timestamp;

use super::audit::StoredAuditRecord;
use super::blob::Chunk;
use super::object::{Object, ObjectKey};

/// The encoding version of proposals and snapshots that this build reads and writes.
pub const FORMAT: u16 = 1;

/// One Raft log entry: transactions that were planned at the same time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The encoding version. It comes first so that any build can read it.
    pub format: u16,
    /// The cluster's compatibility level at the time of the proposal.
    pub level: u32,
    /// The idempotency key, if the proposal comes from a write request.
    pub request: Option<RequestId>,
    /// The proposer's cluster time.
    pub now: Timestamp,
    /// The actor and action behind the proposal. A transaction may override it.
    pub cause: Cause,
    /// Independent transactions. A conflict in one does not affect the others.
    #[serde(rename = "groups")]
    pub transactions: Vec<Transaction>,
    /// Records for the audit log. They are appended unless a transaction is rejected.
    #[serde(default)]
    pub audit: Vec<StoredAuditRecord>,
    /// The proposer's wall-clock time, if cluster time is far from it. It dates the entry's events.
    #[serde(default)]
    pub wall_time: Option<Timestamp>,
}

impl Proposal {
    /// Creates a proposal at the lowest level. [`State::encode_entry`](super::State::encode_entry) raises it
    /// to the cluster's level.
    pub fn new(now: Timestamp, cause: Cause, transactions: Vec<Transaction>) -> Self {
        Self {
            format: FORMAT,
            level: level::FIRST,
            request: None,
            now,
            cause,
            transactions,
            audit: Vec::new(),
            wall_time: None,
        }
    }

    /// Sets the request id, so that a retry returns the stored result instead of being applied again.
    #[must_use]
    pub fn with_request(mut self, request: RequestId) -> Self {
        self.request = Some(request);
        self
    }
}

/// Changes that are applied atomically if all guards hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// Preconditions, all checked before the first write.
    pub guards: Vec<Guard>,
    /// The writes: at most one per object, plus one for the status of a task or node.
    pub changes: Vec<Change>,
    /// Overrides the proposal's cause for this transaction.
    pub cause: Option<Cause>,
}

impl Transaction {
    /// Creates an empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Writes an object, guarded by the version at which it was read. Version 0 requires that the object does
    /// not exist.
    ///
    /// Also adds uniqueness guards for the name of a new object, the published ports and addresses of a
    /// service, and the subnet of a new network.
    pub fn put(&mut self, object: impl Into<Object>) -> &mut Self {
        let object = object.into();
        let key = object.key();
        match object.meta().version {
            0 => {
                if let Some(name) = object.unique_name() {
                    self.guards.push(Guard::NameFree {
                        kind: key.kind(),
                        name: name.to_owned(),
                    });
                }
                self.guards.push(Guard::Absent(key.clone()));
            }
            version => self.guards.push(Guard::At {
                key: key.clone(),
                version,
            }),
        }
        if let Object::Service(service) = &object {
            self.guards.extend(ports_free(service));
            self.guards.extend(addresses_free(&key, &service.addresses));
        }
        if let Object::Network(network) = &object
            && network.meta.version == 0
            && let Some(subnet) = network.subnet
        {
            self.guards.push(Guard::SubnetFree {
                network: network.id,
                subnet,
            });
        }
        self.changes.push(Change::Put(object));
        self
    }

    /// Edits the service that the transaction writes, or else writes an edited copy of `stored`.
    pub fn amend_service(&mut self, stored: &Service, edit: impl FnOnce(&mut Service)) {
        let planned = self.changes.iter_mut().rev().find_map(|change| match change {
            Change::Put(Object::Service(service)) if service.id == stored.id => Some(service),
            _ => None,
        });
        if let Some(planned) = planned {
            return edit(Arc::make_mut(planned));
        }
        let mut service = stored.clone();
        edit(&mut service);
        if service != *stored {
            self.put(service);
        }
    }

    /// Deletes an object, guarded by the version at which it was read.
    pub fn delete(&mut self, object: impl Into<Object>) -> &mut Self {
        let object = object.into();
        let (key, version) = (object.key(), object.meta().version);
        self.guards.push(Guard::At {
            key: key.clone(),
            version,
        });
        self.changes.push(Change::Delete(key));
        self
    }

    /// Requires that the object is unchanged since it was read. Does not write it.
    pub fn rely_on(&mut self, object: impl Into<Object>) -> &mut Self {
        let object = object.into();
        self.guards.push(Guard::At {
            key: object.key(),
            version: object.meta().version,
        });
        self
    }

    /// Requires that the node's status is unchanged since it was read.
    pub fn rely_on_status(&mut self, node: &Node) -> &mut Self {
        let key = ObjectKey::Node(node.id);
        self.guards.push(Guard::StatusAt {
            key,
            version: node.status.version,
        });
        self
    }

    /// Requires that no other object holds any of the task's addresses.
    pub fn addresses_free(&mut self, task: &Task) -> &mut Self {
        let key = ObjectKey::Task(task.id);
        self.guards.extend(addresses_free(&key, &task.plan.addresses));
        self
    }

    pub fn guard(&mut self, guard: Guard) -> &mut Self {
        self.guards.push(guard);
        self
    }

    /// Adds a change without a guard.
    pub fn change(&mut self, change: Change) -> &mut Self {
        self.changes.push(change);
        self
    }

    /// Sets the cause of this transaction.
    pub fn caused_by(&mut self, cause: Cause) -> &mut Self {
        self.cause = Some(cause);
        self
    }

    /// Returns the services that the transaction writes.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.changes.iter().filter_map(|change| match change {
            Change::Put(Object::Service(service)) => Some(service),
            _ => None,
        })
    }

    /// Returns whether the transaction has no changes. Guards do not count.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

/// Returns a guard for each fixed port that the service publishes.
fn ports_free(service: &Service) -> impl Iterator<Item = Guard> + '_ {
    let ports = service.settings.ingress_ports.iter();
    ports
        .filter(|port| port.published_port != 0 && service.removed_at.is_none())
        .map(|port| Guard::PortFree {
            service: service.id,
            protocol: port.protocol,
            port: port.published_port,
        })
}

fn addresses_free(holder: &ObjectKey, addresses: &[(NetworkId, Ipv4Addr)]) -> impl Iterator<Item = Guard> {
    addresses.iter().map(|(network, address)| Guard::AddressFree {
        network: *network,
        address: *address,
        holder: holder.clone(),
    })
}

/// A precondition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Guard {
    /// The object exists at exactly this version. For a task or node, this is the version of its plan.
    At {
        key: ObjectKey,
        /// The expected version.
        version: u64,
    },
    /// The status of a task or node is at exactly this version. Rejects decisions that were based on a stale
    /// status.
    StatusAt {
        /// The guarded task or node.
        key: ObjectKey,
        /// The expected status version.
        version: u64,
    },
    /// The object does not exist.
    Absent(ObjectKey),
    /// The object exists at any version.
    Exists(ObjectKey),
    /// No object of this kind has this name, ignoring case.
    NameFree {
        /// A kind with unique names: service, network, secret, config, stack or operator.
        kind: ObjectKind,
        /// The name in its original case.
        name: String,
    },
    /// No other service publishes this port.
    PortFree {
        /// The service that is allowed to hold the port.
        service: ServiceId,
        protocol: Protocol,
        /// The published port.
        port: u16,
    },
    /// No other object refers to this one.
    Unreferenced(ObjectKey),
    /// The blob with this digest is completely uploaded.
    HasBlob(Digest),
    /// No version of a secret or config refers to this blob.
    BlobUnused(Digest),
    /// No other object holds this address.
    AddressFree {
        network: NetworkId,
        address: Ipv4Addr,
        /// The object that is allowed to hold the address.
        holder: ObjectKey,
    },
    /// No other network's subnet overlaps this one.
    SubnetFree {
        /// The network that is allowed to use the subnet.
        network: NetworkId,
        subnet: Subnet,
    },
}

/// One write to the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Creates or replaces an object.
    ///
    /// For an existing node, only the plan is written. For an existing task, the plan is written, and the
    /// status only if it is ahead of the stored one: managers set the states up to `assigned`, and the
    /// terminal state of a task that has lost its agent.
    Put(Object),
    Delete(ObjectKey),
    /// An agent's status report for one of its tasks. It is ignored if it moves the task backwards or has an
    /// older epoch.
    TaskStatus {
        /// The reported task.
        task: TaskId,
        /// The reporting node. The report is ignored if the task is assigned to another node.
        node: NodeId,
        /// The reported status. The state sets `version`, and keeps `since` if the task state is unchanged.
        status: Box<TaskStatus>,
    },
    /// A status update for a node. It is ignored if it has an older epoch.
    NodeStatus {
        /// The updated node.
        node: NodeId,
        /// The new status. An empty boot id, address or description keeps its stored value.
        status: Box<NodeStatus>,
    },
    /// Appends a chunk to the content of a secret or config.
    BlobChunk(Chunk),
    /// Deletes an unreferenced blob.
    BlobDelete(Digest),
}

/// The target of a change. A proposal may write each target at most once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteTarget {
    Object(ObjectKey),
    Status(ObjectKey),
    Blob(Digest),
}

impl Change {
    pub(crate) fn target(&self) -> WriteTarget {
        match self {
            Self::Put(object) => WriteTarget::Object(object.key()),
            Self::Delete(key) => WriteTarget::Object(key.clone()),
            Self::TaskStatus { task, .. } => WriteTarget::Status(ObjectKey::Task(*task)),
            Self::NodeStatus { node, .. } => WriteTarget::Status(ObjectKey::Node(*node)),
            Self::BlobChunk(chunk) => WriteTarget::Blob(chunk.digest),
            Self::BlobDelete(digest) => WriteTarget::Blob(*digest),
        }
    }

    /// Describes the target of the change, for error messages.
    pub(crate) fn describe_target(&self) -> String {
        match self.target() {
            WriteTarget::Object(key) => key.to_string(),
            WriteTarget::Status(key) => format!("status of {key}"),
            WriteTarget::Blob(digest) => format!("content {digest}"),
        }
    }
}
