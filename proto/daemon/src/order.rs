//! What an operator on this host can order the daemon to do, and what the daemon says of itself. Values only.

use std::collections::BTreeMap;
use std::fmt;

use shoal_proto::cluster::ClusterSpec;
use shoal_proto::identity::{JoinToken, Membership};
use shoal_proto::time::Timestamp;
use shoal_proto::unlock_key::UnlockKey;
use tokio::sync::oneshot;
use tonic::Status;

/// What this daemon is doing, for `status` and the health page.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DaemonState {
    /// In one word.
    pub phase: Phase,
    /// Which cluster and node; none while waiting.
    pub membership: Option<Membership>,
    /// What is awaited or wrong.
    pub message: String,
    /// What is not as it should be on this host while it is a member.
    pub problems: Vec<String>,
}

/// What this daemon is doing, in one word.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Phase {
    /// No identity: an order is awaited.
    #[default]
    Waiting,
    /// A manager that waits for the unlock key.
    Locked,
    /// Founding, joining, or coming back; an agent also while no manager has its session.
    Joining,
    /// A member.
    Running,
    /// The membership has ended.
    Removed,
}

impl Phase {
    /// As `status` shows it.
    #[must_use]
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

/// An order, with the place for its answer.
#[derive(Debug)]
pub enum Order {
    /// Found a cluster.
    Init(InitOrder, Answer<Outcome>),
    /// Join one.
    Join(JoinOrder, Answer<Outcome>),
    /// Leave it. The answer tells what of the cluster is left on this host.
    Leave(LeaveOrder, Answer<Vec<String>>),
    /// Start with this key.
    Unlock(UnlockKey, Answer<()>),
    /// Go on without the other managers.
    Recover(RecoverOrder, Answer<()>),
    /// Start a cluster from a backup.
    Restore(RestoreOrder, Answer<Restored>),
    /// Use another manager of the same cluster.
    Reconnect(ReconnectOrder, Answer<Outcome>),
}

impl Order {
    /// Answers that it is not carried out, and why.
    pub fn refuse(self, words: &str) {
        match self {
            Self::Init(_, answer) | Self::Join(_, answer) | Self::Reconnect(_, answer) => {
                refuse(answer, words)
            }
            Self::Restore(_, answer) => refuse(answer, words),
            Self::Leave(_, answer) => refuse(answer, words),
            Self::Unlock(_, answer) | Self::Recover(_, answer) => refuse(answer, words),
        }
    }
}

/// Go on without the other managers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoverOrder {
    /// Refuse, and say what would happen.
    Ask,
    /// Do it.
    Forced,
}

/// Start a cluster from a backup.
pub struct RestoreOrder {
    /// The snapshot in the backup.
    pub snapshot: Vec<u8>,
    /// When the backup was taken.
    pub backup_at: Timestamp,
    /// The address or interface to advertise.
    pub advertise: Option<String>,
    /// Check everything and write nothing.
    pub dry_run: bool,
}

/// Omits the snapshot, which holds the cluster's secrets.
impl fmt::Debug for RestoreOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestoreOrder").finish_non_exhaustive()
    }
}

/// The result of a restore.
#[derive(Debug)]
pub struct Restored {
    /// host:port of the restored manager.
    pub address: String,
    /// The worker token, with which agents reconnect.
    pub token: JoinToken,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// Point an agent at another manager of its cluster.
#[derive(Debug)]
pub struct ReconnectOrder {
    /// host:port of the manager.
    pub address: String,
    /// A worker token, which also identifies the manager's CA.
    pub token: JoinToken,
}

/// Where an order's answer goes.
pub type Answer<T> = oneshot::Sender<Result<T, Status>>;

/// Found a cluster.
#[derive(Debug, Clone)]
pub struct InitOrder {
    /// Managers that must not answer.
    pub peers: Vec<String>,
    /// Labels of this node.
    pub labels: BTreeMap<String, String>,
    /// Address or interface.
    pub advertise: Option<String>,
    /// What to do about an ended membership.
    pub former: FormerMembership,
    /// Rules of the cluster.
    pub spec: ClusterSpec,
}

/// Join a cluster.
#[derive(Debug, Clone)]
pub struct JoinOrder {
    /// host:port of a manager.
    pub address: String,
    /// The token.
    pub token: JoinToken,
    /// Labels of this node.
    pub labels: BTreeMap<String, String>,
    /// Address or interface.
    pub advertise: Option<String>,
    /// What to do about another membership.
    pub former: FormerMembership,
}

/// What to do about a membership that is or was.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormerMembership {
    /// It stands in the way.
    Keep,
    /// It goes: `--reset`.
    GiveUp,
}

/// Leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaveOrder {
    /// Only if the managers agree, and what belongs to the cluster is gone from this host.
    Orderly,
    /// In any case.
    Forced,
}

/// Where an init or a join led.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Cluster and node.
    pub membership: Membership,
    /// Whether it was so before.
    pub before: Before,
    /// For the operator.
    pub warnings: Vec<String>,
}

/// Whether an order changed anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Before {
    /// It was so already.
    Already,
    /// It is new.
    New,
}

/// Answers an order.
pub fn answer_with<T>(answer: Answer<T>, with: Result<T, Status>) {
    // Whoever asked may have gone; the order was carried out all the same.
    if answer.send(with).is_err() {
        tracing::debug!("nobody waits for the answer any more");
    }
}

/// Answers that an order is not carried out, and why.
pub fn refuse<T>(answer: Answer<T>, words: &str) {
    answer_with(answer, Err(Status::failed_precondition(words)));
}
