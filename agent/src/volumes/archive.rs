//! Streaming gzip compression of a volume's tar archive, followed by a checksum trailer. Buffers at most one
//! chunk. The volume's labels are stored as JSON in the comment of the first gzip member.
//!
//! The archive holds the volume's files under `data/`.
//!
//! It always keeps owners, modes, hard links and file capabilities.
//!
//! | Volume | Copied by | ACLs, extended attributes and holes |
//! | --- | --- | --- |
//! | Plain local, or a bound directory without mounts below it | The agent, in the volume's directory | Kept, except for SELinux, IMA and EVM labels |
//! | With a driver or other mount options, or on an Engine with `userns-remap` | The Engine's archive API, on a helper container that is never started | Lost |
//!
//! A marker in the gzip header identifies the agent's own archives. The agent extracts those itself, one path component
//! at a time and without following links, and passes all others to the Engine. The helper container needs no registry,
//! because the agent creates an empty image.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};

use bytes::Bytes;
use flate2::write::GzEncoder;
use flate2::{Compression, GzBuilder};
use shoal_proto::backup::{Checksum, EXACT_MARKER};

use super::Fidelity;

/// Maximum size of an output chunk, which fits into one message between agent and manager.
const CHUNK_BYTES_MAX: usize = 64 * 1_024;
/// Compressed bytes to buffer before emitting a chunk.
pub(super) const CHUNK_BYTES_MIN: usize = 32 * 1_024;
const TAR_BLOCK_BYTES: usize = 512;

/// Compresses and checksums a backup as it is streamed.
pub(super) struct BackupEncoder {
    encoder: GzEncoder<Vec<u8>>,
    checksum: Checksum,
}

/// Reads the volume's labels from the first bytes of a backup. Returns an empty map if they cannot be parsed.
pub(super) fn labels(first_chunk: &[u8]) -> BTreeMap<String, String> {
    let decoder = flate2::bufread::GzDecoder::new(first_chunk);
    let comment = decoder.header().and_then(flate2::GzHeader::comment);
    comment
        .and_then(|text| serde_json::from_slice(text).ok())
        .unwrap_or_default()
}

/// Returns whether the archive's first entry is the `data` directory, as it is in the backup of an empty
/// volume.
pub(super) fn starts_with_data_dir(first_chunk: &[u8]) -> bool {
    // Read three tar blocks, because an extended header may precede the first entry.
    let mut start = Vec::new();
    flate2::bufread::GzDecoder::new(first_chunk)
        .take(3 * TAR_BLOCK_BYTES as u64)
        .read_to_end(&mut start)
        .ok();
    start
        .chunks(TAR_BLOCK_BYTES)
        .any(|block| block.starts_with(b"data/\0") || block.starts_with(b"./data/\0"))
}

impl BackupEncoder {
    /// Starts the backup of a volume with these labels.
    pub(super) fn new(labels: &BTreeMap<String, String>, fidelity: Fidelity) -> Self {
        let text = serde_json::to_string(labels).expect("a string map serializes to JSON");
        let mut header = GzBuilder::new().comment(text);
        if fidelity == Fidelity::Exact {
            header = header.extra(EXACT_MARKER);
        }
        // The fast level is twice as fast as the default, and its output is about 10% larger.
        let encoder = header.write(Vec::new(), Compression::fast());
        Self {
            encoder,
            checksum: Checksum::default(),
        }
    }

    /// Compresses `bytes`. Returns the output chunks once enough output has accumulated.
    pub(super) fn add(&mut self, bytes: &[u8]) -> Vec<Bytes> {
        self.encoder
            .write_all(bytes)
            .expect("writing to a Vec cannot fail");
        if self.encoder.get_ref().len() < CHUNK_BYTES_MIN {
            return Vec::new();
        }
        let compressed = std::mem::take(self.encoder.get_mut());
        self.emit_chunks(compressed)
    }

    /// Finishes the backup. Returns the remaining chunks and the checksum trailer.
    pub(super) fn finish(mut self) -> Vec<Bytes> {
        let encoder = std::mem::replace(&mut self.encoder, GzEncoder::new(Vec::new(), Compression::none()));
        let rest = encoder.finish().expect("writing to a Vec cannot fail");
        let mut chunks = self.emit_chunks(rest);
        chunks.push(Bytes::copy_from_slice(&self.checksum.finish()));
        chunks
    }

    fn emit_chunks(&mut self, compressed: Vec<u8>) -> Vec<Bytes> {
        self.checksum.update(&compressed);
        let mut rest = Bytes::from(compressed);
        let mut chunks = Vec::new();
        while !rest.is_empty() {
            chunks.push(rest.split_to(rest.len().min(CHUNK_BYTES_MAX)));
        }
        chunks
    }
}
