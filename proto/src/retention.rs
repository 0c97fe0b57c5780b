//! Decides which backups expire, and which one a restore takes by default. The input is the listing of one volume in one
//! bucket, oldest first, so the result does not depend on what the cluster remembers.
//!
//! A *change* is a backup that may lack the data of the one before it. Until an operator accepts the change, `keep`
//! applies only to later backups. The first backup after the change also stays, so every later listing shows the change.
//! The first of a series of backups with warnings protects the earlier ones in the same way.
//!
//! ```text
//! keep: 2    9 GB   9 GB │ 1 kB   1 kB      1 kB   1 kB
//!            protected   │ stays  expires   the last two
//! ```
//!
//! `keep` counts back from the backup just written. A backup with a later time neither counts nor expires, so a wrong
//! clock cannot delete the newest data. A failed deletion does not fail the backup.
//!
//! Sizes are compared with the largest backup since the previous change, so a loss that spans several backups counts
//! too, and pruning waits while each backup loses a quarter or more. The rule for sizes also protects backups of the
//! cluster's state, but a download of the latest one only warns.
//!
//! `History` in `proto/remote/src/history.rs` also spares everything up to the last *proved* backup, which ended
//! without a warning, and the first backup after it. The next proved backup ends that protection, so warnings at most
//! double the number of backups, plus one.

use std::ops::Range;

use crate::id::VolumeId;
use crate::time::Timestamp;

/// A smaller loss is no collapse, because the length of age's header is random.
const COLLAPSE_BYTES_MIN: u64 = 512;
/// The size of a smaller dump does not show whether it has any rows.
const FULL_DUMP_BYTES_MIN: u64 = 4_096;
/// The difference between two clocks that S3 tolerates in a signature.
const CLOCK_SKEW_MS: u64 = 15 * 60_000;

/// The copy of a volume that a backup read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopyOrigin {
    pub id: VolumeId,
    /// The time at which a backup was last restored into the copy.
    pub restored_at: Option<Timestamp>,
}

/// The properties of a backup that a listing of its bucket shows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackupMetadata {
    pub created_at: Timestamp,
    pub size_bytes: u64,
    /// Whether the backup holds a command's output.
    pub is_output: bool,
    /// `None` for the cluster's state, and for a backup of release 0.3.0.
    pub copy: Option<CopyOrigin>,
    /// Whether an operator accepted the changes up to this backup.
    pub is_accepted: bool,
    /// Whether the backup ended with a warning, so that it may lack data.
    pub has_warning: bool,
}

