//! The durable Raft log: entries, the vote and the commit index, stored in a redb file.
//!
//! An append updates the in-memory view immediately and queues the write. A single thread writes all queued
//! changes in one batch, syncs it, and then notifies openraft. Reads use the view's cache for recent
//! entries and the file for older ones.
//!
//! ```text
//! append ─┬─► in-memory view
//!         └─► queue ─► writer thread ─► log.wal or log.redb (synced) ─► log.witness ─► flush callback
//! ```
//!
//! Invariants:
//!
//! - Entries and votes are synced before they are acknowledged, in the order of submission. The commit index
//!   is written lazily.
//! - The log is never repaired by dropping data. A file that is corrupt, truncated or in a newer format is
//!   left unmodified, and the error names the remedy.
//! - `log.witness`, the high-water mark, holds the number of synced batches. A log with fewer
//!   batches has lost writes and is rejected.
//! - After a failed sync of the database, the log accepts no more writes and creates `log.suspect`. The next start then
//!   copies all records to a new file.

mod check;
mod copy_on_write;
mod files;
mod high_water_mark;
mod table;
mod view;
mod wal;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use self::files::LogFiles;
use self::high_water_mark::HighWaterMark;
use self::table::{LogChange, LogSummary, LogTable};
use self::view::{LogView, entry_size};
use self::writer::{WriteCompletion, WriteQueue};
use super::crypto::Sealer;
use super::disk::DiskMonitor;
use super::error::OpenError;
use super::file::{FaultInjector, sync_parent_dir};
use super::types::{Entry, LogId, Membership, Payload, RaftMember, Types, Vote, log_id};

/// Maximum size of the entries in one replication message, or in one read while applying. A larger entry is read alone.
/// Each replication stream keeps a buffer as large as its largest message.
const READ_BYTES: usize = 128 * 1024;

/// Size of the entries copied between two syncs when the log is rewritten.
const REWRITE_BYTES: usize = 1024 * 1024;

/// Maximum number of entries in one replication message.
const READ_ENTRIES: u64 = 512;

/// Number of entries resealed per write. It is small so that Raft's own writes do not wait long.
const RESEAL_ENTRIES: u64 = 32;

/// Number of terms skipped when forcing a single-member group. It exceeds any term that the other managers
/// can have reached in the meantime.
const TERMS_SKIPPED: u64 = 1_000_000;

/// The settings for opening a log.
pub(crate) struct LogConfig {
    /// The directory of the log files, which must exist.
    pub(crate) dir: PathBuf,
    /// The Raft id to use if the log has to be created.
    pub(crate) new_raft_id: u64,
    /// The last entry in the newest snapshot on disk.
    pub(crate) snapshot: Option<LogId>,
    /// Whether to write through the write-ahead log. A few writes are not worth creating it.
    pub(crate) uses_wal: bool,
    /// Test hooks for file I/O. `None` in production.
    pub(crate) fault_injector: Option<Arc<dyn FaultInjector>>,
}

/// A handle to the log. Clones share the same log.
#[derive(Clone)]
pub(crate) struct Log {
    shared: Arc<LogShared>,
    queue: Arc<WriteQueue>,
    raft_id: u64,
}

/// The state that the log handles share with the writer thread.
struct LogShared {
    dir: PathBuf,
    table: LogTable,
    sealer: Arc<Sealer>,
    disk: Arc<DiskMonitor>,
    view: Mutex<LogView>,
}

impl LogShared {
    fn view(&self) -> MutexGuard<'_, LogView> {
        self.view.lock().expect("lock is not poisoned")
    }

    // Marks the log for a rewrite at the next start. After a failed sync, the page cache may differ from the
    // disk.
    fn mark_suspect(&self) {
        let path = suspect_path(&self.dir);
        if let Err(error) =
            fs::write(&path, b"a sync of the log failed\n").and_then(|()| sync_parent_dir(&path))
        {
            tracing::error!(path = %path.display(), %error, "cannot mark the log as suspect");
        }
    }
}

pub(super) fn log_path(dir: &Path) -> PathBuf {
    dir.join("log.redb")
}

