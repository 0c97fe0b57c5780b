//! The one Cluster object: rules for everybody, the root of trust, and what every manager must agree on.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::container::LogDriver;
use crate::digest::Digest;
use crate::id::{ClusterId, NodeId};
use crate::object::Meta;
use crate::subnet::Subnet;
use crate::time::Timestamp;
use crate::unlock_key::UnlockKey;

/// There is exactly one in a state.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Written in every certificate.
    pub id: ClusterId,
    /// Version and cause.
    pub meta: Meta,
    /// Raised when the cluster is restored or recovered; agents obey the highest they saw.
    pub incarnation: u64,
    /// Limits what managers may write: see [`crate::level`]. `shoal cluster upgrade --finish` raises it.
    pub level: u32,
    /// Rules an operator may change.
    pub spec: ClusterSpec,
    /// The root of trust.
    pub ca: RootCa,
    /// Generations of the join tokens' secrets, which are derived from the CA key and never stored.
    pub tokens: TokenGenerations,
    /// One-use tokens, and for a while those that were used or have expired, so that whoever shows one is told.
    pub one_use_tokens: Vec<OneUseToken>,
    /// Raft ids given out so far; the next manager gets the next number.
    pub last_raft_id: u64,
    /// Nodes that were removed; they are refused for ever. Bounded by `REMOVED_NODES_MAX`, oldest go first.
    pub removed_nodes: Vec<(NodeId, Timestamp)>,
    /// The overlay number given last; the next node gets one after it, so that a removed node's rests.
    #[serde(default)]
    pub last_overlay: u16,
    /// The second root that is believed while one takes the place of another.
    #[serde(default)]
    pub rotation: Option<RootRotation>,
    /// Whether managers need a key to start.
    #[serde(default)]
    pub autolock: Autolock,
    /// What is left to do since one manager went on alone, if one ever did.
    #[serde(default)]
    pub recovery: Option<Recovery>,
    /// The operators whom the last rotation of the root shut out.
    #[serde(default)]
    pub shut_out: Option<ShutOut>,
    /// The last restore from a backup, if there was one.
    #[serde(default)]
    pub restore: Option<Restore>,
    /// When a backup of the cluster was last sent to an operator.
    #[serde(default)]
    pub last_backup_at: Option<Timestamp>,
}

impl Cluster {
    /// A cluster on its first day, with the default rules: nobody has joined, nobody was removed.
    #[must_use]
    pub fn founded(id: ClusterId, level: u32, ca: RootCa) -> Self {
        Self {
            id,
            meta: Meta::default(),
            incarnation: 1,
            level,
            spec: ClusterSpec::default(),
            ca,
            tokens: TokenGenerations::default(),
            one_use_tokens: Vec::new(),
            last_raft_id: 0,
            removed_nodes: Vec::new(),
            last_overlay: 0,
            rotation: None,
            autolock: Autolock::default(),
            recovery: None,
            shut_out: None,
            restore: None,
            last_backup_at: None,
        }
    }

    /// The root certificates that are to be believed, PEM; the one that signs for nodes comes first.
    #[must_use]
    pub fn roots_pem(&self) -> String {
        let second = match &self.rotation {
            Some(RootRotation::Announced(next)) => &next.certificate_pem,
            Some(RootRotation::Retiring { certificate_pem }) => certificate_pem,
            None => "",
        };
        format!("{}{second}", self.ca.certificate_pem)
    }
}

/// The two stages in which a root is replaced. Each ends when every daemon has confirmed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RootRotation {
    /// Nodes learn to believe the next root; the old one signs.
    Announced(RootCa),
    /// Nodes get certificates of the new root; the old one is still believed.
    Retiring {
        /// The old root, PEM. Its key is gone.
        certificate_pem: String,
    },
}

/// Operators who are refused although their root is still believed, or was when their connection was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutOut {
    /// All who were admitted before this.
    pub before: Timestamp,
    /// But the one who asked for it: SHA-256 of that public key.
    pub but: Option<Digest>,
}

/// Whether managers need a key to start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autolock {
    /// Counts the changes of `key`: a manager that reads its log again does not go back to an older one.
    pub generation: u64,
    /// None: they start by themselves.
    pub key: Option<UnlockKey>,
}

/// What is left to do since one manager went on alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recovery {
    /// Tasks may run that the lost managers made in this time, and that nobody knows any more.
    Gap {
        /// The last that the survivor had heard.
        since: Timestamp,
        /// When it went on.
        until: Timestamp,
    },
    /// An operator said that such tasks go.
    Purged,
}

/// Describes the restore of a cluster from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// When the backup was taken.
    pub backup_at: Timestamp,
    /// When it was restored.
    pub restored_at: Timestamp,
    /// Whether scheduling still waits for `shoal cluster resume`.
    pub paused: bool,
}

/// Removed nodes remembered by name. A forgotten one is still refused: it is not in the state.
pub const REMOVED_NODES_MAX: usize = 1_000;

