//! The log's high-water mark: a small sidecar file, `log.witness`, with the number of durable batches.
//!
//! The mark is written, without a sync, after each batch is synced. It may lag behind the log but is never
//! ahead of it. A log with fewer batches has therefore lost writes and is rejected.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::raft::crypto::Sealer;
use crate::raft::file::open_private;

/// The associated data of the sealed count. It is part of the file format.
const CONTEXT: &[u8] = b"raft witness";

/// The open high-water mark file.
pub(crate) struct HighWaterMark {
    file: File,
}

impl HighWaterMark {
    /// Opens the file and returns the stored batch count. The count is `None` if the file is new or was torn
    /// by a power failure.
    pub(crate) fn open(path: &Path, sealer: &Sealer) -> io::Result<(Self, Option<u64>)> {
        let mut file = open_private(path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let count = sealer
            .open_record(CONTEXT, &bytes)
            .ok()
            .and_then(|plain| <[u8; 8]>::try_from(plain).ok());
        if count.is_none() && !bytes.is_empty() {
            tracing::warn!(path = %path.display(), "cannot read the raft log's high-water mark; skipping the truncation check");
        }
        Ok((HighWaterMark { file }, count.map(u64::from_le_bytes)))
    }

    /// Records that `writes` batches are durable.
    pub(crate) fn record(&self, sealer: &Sealer, writes: u64) -> io::Result<()> {
        // The record has a fixed length and fits in one sector.
        self.file
            .write_all_at(&sealer.seal(CONTEXT, &writes.to_le_bytes()), 0)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
