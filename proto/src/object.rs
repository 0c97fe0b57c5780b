//! The objects of the replicated cluster state. This file has their common metadata and the list of kinds.
//!
//! A stack groups services. A service stores its task template as immutable revisions and has one slot per
//! replica. A task is one attempt to run a slot on a node.
//!
//! | topic | modules |
//! | --- | --- |
//! | cluster settings and members | `cluster`, `node`, `reboot` |
//! | workloads | `stack`, `service`, `job`, `task`, `container_id`, `listen` |
//! | rollouts | `update` (rolling), `release` (canary and blue-green), `overlap` |
//! | resources that tasks use | `network`, `volume`, `data` (anonymous volumes and host paths), `registry`, `secret`, `config` |
//! | the ingress proxy | `ingress`, `certificate` |
//! | versioning of secrets and configs | `content` |
//! | access control | `operator`, `grant`, `audit` |
//! | status for operators | `reason` (stored), `health` (derived) |

pub mod audit;
pub mod backup;
pub mod certificate;
pub mod cluster;
pub mod config;
pub mod container_id;
pub mod content;
pub mod convergence;
pub mod data;
pub mod grant;
pub mod health;
pub mod image;
pub mod ingress;
pub mod job;
pub mod listen;
pub mod network;
pub mod node;
pub mod notification;
pub mod operator;
pub mod overlap;
pub mod port_set;
pub mod reason;
pub mod reboot;
pub mod registry;
pub mod release;
pub mod secret;
pub mod service;
pub mod stack;
pub mod target;
pub mod task;
pub mod update;
pub mod volume;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// An object's metadata. The state machine maintains it, and a proposer can predict the version that its
/// write will get.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The number of committed changes to the object, starting at 1.
    pub version: u64,
    /// The Raft index of the last committed change.
    pub changed_at: u64,
    /// The creation time, in cluster time.
    pub created_at: Timestamp,
    /// The time of the last change, in cluster time.
    pub updated_at: Timestamp,
    /// The cause of the last change. Objects that changed together share it to save memory.
    pub cause: Arc<Cause>,
}

/// The audit record of a change.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cause {
    /// The initiator of the change.
    pub actor: Actor,
    /// The operation, in command-line form: `service update web`.
    pub action: String,
}

/// The initiator of a change.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Actor {
    /// The leader, reconciling an earlier request.
    #[default]
    Leader,
    /// An operator: its name, its id if it has no name, or `local:USER` on a manager's Unix socket.
    Operator(String),
    /// A node, acting on its own behalf.
    Node(crate::id::NodeId),
}

/// The kind of an object in the cluster state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename = "Kind")]
pub enum ObjectKind {
    /// The cluster singleton.
    Cluster,
    Node,
    Service,
    /// A revision of a service.
    Revision,
    /// One replica position of a service, which successive tasks fill.
    Slot,
    Task,
    Network,
    Secret,
    Config,
    /// A named local volume and its node.
    Volume,
    Stack,
    Registry,
    Operator,
    /// The singleton with the settings of the ingress proxy.
    Ingress,
    Certificate,
    BackupTarget,
    BackupSeries,
    Notifier,
    Outbox,
}

impl std::fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Cluster => "cluster",
            Self::Node => "node",
            Self::Service => "service",
            Self::Revision => "revision",
            Self::Slot => "slot",
            Self::Task => "task",
            Self::Network => "network",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Volume => "volume",
            Self::Stack => "stack",
            Self::Registry => "registry",
            Self::Operator => "operator",
            Self::Ingress => "ingress",
            Self::Certificate => "certificate",
            Self::BackupTarget => "backup target",
            Self::BackupSeries => "backup series",
            Self::Notifier => "notifier",
            Self::Outbox => "outbox",
        })
    }
}
