//! Streaming gzip compression of a volume's tar archive, followed by a checksum trailer. Buffers at most one
//! chunk. The volume's labels are stored as JSON in the comment of the first gzip member.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};

use bytes::Bytes;
use flate2::write::GzEncoder;
use flate2::{Compression, GzBuilder};
use shoal_proto::backup::Sum;

/// Maximum size of an output chunk, which fits into one message between agent and manager.
const PIECE_MAX: usize = 64 * 1_024;
/// Compressed bytes to buffer before emitting a chunk.
const PIECE_MIN: usize = 32 * 1_024;

/// Compresses and checksums a backup as it is streamed.
pub(super) struct Pack {
    packer: GzEncoder<Vec<u8>>,
    sum: Sum,
}

/// Reads the volume's labels from the first bytes of a backup. Returns an empty map if they cannot be parsed.
pub(super) fn labels(first: &[u8]) -> BTreeMap<String, String> {
    let unpacking = flate2::bufread::GzDecoder::new(first);
    let comment = unpacking.header().and_then(flate2::GzHeader::comment);
    comment
        .and_then(|text| serde_json::from_slice(text).ok())
        .unwrap_or_default()
}

/// Returns whether the archive's first entry is the `data` directory, as it is in the backup of an empty
/// volume.
pub(super) fn begins_with_data_folder(first: &[u8]) -> bool {
    // Read three tar blocks, because an extended header may precede the first entry.
    let mut start = Vec::new();
    flate2::bufread::GzDecoder::new(first)
        .take(1_536)
        .read_to_end(&mut start)
        .ok();
    start
        .chunks(512)
        .any(|block| block.starts_with(b"data/\0") || block.starts_with(b"./data/\0"))
}

impl Pack {
    /// Starts the backup of a volume with these labels.
    pub(super) fn new(labels: &BTreeMap<String, String>) -> Self {
        let text = serde_json::to_string(labels).expect("texts can be written");
        // The fast level is twice as fast as the default, and its output is about 10% larger.
        let packer = GzBuilder::new()
            .comment(text)
            .write(Vec::new(), Compression::fast());
        Self {
            packer,
            sum: Sum::default(),
        }
    }

    /// Compresses `bytes`. Returns the output chunks once enough output has accumulated.
    pub(super) fn add(&mut self, bytes: &[u8]) -> Vec<Bytes> {
        self.packer.write_all(bytes).expect("memory takes every byte");
        if self.packer.get_ref().len() < PIECE_MIN {
            return Vec::new();
        }
        let packed = std::mem::take(self.packer.get_mut());
        self.hand_on(packed)
    }

    /// Finishes the backup. Returns the remaining chunks and the checksum trailer.
    pub(super) fn end(mut self) -> Vec<Bytes> {
        let packer = std::mem::replace(&mut self.packer, GzEncoder::new(Vec::new(), Compression::none()));
        let rest = packer.finish().expect("memory takes every byte");
        let mut pieces = self.hand_on(rest);
        pieces.push(Bytes::copy_from_slice(&self.sum.end()));
        pieces
    }

    fn hand_on(&mut self, packed: Vec<u8>) -> Vec<Bytes> {
        self.sum.add(&packed);
        let mut rest = Bytes::from(packed);
        let mut pieces = Vec::new();
        while !rest.is_empty() {
            pieces.push(rest.split_to(rest.len().min(PIECE_MAX)));
        }
        pieces
    }
}
