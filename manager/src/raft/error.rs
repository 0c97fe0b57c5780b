//! Raft errors. Their messages are shown to operators.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::crypto::SealError;
use super::snapshot::SNAPSHOTS_DIR;
use super::transport::latency::{self, SlowPeer};
use super::types::RaftMember;

/// An error from opening the Raft directory. Shoal never repairs these by dropping acknowledged writes.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An operation on a file or directory failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another process has locked the log.
    #[error(
        "the raft log {path} is in use by another process; only one shoal-manager may run on a data directory"
    )]
    InUse {
        /// The log file.
        path: PathBuf,
    },
    /// The file was written by a newer version of Shoal.
    #[error(
        "{path} has format {found}, but this version supports formats up to {supported}; run the newer \
         version"
    )]
    NewerFormat {
        /// The log or snapshot file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest supported format version.
        supported: u32,
    },
    /// The file is corrupt or missing.
    #[error("{path} is damaged: {reason}; it was left unchanged. {}", remedy(path))]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// The check that failed.
        reason: String,
    },
    /// The log has lost acknowledged writes at its end.
    #[error(
        "the raft log {path} is truncated: it ends at write {found}, but write {acknowledged} was \
         acknowledged; it was left unchanged. {}",
        remedy(path)
    )]
    Truncated {
        /// The log file.
        path: PathBuf,
        /// The number of the last batch in the log.
        found: u64,
        /// The number of the last batch known to have been acknowledged.
        acknowledged: u64,
    },
    /// No snapshot holds the entries that were purged from the log.
    #[error(
        "{dir} lacks the snapshot of the log's entries up to {purged}. Put that file back if you have it. {}",
        remedy(dir)
    )]
    SnapshotMissing {
        /// The snapshot directory.
        dir: PathBuf,
        /// The index of the last purged entry.
        purged: u64,
    },
    /// The directory has encrypted data, but no key file.
    #[error(
        "the key file {path} is missing, and the raft log cannot be decrypted without it. Put it back if you have \
         this manager's copy. {}",
        remedy(path)
    )]
    KeyMissing {
        /// The key file.
        path: PathBuf,
    },
    /// The key file is corrupt.
    #[error(
        "the key file {path} is damaged: {reason}. Replace it if you have this manager's copy. {}",
        remedy(path)
    )]
    KeyDamaged {
        /// The key file.
        path: PathBuf,
        /// The check that failed.
        reason: String,
    },
    /// The key file cannot be read or unlocked.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The configuration is invalid, or openraft failed to start.
    #[error("failed to start raft: {0}")]
    Start(String),
}

impl OpenError {
    /// Returns a function for `map_err` that adds the path to an I/O error.
    pub(crate) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self {
        |source| Self::Io {
            path: path.to_path_buf(),
            source,
        }
    }

    pub(crate) fn damaged(path: &Path, reason: impl ToString) -> Self {
        Self::Damaged {
            path: path.to_path_buf(),
            reason: reason.to_string(),
        }
    }

    pub(crate) fn start(error: impl ToString) -> Self {
        Self::Start(error.to_string())
    }
}

/// Returns the remedy for a damaged or missing file of the Raft directory.
fn remedy(file: &Path) -> String {
    let dir = file.ancestors().skip(1).find(|dir| !dir.ends_with(SNAPSHOTS_DIR));
    format!(
        "To recover: if the cluster has other working managers, run `shoal node demote` for this node on one \
         of them, move the contents of {} elsewhere, restart this manager and `shoal node promote` \
         it; or restore a cluster backup with `shoal-manager restore`",
        dir.unwrap_or(file).display()
    )
}

