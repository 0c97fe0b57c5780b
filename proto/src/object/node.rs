//! Nodes. A node is a host's membership in the cluster. Managers write its plan (the desired
//! configuration); its status comes from the agent's reports and heartbeats.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::id::NodeId;
use crate::net::overlay::OverlayNumber;
use crate::net::subnet::Subnet;
use crate::net::wireguard_key::WireGuardKey;
use crate::object::Meta;
use crate::object::reason::Reason;
use crate::spec::generic::GenericResources;
use crate::spec::resources::Resources;
use crate::time::Timestamp;

/// A member host of the cluster, as listed by `node ls`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's ID. Never reused, even after removal.
    pub id: NodeId,
    /// The plan's metadata. The status has its own version.
    pub meta: Meta,
    /// The desired configuration, written by the API and the leader.
    pub plan: NodePlan,
    /// The observed state. Updates from the agent are merged into it.
    pub status: NodeStatus,
}

/// The node configuration set by operators and managers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlan {
    /// The role requested by the operator.
    pub desired_role: NodeRole,
    /// The current role. It is `Manager` if and only if the host's manager is a Raft member.
    pub role: NodeRole,
    /// Whether the node accepts tasks.
    pub availability: Availability,
    /// The labels that constraints match as `node.labels.*`.
    pub labels: BTreeMap<String, String>,
    /// The node's Raft membership, if it is a manager.
    pub manager: Option<ManagerMembership>,
    /// The public keys with which the node may authenticate, as SHA-256 digests of the SubjectPublicKeyInfo.
    pub keys: NodeKeys,
    /// The time of the `node rm` request. Set while the node drains before its removal.
    pub removing_since: Option<Timestamp>,
    /// The node's overlay number, assigned once by the leader. Briefly `None` after the node joins.
    #[serde(default)]
    pub overlay: Option<OverlayNumber>,
    /// The resources that the scheduler leaves free for other processes on the host.
    #[serde(default)]
    pub reserved: Resources,
    /// The `Name` in the Docker API's node spec. It has no effect.
    #[serde(default)]
    pub docker_name: String,
    /// The attachable networks that standalone containers have joined on this node. May list deleted networks.
    #[serde(default)]
    pub standalone_networks: Vec<crate::id::NetworkId>,
}

/// The recorded public key digests of a node's daemons.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKeys {
    pub agent: Option<Digest>,
    pub manager: Option<Digest>,
    /// The digest of the root certificates that the agent holds, or `None` if it never reported them. Not
    /// exposed by the API.
    #[serde(default)]
    pub agent_roots: Option<Digest>,
    /// The digest of the root certificates that the manager holds. Not exposed by the API.
    #[serde(default)]
    pub manager_roots: Option<Digest>,
    /// The key to which the manager is rotating. Both keys are accepted until the manager renews with this
    /// one. Not exposed by the API.
    #[serde(default)]
    pub manager_next: Option<Digest>,
}

/// A manager's membership in the Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagerMembership {
    /// The Raft node ID. Never reused.
    pub raft_id: u64,
    /// The `host:port` at which other managers and agents reach the manager.
    pub addr: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename = "Role")]
pub enum NodeRole {
    /// Runs tasks only.
    #[default]
    Worker,
    /// Also replicates the cluster state.
    Manager,
}

/// The operator's setting for scheduling tasks on a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Availability {
    /// The node accepts new tasks.
    #[default]
    Active,
    /// The node keeps its tasks but accepts no new ones.
    Pause,
    /// The node's tasks are moved to other nodes.
    Drain,
}

/// The observed state of a node, from its reports and heartbeats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The status version, incremented on every status change.
    pub version: u64,
    /// Whether the node can run tasks.
    pub state: NodeState,
    /// The time at which the node entered this state.
    pub since: Timestamp,
    /// The reason for the state, if there is one.
    pub reason: Option<Reason>,
    /// The session counter. Reports from an earlier session are ignored.
    pub epoch: u64,
    /// An ID that changes on every boot of the host.
    pub boot_id: String,
    /// The node's advertised address, or the source address that the manager observed.
    pub addr: Option<IpAddr>,
    /// The host's description. `None` before the agent's first session.
    pub description: Option<NodeDescription>,
}

/// The reason recorded for a down node and its stopped tasks when the host shuts down gracefully.
pub const HOST_SHUTDOWN: &str = "the host is shutting down";

