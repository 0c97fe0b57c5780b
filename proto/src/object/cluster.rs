//! The cluster object: cluster-wide settings, the certificate authority, join tokens and other state that all
//! managers share.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::id::{ClusterId, NodeId, OperatorId};
use crate::net::encryption::EncryptedPairs;
use crate::net::overlay::ENCRYPTED_PREFIX_MAX;
use crate::net::subnet::Subnet;
use crate::object::Meta;
use crate::object::grant::Grant;
use crate::object::port_set::PortSet;
use crate::spec::container::LogDriver;
use crate::time::Timestamp;
use crate::unlock_key::UnlockKey;

/// The cluster's singleton object.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The cluster id, which is part of every certificate.
    pub id: ClusterId,
    /// The object's version and the cause of its last change.
    pub meta: Meta,
    /// Incremented by a restore or recovery. Agents follow only the highest incarnation that they have seen.
    pub incarnation: u64,
    /// Limits the data formats that managers may write: see [`crate::level`]. `shoal cluster upgrade
    /// --finish` raises it.
    pub level: u32,
    /// The settings that operators can change.
    pub spec: ClusterSpec,
    /// The certificate authority that signs new certificates.
    pub ca: RootCa,
    /// Generations of the join token secrets. The secrets are derived from the CA key and never stored.
    pub tokens: TokenGenerations,
    /// Single-use tokens. Used and expired ones are kept for a while, so that a client gets a specific error.
    pub one_use_tokens: Vec<OneUseToken>,
    /// Unused, because Raft ids are random. Kept only for compatibility with the stored format.
    pub last_raft_id: u64,
    /// Removed nodes, which are rejected permanently. The oldest entries are dropped beyond
    /// `REMOVED_NODES_MAX`.
    pub removed_nodes: Vec<(NodeId, Timestamp)>,
    /// The last overlay number allocated. Allocation continues after it, so that a removed node's number is
    /// not reused immediately.
    #[serde(default)]
    pub last_overlay: u16,
    /// The CA rotation in progress, with the second trusted root.
    #[serde(default)]
    pub rotation: Option<RootRotation>,
    /// Whether managers need an unlock key to start.
    #[serde(default)]
    pub autolock: Autolock,
    /// The cleanup state after a quorum recovery. `None` if there never was one.
    #[serde(default)]
    pub recovery: Option<Recovery>,
    /// The operator certificates that the last CA rotation revoked.
    #[serde(default)]
    #[serde(rename = "shut_out")]
    pub revoked_operators: Option<OperatorRevocation>,
    /// The last restore from a backup, if there was one.
    #[serde(default)]
    pub restore: Option<Restore>,
    /// When a backup of the cluster was last sent to an operator.
    #[serde(default)]
    pub last_backup_at: Option<Timestamp>,
    /// Whether an earlier release revoked its shared operator token, and with it the contexts without a name.
    #[serde(default)]
    pub shared_access_revoked: bool,
    /// The pairs of nodes that encrypt their traffic now. It rises to [`ClusterSpec::wanted_encryption`] once the
    /// nodes have proven those paths.
    #[serde(default)]
    pub encryption: Option<EncryptedPairs>,
    /// Keeps the operators from before the last restore out until each is confirmed.
    #[serde(default)]
    pub operator_review: Option<OperatorReview>,
}

impl Cluster {
    /// Creates a new cluster object with the default settings.
    pub fn new(id: ClusterId, level: u32, ca: RootCa) -> Self {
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
            revoked_operators: None,
            restore: None,
            last_backup_at: None,
            shared_access_revoked: false,
            encryption: None,
            operator_review: None,
        }
    }

    /// Returns whether an operator is from before the last restore, and no admin has confirmed it since.
    pub fn awaits_confirmation(&self, operator: OperatorId) -> bool {
        let review = self.operator_review.as_ref();
        review.is_some_and(|review| {
            operator.created_at() < review.since && !review.confirmed.contains(&operator)
        })
    }

    /// Replaces the settings. Less encryption applies at once, and more waits for its proof.
    pub fn set_spec(&mut self, spec: ClusterSpec) {
        self.encryption = self.encryption.min(spec.possible_encryption());
        self.spec = spec;
    }

    /// Returns the encryption whose paths the nodes must prove, if it is not in force yet.
    pub fn pending_encryption(&self) -> Option<EncryptedPairs> {
        let possible = self.spec.possible_encryption();
        possible.filter(|_| possible > self.encryption && self.level >= crate::level::FIFTH)
    }

    /// Returns whether a CA rotation revoked an operator that was admitted at `admitted_at` and holds `key`.
    pub fn is_revoked_by_rotation(&self, admitted_at: Timestamp, key: Option<Digest>) -> bool {
        self.revoked_operators.is_some_and(|revocation| {
            let is_exempt = key.is_some() && revocation.except == key;
            admitted_at < revocation.before && !is_exempt
        })
    }

    /// Returns the trusted root certificates in PEM. The root that signs node certificates comes first.
    pub fn roots_pem(&self) -> String {
        let second_root = match &self.rotation {
            Some(RootRotation::Announced(next)) => &next.certificate_pem,
            Some(RootRotation::Retiring { certificate_pem }) => certificate_pem,
            None => "",
        };
        format!("{}{second_root}", self.ca.certificate_pem)
    }
}