/// An error from proposing an entry or from a linearizable read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Another manager is the leader. The entry was not written.
    #[error("this manager is not the leader{}", leader_hint(leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<RaftMember>,
    },
    /// There is no leader, or the leader has no quorum. The entry was not written.
    #[error("no quorum: {reachable} of {voters} managers reachable, {needed} needed{}", latency_hint(reachable >= needed, slow.as_ref()))]
    NoQuorum {
        /// Number of reachable voters, including this manager.
        reachable: usize,
        /// Total number of voters.
        voters: usize,
        /// The quorum size.
        needed: usize,
        /// A voter with a round trip over the limit, if any.
        slow: Option<SlowPeer>,
    },
    /// The leader accepted the entry, but it may or may not be committed. Retry with the same request id to
    /// get the result.
    #[error("the outcome is unknown: {reason}; the same request can be retried")]
    OutcomeUnknown {
        /// The event that ended the wait, such as a timeout or a leader change.
        reason: String,
    },
    /// The leader's disk is full. The entry was not written.
    #[error("the disk is full on the leader, {leader}: {} needs {missing_bytes} more bytes free", path.display())]
    DiskFull {
        /// The leader with the full disk.
        leader: RaftMember,
        /// The leader's data directory.
        path: PathBuf,
        /// Bytes that must be freed.
        missing_bytes: u64,
    },
    /// Too few managers have disk space to form a quorum. The entry was not written.
    #[error("the disks of {} of {voters} managers are full, and quorum needs {needed} with free space; free \
         disk space on {}",
        full.len(), join_names(full))]
    DisksFull {
        /// The managers with a full disk.
        full: Vec<RaftMember>,
        /// Total number of voters.
        voters: usize,
        /// The quorum size.
        needed: usize,
    },
    /// A read could not confirm the leadership because of full disks.
    #[error("cannot confirm the leader: {reason}; use --stale to read a manager's local state")]
    LeaderUnconfirmed {
        /// A message that names the managers with a full disk.
        reason: String,
    },
    /// The entry exceeds the size limit. It was not written.
    #[error("an entry of {size} bytes is over the limit of {limit} bytes")]
    TooLarge {
        /// The entry's size in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// Raft has stopped on this manager.
    #[error("the raft log has stopped: {reason}")]
    Stopped {
        /// The fatal error, or a shutdown notice.
        reason: String,
    },
}

impl RequestError {
    pub(crate) fn stopped(reason: impl ToString) -> Self {
        Self::Stopped {
            reason: reason.to_string(),
        }
    }
}

/// An error from changing the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The leader cannot connect to a new manager.
    #[error("the leader cannot connect to the new manager at {}: open that TCP port in its firewalls, or advertise another address", .0.address)]
    Unreachable(RaftMember),
    /// This manager is not the leader, or is not ready to lead yet.
    #[error("this manager is not the leader{}", leader_hint(leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<RaftMember>,
    },
    /// The remaining reachable voters would not form a quorum.
    #[error("{0}")]
    WouldLoseQuorum(String),
    /// No member has this Raft id.
    #[error("manager {0} is not a member")]
    Unknown(u64),
    /// The Raft id belongs to another node, the node already has another Raft id, or the group is at its size
    /// limit.
    #[error("{0}")]
    Conflict(String),
    /// The new manager did not catch up with the log in time. It was removed again.
    #[error("manager {manager} did not catch up within {waited:?}: {reason}")]
    NotCaughtUp {
        /// The new manager.
        manager: RaftMember,
        /// The catch-up timeout.
        waited: Duration,
        /// A description of its replication progress.
        reason: String,
    },
    /// The round trip from the leader to the new manager is too long for a voter. The manager was removed
    /// again.
    #[error("cannot add the manager: {}; use a closer host", latency::describe(.0.as_ref()))]
    TooSlow(Option<SlowPeer>),
    /// The change failed or timed out. It may still be committed.
    #[error("manager membership change failed: {0}")]
    Failed(String),
}

/// Returns a hint about latency if a voter is slow, or if enough voters are reachable and the request still
/// failed.
fn latency_hint(quorum_is_reachable: bool, slow: Option<&SlowPeer>) -> String {
    if quorum_is_reachable || slow.is_some() {
        format!("; {}", latency::describe(slow))
    } else {
        String::new()
    }
}

fn join_names(managers: &[RaftMember]) -> String {
    let names: Vec<String> = managers.iter().map(ToString::to_string).collect();
    names.join(" and ")
}

fn leader_hint(leader: &Option<RaftMember>) -> String {
    leader.as_ref().map_or_else(
        || ", and no leader is known".into(),
        |leader| format!("; the leader is {leader}"),
    )
}