fn suspect_path(dir: &Path) -> PathBuf {
    dir.join("log.suspect")
}

impl Log {
    /// Opens and validates the log, or creates it, and starts the writer thread.
    pub(crate) fn open(
        config: LogConfig,
        sealer: Arc<Sealer>,
        disk: Arc<DiskMonitor>,
    ) -> Result<Self, OpenError> {
        let path = log_path(&config.dir);
        let existed = path.exists();
        let mark_path = config.dir.join("log.witness");
        // An empty high-water mark file proves no writes, because it is created before the log.
        if !existed && fs::metadata(&mark_path).is_ok_and(|metadata| metadata.len() > 0) {
            let reason = "the file is missing, but earlier writes to it were recorded";
            return Err(OpenError::damaged(&path, reason));
        }
        if suspect_path(&config.dir).exists() && existed {
            rewrite_log(&config.dir, &sealer)?;
        }
        let (mark_file, high_water_mark) =
            HighWaterMark::open(&mark_path, &sealer).map_err(OpenError::io(&mark_path))?;
        let mut wal_batches = Vec::new();
        let validate = |summary: &mut LogSummary| {
            wal_batches = wal::read(&config.dir, &sealer, summary.writes)?;
            for batch in &wal_batches {
                summary.writes += 1;
                summary.last = LogChange::last_entry(batch).or(summary.last);
                summary.committed = LogChange::last_committed(batch).or(summary.committed);
            }
            check_no_lost_writes(&path, summary, high_water_mark, config.snapshot)
        };
        let (table, summary) = LogTable::open(
            &path,
            sealer.clone(),
            config.fault_injector,
            config.new_raft_id,
            validate,
        )?;
        let shared = Arc::new(LogShared {
            dir: config.dir,
            table,
            sealer,
            disk,
            view: Mutex::new(LogView::new(&summary)),
        });
        let queue = LogFiles::open(
            shared.clone(),
            mark_file,
            summary.writes,
            &wal_batches,
            config.uses_wal,
        )
        .and_then(WriteQueue::start)
        .map_err(OpenError::io(&path))?;
        Ok(Log {
            shared,
            queue: Arc::new(queue),
            raft_id: summary.raft_id,
        })
    }

    /// Returns the Raft id that this log belongs to.
    pub(crate) fn raft_id(&self) -> u64 {
        self.raft_id
    }