/// Rules an operator may change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// How often an agent says that it lives.
    pub heartbeat_period_ms: u64,
    /// Heartbeats that may be missing before a node is down.
    pub heartbeat_misses: u32,
    /// How long an Engine may be silent while its agent lives.
    pub engine_grace_ms: u64,
    /// How long an update waits for a node's acknowledgement.
    pub ack_timeout_ms: u64,
    /// Ended tasks kept per slot.
    pub task_history_limit: u32,
    /// Revisions kept per service.
    pub revision_history_limit: u32,
    /// How long a node certificate is good.
    pub certificate_lifetime_ms: u64,
    /// Log driver of tasks that name none. An empty name selects the default driver of each node's Engine.
    pub log_driver: LogDriver,
    /// Evictions in one minute when nodes are lost; zero means no bound but that of a mass loss.
    pub evictions_per_minute: u32,
    /// Where the subnets of networks are taken from that name none.
    #[serde(default = "default_address_pools")]
    pub address_pools: Vec<Subnet>,
    /// How large such a subnet is.
    #[serde(default = "default_address_pool_prefix")]
    pub address_pool_prefix: u8,
    /// Where the nodes have their addresses of the overlay; no network overlaps it.
    #[serde(default = "default_overlay_subnet")]
    pub overlay_subnet: Subnet,
    /// Versions kept of a secret or config, besides older ones that a revision names.
    #[serde(default = "default_content_history_limit")]
    pub content_history_limit: u32,
    /// Whether services may ask for what gives away their node.
    #[serde(default)]
    pub privileged: Privileged,
    /// Whether clients resolve image tags at every deploy, rather than only when the image in the file changed.
    #[serde(default)]
    pub always_resolve_images: bool,
    /// Whether nodes delete the images that they pulled and that no kept revision names.
    #[serde(default)]
    pub prune_images: bool,
}

/// Whether services may ask for what gives away their node. What runs stays as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Privileged {
    /// They may.
    #[default]
    Allow,
    /// They are refused when they are made or changed.
    Refuse,
}

/// Pools of addresses a cluster may have.
pub const ADDRESS_POOLS_MAX: usize = 32;

/// The upper half of 10.0.0.0/8: 2,048 networks of the default size, apart from what hosts and Swarm tend to use.
fn default_address_pools() -> Vec<Subnet> {
    vec![fixed_subnet("10.128.0.0/9")]
}

/// 2,047 tasks and virtual IPs, and as many nodes.
const fn default_address_pool_prefix() -> u8 {
    20
}

/// As many as revisions of a service.
pub(crate) const fn default_content_history_limit() -> u32 {
    20
}

fn default_overlay_subnet() -> Subnet {
    fixed_subnet("10.255.0.0/16")
}

fn fixed_subnet(text: &str) -> Subnet {
    text.parse().expect("a default is a subnet")
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            heartbeat_period_ms: 2_000,
            heartbeat_misses: 3,
            engine_grace_ms: 30_000,
            ack_timeout_ms: 5_000,
            task_history_limit: 5,
            revision_history_limit: 20,
            certificate_lifetime_ms: 90 * 24 * 3_600 * 1_000,
            log_driver: LogDriver::default(),
            evictions_per_minute: 0,
            address_pools: default_address_pools(),
            address_pool_prefix: default_address_pool_prefix(),
            overlay_subnet: default_overlay_subnet(),
            content_history_limit: default_content_history_limit(),
            privileged: Privileged::Allow,
            always_resolve_images: false,
            prune_images: false,
        }
    }
}

/// The cluster's certificate authority.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootCa {
    /// The self-signed certificate, PEM.
    pub certificate_pem: String,
    /// Its private key, PEM (PKCS #8). Leaves a manager only inside the sealed log and snapshots.
    pub key_pem: String,
}

/// Rotating a token raises its generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenGenerations {
    /// Of the worker token.
    pub worker: u64,
    /// Of the manager token.
    pub manager: u64,
    /// Of the operator token.
    pub operator: u64,
}

/// A token that admits once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OneUseToken {
    /// SHA-256 of its secret part.
    pub secret: Digest,
    /// What it admits.
    pub admits: TokenRole,
    /// The node it is meant for, where it is for one (promotion).
    pub node: Option<NodeId>,
    /// When it ends.
    pub expires_at: Timestamp,
    /// Who has used it; that key alone may show it again.
    pub used: Option<TokenUse>,
}

/// The use of a one-use token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUse {
    /// SHA-256 of the public key that was certified for it.
    pub key: Digest,
    /// When.
    pub at: Timestamp,
}

/// What a join token admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TokenRole {
    /// An agent.
    Worker,
    /// A manager.
    Manager,
    /// An operator's workstation.
    Operator,
}

impl fmt::Display for TokenRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
            Self::Operator => "operator",
        })
    }
}

/// The key never shows in a log.
impl fmt::Debug for RootCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RootCa")
            .field("certificate_pem", &self.certificate_pem)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("id", &self.id)
            .field("meta", &self.meta)
            .field("incarnation", &self.incarnation)
            .field("level", &self.level)
            .field("spec", &self.spec)
            .finish_non_exhaustive()
    }
}
