//! Content-addressed storage for the data of secrets and configs.
//!
//! A blob is uploaded in chunks before a transaction refers to it, and is deleted after an hour without
//! references. Its content never appears in log output.

use std::fmt;
use std::sync::Arc;

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use shoal_proto::digest::Digest;
use shoal_proto::time::Timestamp;

/// How long an unreferenced blob is retained.
pub const BLOB_RETENTION_MS: u64 = 3_600 * 1_000;

/// Maximum chunk size, chosen to keep a log entry below its size limit.
pub const BLOB_CHUNK_BYTES_MAX: usize = 512 * 1024;

/// Maximum size of one blob.
pub const BLOB_BYTES_MAX: usize = shoal_proto::object::config::CONFIG_BYTES_MAX;

/// Maximum total size of all blobs.
pub const BLOB_STORE_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Reference-counted bytes. The `Debug` output shows only the length.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct BlobBytes(pub Arc<[u8]>);

/// One part of a blob upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The digest of the complete blob.
    pub digest: Digest,
    /// The size of the complete blob.
    pub total_bytes: u64,
    /// The chunk's byte offset in the blob. Resending a stored chunk is harmless.
    pub offset: u64,
    /// The data, at most [`BLOB_CHUNK_BYTES_MAX`] bytes.
    pub bytes: BlobBytes,
}

/// A complete or partially uploaded blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// The size of the complete blob.
    pub total_bytes: u64,
    /// The prefix uploaded so far.
    pub bytes: BlobBytes,
    /// The time of the last chunk, or of the last change to a secret or config that uses the blob. The
    /// retention period starts here.
    pub touched_at: Timestamp,
}

impl Blob {
    /// Returns whether the upload has finished.
    pub fn is_complete(&self) -> bool {
        self.bytes.0.len() as u64 == self.total_bytes
    }
}

impl From<Vec<u8>> for BlobBytes {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes.into())
    }
}

impl fmt::Debug for BlobBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for BlobBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for BlobBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_byte_buf(BlobBytesVisitor)
    }
}

struct BlobBytesVisitor;

impl<'de> Visitor<'de> for BlobBytesVisitor {
    type Value = BlobBytes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<BlobBytes, E> {
        Ok(BlobBytes(bytes.into()))
    }

    fn visit_byte_buf<E: serde::de::Error>(self, bytes: Vec<u8>) -> Result<BlobBytes, E> {
        Ok(BlobBytes(bytes.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<BlobBytes, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = seq.next_element()? {
            if bytes.len() == BLOB_BYTES_MAX {
                return Err(A::Error::custom(format!(
                    "a blob has at most {BLOB_BYTES_MAX} bytes"
                )));
            }
            bytes.push(byte);
        }
        Ok(BlobBytes(bytes.into()))
    }
}
