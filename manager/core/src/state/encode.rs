//! Encodes proposals and snapshots: a header with the format and the compatibility level, then positional
//! MessagePack.
//!
//! The content has exactly the fields of its level (see [`shoal_proto::level`]), and newer fields decode as
//! their default. An unknown field, variant, format or level is an error, and is never dropped.

use std::io::{self, BufReader, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_proto::level;

use super::change::{Change, FORMAT, Proposal};
use super::limit::{ENTRY_BYTES_MAX, LimitError, check_limit};
use super::{LEVEL, Object, State};

/// The format (2 bytes) and the level (4 bytes), both big-endian.
const HEADER_BYTES: usize = 6;
const BUFFER_BYTES: usize = 1024;

/// An error from encoding a proposal or snapshot.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// A size or count limit is exceeded.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// The content needs a higher level, or the encoder failed.
    #[error(transparent)]
    Content(#[from] level::EncodeError),
    /// The writer failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An error from decoding a proposal or snapshot. The manager stops rather than continue with partial data.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The reader failed.
    #[error("cannot read the {what}")]
    Io {
        /// `snapshot` or `proposal`.
        what: &'static str,
        /// The reader's error.
        source: io::Error,
    },
    /// The input is shorter than the header.
    #[error("{what} is truncated: {found} bytes is shorter than the {HEADER_BYTES}-byte header")]
    Short {
        /// `snapshot` or `proposal`.
        what: &'static str,
        /// The input's length in bytes.
        found: usize,
    },
    /// The input has an unsupported format, such as that of a newer build.
    #[error("{what} has format {found}, but this build supports up to {supported}: install a newer version")]
    Format {
        /// `snapshot` or `proposal`.
        what: &'static str,
        /// The format in the header.
        found: u16,
        /// The format that this build supports.
        supported: u16,
    },
    /// The input was written at a newer level.
    #[error("{what} has level {found}, but this build supports up to {supported}: install a newer version")]
    Level {
        /// `snapshot` or `proposal`.
        what: &'static str,
        /// The level in the header.
        found: u32,
        /// The newest level that this build supports.
        supported: u32,
    },
    /// The input is corrupt, or contains a field or variant that this build does not know.
    #[error(
        "{what} of format {format} and level {level} is corrupt or contains fields unknown to this build"
    )]
    Unknown {
        /// `snapshot` or `proposal`.
        what: &'static str,
        /// The format in the header.
        format: u16,
        /// The level in the header.
        level: u32,
        /// The decoder's error.
        source: rmp_serde::decode::Error,
    },
    /// The format or level in the body differs from the header.
    #[error("{what} has format {format} and level {level} in its header, but its body does not match")]
    Header {
        /// `snapshot` or `proposal`.
        what: &'static str,
        /// The format in the header.
        format: u16,
        /// The level in the header.
        level: u32,
    },
}

impl State {
    /// Sets the proposal's level to the cluster's and encodes it. An entry that raises the level carries the
    /// new level, so that older managers reject the log from that entry on.
    ///
    /// Fails if the proposal exceeds a limit or uses a field or variant above the cluster's level.
    pub fn encode_entry(&self, proposal: &mut Proposal) -> Result<Vec<u8>, EncodeError> {
        let changes = proposal
            .transactions
            .iter()
            .flat_map(|transaction| &transaction.changes);
        let new_levels = changes.filter_map(|change| match change {
            Change::Put(Object::Cluster(cluster)) => Some(cluster.level),
            _ => None,
        });
        proposal.level = new_levels.fold(self.level(), u32::max);
        proposal.to_bytes()
    }
}

impl Proposal {
    /// Encodes the proposal as a log entry.
    ///
    /// Fails if a limit is exceeded, including [`ENTRY_BYTES_MAX`].
    pub fn to_bytes(&self) -> Result<Vec<u8>, EncodeError> {
        self.check_limits()?;
        let bytes = encode(self.level, self)?;
        check_limit("entry size in bytes", bytes.len(), ENTRY_BYTES_MAX)?;
        Ok(bytes)
    }

    /// Decodes a log entry.
    ///
    /// Fails if the entry is corrupt, was written by a newer build, or contains an unknown field or variant.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (level, proposal): (u32, Self) = decode("proposal", bytes)?;
        if proposal.format != FORMAT || proposal.level != level {
            return Err(DecodeError::Header {
                what: "proposal",
                format: FORMAT,
                level,
            });
        }
        Ok(proposal)
    }
}

/// Returns the size of a stored value in a log entry or a snapshot.
pub fn stored_bytes(value: &impl Serialize) -> usize {
    let mut bytes = Vec::new();
    level::encode(&mut bytes, level::CURRENT, value).expect("stored values are made of plain data");
    bytes.len()
}

/// Encodes a header followed by `content`.
pub(super) fn encode(level: u32, content: &impl Serialize) -> Result<Vec<u8>, EncodeError> {
    let mut bytes = Vec::with_capacity(256);
    encode_to(&mut bytes, level, content)?;
    Ok(bytes)
}

pub(super) fn encode_to(
    out: &mut dyn Write,
    level: u32,
    content: &impl Serialize,
) -> Result<(), EncodeError> {
    out.write_all(&FORMAT.to_be_bytes())?;
    out.write_all(&level.to_be_bytes())?;
    Ok(level::encode(out, level, content)?)
}

/// Returns the level from the header and the decoded content. Trailing bytes are an error.
pub(super) fn decode<T: DeserializeOwned>(
    what: &'static str,
    mut input: impl Read,
) -> Result<(u32, T), DecodeError> {
    // With one reader type, the program contains each stored type's decoder only once.
    let mut input = BufReader::with_capacity(BUFFER_BYTES, &mut input as &mut dyn Read);
    let io_error = |source| DecodeError::Io { what, source };
    let mut header = Vec::with_capacity(HEADER_BYTES);
    input
        .by_ref()
        .take(HEADER_BYTES as u64)
        .read_to_end(&mut header)
        .map_err(io_error)?;
    let [high, low, level @ ..] =
        <[u8; HEADER_BYTES]>::try_from(header).map_err(|header| DecodeError::Short {
            what,
            found: header.len(),
        })?;
    let (format, level) = (u16::from_be_bytes([high, low]), u32::from_be_bytes(level));
    if format != FORMAT {
        return Err(DecodeError::Format {
            what,
            found: format,
            supported: FORMAT,
        });
    }
    if level > LEVEL {
        return Err(DecodeError::Level {
            what,
            found: level,
            supported: LEVEL,
        });
    }
    let content_error = |source| DecodeError::Unknown {
        what,
        format,
        level,
        source,
    };
    let content = rmp_serde::decode::from_read(&mut input).map_err(content_error)?;
    if input.read(&mut [0]).map_err(io_error)? > 0 {
        return Err(content_error(rmp_serde::decode::Error::LengthMismatch(0)));
    }
    Ok((level, content))
}

#[cfg(test)]
mod tests;
