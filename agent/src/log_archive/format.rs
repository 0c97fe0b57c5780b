//! The file format of a saved log. Numbers are big-endian, and every function that touches a file blocks.
//!
//! ```text
//! header          format (1 byte), is_cut (1), chunks (8), first_ns (8)
//! gzip, repeated  stderr (1), length (4) and text of the time, length (4) and bytes of the output
//! ```

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Seek as _, Write as _};
use std::path::Path;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use tempfile::NamedTempFile;

use crate::clock;
use crate::engine::LogChunk;

const FORMAT: u8 = 1;
/// The size of a log before compression.
const LOG_BYTES_MAX: usize = 64 << 20;
/// The amount that is compressed or decompressed at a time.
const BATCH_BYTES: usize = 64 << 10;
/// The size of a chunk's flag and two lengths.
const FRAME_BYTES: usize = 9;

#[derive(Debug, Default)]
pub(super) struct LogHeader {
    /// Whether the copy ended before the log did.
    pub(super) is_cut: bool,
    pub(super) chunks: u64,
    /// The time of the first chunk.
    pub(super) first_ns: u64,
}

impl LogHeader {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT, u8::from(self.is_cut)];
        bytes.extend(self.chunks.to_be_bytes());
        bytes.extend(self.first_ns.to_be_bytes());
        bytes
    }

    fn decode(file: &mut File) -> io::Result<Self> {
        let [format, is_cut] = next_bytes::<2>(file)?;
        if format != FORMAT {
            return Err(io::Error::other("it is damaged, or from a newer agent"));
        }
        Ok(Self {
            is_cut: is_cut != 0,
            chunks: u64::from_be_bytes(next_bytes(file)?),
            first_ns: u64::from_be_bytes(next_bytes(file)?),
        })
    }
}

pub(super) fn read_header(path: &Path) -> io::Result<LogHeader> {
    LogHeader::decode(&mut File::open(path)?)
}

/// Writes a log to a temporary file that only its owner can read.
pub(super) struct LogWriter {
    encoder: GzEncoder<NamedTempFile>,
    header: LogHeader,
    /// The encoded chunks that are not compressed yet.
    batch: Vec<u8>,
    total_bytes: usize,
}

impl LogWriter {
    pub(super) fn create(dir: &Path) -> io::Result<Self> {
        let (mut file, header) = (NamedTempFile::new_in(dir)?, LogHeader::default());
        file.write_all(&header.encode())?;
        Ok(Self {
            encoder: GzEncoder::new(file, Compression::new(3)),
            header,
            batch: Vec::new(),
            total_bytes: 0,
        })
    }

    /// Adds a chunk to the batch. Returns `false` instead if the log would become too large.
    pub(super) fn push(&mut self, chunk: &LogChunk) -> bool {
        self.total_bytes += encoded_bytes(chunk);
        if self.total_bytes > LOG_BYTES_MAX {
            return false;
        }
        if self.header.chunks == 0 {
            self.header.first_ns = clock::parse_rfc3339_ns(&chunk.time).unwrap_or(0);
        }
        self.header.chunks += 1;
        self.batch.push(u8::from(chunk.stderr));
        for field in [chunk.time.as_bytes(), &chunk.bytes[..]] {
            self.batch.extend((field.len() as u32).to_be_bytes());
            self.batch.extend_from_slice(field);
        }
        true
    }

    pub(super) fn has_full_batch(&self) -> bool {
        self.batch.len() >= BATCH_BYTES
    }

    pub(super) fn compress(mut self) -> io::Result<Self> {
        self.encoder.write_all(&self.batch)?;
        self.batch.clear();
        Ok(self)
    }

    /// Completes the file and renames it to `path`.
    pub(super) fn finish(self, path: &Path, is_cut: bool) -> io::Result<()> {
        let Self { encoder, header, .. } = self.compress()?;
        let mut file = encoder.finish()?;
        file.rewind()?;
        file.write_all(&LogHeader { is_cut, ..header }.encode())?;
        file.persist(path)?;
        Ok(())
    }
}

pub(super) struct LogReader(BufReader<GzDecoder<File>>);

impl LogReader {
    /// Opens a log at its last `tail` chunks, or at its start.
    pub(super) fn open(path: &Path, tail: Option<u64>) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let header = LogHeader::decode(&mut file)?;
        let mut reader = Self(BufReader::new(GzDecoder::new(file)));
        for _ in 0..header.chunks.saturating_sub(tail.unwrap_or(u64::MAX)) {
            reader.next_chunk()?;
        }
        Ok(reader)
    }

    /// Returns the next chunks, as a step of `stream::try_unfold`.
    pub(super) fn next_batch(mut self) -> io::Result<Option<(Vec<LogChunk>, Self)>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES && !self.0.fill_buf()?.is_empty() {
            let chunk = self.next_chunk()?;
            bytes += encoded_bytes(&chunk);
            batch.push(chunk);
        }
        Ok((!batch.is_empty()).then_some((batch, self)))
    }

    fn next_chunk(&mut self) -> io::Result<LogChunk> {
        let [stderr] = next_bytes::<1>(&mut self.0)?;
        Ok(LogChunk {
            stderr: stderr != 0,
            time: String::from_utf8(self.next_field()?).map_err(io::Error::other)?,
            bytes: self.next_field()?.into(),
        })
    }

    fn next_field(&mut self) -> io::Result<Vec<u8>> {
        let length = u32::from_be_bytes(next_bytes(&mut self.0)?) as usize;
        if length > LOG_BYTES_MAX {
            return Err(io::Error::other("it is damaged"));
        }
        let mut field = vec![0; length];
        self.0.read_exact(&mut field)?;
        Ok(field)
    }
}

fn encoded_bytes(chunk: &LogChunk) -> usize {
    FRAME_BYTES + chunk.time.len() + chunk.bytes.len()
}

fn next_bytes<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}
