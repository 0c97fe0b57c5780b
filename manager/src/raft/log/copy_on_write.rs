//! A copy-on-write redb backend that reads from the log file and keeps all writes in memory.
//!
//! redb may repair a file when opening it, but a damaged log must stay unmodified. The log is therefore
//! validated through this backend first, and opened for writing only if it passes.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};

use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

const BLOCK_BYTES: u64 = 4096;

/// A log file with an in-memory layer of modified blocks.
#[derive(Debug)]
pub(crate) struct CopyOnWriteFile {
    // Holds the file lock, which keeps other processes from writing during validation.
    lock: FileBackend,
    file: File,
    state: Mutex<CopyOnWriteState>,
}

#[derive(Debug)]
struct CopyOnWriteState {
    /// The length that redb sees.
    len: u64,
    // Length of the file's prefix that is still valid. After a truncation and regrowth, the rest reads as
    // zeros.
    file_len: u64,
    /// The modified blocks, by block number.
    blocks: BTreeMap<u64, Box<[u8]>>,
}

impl CopyOnWriteFile {
    pub(crate) fn open(path: &Path) -> Result<Self, redb::Error> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let len = file.metadata()?.len();
        let state = Mutex::new(CopyOnWriteState {
            len,
            file_len: len,
            blocks: BTreeMap::new(),
        });
        Ok(CopyOnWriteFile {
            lock: FileBackend::new(file.try_clone()?),
            file,
            state,
        })
    }

    fn state(&self) -> MutexGuard<'_, CopyOnWriteState> {
        self.state.lock().expect("lock is not poisoned")
    }

    /// Returns a copy of a block: the modified version if there is one, otherwise the content of the file.
    fn block(&self, state: &CopyOnWriteState, number: u64) -> io::Result<Box<[u8]>> {
        if let Some(block) = state.blocks.get(&number) {
            return Ok(block.clone());
        }
        let mut block = vec![0u8; BLOCK_BYTES as usize].into_boxed_slice();
        let start = number * BLOCK_BYTES;
        let available = state.file_len.saturating_sub(start).min(BLOCK_BYTES) as usize;
        self.file.read_exact_at(&mut block[..available], start)?;
        Ok(block)
    }
}

/// Splits a byte range at block boundaries into (block number, offset in the block, length).
fn block_ranges(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, usize)> {
    let end = offset + len as u64;
    let mut position = offset;
    std::iter::from_fn(move || {
        let (number, block_offset) = (position / BLOCK_BYTES, position % BLOCK_BYTES);
        let count = (BLOCK_BYTES - block_offset).min(end.saturating_sub(position));
        position += count;
        (count > 0).then_some((number, block_offset as usize, count as usize))
    })
}

impl StorageBackend for CopyOnWriteFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.state();
        if offset + out.len() as u64 > state.len {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let mut copied = 0;
        for (number, block_offset, len) in block_ranges(offset, out.len()) {
            let block = self.block(&state, number)?;
            out[copied..copied + len].copy_from_slice(&block[block_offset..block_offset + len]);
            copied += len;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut state = self.state();
        state.len = len;
        state.file_len = state.file_len.min(len);
        state.blocks.retain(|number, _| number * BLOCK_BYTES < len);
        let (last, block_offset) = (len / BLOCK_BYTES, (len % BLOCK_BYTES) as usize);
        if let Some(block) = state.blocks.get_mut(&last) {
            block[block_offset..].fill(0);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.state();
        let mut copied = 0;
        for (number, block_offset, len) in block_ranges(offset, data.len()) {
            let mut block = self.block(&state, number)?;
            block[block_offset..block_offset + len].copy_from_slice(&data[copied..copied + len]);
            state.blocks.insert(number, block);
            copied += len;
        }
        state.len = state.len.max(offset + data.len() as u64);
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.lock.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.lock.try_lock_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.lock.unlock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_back_writes_without_modifying_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let original: Vec<u8> = (0..10_000u32).map(|n| n as u8).collect();
        std::fs::write(&path, &original).unwrap();
        let overlay = CopyOnWriteFile::open(&path).unwrap();
        let mut expected = original.clone();
        // One byte, a write across a block boundary, the end of the file, and several blocks.
        for (offset, len) in [(0, 1), (4090, 12), (9_990, 10), (100, 9_000)] {
            let data = vec![0xab; len];
            overlay.write(offset, &data).unwrap();
            expected[offset as usize..offset as usize + len].copy_from_slice(&data);
        }
        // After shrinking and growing again, the bytes beyond 9,000 must read as zeros.
        overlay.set_len(9_000).unwrap();
        overlay.set_len(20_000).unwrap();
        expected.truncate(9_000);
        expected.resize(20_000, 0);
        let mut all = vec![0; 20_000];
        overlay.read(0, &mut all).unwrap();
        assert!(all == expected);
        assert!(overlay.read(19_999, &mut [0; 2]).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), original);
    }
}