impl BackupMetadata {
    pub fn is_in_future(&self, now: Timestamp) -> bool {
        self.created_at.ms_since(now) > CLOCK_SKEW_MS
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionRule {
    pub keep: u32,
    pub min_age_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeCause {
    OtherCopy,
    /// The backup has less than half the size of the largest one since the previous change.
    Collapse {
        from_bytes: u64,
    },
    Restored,
}

impl ChangeCause {
    /// Returns a clause that can follow "before" or "after".
    pub const fn clause(self) -> &'static str {
        match self {
            Self::OtherCopy => "the volume was replaced",
            Self::Collapse { .. } => "the size fell by more than half",
            Self::Restored => "the volume was restored",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataChange {
    /// The position of the first backup after the change. Never zero.
    pub index: usize,
    pub cause: ChangeCause,
}

/// The oldest backups, which stay until an operator accepts a later one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Protection {
    /// The number of protected backups, which is also the position of the backup that caused the protection.
    pub count: usize,
    /// A clause that can follow "before".
    pub cause: &'static str,
}

/// Returns the protection by the newest change or series of warnings that no operator has accepted.
pub fn protection(backups: &[BackupMetadata]) -> Option<Protection> {
    let warnings = start_of_warnings(backups).map(|count| Protection {
        count,
        cause: "the warning in `shoal backup status`",
    });
    let change = changes(backups).pop().map(|change| Protection {
        count: change.index,
        cause: change.cause.clause(),
    });
    // If both begin with the same backup, the change is named.
    warnings
        .into_iter()
        .chain(change)
        .max_by_key(|protection| protection.count)
}

/// Returns the positions of the backups to delete after the one with the time `written` was stored. Nothing expires if
/// the listing lacks it.
///
/// A backup with a later time shows that one of two clocks was wrong. It neither expires nor counts.
pub fn expired(backups: &[BackupMetadata], written: Timestamp, rule: RetentionRule) -> Range<usize> {
    let backups = &backups[..backups.partition_point(|backup| backup.created_at <= written)];
    let start = protection(backups).map_or(0, |protection| protection.count + 1);
    let surplus = backups.len().saturating_sub(rule.keep.max(1) as usize);
    let old = backups.partition_point(|backup| written.ms_since(backup.created_at) >= rule.min_age_ms);
    let is_listed = backups.last().is_some_and(|last| last.created_at == written);
    let end = if is_listed {
        surplus.min(old).min(start_of_decline(backups))
    } else {
        0
    };
    start.min(end)..end
}

/// Returns the position after which each backup has lost a quarter of its size. Pruning waits for the end of such a
/// decline, because a small `keep` would hide that its steps add up to a collapse.
fn start_of_decline(backups: &[BackupMetadata]) -> usize {
    let is_steady = |pair: &[BackupMetadata]| {
        let lost = pair[0].size_bytes.saturating_sub(pair[1].size_bytes);
        pair[1].is_accepted || lost < COLLAPSE_BYTES_MIN.max(pair[0].size_bytes / 4)
    };
    backups
        .windows(2)
        .rposition(is_steady)
        .map_or(0, |index| index + 1)
}

/// Returns the position after the last proved backup, if the later ones have warnings that no operator has accepted.
/// A volume's backup that names no copy is from release 0.3.0, which proved nothing.
fn start_of_warnings(backups: &[BackupMetadata]) -> Option<usize> {
    let latest = backups.last().filter(|latest| latest.has_warning)?;
    let is_proved =
        |backup: &BackupMetadata| !backup.has_warning && backup.copy.is_some() == latest.copy.is_some();
    let start = backups.iter().rposition(is_proved)? + 1;
    backups[start..]
        .iter()
        .all(|backup| !backup.is_accepted)
        .then_some(start)
}

/// Returns the changes that no operator has accepted, oldest first.
pub fn changes(backups: &[BackupMetadata]) -> Vec<DataChange> {
    let start = backups.iter().rposition(|backup| backup.is_accepted).unwrap_or(0);
    let (mut found, mut known, mut peak) = (Vec::new(), None, 0);
    for (index, backup) in backups.iter().enumerate().skip(start + 1) {
        let previous = &backups[index - 1];
        known = previous.copy.or(known);
        peak = previous.size_bytes.max(peak);
        let is_other = known.zip(backup.copy).is_some_and(|(old, new)| old.id != new.id);
        let restored_at = backup.copy.and_then(|copy| copy.restored_at);
        let is_restored =
            restored_at > Some(previous.created_at) && restored_at != known.and_then(|copy| copy.restored_at);
        let cause = if is_other && !is_restored {
            ChangeCause::OtherCopy
        } else if is_collapse(peak, backup.size_bytes) {
            ChangeCause::Collapse { from_bytes: peak }
        } else if is_restored {
            ChangeCause::Restored
        } else {
            continue;
        };
        found.push(DataChange { index, cause });
        peak = 0;
    }
    found
}

const fn is_collapse(from_bytes: u64, to_bytes: u64) -> bool {
    to_bytes < from_bytes / 2 && from_bytes - to_bytes >= COLLAPSE_BYTES_MIN
}

/// Returns the backups that are not dated in the future.
pub fn present(backups: &[BackupMetadata], now: Timestamp) -> &[BackupMetadata] {
    &backups[..backups.partition_point(|backup| !backup.is_in_future(now))]
}

/// The positions of the candidates for a restore without an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefaultBackup {
    pub latest: usize,
    /// The last backup before a change, if it may have data that `latest` lacks. The operator must then choose.
    pub rival: Option<usize>,
}

/// Returns `None` if there is no backup, or all are dated in the future.
pub fn default_backup(backups: &[BackupMetadata], now: Timestamp) -> Option<DefaultBackup> {
    let backups = present(backups, now);
    let latest = backups.last()?;
    let mut rivals = Vec::new();
    for DataChange { index, cause } in changes(backups) {
        match cause {
            // The operator has chosen the data.
            ChangeCause::Restored => rivals.clear(),
            ChangeCause::Collapse { from_bytes } if !is_collapse(from_bytes, latest.size_bytes) => {}
            ChangeCause::OtherCopy if is_reloaded(&backups[index - 1], latest) => {}
            ChangeCause::OtherCopy | ChangeCause::Collapse { .. } => rivals.push(index - 1),
        }
    }
    // After several changes, a rival may itself be empty.
    let largest = rivals
        .iter()
        .map(|index| backups[*index].size_bytes)
        .max()
        .unwrap_or(0);
    rivals.retain(|index| !is_collapse(largest, backups[*index].size_bytes));
    Some(DefaultBackup {
        latest: backups.len() - 1,
        rival: rivals.pop(),
    })
}

/// Returns whether a new copy's dump is about as large as the old copy's. Files give no such sign, because those of an
/// empty database are large.
const fn is_reloaded(old: &BackupMetadata, new: &BackupMetadata) -> bool {
    old.is_output
        && new.is_output
        && old.size_bytes >= FULL_DUMP_BYTES_MIN
        && new.size_bytes >= old.size_bytes - old.size_bytes / 20
}

#[cfg(test)]
mod tests;
