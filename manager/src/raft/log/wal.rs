//! The write-ahead log (WAL), `log.wal`, which makes a small batch durable with a single disk write.
//!
//! A redb commit writes about nine scattered pages, however small the batch. Small appends therefore go to this file.
//! The next redb commit, a *checkpoint*, includes them, and the file is then overwritten from its start.
//!
//! Each record starts at a block boundary, so a torn write cannot damage an acknowledged record:
//!
//! ```text
//! batch number (u64) | length (u32) | sealed entries and commit index | zeros to the end of the block
//! ```
//!
//! Numbers are little-endian, and the seal covers the batch number. A record is obsolete once the database's batch
//! count has reached its number.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{OFlags, fcntl_setfl};

use super::table::LogChange;
use super::view::entry_size;
use crate::raft::crypto::Sealer;
use crate::raft::error::OpenError;
use crate::raft::file::{FaultInjector, open_private, sync_parent_dir};
use crate::raft::record::{decode_batch, encode_batch};

pub(super) const FILE_NAME: &str = "log.wal";
pub(super) const BLOCK_BYTES: usize = 4096;
pub(super) const FILE_BYTES: usize = 128 * BLOCK_BYTES;

/// Larger batches go directly to the database, because writing them twice would cost more than it saves.
const BATCH_BYTES_MAX: usize = 32 * 1024;

/// The WAL, open for writing.
pub(super) struct Wal {
    file: File,
    /// The position of the next record.
    offset: usize,
    fault_injector: Option<Arc<dyn FaultInjector>>,
}

impl Wal {
    /// Creates or clears the file. The database must already hold its records.
    pub(super) fn create(dir: &Path, fault_injector: Option<Arc<dyn FaultInjector>>) -> io::Result<Self> {
        let path = dir.join(FILE_NAME);
        let file = open_private(&path)?;
        // With every block allocated, a later sync does not wait for the file system's journal.
        file.write_all_at(&vec![0; FILE_BYTES], 0)?;
        file.sync_all()?;
        sync_parent_dir(&path)?;
        // Direct I/O only makes the sync faster, and some file systems lack it.
        fcntl_setfl(&file, OFlags::DIRECT).ok();
        Ok(Self {
            file,
            offset: 0,
            fault_injector,
        })
    }

    /// Writes and syncs batch `number`. Returns `false`, without writing, if the batch needs a checkpoint instead.
    pub(super) fn append(&mut self, sealer: &Sealer, number: u64, changes: &[LogChange]) -> io::Result<bool> {
        let Some(record) = seal_record(sealer, number, changes) else {
            return Ok(false);
        };
        let len = record.len().next_multiple_of(BLOCK_BYTES);
        if self.offset + len > FILE_BYTES {
            return Ok(false);
        }
        // Direct I/O needs an aligned buffer.
        let mut buffer = vec![0; len + BLOCK_BYTES];
        let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
        let blocks = &mut buffer[start..start + len];
        blocks[..record.len()].copy_from_slice(&record);
        self.file.write_all_at(blocks, self.offset as u64)?;
        if let Some(injector) = &self.fault_injector {
            injector.before_sync()?;
        }
        self.file.sync_data()?;
        self.offset += len;
        Ok(true)
    }

    /// Makes the whole file available again after a checkpoint.
    pub(super) fn rewind(&mut self) {
        self.offset = 0;
    }
}

/// Returns the batches that follow the database's `stored_batches`, in order. A torn last record is ignored, and a gap
/// is an error.
pub(super) fn read(
    dir: &Path,
    sealer: &Sealer,
    stored_batches: u64,
) -> Result<Vec<Vec<LogChange>>, OpenError> {
    let path = dir.join(FILE_NAME);
    let content = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        result => result.map_err(OpenError::io(&path))?,
    };
    let records = (0..content.len())
        .step_by(BLOCK_BYTES)
        .filter_map(|offset| open_record(sealer, &content[offset..]))
        .filter(|(number, _)| *number > stored_batches);
    let mut batches = Vec::new();
    for (expected, (number, plain)) in (stored_batches + 1..).zip(records) {
        if number != expected {
            let reason = format!("write {expected} is in neither this file nor log.redb");
            return Err(OpenError::damaged(&path, reason));
        }
        let (entries, committed) = decode_batch(&plain).map_err(|error| OpenError::damaged(&path, error))?;
        let committed = committed.map(|id| LogChange::Committed(Some(id)));
        batches.push(entries.into_iter().map(LogChange::Put).chain(committed).collect());
    }
    Ok(batches)
}

/// Builds the record of a small append. Returns `None` for any other batch. That includes a commit index alone, so
/// the last write before a pause is a checkpoint.
fn seal_record(sealer: &Sealer, number: u64, changes: &[LogChange]) -> Option<Vec<u8>> {
    let (mut entries, mut committed) = (Vec::new(), None);
    for change in changes {
        match change {
            LogChange::Put(entry) => entries.push(entry),
            LogChange::Committed(Some(id)) => committed = Some(id),
            _ => return None,
        }
    }
    if entries.is_empty() || entries.iter().copied().map(entry_size).sum::<usize>() > BATCH_BYTES_MAX {
        return None;
    }
    let sealed = sealer.seal(&context(number), &encode_batch(&entries, committed));
    Some(
        [
            &number.to_le_bytes()[..],
            &(sealed.len() as u32).to_le_bytes(),
            &sealed,
        ]
        .concat(),
    )
}

/// Returns the batch number and the decrypted content, if `bytes` start with an intact record.
fn open_record(sealer: &Sealer, bytes: &[u8]) -> Option<(u64, Vec<u8>)> {
    let (number, rest) = bytes.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let number = u64::from_le_bytes(*number);
    let sealed = rest.get(..u32::from_le_bytes(*len) as usize)?;
    Some((number, sealer.open_record(&context(number), sealed).ok()?))
}

fn context(number: u64) -> Vec<u8> {
    [b"raft wal ".as_slice(), &number.to_le_bytes()].concat()
}
