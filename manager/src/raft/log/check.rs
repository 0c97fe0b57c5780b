//! Startup validation of the log file. Reads and authenticates every record.
//!
//! Every inconsistency is an error. The check must never repair, skip or truncate records.
//!
//! | risk | defence |
//! | --- | --- |
//! | redb falls back to its previous commit if the last is damaged | a log behind its high-water mark is rejected |
//! | redb may repair a file while opening it | every record is first verified through an in-memory copy-on-write layer |
//! | a WAL record is damaged | the log is rejected if a later record or the high-water mark proves that it was acknowledged |
//! | a write or fsync of the WAL fails | its entries go to the database from memory, and it stays unused until a restart |
//! | a retried fsync of the database can succeed without the data | writes stop, and the next start copies the log to a new file |

use std::path::Path;

use redb::{Database, ReadableDatabase, ReadableTable};

use super::table::{
    ENTRIES, FORMAT, KEY_COMMITTED, KEY_FORMAT, KEY_PURGED, KEY_RAFT_ID, KEY_VOTE, KEY_WRITES, LogSummary,
    META, TableError, from_redb, meta_context, open_entry,
};
use crate::raft::crypto::{SealError, Sealer};
use crate::raft::error::OpenError;
use crate::raft::record::{decode_log_id, decode_vote};
use crate::raft::types::LogId;

/// A validation error that does not have the file's path yet.
enum LogCheckError {
    NewerFormat(u32),
    Seal(SealError),
    Damage(String),
}

from_redb!(LogCheckError, error => LogCheckError::Damage(error.to_string()),
    redb::TransactionError, redb::TableError, redb::StorageError);

impl LogCheckError {
    fn with_path(self, path: &Path) -> OpenError {
        let path = path.to_path_buf();
        match self {
            LogCheckError::NewerFormat(found) => OpenError::NewerFormat {
                path,
                found,
                supported: FORMAT,
            },
            LogCheckError::Seal(SealError::NewerFormat { found, supported }) => OpenError::NewerFormat {
                path,
                found: u32::from(found),
                supported: u32::from(supported),
            },
            LogCheckError::Seal(other) => OpenError::damaged(&path, other),
            LogCheckError::Damage(reason) => OpenError::Damaged { path, reason },
        }
    }
}

impl From<TableError> for OpenError {
    fn from(error: TableError) -> Self {
        OpenError::Start(error.to_string())
    }
}

/// Validates the format version and every record, and returns a summary of the log.
pub(super) fn validate(db: &Database, path: &Path, sealer: &Sealer) -> Result<LogSummary, OpenError> {
    check_format(db).map_err(|error| error.with_path(path))?;
    read_summary(db, sealer).map_err(|error| error.with_path(path))
}

/// Returns the number of batches ever written to the file.
pub(super) fn read_write_count(db: &Database, path: &Path) -> Result<u64, OpenError> {
    write_count(db).map_err(|error| error.with_path(path))
}

fn write_count(db: &Database) -> Result<u64, LogCheckError> {
    number_bytes(read_plain_meta(db, KEY_WRITES)?, "write count").map(u64::from_le_bytes)
}

/// Checks that a stored number is present and has the right length.
fn number_bytes<const N: usize>(stored: Option<Vec<u8>>, name: &str) -> Result<[u8; N], LogCheckError> {
    let bytes = stored.ok_or_else(|| damage(&format!("its {name} is missing")))?;
    <[u8; N]>::try_from(bytes).map_err(|_| damage(&format!("its {name} is invalid")))
}

fn check_format(db: &Database) -> Result<(), LogCheckError> {
    match u32::from_le_bytes(number_bytes(read_plain_meta(db, KEY_FORMAT)?, "format number")?) {
        FORMAT => Ok(()),
        newer if newer > FORMAT => Err(LogCheckError::NewerFormat(newer)),
        other => Err(damage(&format!("unknown format {other}"))),
    }
}

fn read_summary(db: &Database, sealer: &Sealer) -> Result<LogSummary, LogCheckError> {
    let raft_id = u64::from_le_bytes(number_bytes(read_meta(db, sealer, KEY_RAFT_ID)?, "raft id")?);
    let writes = write_count(db)?;
    let vote = read_meta(db, sealer, KEY_VOTE)?
        .map(|bytes| decode_vote(&bytes))
        .transpose()
        .map_err(|e| damage(&e.to_string()))?;
    let committed = read_log_id(db, sealer, KEY_COMMITTED)?;
    let purged = read_log_id(db, sealer, KEY_PURGED)?;
    let last = check_entries(db, sealer, purged)?;
    Ok(LogSummary {
        raft_id,
        writes,
        vote,
        committed,
        purged,
        last,
    })
}

// Checks that indexes are consecutive and terms never decrease. Returns the last log id.
fn check_entries(
    db: &Database,
    sealer: &Sealer,
    purged: Option<LogId>,
) -> Result<Option<LogId>, LogCheckError> {
    let table = db.begin_read()?.open_table(ENTRIES)?;
    let mut last = purged;
    for item in table.iter()? {
        let (index, sealed) = item?;
        let (index, sealed) = (index.value(), sealed.value());
        let entry = open_entry(sealer, index, sealed).map_err(|e| match e {
            TableError::Seal {
                source: newer @ SealError::NewerFormat { .. },
                ..
            } => LogCheckError::Seal(newer),
            other => damage(&other.to_string()),
        })?;
        let expected = last.map_or(0, |previous| previous.index + 1);
        if index != expected {
            return Err(damage(&format!(
                "entry {expected} is missing, the next one is {index}"
            )));
        }
        if last.is_some_and(|previous| previous.leader_id > entry.log_id.leader_id) {
            return Err(damage(&format!(
                "entry {index} has an older term than the previous entry"
            )));
        }
        last = Some(entry.log_id);
    }
    Ok(last)
}

fn read_log_id(db: &Database, sealer: &Sealer, key: &str) -> Result<Option<LogId>, LogCheckError> {
    read_meta(db, sealer, key)?
        .map(|bytes| decode_log_id(&bytes))
        .transpose()
        .map_err(|e| damage(&format!("{key}: {e}")))
}

/// Reads and decrypts a metadata value.
fn read_meta(db: &Database, sealer: &Sealer, key: &str) -> Result<Option<Vec<u8>>, LogCheckError> {
    let Some(sealed) = read_plain_meta(db, key)? else {
        return Ok(None);
    };
    match sealer.open_record(&meta_context(key), &sealed) {
        Ok(plain) => Ok(Some(plain)),
        Err(newer @ SealError::NewerFormat { .. }) => Err(LogCheckError::Seal(newer)),
        Err(e) => Err(damage(&format!("{key}: {e}"))),
    }
}

/// Reads a metadata value as it is stored, without decrypting it.
fn read_plain_meta(db: &Database, key: &str) -> Result<Option<Vec<u8>>, LogCheckError> {
    let table = db.begin_read()?.open_table(META)?;
    Ok(table.get(key)?.map(|v| v.value().to_vec()))
}

fn damage(reason: &str) -> LogCheckError {
    LogCheckError::Damage(reason.to_owned())
}
