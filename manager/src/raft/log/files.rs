//! Makes each batch durable in the write-ahead log (WAL) or the database, and advances the high-water mark.
//!
//! If the WAL fails, its batches are written to the database from memory, and it is not used again until the next
//! start. If the disk is full, the reserved space is released and the database write is retried once.

use std::io;
use std::sync::Arc;

use super::LogShared;
use super::high_water_mark::HighWaterMark;
use super::table::{LogChange, TableError};
use super::view::{CACHE_BYTES, IDLE_CACHE_BYTES};
use super::wal::Wal;
use crate::raft::file::IoFailure;

/// The error of the first write that failed for good, and of all later ones.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the raft log no longer accepts writes: {0}")]
pub(super) struct FatalWriteError(Arc<TableError>);

/// The log's files, as the writer thread sees them.
pub(super) struct LogFiles {
    shared: Arc<LogShared>,
    high_water_mark: HighWaterMark,
    wal: WalState,
    /// The changes that are in the WAL and not yet in the database.
    pending: Vec<LogChange>,
    /// The number of batches ever written.
    batch_count: u64,
    /// The number of those batches that the database holds.
    checkpoint_count: u64,
    fatal_error: Option<FatalWriteError>,
}

enum WalState {
    /// The first commit creates the file.
    Waiting,
    Active(Wal),
    Disabled,
}

impl LogFiles {
    /// Continues a log of `batch_count` batches. The last of them, `wal_batches`, are moved to the database.
    pub(super) fn open(
        shared: Arc<LogShared>,
        high_water_mark: HighWaterMark,
        batch_count: u64,
        wal_batches: &[Vec<LogChange>],
        uses_wal: bool,
    ) -> io::Result<Self> {
        let mut files = Self {
            shared,
            high_water_mark,
            wal: if uses_wal {
                WalState::Waiting
            } else {
                WalState::Disabled
            },
            pending: wal_batches.concat(),
            batch_count,
            checkpoint_count: batch_count - wal_batches.len() as u64,
            fatal_error: None,
        };
        if !wal_batches.is_empty() {
            files.checkpoint().map_err(io::Error::other)?;
        }
        Ok(files)
    }

    /// Writes and syncs one batch, whose entries have a size of `bytes`.
    pub(super) fn write(&mut self, changes: Vec<LogChange>, bytes: usize) -> Result<(), FatalWriteError> {
        if let Some(error) = &self.fatal_error {
            return Err(error.clone());
        }
        if changes.is_empty() {
            return Ok(());
        }
        self.shared.disk.adjust_reserve(bytes as u64);
        self.batch_count += 1;
        let is_in_wal = self.append_to_wal(&changes);
        // A commit index is written alone only after a pause in the writes.
        let idle_at = LogChange::last_committed(&changes).filter(|_| changes.len() == 1);
        self.pending.extend(changes);
        if !is_in_wal {
            self.checkpoint()?;
        }
        if let Some(committed) = idle_at {
            self.shared
                .view()
                .evict_before(committed.index + 1, IDLE_CACHE_BYTES);
        }
        if let Err(error) = self.high_water_mark.record(&self.shared.sealer, self.batch_count) {
            tracing::warn!(%error, "failed to write the raft log's high-water mark");
        }
        Ok(())
    }

    /// Returns whether the WAL has made the batch durable.
    fn append_to_wal(&mut self, changes: &[LogChange]) -> bool {
        let WalState::Active(wal) = &mut self.wal else {
            return false;
        };
        let appended = wal.append(&self.shared.sealer, self.batch_count, changes);
        appended
            .inspect_err(|error| self.disable_wal(error))
            .unwrap_or(false)
    }

    fn disable_wal(&mut self, error: &io::Error) {
        tracing::warn!(%error, "cannot write log.wal; writes are slower until this manager restarts");
        self.wal = WalState::Disabled;
    }

    /// Commits the pending changes to the database, which then holds every batch.
    fn checkpoint(&mut self) -> Result<(), FatalWriteError> {
        let changes = std::mem::take(&mut self.pending);
        let mut result = self.shared.table.write(&changes, self.batch_count);
        if result.is_err() && self.shared.table.last_failure() == Some(IoFailure::NoSpace) {
            result = self.write_from_reserve(&changes, result);
        }
        result.map_err(|error| self.record_fatal_error(error))?;
        self.checkpoint_count = self.batch_count;
        if let Some(last) = LogChange::last_entry(&changes) {
            self.shared.view().evict_before(last.index + 1, CACHE_BYTES);
        }
        match &mut self.wal {
            WalState::Active(wal) => wal.rewind(),
            WalState::Waiting if LogChange::last_committed(&changes).is_some() => {
                match Wal::create(&self.shared.dir, self.shared.table.fault_injector.clone()) {
                    Ok(wal) => self.wal = WalState::Active(wal),
                    Err(error) => self.disable_wal(&error),
                }
            }
            WalState::Waiting | WalState::Disabled => {}
        }
        Ok(())
    }

    // Releases the disk reserve, reopens the file and retries the batch. This is safe after a disk-full
    // error, which changes no committed data: redb recovers the file when it is opened. A failed sync is
    // never retried, because it leaves the disk in an unknown state.
    fn write_from_reserve(
        &mut self,
        changes: &[LogChange],
        failed_attempt: Result<(), TableError>,
    ) -> Result<(), TableError> {
        self.shared.disk.handle_no_space();
        match self.shared.table.reopen() {
            Ok(writes) if writes == self.checkpoint_count => {
                self.shared.table.write(changes, self.batch_count)
            }
            // The batch was committed, and only a later step failed.
            Ok(writes) if writes == self.batch_count => Ok(()),
            Ok(writes) => {
                tracing::error!(
                    writes,
                    expected = self.checkpoint_count,
                    "the raft log lost writes when it was reopened"
                );
                failed_attempt
            }
            Err(error) => {
                tracing::error!(%error, "failed to reopen the raft log after the disk was full");
                failed_attempt
            }
        }
    }

    fn record_fatal_error(&mut self, error: TableError) -> FatalWriteError {
        tracing::error!(%error, "the raft log no longer accepts writes");
        if self.shared.table.last_failure() == Some(IoFailure::Sync) {
            // After a failed sync the page cache may differ from the disk, so the next start rewrites the log.
            self.shared.mark_suspect();
        }
        self.fatal_error.insert(FatalWriteError(Arc::new(error))).clone()
    }

    /// Closes the database and syncs the high-water mark. The next start replays the WAL.
    pub(super) fn close(self) {
        self.shared.table.close();
        if self.fatal_error.is_none()
            && let Err(error) = self.high_water_mark.sync()
        {
            tracing::warn!(%error, "failed to sync the raft log's high-water mark");
        }
    }
}
