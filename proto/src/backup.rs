//! The checksum trailer of a volume backup.
//!
//! A backup is a gzipped tar archive followed by one empty gzip member, which holds the SHA-256 of all
//! preceding bytes in its extra field. The trailer detects truncation and corruption, and any `tar` can still
//! read the file.

use sha2::Digest as _;

/// Length of the trailer in bytes.
pub const END_LEN: usize = 58;
/// The start of the trailer: a gzip header with 36 extra bytes, holding a subfield `SH` for the checksum.
const BEFORE: [u8; 16] = [0x1f, 0x8b, 8, 4, 0, 0, 0, 0, 0, 255, 36, 0, b'S', b'H', 32, 0];
/// The end of the trailer: an empty deflate block, its CRC-32 and its length.
const AFTER: [u8; 10] = [3, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Computes the trailer while a backup is written.
#[derive(Debug, Clone, Default)]
pub struct Sum(sha2::Sha256);

impl Sum {
    /// Hashes the next bytes of the backup.
    pub fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the trailer to append to the backup.
    #[must_use]
    pub fn end(self) -> [u8; END_LEN] {
        let mut end = [0; END_LEN];
        let sum = self.0.finalize();
        let parts = BEFORE.iter().chain(sum.iter()).chain(&AFTER);
        end.iter_mut().zip(parts).for_each(|(byte, part)| *byte = *part);
        end
    }
}

/// An error from verifying a volume backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    /// The file does not end with a trailer.
    #[error("it is cut off, or was not made by `shoal volume backup`")]
    NoEnd,
    /// The checksum does not match the content.
    #[error("its checksum does not fit: it was damaged or changed")]
    Sum,
}

/// Verifies a backup while it is read.
#[derive(Debug, Clone, Default)]
pub struct Check {
    sum: Sum,
    /// The last bytes read. They are not hashed yet, because they may be the trailer.
    held: Vec<u8>,
}

impl Check {
    /// Processes the next bytes of the backup.
    pub fn add(&mut self, bytes: &[u8]) {
        self.held.extend_from_slice(bytes);
        if let Some(more) = self.held.len().checked_sub(END_LEN) {
            self.sum.add(&self.held[..more]);
            self.held.drain(..more);
        }
    }

    /// Verifies the trailer at the end of the input.
    ///
    /// # Errors
    /// Fails if the trailer is missing or the checksum does not match.
    pub fn end(self) -> Result<(), Broken> {
        if !self.held.starts_with(&BEFORE) || !self.held.ends_with(&AFTER) {
            return Err(Broken::NoEnd);
        }
        if self.sum.end() != self.held.as_slice() {
            return Err(Broken::Sum);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Broken, Check, END_LEN, Sum};

    fn file(bytes: &[u8]) -> Vec<u8> {
        let mut sum = Sum::default();
        sum.add(bytes);
        [bytes, &sum.end()].concat()
    }

    fn check(bytes: &[u8], piece: usize) -> Result<(), Broken> {
        let mut check = Check::default();
        bytes.chunks(piece).for_each(|piece| check.add(piece));
        check.end()
    }

    #[test]
    fn a_backup_is_taken_in_pieces_of_any_size() {
        let file = file(&[7; 1_000]);
        for piece in [1, END_LEN - 1, END_LEN, END_LEN + 1, 5_000] {
            assert_eq!(check(&file, piece), Ok(()), "{piece}");
        }
        assert_eq!(check(&self::file(b""), 10), Ok(()));
    }

    #[test]
    fn one_bit_or_one_byte_less_is_noticed() {
        let whole = file(&[7; 1_000]);
        for at in [0, 500, 999, 1_020] {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            assert_eq!(check(&changed, 100), Err(Broken::Sum), "{at}");
        }
        assert_eq!(check(&whole[..whole.len() - 1], 100), Err(Broken::NoEnd));
        assert_eq!(check(&whole[1..], 100), Err(Broken::Sum));
        assert_eq!(check(b"", 100), Err(Broken::NoEnd));
    }
}