    /// Returns the last entry that was deleted because a snapshot covers it.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.shared.view().purged
    }

    /// Returns whether the log has never stored a vote or an entry.
    pub(crate) fn is_pristine(&self) -> bool {
        let view = self.shared.view();
        view.vote.is_none() && view.last.is_none()
    }

    pub(crate) fn sealer(&self) -> &Sealer {
        &self.shared.sealer
    }

    /// Reseals (decrypts and encrypts again) every record with the current key, after a key rotation.
    pub(crate) async fn reseal(&self) -> io::Result<()> {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let first = index(self.shared.view().purged);
        let last = index(self.shared.view().last);
        // Write one range of `RESEAL_ENTRIES` at a time. The first range starts at 0 and the last ends at
        // `u64::MAX`, because the file may still hold entries that the view has already dropped.
        let mut from = 0;
        for upto in (first..last).step_by(RESEAL_ENTRIES as usize).chain([u64::MAX]) {
            self.write_and_wait(vec![LogChange::Reseal(from..upto)]).await?;
            from = upto;
        }
        Ok(())
    }

    /// Appends a membership entry with `me` as the only voter. Must be called before Raft reads the log.
    ///
    /// This also commits all uncommitted entries in the log, because the other managers may have acknowledged
    /// them.
    pub(crate) async fn force_sole_member(&self, me: RaftMember) -> io::Result<()> {
        let (vote, last) = {
            let view = self.shared.view();
            let empty = || io::Error::other("the log is empty: there is nothing to recover");
            (view.vote.ok_or_else(empty)?, view.last.ok_or_else(empty)?)
        };
        let raft_id = self.raft_id;
        let term = vote.leader_id.term + TERMS_SKIPPED;
        let members = BTreeMap::from([(raft_id, RaftMember { raft_id, ..me })]);
        let membership =
            Membership::new(vec![BTreeSet::from([raft_id])], members).map_err(io::Error::other)?;
        let entry = Entry {
            log_id: log_id(term, last.index + 1),
            payload: Payload::Membership(membership),
        };
        let vote = Vote::new(term, raft_id);
        self.write_and_wait(vec![LogChange::Vote(vote), LogChange::Put(entry.clone())])
            .await?;
        let mut view = self.shared.view();
        view.vote = Some(vote);
        view.append(&entry);
        Ok(())
    }

    /// Initializes an empty log to continue after a snapshot that ends at `last`.
    pub(crate) async fn continue_after(&self, last: LogId) -> io::Result<()> {
        let vote = Vote::new(last.leader_id.term, self.raft_id);
        self.write_and_wait(vec![LogChange::Vote(vote), LogChange::Purge(last)])
            .await
    }

    /// Flushes the queued writes and closes the file.
    pub(crate) async fn close(&self) {
        self.queue.close().await;
    }

    async fn write_and_wait(&self, changes: Vec<LogChange>) -> io::Result<()> {
        let (sender, done) = oneshot::channel();
        self.queue
            .write(changes, 0, WriteCompletion::Notify(sender))
            .await?;
        done.await.map_err(|_| io::Error::other("the log is closed"))?
    }

    /// Reads the entries in `range` from the file and the cache. Stops at about `max_bytes`.
    async fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let (on_disk, cached) = self.shared.view().read(range, max_bytes);
        if on_disk.is_empty() {
            return Ok(cached);
        }
        let shared = self.shared.clone();
        let read = tokio::task::spawn_blocking(move || shared.table.read(on_disk, max_bytes)).await;
        let mut entries = read.map_err(io::Error::other)?.map_err(io::Error::other)?;
        // If the disk read hit the size limit, the cached entries do not follow on and are left for the next
        // read.
        let is_contiguous = match (entries.last(), cached.first()) {
            (Some(last), Some(first)) => last.log_id.index + 1 == first.log_id.index,
            _ => true,
        };
        if !is_contiguous {
            return Ok(entries);
        }
        let mut bytes: usize = entries.iter().map(entry_size).sum();
        entries.extend(cached.into_iter().take_while(|entry| {
            bytes = bytes.saturating_add(entry_size(entry));
            bytes <= max_bytes
        }));
        Ok(entries)
    }
}

/// Fails if the log has fewer batches than the high-water mark, or ends before its own commit index.
fn check_no_lost_writes(
    path: &Path,
    summary: &LogSummary,
    high_water_mark: Option<u64>,
    snapshot: Option<LogId>,
) -> Result<(), OpenError> {
    if let Some(acknowledged) = high_water_mark.filter(|high_water_mark| *high_water_mark > summary.writes) {
        return Err(OpenError::Truncated {
            path: path.to_path_buf(),
            found: summary.writes,
            acknowledged,
        });
    }
    // A crash can happen while a snapshot from the leader is ahead of the log.
    let end = summary.last.max(snapshot);
    match summary.committed {
        Some(committed) if Some(committed) > end => Err(OpenError::Damaged {
            path: path.to_path_buf(),
            reason: format!("the log ends before committed entry {}", committed.index),
        }),
        _ => Ok(()),
    }
}

