//! The marker and the checksum trailer of a volume backup.
//!
//! A backup is a gzipped tar archive followed by one empty gzip member, which holds the SHA-256 of all
//! preceding bytes in its extra field. The trailer detects truncation and corruption, and any `tar` can still
//! read the file.

use sha2::Digest as _;

/// Length of the trailer in bytes.
pub const TRAILER_LEN: usize = 58;
/// The start of the trailer: a gzip header with 36 extra bytes, holding a subfield `SH` for the checksum.
const TRAILER_PREFIX: [u8; 16] = [0x1f, 0x8b, 8, 4, 0, 0, 0, 0, 0, 255, 36, 0, b'S', b'H', 32, 0];
/// The end of the trailer: an empty deflate block, its CRC-32 and its length.
const TRAILER_SUFFIX: [u8; 10] = [3, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// The extra field of the first gzip member, if the archive has the files' ACLs, extended attributes and holes:
/// an empty subfield `SX`.
pub const EXACT_MARKER: [u8; 4] = [b'S', b'X', 0, 0];

/// Returns whether the backup that starts with these bytes has the [`EXACT_MARKER`].
pub fn is_exact(start: &[u8]) -> bool {
    // Byte 3 of a gzip header has the flag for an extra field, whose content starts at byte 12.
    start.get(12..16) == Some(&EXACT_MARKER[..]) && start[3] & 4 != 0
}

/// Computes the trailer while a backup is written.
#[derive(Debug, Clone, Default)]
pub struct Checksum(sha2::Sha256);

impl Checksum {
    /// Hashes the next bytes of the backup.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the trailer to append to the backup.
    pub fn finish(self) -> [u8; TRAILER_LEN] {
        let mut trailer = [0; TRAILER_LEN];
        let sum = self.0.finalize();
        let parts = TRAILER_PREFIX.iter().chain(sum.iter()).chain(&TRAILER_SUFFIX);
        trailer
            .iter_mut()
            .zip(parts)
            .for_each(|(byte, part)| *byte = *part);
        trailer
    }
}

/// An error from verifying a volume backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TrailerError {
    /// The file does not end with a trailer.
    #[error("the file is truncated, or was not created by `shoal volume backup`")]
    Missing,
    /// The checksum does not match the content.
    #[error("checksum mismatch: the file was damaged or modified")]
    Checksum,
}

/// Verifies a backup while it is read.
#[derive(Debug, Clone, Default)]
pub struct BackupVerifier {
    sum: Checksum,
    /// The last bytes read. They are not hashed yet, because they may be the trailer.
    tail: Vec<u8>,
}

impl BackupVerifier {
    /// Processes the next bytes of the backup.
    pub fn update(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        if let Some(excess) = self.tail.len().checked_sub(TRAILER_LEN) {
            self.sum.update(&self.tail[..excess]);
            self.tail.drain(..excess);
        }
    }

    /// Verifies the trailer at the end of the input.
    ///
    /// Fails if the trailer is missing or the checksum does not match.
    pub fn finish(self) -> Result<(), TrailerError> {
        if !self.tail.starts_with(&TRAILER_PREFIX) || !self.tail.ends_with(&TRAILER_SUFFIX) {
            return Err(TrailerError::Missing);
        }
        if self.sum.finish() != self.tail.as_slice() {
            return Err(TrailerError::Checksum);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{BackupVerifier, Checksum, TRAILER_LEN, TrailerError};

    fn with_trailer(bytes: &[u8]) -> Vec<u8> {
        let mut sum = Checksum::default();
        sum.update(bytes);
        [bytes, &sum.finish()].concat()
    }

    fn verify(bytes: &[u8], chunk_size: usize) -> Result<(), TrailerError> {
        let mut verifier = BackupVerifier::default();
        bytes.chunks(chunk_size).for_each(|chunk| verifier.update(chunk));
        verifier.finish()
    }

    #[test]
    fn verifies_chunks_of_any_size() {
        let file = with_trailer(&[7; 1_000]);
        for chunk_size in [1, TRAILER_LEN - 1, TRAILER_LEN, TRAILER_LEN + 1, 5_000] {
            assert_eq!(verify(&file, chunk_size), Ok(()), "{chunk_size}");
        }
        assert_eq!(verify(&with_trailer(b""), 10), Ok(()));
    }

    #[test]
    fn detects_corruption_and_truncation() {
        let whole = with_trailer(&[7; 1_000]);
        // Byte 1,020 is in the trailer's checksum. The others are in the content.
        for index in [0, 500, 999, 1_020] {
            let mut changed = whole.clone();
            changed[index] ^= 1;
            assert_eq!(verify(&changed, 100), Err(TrailerError::Checksum), "{index}");
        }
        assert_eq!(verify(&whole[..whole.len() - 1], 100), Err(TrailerError::Missing));
        assert_eq!(verify(&whole[1..], 100), Err(TrailerError::Checksum));
        assert_eq!(verify(b"", 100), Err(TrailerError::Missing));
    }
}