/// The two stages of a CA rotation. Each stage ends when every daemon has confirmed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RootRotation {
    /// The new root is distributed to the nodes as trusted. The old root still signs.
    Announced(RootCa),
    /// The new root signs, and nodes renew their certificates. The old root is still trusted.
    Retiring {
        /// The old root certificate in PEM. Its private key has been deleted.
        certificate_pem: String,
    },
}

/// Revokes operator certificates during a CA rotation. Without it, they would work while the old root is
/// trusted, and on connections that are already open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "ShutOut")]
pub struct OperatorRevocation {
    /// Operators that were admitted before this time are rejected.
    pub before: Timestamp,
    /// SHA-256 of the one exempt public key, which belongs to the operator who started the rotation.
    #[serde(rename = "but")]
    pub except: Option<Digest>,
}

/// The review of the operators after a restore, which has undone any revocation that followed the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorReview {
    /// The time of the restore. Operators' tokens from before it do not work.
    pub since: Timestamp,
    pub confirmed: BTreeSet<OperatorId>,
}

/// The autolock setting, which makes managers require a key to start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autolock {
    /// Incremented when `key` changes, so that a manager that replays its log does not revert to an older
    /// key.
    pub generation: u64,
    /// The unlock key. `None` if autolock is off.
    pub key: Option<UnlockKey>,
}

/// The cleanup state after a quorum recovery or a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recovery {
    /// A period for which the log was lost. Tasks created in it may still be running without a record in the
    /// state.
    Gap {
        /// The time of the last change in the surviving state.
        since: Timestamp,
        /// The time of the recovery.
        until: Timestamp,
    },
    /// An operator requested the removal of the unrecorded tasks.
    Purged,
}

/// Describes the restore of a cluster from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// When the backup was taken.
    pub backup_at: Timestamp,
    pub restored_at: Timestamp,
    /// Whether scheduling still waits for `shoal cluster resume`.
    pub paused: bool,
}

/// Maximum number of removed nodes on record. An older one is still rejected, because it is not in the state.
pub const REMOVED_NODES_MAX: usize = 1_000;
/// While the setting has this value, the period in effect grows with the number of nodes.
pub const HEARTBEAT_PERIOD_DEFAULT_MS: u64 = 2_000;
pub const HEARTBEAT_PERIOD_MAX_MS: u64 = 60_000;

/// The cluster-wide settings that operators can change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// Interval between agent heartbeats.
    pub heartbeat_period_ms: u64,
    /// Number of missed heartbeats before a node is marked down.
    pub heartbeat_misses: u32,
    /// Grace period for an unresponsive Engine while its agent is alive.
    pub engine_grace_ms: u64,
    /// How long an update waits for a node's acknowledgement.
    pub ack_timeout_ms: u64,
    /// Number of terminated tasks kept per slot.
    pub task_history_limit: u32,
    /// Number of revisions kept per service.
    pub revision_history_limit: u32,
    /// Validity period of node certificates.
    pub certificate_lifetime_ms: u64,
    /// Log driver for tasks that specify none. An empty name selects the default driver of each node's
    /// Engine.
    pub log_driver: LogDriver,
    /// Maximum number of tasks evicted from lost nodes per minute. Zero means no limit, except for the
    /// built-in limit that applies when many nodes are lost at once.
    pub evictions_per_minute: u32,
    /// Pools from which networks without an explicit subnet get one.
    #[serde(default = "default_address_pools")]
    pub address_pools: Vec<Subnet>,
    /// Prefix length of subnets allocated from the pools.
    #[serde(default = "default_address_pool_prefix")]
    pub address_pool_prefix: u8,
    /// Subnet for the nodes' overlay addresses. No network may overlap it.
    #[serde(default = "default_overlay_subnet")]
    pub overlay_subnet: Subnet,
    /// Number of versions kept per secret or config. Older versions that a revision references are also kept.
    #[serde(default = "default_content_history_limit")]
    pub content_history_limit: u32,
    /// Whether services may use options that give them control of the host.
    #[serde(default)]
    pub privileged: PrivilegedPolicy,
    /// Whether clients resolve image tags at every deploy, rather than only when the image in the file
    /// changed.
    #[serde(default)]
    pub always_resolve_images: bool,
    /// Whether nodes delete images that they pulled and that no retained revision references.
    #[serde(default)]
    pub prune_images: bool,
    /// The host access that services may have although `privileged` is `Refuse`.
    #[serde(default)]
    pub allowed_host_access: BTreeSet<Grant>,
    /// The time for which a node must be stable before crowded replicas move to it. Zero turns that off.
    #[serde(default)]
    pub rebalance_after_ms: u64,
    /// Whether the pulled image of a service that can move is kept on a second node.
    #[serde(default)]
    pub spare_images: bool,
    /// Whether all traffic between nodes is encrypted, or none. By default the nodes' addresses decide.
    #[serde(default)]
    pub force_encryption: Option<bool>,
    /// The published ports that stay open whatever the hosts' input rules are.
    #[serde(default)]
    pub firewall_bypass: PortSet,
}