// Validates the log, copies every record to a new file and replaces the old file with it. Runs at startup
// after a failed sync.
fn rewrite_log(dir: &Path, sealer: &Arc<Sealer>) -> Result<(), OpenError> {
    let (path, new_path) = (log_path(dir), dir.join("log.redb.new"));
    if new_path.exists() {
        fs::remove_file(&new_path).map_err(OpenError::io(&new_path))?;
    }
    // The old file exists, so the Raft id for a new file (0) is unused.
    let (old, summary) = LogTable::open(&path, sealer.clone(), None, 0, |_| Ok(()))?;
    let (new, _) = LogTable::open(&new_path, sealer.clone(), None, summary.raft_id, |_| Ok(()))?;

    // Copy the metadata, then the entries. Every batch keeps the old write count, so that the new file passes
    // the check against the high-water mark.
    let mut changes: Vec<LogChange> = summary.purged.map(LogChange::Purge).into_iter().collect();
    changes.extend(summary.vote.map(LogChange::Vote));
    changes.push(LogChange::Committed(summary.committed));
    new.write(&changes, summary.writes)?;
    let end = summary.last.map_or(0, |id| id.index + 1);
    let mut next = summary.purged.map_or(0, |id| id.index + 1);
    while next < end {
        let entries = old.read(next..end, REWRITE_BYTES)?;
        next = next_index(&entries);
        let puts: Vec<LogChange> = entries.into_iter().map(LogChange::Put).collect();
        new.write(&puts, summary.writes)?;
    }

    // Replace the old file. The marker goes last, so that a crash repeats the rewrite.
    old.close();
    new.close();
    fs::rename(&new_path, &path)
        .and_then(|()| sync_parent_dir(&path))
        .map_err(OpenError::io(&path))?;
    let marker_path = suspect_path(dir);
    fs::remove_file(&marker_path)
        .and_then(|()| sync_parent_dir(&marker_path))
        .map_err(OpenError::io(&marker_path))?;
    tracing::warn!(path = %path.display(), "rewrote the raft log after a failed sync");
    Ok(())
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let range = to_range(&range);
        let mut out: Vec<Entry> = Vec::new();
        let mut next = range.start;
        while next < range.end {
            let entries = self.read(next..range.end, usize::MAX).await?;
            if entries.is_empty() {
                break;
            }
            next = next_index(&entries);
            out.extend(entries);
        }
        Ok(out)
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl futures::Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // Read in pages, so that a manager that is catching up does not hold all entries in memory.
        let pages =
            futures::stream::try_unfold((self.clone(), to_range(&range)), |(log, range)| async move {
                if range.start >= range.end {
                    return Ok(None);
                }
                let entries = log.read(range.clone(), READ_BYTES).await?;
                if entries.is_empty() {
                    return Ok::<_, io::Error>(None);
                }
                let rest = next_index(&entries)..range.end;
                let page = futures::stream::iter(entries.into_iter().map(Ok));
                Ok(Some((page, (log, rest))))
            });
        Box::pin(futures::TryStreamExt::try_flatten(pages))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.view().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end.min(start + READ_ENTRIES), READ_BYTES).await
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let view = self.shared.view();
        Ok(LogState {
            last_purged_log_id: view.purged,
            last_log_id: view.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write_and_wait(vec![LogChange::Vote(*vote)]).await?;
        self.shared.view().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.shared.view().committed = committed;
        // A stale commit index after a crash is harmless, because the leader sends the current one.
        self.queue.write_commit_index(LogChange::Committed(committed))
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.view().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let bytes = entries.iter().map(entry_size).sum();
        {
            let mut view = self.shared.view();
            entries.iter().for_each(|e| view.append(e));
        }
        let changes = entries.into_iter().map(LogChange::Put).collect();
        self.queue
            .write(changes, bytes, WriteCompletion::Flushed(callback))
            .await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.shared.view().truncate_after(last);
        self.write_and_wait(vec![LogChange::TruncateAfter(last.map(|id| id.index))])
            .await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.shared.view().purge(upto);
        // There is no need to wait: the purge is queued before any later append and is durable no later than
        // that append. Entries that reappear after a crash are covered by the snapshot and purged again.
        self.queue
            .write(vec![LogChange::Purge(upto)], 0, WriteCompletion::Ignore)
            .await
    }
}

/// Returns the index after the last of `entries`, or zero if there are none.
fn next_index(entries: &[Entry]) -> u64 {
    entries.last().map_or(0, |e| e.log_id.index + 1)
}

fn to_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(&index) => index,
        Bound::Excluded(&index) => index + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&index) => index.saturating_add(1),
        Bound::Excluded(&index) => index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

#[cfg(test)]
mod tests;
