//! Upload and garbage collection of blobs, which hold the content of secrets and configs.

use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::time::Timestamp;

use super::State;
use super::blob::{
    BLOB_BYTES_MAX, BLOB_CHUNK_BYTES_MAX, BLOB_RETENTION_MS, BLOB_STORE_BYTES_MAX, Blob, BlobBytes, Chunk,
};
use super::conflict::Conflict;
use super::limit::{LimitError, check_limit};

// These labels are stored in conflicts, so they must not change. Messages use `limit_label`.
const CHUNK_SIZE: &str = "bytes of a piece of content";
const BLOB_SIZE: &str = "bytes of content";
const STORE_SIZE: &str = "bytes of all content";

/// Translates a label that is stored in [`Conflict::Limit`] into the text for error messages.
pub(super) fn limit_label(stored: &str) -> &str {
    match stored {
        CHUNK_SIZE => "chunk size in bytes",
        BLOB_SIZE => "size of the secret or config in bytes",
        STORE_SIZE => "total size of all secrets and configs in bytes",
        other => other,
    }
}

impl State {
    /// Returns the blobs that have been unreferenced for an hour at `now`, and the time at which the next one
    /// expires. The caller deletes each with `BlobDelete`, guarded by `BlobUnused`.
    pub fn expired_blobs(&self, now: Timestamp) -> (Vec<Digest>, Option<Timestamp>) {
        let (mut expired, mut next_expiry) = (Vec::new(), None::<Timestamp>);
        for (digest, blob) in self.blobs.entries() {
            if self.blob_holder(digest).is_some() {
                continue;
            }
            let expires_at = blob.touched_at + BLOB_RETENTION_MS;
            if expires_at <= now {
                expired.push(*digest);
            } else {
                next_expiry = Some(next_expiry.map_or(expires_at, |earlier| earlier.min(expires_at)));
            }
        }
        (expired, next_expiry)
    }

    /// Returns the unused blobs to delete early, oldest first, so that `bytes` more fit within the limit.
    /// Empty if they already fit, or would not fit even then.
    pub fn blobs_to_evict(&self, bytes: u64) -> Vec<Digest> {
        let mut excess = (self.blobs_bytes() + bytes).saturating_sub(BLOB_STORE_BYTES_MAX);
        let mut unused: Vec<_> = self
            .blobs
            .entries()
            .filter(|(digest, _)| excess > 0 && self.blob_holder(digest).is_none())
            .collect();
        unused.sort_by_key(|(_, blob)| blob.touched_at);
        let mut evicted = Vec::new();
        for (digest, blob) in unused {
            evicted.push(*digest);
            excess = excess.saturating_sub(blob.total_bytes);
            if excess == 0 {
                return evicted;
            }
        }
        Vec::new()
    }

    /// Validates a chunk's size and offset. For the last chunk, also verifies the blob's digest.
    pub(super) fn check_chunk(&self, chunk: &Chunk) -> Result<(), Conflict> {
        let length = chunk.bytes.0.len() as u64;
        check_limit(CHUNK_SIZE, length, BLOB_CHUNK_BYTES_MAX as u64)?;
        check_limit(
            BLOB_SIZE,
            chunk.total_bytes.max(chunk.offset + length),
            BLOB_BYTES_MAX as u64,
        )?;
        let stored = self.blob(&chunk.digest);
        if stored.is_none() {
            let store_bytes = self.blobs_bytes() + chunk.total_bytes;
            check_limit(STORE_SIZE, store_bytes, BLOB_STORE_BYTES_MAX)?;
        }
        let uploaded = stored.map_or(0, |blob| blob.bytes.0.len() as u64);
        // Accept a chunk that is already stored, so that an upload can be retried.
        if stored.is_some_and(|blob| blob.is_complete() || chunk.offset + length <= uploaded) {
            return Ok(());
        }
        let total = stored.map_or(chunk.total_bytes, |blob| blob.total_bytes);
        if chunk.offset != uploaded {
            return Err(Conflict::BlobGap {
                digest: chunk.digest,
                have: uploaded,
                offset: chunk.offset,
            });
        }
        let end = uploaded + length;
        if total != chunk.total_bytes || end > total {
            return Err(Conflict::BlobDigest(chunk.digest));
        }
        if end == total && Digest::of(&self.with_chunk_appended(chunk)) != chunk.digest {
            return Err(Conflict::BlobDigest(chunk.digest));
        }
        Ok(())
    }

    /// Stores a validated chunk. A duplicate chunk only restarts the blob's retention period.
    pub(super) fn write_chunk(&mut self, chunk: &Chunk, now: Timestamp) {
        let end = chunk.offset + chunk.bytes.0.len() as u64;
        let existing = self
            .blob(&chunk.digest)
            .filter(|blob| blob.bytes.0.len() as u64 >= end || blob.is_complete());
        let blob = match existing {
            Some(existing) => Blob {
                touched_at: now,
                ..Blob::clone(existing)
            },
            None => Blob {
                total_bytes: chunk.total_bytes,
                bytes: BlobBytes::from(self.with_chunk_appended(chunk)),
                touched_at: now,
            },
        };
        self.blobs.put(chunk.digest, Arc::new(blob));
    }

    fn with_chunk_appended(&self, chunk: &Chunk) -> Vec<u8> {
        let mut bytes = self
            .blob(&chunk.digest)
            .map(|blob| blob.bytes.0.to_vec())
            .unwrap_or_default();
        bytes.extend_from_slice(&chunk.bytes.0);
        bytes
    }

    /// Returns the total declared size of all blobs.
    fn blobs_bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.total_bytes).sum()
    }
}

impl From<LimitError<u64>> for Conflict {
    fn from(LimitError { what, found, limit }: LimitError<u64>) -> Self {
        let what = what.to_owned();
        Self::Limit { what, found, limit }
    }
}

#[cfg(test)]
mod tests;
