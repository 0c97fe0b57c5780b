//! Packs an archive with gzip while it passes, and ends it with its checksum. Holds no more than one piece. The labels of the
//! volume lie in the archive's first member, as its comment.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};

use bytes::Bytes;
use flate2::write::GzEncoder;
use flate2::{Compression, GzBuilder};
use shoal_proto::backup::Sum;

/// Largest piece that is handed on; a message between agents and managers has room for it.
const PIECE_MAX: usize = 64 * 1_024;
/// Packed bytes that are worth a piece of their own.
const PIECE_MIN: usize = 32 * 1_024;

/// An archive on its way.
pub(super) struct Pack {
    packer: GzEncoder<Vec<u8>>,
    sum: Sum,
}

/// The labels of the volume that a backup was made of, from its first bytes; none where they cannot be read.
pub(super) fn labels(first: &[u8]) -> BTreeMap<String, String> {
    let unpacking = flate2::bufread::GzDecoder::new(first);
    let comment = unpacking.header().and_then(flate2::GzHeader::comment);
    comment
        .and_then(|text| serde_json::from_slice(text).ok())
        .unwrap_or_default()
}

/// Whether the archive's first entry is the folder `data`, as it is in the backup of an empty volume.
pub(super) fn begins_with_data_folder(first: &[u8]) -> bool {
    // The first block may be an extended header, which names the entry in the block after it.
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
    /// For the files of a volume with these labels.
    pub(super) fn new(labels: &BTreeMap<String, String>) -> Self {
        let text = serde_json::to_string(labels).expect("texts can be written");
        // Twice as fast as the usual level, and a tenth larger.
        let packer = GzBuilder::new()
            .comment(text)
            .write(Vec::new(), Compression::fast());
        Self {
            packer,
            sum: Sum::default(),
        }
    }

    /// Takes the next bytes; gives what is packed, if that is enough by now.
    pub(super) fn add(&mut self, bytes: &[u8]) -> Vec<Bytes> {
        self.packer.write_all(bytes).expect("memory takes every byte");
        if self.packer.get_ref().len() < PIECE_MIN {
            return Vec::new();
        }
        let packed = std::mem::take(self.packer.get_mut());
        self.hand_on(packed)
    }

    /// There are no more: the rest, and the checksum.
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