/// Maximum number of routes that a node reports. An agent with more reports those with the shortest prefixes.
pub const ROUTES_MAX: usize = 1_000;

/// Maximum number of IPv6 addresses that a node reports. An agent with more reports the first ones.
pub const ADDRESSES_MAX: usize = 32;

/// Whether a node can run tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NodeState {
    /// The agent has not connected yet.
    #[default]
    Unknown,
    /// Heartbeats arrive and the Engine responds.
    Ready,
    /// The heartbeat timed out.
    Down,
    /// The agent is alive, but the Engine has been unresponsive for longer than the grace period.
    EngineDown,
}

/// The properties of a host, as reported by its agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDescription {
    /// The host's name.
    pub hostname: String,
    /// The operating system, such as `linux`.
    pub os: String,
    /// The CPU architecture, such as `x86_64` or `aarch64`.
    pub arch: String,
    /// The SHA-256 digest of the machine ID. It detects cloned hosts without disclosing the ID.
    pub machine: Digest,
    /// The host's total capacity.
    pub resources: Resources,
    /// The Engine's version, such as `20.10.24`.
    pub engine_version: String,
    /// The labels that constraints match as `engine.labels.*`.
    pub engine_labels: BTreeMap<String, String>,
    /// Log drivers, volume drivers and network drivers as `kind/name`.
    pub plugins: Vec<String>,
    pub agent_version: String,
    /// Whether the Engine keeps containers running while it restarts.
    pub live_restore: bool,
    /// Whether an uninitialized `shoal-manager` runs on the host, so that the node can be promoted.
    #[serde(rename = "manager_waits")]
    pub has_standby_manager: bool,
    /// The destinations in the host's routing table, excluding the cluster's own routes. At most
    /// [`ROUTES_MAX`].
    #[serde(default)]
    pub routes: Vec<Subnet>,
    /// The node's WireGuard public key. `None` while the node does not use WireGuard.
    #[serde(default)]
    #[serde(rename = "tunnel_key")]
    pub wireguard_key: Option<WireGuardKey>,
    /// The host's IPv6 addresses, which its processes use as source addresses. At most [`ADDRESSES_MAX`].
    /// `None` if the host has no IPv6.
    #[serde(default)]
    pub ipv6: Option<BTreeSet<Ipv6Addr>>,
    /// The generic resources that the node advertises. `None` while they are unknown: existing allocations
    /// then remain, and no new ones are made.
    #[serde(default)]
    pub generic: Option<GenericResources>,
    /// The newest compatibility level that the agent supports.
    #[serde(default)]
    pub level: u32,
    /// Network problems that the agent cannot repair. The node's tasks may be unreachable.
    #[serde(default)]
    pub network_problems: Vec<String>,
    /// A directory of the agent or the Engine that is on a full file system. The node gets no new tasks while
    /// this is set.
    #[serde(default)]
    pub full_disk: Option<String>,
    /// Other problems of the host, such as a container that hangs in the Engine.
    #[serde(default)]
    pub host_problems: Vec<String>,
    /// Whether the agent's program was replaced after the agent started.
    #[serde(default)]
    pub restart_due: bool,
    /// The IPv4 addresses of the host's own interfaces. At most [`ADDRESSES_MAX`].
    #[serde(default)]
    pub ipv4: Vec<Ipv4Addr>,
}

impl Node {
    /// Returns whether the node's agent is from before the previous release. Until an agent's first session, the
    /// description is a placeholder without a level.
    pub fn has_unsupported_agent(&self) -> bool {
        let description = self.status.description.as_ref();
        self.status.epoch > 0 && description.is_some_and(|agent| agent.level < crate::level::PREVIOUS)
    }

    /// Returns the directory that the agent reports as being on a full file system, if any.
    pub fn full_disk(&self) -> Option<&str> {
        self.status.description.as_ref()?.full_disk.as_deref()
    }

    /// Returns the hostname, or the node ID if the agent has not reported yet.
    pub fn name(&self) -> Cow<'_, str> {
        match &self.status.description {
            Some(description) => Cow::Borrowed(description.hostname.as_str()),
            None => Cow::Owned(self.id.to_string()),
        }
    }
}

impl fmt::Display for NodeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        })
    }
}

impl fmt::Display for Availability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        })
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Unknown => "unknown",
            Self::Ready => "ready",
            Self::Down => "down",
            Self::EngineDown => "down (engine)",
        })
    }
}
