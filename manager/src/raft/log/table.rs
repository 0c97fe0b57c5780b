//! The log's redb file: its schema, and how it is opened, read and written.
//!
//! Every value is sealed except the format version and the write count. All calls are synchronous. Queueing
//! and entry caching are left to the callers.

use std::fs;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

use redb::{
    Builder, Database, ReadableDatabase, ReadableTable, StorageBackend, Table, TableDefinition,
    WriteTransaction,
};

use super::check;
use crate::raft::crypto::{SealError, Sealer};
use crate::raft::error::OpenError;
use crate::raft::file::{FaultInjector, FileHealth, IoFailure, LogFile, sync_parent_dir};
use crate::raft::log::copy_on_write::CopyOnWriteFile;
use crate::raft::record::{RecordError, decode_entry, encode_entry, encode_log_id, encode_vote};
use crate::raft::types::{Entry, LogId, Vote};

/// Format version of the log file.
pub(crate) const FORMAT: u32 = 1;

/// The sealed entries, by index.
pub(super) const ENTRIES: TableDefinition<u64, &[u8]> = TableDefinition::new("entries");
/// The metadata, under the `KEY_*` keys.
pub(super) const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");

pub(super) const KEY_FORMAT: &str = "format";
pub(super) const KEY_WRITES: &str = "writes";
pub(super) const KEY_RAFT_ID: &str = "raft_id";
pub(super) const KEY_VOTE: &str = "vote";
pub(super) const KEY_COMMITTED: &str = "committed";
pub(super) const KEY_PURGED: &str = "purged";

/// Size of redb's page cache. The log caches recent entries itself.
const PAGE_CACHE_BYTES: usize = 512 * 1024;

/// One change to the log file. A batch of changes is written atomically.
#[derive(Debug, Clone)]
pub(crate) enum LogChange {
    Put(Entry),
    Vote(Vote),
    Committed(Option<LogId>),
    /// Deletes all entries after this index, or all entries if it is `None`.
    TruncateAfter(Option<u64>),
    /// Deletes all entries up to and including this log id.
    Purge(LogId),
    /// Reseals these entries and the metadata with the current key.
    Reseal(Range<u64>),
}

impl LogChange {
    pub(super) fn last_entry(changes: &[Self]) -> Option<LogId> {
        changes.iter().rev().find_map(|change| match change {
            Self::Put(entry) => Some(entry.log_id),
            _ => None,
        })
    }

    /// Returns the last commit index in `changes`.
    pub(super) fn last_committed(changes: &[Self]) -> Option<LogId> {
        changes.iter().rev().find_map(|change| match change {
            Self::Committed(id) => *id,
            _ => None,
        })
    }
}

/// An error from reading or writing the log file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TableError {
    #[error(transparent)]
    Redb(#[from] Box<redb::Error>),
    #[error("entry {index}: {source}")]
    Seal { index: u64, source: SealError },
    #[error("entry {index}: {source}")]
    Record { index: u64, source: RecordError },
    #[error("{key}: {source}")]
    Meta { key: &'static str, source: SealError },
    #[error("the log file is closed")]
    Closed,
}

/// Implements `From` for each of redb's error types, by way of `redb::Error`.
macro_rules! from_redb {
    ($target:ident, $error:ident => $body:expr, $($source:ty),+) => {
        $(impl From<$source> for $target {
            fn from(source: $source) -> Self {
                let $error = redb::Error::from(source);
                $body
            }
        })+
    };
}
pub(super) use from_redb;

from_redb!(TableError, error => TableError::Redb(Box::new(error)),
    redb::TransactionError, redb::TableError, redb::StorageError, redb::CommitError);

/// The metadata and last log id of a log file, read when it is opened.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LogSummary {
    pub(crate) raft_id: u64,
    /// The number of batches ever written.
    pub(crate) writes: u64,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

struct OpenDatabase {
    db: Database,
    health: FileHealth,
}

/// The tables of a write transaction. They are opened once per batch, and must be dropped before the commit.
struct WriteTables<'tx> {
    entries: Table<'tx, u64, &'static [u8]>,
    meta: Table<'tx, &'static str, &'static [u8]>,
}

impl<'tx> WriteTables<'tx> {
    fn open(tx: &'tx WriteTransaction) -> Result<Self, TableError> {
        Ok(Self {
            entries: tx.open_table(ENTRIES)?,
            meta: tx.open_table(META)?,
        })
    }
}

/// The open log file. Readers share it, and the single writer may close and reopen it.
pub(crate) struct LogTable {
    path: PathBuf,
    sealer: Arc<Sealer>,
    pub(super) fault_injector: Option<Arc<dyn FaultInjector>>,
    opened: RwLock<Option<OpenDatabase>>,
}

