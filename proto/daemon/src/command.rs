//! Commands that a daemon accepts on its local socket, their results, and the state that the daemon
//! publishes.

use std::collections::BTreeMap;
use std::fmt;

use shoal_identity::{JoinToken, Membership};
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::time::Timestamp;
use shoal_proto::unlock_key::UnlockKey;
use tokio::sync::oneshot;
use tonic::Status;

/// The daemon's current state, as reported by `status` and `/healthz`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DaemonState {
    pub phase: DaemonPhase,
    /// The cluster and node. `None` in the waiting phase.
    pub membership: Option<Membership>,
    /// The current error, or the event that the daemon is waiting for.
    pub message: String,
    /// Problems detected on this host while it is a member.
    pub problems: Vec<String>,
}

/// The lifecycle phase of a daemon.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DaemonPhase {
    /// The daemon has no identity and is waiting for a command such as `init` or `join`.
    #[default]
    Waiting,
    /// The manager is waiting for the unlock key.
    Locked,
    /// The daemon is creating, joining or rejoining a cluster. An agent is also in this phase while it has no
    /// session.
    Joining,
    /// The daemon is an active cluster member.
    Running,
    /// The node is no longer a member of the cluster.
    Removed,
}

impl DaemonPhase {
    /// Returns the name that `status` prints.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Locked => "locked",
            Self::Joining => "joining",
            Self::Running => "running",
            Self::Removed => "removed",
        }
    }
}

/// An operator's command, with the channel for its result.
#[derive(Debug)]
pub enum DaemonCommand {
    /// Create a new cluster.
    Init(InitCommand, Responder<MembershipOutcome>),
    /// Join an existing cluster.
    Join(JoinCommand, Responder<MembershipOutcome>),
    /// Leave the cluster. The result lists the cluster resources that remain on this host.
    Leave(LeaveMode, Responder<Vec<String>>),
    /// Unlock the manager with this key.
    Unlock(UnlockKey, Responder<()>),
    /// Recover from a loss of quorum by continuing without the other managers.
    Recover(RecoverMode, Responder<()>),
    /// Start a cluster from a backup.
    Restore(RestoreCommand, Responder<RestoreOutcome>),
    /// Use another manager of the same cluster.
    Reconnect(ReconnectCommand, Responder<MembershipOutcome>),
}

impl DaemonCommand {
    /// Rejects the command with the given error message.
    pub fn reject(self, message: &str) {
        match self {
            Self::Init(_, responder) | Self::Join(_, responder) | Self::Reconnect(_, responder) => {
                reject(responder, message)
            }
            Self::Restore(_, responder) => reject(responder, message),
            Self::Leave(_, responder) => reject(responder, message),
            Self::Unlock(_, responder) | Self::Recover(_, responder) => reject(responder, message),
        }
    }
}

/// Selects whether a quorum recovery is carried out or only described.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoverMode {
    /// Reject the command with a description of its consequences.
    DryRun,
    /// Carry out the recovery.
    Forced,
}

/// Parameters for starting a cluster from a backup.
pub struct RestoreCommand {
    /// The snapshot in the backup.
    pub snapshot: Vec<u8>,
    /// When the backup was taken.
    pub backup_at: Timestamp,
    /// The address or interface to advertise.
    pub advertise: Option<String>,
    /// Whether to validate the backup without writing to disk.
    pub dry_run: bool,
}

/// Omits the snapshot, which holds the cluster's secrets.
impl fmt::Debug for RestoreCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestoreCommand").finish_non_exhaustive()
    }
}

/// The result of a restore.
#[derive(Debug)]
pub struct RestoreOutcome {
    /// Address (host:port) of the restored manager.
    pub address: String,
    /// The worker token, with which agents reconnect.
    pub token: JoinToken,
    pub warnings: Vec<String>,
}

/// Parameters for pointing an agent at another manager of its cluster.
#[derive(Debug)]
pub struct ReconnectCommand {
    /// Address (host:port) of the manager.
    pub address: String,
    /// A worker token, which also identifies the manager's CA.
    pub token: JoinToken,
}

/// The channel for a command's result.
pub type Responder<T> = oneshot::Sender<Result<T, Status>>;

/// Parameters for creating a cluster.
#[derive(Debug, Clone)]
pub struct InitCommand {
    /// Addresses of managers that may already have a cluster. Init fails if one of them responds.
    pub peers: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// The address or interface to advertise.
    pub advertise: Option<String>,
    /// How to handle a previous membership.
    pub existing: ExistingMembership,
    /// The initial cluster settings.
    pub spec: ClusterSpec,
}

/// Parameters for joining a cluster.
#[derive(Debug, Clone)]
pub struct JoinCommand {
    /// Address (host:port) of a manager.
    pub address: String,
    pub token: JoinToken,
    pub labels: BTreeMap<String, String>,
    /// The address or interface to advertise.
    pub advertise: Option<String>,
    /// How to handle a membership in another cluster.
    pub existing: ExistingMembership,
}

/// How `init` and `join` handle a current or previous membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingMembership {
    /// Keep it, and reject a command that conflicts with it.
    Keep,
    /// Discard it (`--reset`).
    Reset,
}

/// Selects whether leaving the cluster may fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaveMode {
    /// Leave only if the managers agree and the cluster's resources have been removed from this host.
    Graceful,
    /// Leave unconditionally.
    Forced,
}

/// The result of an init, join or reconnect command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipOutcome {
    /// The resulting cluster and node.
    pub membership: Membership,
    /// Whether the membership already existed.
    pub change: MembershipChange,
    pub warnings: Vec<String>,
}

/// Whether a command changed the daemon's membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipChange {
    /// The daemon was already a member.
    Unchanged,
    /// The command created the membership.
    Created,
}

/// Sends the result of a command.
pub fn respond<T>(responder: Responder<T>, result: Result<T, Status>) {
    // The client may have disconnected. The command has taken effect regardless.
    if responder.send(result).is_err() {
        tracing::debug!("client disconnected before the response");
    }
}

/// Rejects a command with `FAILED_PRECONDITION` and the given message.
pub fn reject<T>(responder: Responder<T>, message: &str) {
    respond(responder, Err(Status::failed_precondition(message)));
}
