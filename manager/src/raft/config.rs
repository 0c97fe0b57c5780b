//! Raft configuration: timeouts, size limits and the snapshot policy.
//!
//! The round trip between two managers is limited. openraft derives its request timeouts from its timers, so the timers
//! here follow from that limit.
//!
//! | timer | value | note |
//! | --- | --- | --- |
//! | heartbeat interval | 100 ms | triggered by Shoal, because openraft has one setting for interval and timeout |
//! | heartbeat timeout | 380 ms | openraft's `heartbeat_interval` |
//! | shortest election timeout | 400 ms | also the timeout of a vote request |
//! | longest election timeout | 600 ms | also the leader lease |
//!
//! A follower campaigns when the lease and then a random election timeout have passed, 1.0 to 1.2 s after the last
//! heartbeat.
//!
//! Elections begin with a pre-vote. When two pre-votes cross on the network, the manager with the lower Raft id
//! abandons its round, which avoids a split vote.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use shoal_proto::unlock_key::UnlockKey;

use super::disk::{DiskReserve, FreeSpaceProbe};
use super::error::OpenError;
use super::file::FaultInjector;
use super::types::RaftMember;

/// Maximum size of one log entry.
pub const MAX_ENTRY_BYTES: usize = 1024 * 1024;

/// Interval between heartbeats. `start::send_heartbeats` triggers them, because openraft's own interval is
/// too long.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout of a heartbeat, which must exceed `latency::MAX_ROUND_TRIP`. openraft has one setting for both the
/// timeout and the interval.
pub(super) const HEARTBEAT_TIMEOUT_MS: u64 = 380;

/// Shortest election timeout. openraft also uses it as the timeout of a vote request: one round trip and one
/// fsync.
const ELECTION_MIN_MS: u64 = 400;

/// Longest election timeout, and the length of the leader lease. A follower campaigns when the lease and then
/// a random election timeout have passed since the last heartbeat: 1.0 to 1.2 s.
const ELECTION_MAX_MS: u64 = 600;

/// Default number of entries between two snapshots. Each snapshot rewrites the whole state, including the audit log.
/// [`SnapshotThresholds::bytes`] bounds the size of the log and the time to replay it.
const SNAPSHOT_ENTRIES: u64 = 30_000;

/// Default number of entries kept before a snapshot, so that a briefly absent manager can catch up from the
/// log.
const KEPT_ENTRIES: u64 = 2_000;

/// Number of entries purged from the log in one batch.
const PURGE_ENTRIES: u64 = 256;

/// Lower bound on the snapshot interval from which openraft's `replication_lag_threshold` is derived.
const LAG_ENTRIES: u64 = 1_000;

/// The storage settings and startup options of a Raft instance.
#[derive(Clone)]
pub struct RaftConfig {
    /// The Raft data directory. It is created with mode 0700 if it is missing.
    pub dir: PathBuf,
    /// The size of the disk reserve and the disk-full threshold.
    pub disk_reserve: DiskReserve,
    /// The policy for snapshots and log compaction.
    pub snapshot: SnapshotThresholds,
    /// The unlock key, required if the directory is under autolock.
    pub unlock: Option<UnlockKey>,
    /// Forces a new group with this manager as its only member, to recover from quorum loss. The Raft id is
    /// taken from the log, not from this value.
    pub sole_member: Option<RaftMember>,
    pub(crate) fault_injector: Option<Arc<dyn FaultInjector>>,
    pub(crate) free_space_probe: Option<FreeSpaceProbe>,
}

/// The thresholds for building a snapshot and compacting the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotThresholds {
    /// Number of entries that triggers a snapshot.
    pub entries: u64,
    /// Number of entries kept in the log although the snapshot covers them.
    pub kept: u64,
    /// Total size of applied commands that also triggers a snapshot.
    pub bytes: u64,
}

impl Default for SnapshotThresholds {
    fn default() -> Self {
        SnapshotThresholds {
            entries: SNAPSHOT_ENTRIES,
            kept: KEPT_ENTRIES,
            bytes: 32 * 1024 * 1024,
        }
    }
}

impl RaftConfig {
    /// Returns the default settings for a data directory.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        RaftConfig {
            dir: dir.into(),
            disk_reserve: DiskReserve::default(),
            snapshot: SnapshotThresholds::default(),
            unlock: None,
            sole_member: None,
            fault_injector: None,
            free_space_probe: None,
        }
    }

    pub(crate) fn to_openraft(&self) -> Result<Arc<Config>, OpenError> {
        let config = Config {
            cluster_name: "shoal".into(),
            heartbeat_interval: HEARTBEAT_TIMEOUT_MS,
            election_timeout_min: ELECTION_MIN_MS,
            election_timeout_max: ELECTION_MAX_MS,
            enable_pre_vote: Some(true),
            // A restarted leader waits for the election timeout, so that it does not disturb its successor.
            enable_leader_restore: Some(false),
            // The transport withholds the conflict of such a follower until that is safe. See `followers.rs`.
            allow_log_reversion: Some(true),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot.entries),
            max_in_snapshot_log_to_keep: self.snapshot.kept,
            replication_lag_threshold: self.snapshot.entries.max(LAG_ENTRIES) * 2,
            purge_batch_size: self.snapshot.entries.clamp(1, PURGE_ENTRIES),
            backoff: Some("50ms 100ms 200ms ...500ms".into()),
            // Bounds the memory of queued requests. openraft's internal channels keep their default sizes,
            // because small ones could deadlock two of its tasks.
            api_channel_size: Some(1024),
            ..Config::default()
        };
        config.validate().map(Arc::new).map_err(OpenError::start)
    }
}