impl LogTable {
    /// Opens the file and validates every record. A missing file is created for `new_raft_id`. A file that
    /// fails validation or the `validate` check is left unmodified. `validate` may extend the summary with batches
    /// that the caller will replay.
    pub(crate) fn open(
        path: &Path,
        sealer: Arc<Sealer>,
        fault_injector: Option<Arc<dyn FaultInjector>>,
        new_raft_id: u64,
        validate: impl FnOnce(&mut LogSummary) -> Result<(), OpenError>,
    ) -> Result<(Self, LogSummary), OpenError> {
        if !path.exists() {
            Self::create(path, &sealer, new_raft_id)?;
        }
        let mut summary = validate_read_only(path, &sealer)?;
        validate(&mut summary)?;
        Ok((Self::open_unchecked(path, sealer, fault_injector)?, summary))
    }

    // Creates the file under a temporary name and renames it, so that a crash never leaves a partial log.
    fn create(path: &Path, sealer: &Arc<Sealer>, raft_id: u64) -> Result<(), OpenError> {
        let temp_path = path.with_extension("part");
        match fs::remove_file(&temp_path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(OpenError::io(path)(e)),
            _ => {}
        }
        let table = Self::open_unchecked(&temp_path, sealer.clone(), None)?;
        table.initialize(raft_id)?;
        table.close();
        fs::rename(&temp_path, path)
            .and_then(|()| sync_parent_dir(path))
            .map_err(OpenError::io(path))
    }

    /// Opens the file for writing, without validating its records.
    fn open_unchecked(
        path: &Path,
        sealer: Arc<Sealer>,
        fault_injector: Option<Arc<dyn FaultInjector>>,
    ) -> Result<Self, OpenError> {
        let opened = RwLock::new(Some(open_file(path, fault_injector.clone())?));
        Ok(LogTable {
            path: path.to_path_buf(),
            sealer,
            fault_injector,
            opened,
        })
    }

    /// Writes and syncs a batch. `writes` is the number of batches ever written, including this one.
    pub(crate) fn write(&self, changes: &[LogChange], writes: u64) -> Result<(), TableError> {
        self.with_db(|db| {
            let tx = db.begin_write()?;
            let mut tables = WriteTables::open(&tx)?;
            for change in changes {
                self.apply_change(&mut tables, change)?;
            }
            tables.meta.insert(KEY_WRITES, writes.to_le_bytes().as_slice())?;
            drop(tables);
            Ok(tx.commit()?)
        })
    }

    /// Reads the stored entries in `range`, in order, up to `max_bytes`. The first entry is returned even if
    /// it exceeds the limit.
    pub(crate) fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>, TableError> {
        self.with_db(|db| {
            let entries = db.begin_read()?.open_table(ENTRIES)?;
            let mut out = Vec::new();
            let mut bytes = 0;
            for item in entries.range(range)? {
                let (index, sealed) = item?;
                let (index, sealed) = (index.value(), sealed.value());
                bytes += sealed.len();
                if bytes > max_bytes && !out.is_empty() {
                    break;
                }
                out.push(open_entry(&self.sealer, index, sealed)?);
            }
            Ok(out)
        })
    }

    /// Returns the last I/O failure on the file.
    pub(crate) fn last_failure(&self) -> Option<IoFailure> {
        let opened = self.opened.read().expect("lock is not poisoned");
        opened.as_ref().and_then(|o| o.health.last_failure())
    }

    /// Closes and reopens the file after a write failed on a full disk. Returns the stored write count.
    pub(crate) fn reopen(&self) -> Result<u64, OpenError> {
        let mut opened = self.opened.write().expect("lock is not poisoned");
        drop(opened.take());
        let reopened = open_file(&self.path, self.fault_injector.clone())?;
        let writes = check::read_write_count(&reopened.db, &self.path)?;
        *opened = Some(reopened);
        Ok(writes)
    }

    /// Closes the file. Later calls fail.
    pub(crate) fn close(&self) {
        drop(self.opened.write().expect("lock is not poisoned").take());
    }

    fn with_db<T, E: From<TableError>>(&self, f: impl FnOnce(&Database) -> Result<T, E>) -> Result<T, E> {
        match self.opened.read().expect("lock is not poisoned").as_ref() {
            Some(opened) => f(&opened.db),
            None => Err(TableError::Closed.into()),
        }
    }

    /// Creates the tables and the metadata of a new file.
    fn initialize(&self, raft_id: u64) -> Result<(), TableError> {
        self.with_db(|db| {
            let tx = db.begin_write()?;
            let mut tables = WriteTables::open(&tx)?;
            tables.meta.insert(KEY_FORMAT, FORMAT.to_le_bytes().as_slice())?;
            tables.meta.insert(KEY_WRITES, 0u64.to_le_bytes().as_slice())?;
            self.put_meta(&mut tables, KEY_RAFT_ID, &raft_id.to_le_bytes())?;
            drop(tables);
            Ok(tx.commit()?)
        })
    }