/// Policy for privileged containers, host namespaces and sensitive host mounts. It does not affect running
/// tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Privileged")]
pub enum PrivilegedPolicy {
    /// These options are allowed.
    #[default]
    Allow,
    /// Creating or updating a service with these options is rejected, unless they are on the allow-list.
    Refuse,
}

/// Maximum number of address pools.
pub const ADDRESS_POOLS_MAX: usize = 32;

/// The upper half of 10.0.0.0/8 fits 2,048 networks of the default size, and avoids the ranges that hosts and
/// Swarm commonly use.
fn default_address_pools() -> Vec<Subnet> {
    vec![fixed_subnet("10.128.0.0/9")]
}

/// A /20 fits 2,047 task and virtual IP addresses, and as many nodes.
const fn default_address_pool_prefix() -> u8 {
    20
}

/// Matches the default revision history limit.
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
            heartbeat_period_ms: HEARTBEAT_PERIOD_DEFAULT_MS,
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
            privileged: PrivilegedPolicy::Allow,
            always_resolve_images: false,
            prune_images: false,
            allowed_host_access: BTreeSet::new(),
            rebalance_after_ms: 0,
            spare_images: false,
            force_encryption: None,
            firewall_bypass: PortSet::default(),
        }
    }
}

impl ClusterSpec {
    /// Returns the pairs of nodes whose traffic the operator wants encrypted.
    pub const fn wanted_encryption(&self) -> Option<EncryptedPairs> {
        match self.force_encryption {
            None => Some(EncryptedPairs::Public),
            Some(true) => Some(EncryptedPairs::All),
            Some(false) => None,
        }
    }

    /// Returns the wanted encryption, unless the overlay subnet has no room for the nodes' WireGuard addresses.
    pub fn possible_encryption(&self) -> Option<EncryptedPairs> {
        let has_room = self.overlay_subnet.prefix() <= ENCRYPTED_PREFIX_MAX;
        self.wanted_encryption().filter(|_| has_room)
    }

    /// Returns the value of `--encryption`.
    pub const fn encryption_name(&self) -> &'static str {
        match self.force_encryption {
            None => "auto",
            Some(true) => "all",
            Some(false) => "none",
        }
    }

    /// Returns the settings of a new cluster. Unlike the default, they enable the features that an upgrade leaves off.
    pub fn for_new_cluster() -> Self {
        Self {
            always_resolve_images: true,
            prune_images: true,
            rebalance_after_ms: 5 * 60_000,
            spare_images: true,
            ..Self::default()
        }
    }
}

/// The cluster's certificate authority.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootCa {
    /// The self-signed certificate in PEM.
    pub certificate_pem: String,
    /// The private key in PEM (PKCS #8). It leaves a manager only inside the sealed log and snapshots.
    pub key_pem: String,
}

/// The generation of each role's join token. Rotating a token increments its generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenGenerations {
    /// Generation of the worker token.
    pub worker: u64,
    /// Generation of the manager token.
    pub manager: u64,
    /// Generation of the shared operator token of earlier releases. It admits nobody.
    pub operator: u64,
}

/// A join token that can be used only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OneUseToken {
    /// SHA-256 of the token's secret.
    pub secret: Digest,
    /// The role that the token grants.
    #[serde(rename = "admits")]
    pub role: TokenRole,
    /// The only node that may use the token. Set for a promotion.
    pub node: Option<NodeId>,
    pub expires_at: Timestamp,
    /// Set once the token has been used. Only the same key may then present it again.
    pub used: Option<TokenUse>,
}

/// A record of the use of a single-use token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUse {
    /// SHA-256 of the public key that the certificate was issued for.
    pub key: Digest,
    /// When the token was used.
    pub at: Timestamp,
}

/// The role that a join token grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TokenRole {
    /// An agent.
    Worker,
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

/// Omits the private key.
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