    /// Applies one change within a transaction.
    fn apply_change(&self, tables: &mut WriteTables<'_>, change: &LogChange) -> Result<(), TableError> {
        match change {
            LogChange::Put(entry) => {
                let index = entry.log_id.index;
                let sealed = self.sealer.seal(&entry_context(index), &encode_entry(entry));
                tables.entries.insert(index, sealed.as_slice())?;
            }
            LogChange::Vote(vote) => self.put_meta(tables, KEY_VOTE, &encode_vote(vote))?,
            LogChange::Committed(Some(id)) => self.put_meta(tables, KEY_COMMITTED, &encode_log_id(id))?,
            LogChange::Committed(None) => {
                tables.meta.remove(KEY_COMMITTED)?;
            }
            LogChange::TruncateAfter(last) => {
                let from = last.map_or(0, |index| index + 1);
                tables.entries.retain_in(from.., |_, _| false)?;
            }
            LogChange::Reseal(range) => self.reseal(tables, range.clone())?,
            LogChange::Purge(upto) => {
                tables.entries.retain_in(..=upto.index, |_, _| false)?;
                self.put_meta(tables, KEY_PURGED, &encode_log_id(upto))?;
            }
        }
        Ok(())
    }

    fn reseal(&self, tables: &mut WriteTables<'_>, range: Range<u64>) -> Result<(), TableError> {
        let mut entries = Vec::new();
        for item in tables.entries.range(range)? {
            let (index, sealed) = item?;
            entries.push(open_entry(&self.sealer, index.value(), sealed.value())?);
        }
        for entry in entries {
            self.apply_change(tables, &LogChange::Put(entry))?;
        }
        for key in [KEY_RAFT_ID, KEY_VOTE, KEY_COMMITTED, KEY_PURGED] {
            let sealed = tables.meta.get(key)?.map(|sealed| sealed.value().to_vec());
            let Some(sealed) = sealed else { continue };
            let plain = self.sealer.open_record(&meta_context(key), &sealed);
            self.put_meta(
                tables,
                key,
                &plain.map_err(|source| TableError::Meta { key, source })?,
            )?;
        }
        Ok(())
    }

    fn put_meta(&self, tables: &mut WriteTables<'_>, key: &str, plain: &[u8]) -> Result<(), TableError> {
        let sealed = self.sealer.seal(&meta_context(key), plain);
        tables.meta.insert(key, sealed.as_slice())?;
        Ok(())
    }
}

/// Returns the associated data of an entry, which binds the sealed entry to its index.
pub(super) fn entry_context(index: u64) -> Vec<u8> {
    [b"raft entry ".as_slice(), &index.to_le_bytes()].concat()
}

pub(super) fn meta_context(key: &str) -> Vec<u8> {
    [b"raft meta ".as_slice(), key.as_bytes()].concat()
}

pub(super) fn open_entry(sealer: &Sealer, index: u64, sealed: &[u8]) -> Result<Entry, TableError> {
    let plain = sealer
        .open_record(&entry_context(index), sealed)
        .map_err(|source| TableError::Seal { index, source })?;
    decode_entry(index, &plain).map_err(|source| TableError::Record { index, source })
}

// Validates the file without modifying it. Any repair by redb happens in memory only.
fn validate_read_only(path: &Path, sealer: &Sealer) -> Result<LogSummary, OpenError> {
    let overlay = CopyOnWriteFile::open(path).map_err(|e| open_error(path, e))?;
    let db = open_backend(path, overlay)?;
    check::validate(&db, path, sealer)
}

fn open_file(path: &Path, fault_injector: Option<Arc<dyn FaultInjector>>) -> Result<OpenDatabase, OpenError> {
    let (file, health) = LogFile::open(path, fault_injector).map_err(|e| open_error(path, e))?;
    Ok(OpenDatabase {
        db: open_backend(path, file)?,
        health,
    })
}

fn open_backend(path: &Path, backend: impl StorageBackend) -> Result<Database, OpenError> {
    // redb returns errors for the corruption that it checks for, but may panic on other corrupt pages.
    let opening = AssertUnwindSafe(|| {
        Builder::new()
            .set_cache_size(PAGE_CACHE_BYTES)
            .set_check_integrity_on_open(true)
            .create_with_backend(backend)
    });
    match catch_unwind(opening) {
        Ok(opened) => opened.map_err(|e| open_error(path, e.into())),
        Err(_) => Err(OpenError::damaged(path, "its database pages are inconsistent")),
    }
}

fn open_error(path: &Path, error: redb::Error) -> OpenError {
    let path = path.to_path_buf();
    match error {
        redb::Error::DatabaseAlreadyOpen => OpenError::InUse { path },
        redb::Error::Io(source) if source.kind() != io::ErrorKind::InvalidData => {
            OpenError::Io { path, source }
        }
        other => OpenError::damaged(&path, other),
    }
}
