//! Encrypted snapshot files. A snapshot is written to a `.part` file, synced and renamed to `.snap`. The
//! newest two are kept.
//!
//! Files are read and written in chunks, so the encoded state is never in memory as a whole. Each record
//! after the format version is sealed and prefixed with its length:
//!
//! ```text
//! magic | format version | header (last log id, membership) | chunk ... | end marker
//! ```

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::crypto::{SealError, SealSessionId, Sealer};
use super::error::OpenError;
use super::file::sync_parent_dir;
use super::record::{decode_snapshot_meta, encode_snapshot_meta};
use super::types::{LogId, SnapshotMeta, term_of};

/// The name of the snapshot directory in the Raft directory.
pub(super) const SNAPSHOTS_DIR: &str = "snapshots";

const MAGIC: &[u8; 8] = b"SHOALSNP";
const FORMAT: u32 = 1;

/// Plaintext size of one chunk.
const CHUNK_BYTES: usize = 256 * 1024;

/// Maximum size of a sealed record. It bounds the allocation for a corrupt length prefix.
const MAX_SEALED_BYTES: usize = CHUNK_BYTES + 1024;

/// Number of snapshots kept on disk.
const KEPT_SNAPSHOTS: usize = 2;

/// The snapshot directory.
pub(crate) struct SnapshotStore {
    dir: PathBuf,
    sealer: Arc<Sealer>,
    // Serializes changes to the `.snap` files.
    files_lock: Mutex<()>,
}

/// A snapshot file: either a kept one, or a `.part` file that is not installed yet.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) meta: SnapshotMeta,
    pub(crate) size_bytes: u64,
    /// The sealer's session when the file was created or validated. A key rotation starts a new session.
    session: SealSessionId,
}

impl SnapshotStore {
    /// Opens or creates the directory and deletes leftover `.part` files.
    pub(crate) fn open(dir: &Path, sealer: Arc<Sealer>) -> Result<Self, OpenError> {
        fs::create_dir_all(dir).map_err(OpenError::io(dir))?;
        for item in fs::read_dir(dir).map_err(OpenError::io(dir))? {
            let path = item.map_err(OpenError::io(dir))?.path();
            if path.extension().is_some_and(|e| e == "part") {
                fs::remove_file(&path).map_err(OpenError::io(&path))?;
            }
        }
        Ok(SnapshotStore {
            dir: dir.to_path_buf(),
            sealer,
            files_lock: Mutex::new(()),
        })
    }

    /// Returns the newest intact snapshot, or an error if all are damaged or the format is too new.
    ///
    /// A damaged snapshot is logged and the previous one is tried. That one is usable only if the log still
    /// has all later entries.
    pub(crate) fn newest(&self) -> Result<Option<SnapshotFile>, OpenError> {
        let mut damaged = None;
        for path in self.list().map_err(OpenError::io(&self.dir))?.iter().rev() {
            match self.validate(path) {
                Ok(stored) => return Ok(Some(stored)),
                Err(newer @ OpenError::NewerFormat { .. }) => return Err(newer),
                Err(error) => {
                    tracing::error!(path = %path.display(), %error, "a snapshot is damaged");
                    damaged = Some(error);
                }
            }
        }
        damaged.map_or(Ok(None), Err)
    }

    /// Returns the error for a log that was purged up to `purged`, beyond the newest intact snapshot.
    pub(crate) fn explain_gap(&self, purged: LogId) -> OpenError {
        let newest = self.list().ok().and_then(|mut paths| paths.pop());
        let damage = newest.and_then(|path| self.validate(&path).err());
        damage.unwrap_or_else(|| OpenError::SnapshotMissing {
            dir: self.dir.clone(),
            purged: purged.index,
        })
    }

    /// Creates a `.part` file for the snapshot that `meta` describes.
    pub(crate) fn create(&self, meta: SnapshotMeta) -> io::Result<SnapshotWriter> {
        let name = file_stem(&meta);
        let header = encode_snapshot_meta(meta.last_log_id.as_ref(), &meta.last_membership);
        let path = self
            .dir
            .join(format!("{name}.{:08x}.part", rand::random::<u32>()));
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        let mut writer = SnapshotWriter {
            out: BufWriter::new(file),
            sealer: self.sealer.clone(),
            stored: SnapshotFile {
                path,
                meta,
                size_bytes: 0,
                session: self.sealer.session(),
            },
            pending: Vec::new(),
            chunk_count: 0,
            finished: false,
        };
        writer.out.write_all(MAGIC)?;
        writer.out.write_all(&FORMAT.to_le_bytes())?;

        writer.seal(&context("head", 0), &header)?;
        Ok(writer)
    }

    /// Renames a finished file to `.snap` and deletes all but the newest two snapshots.
    pub(crate) fn commit(&self, stored: &SnapshotFile) -> io::Result<SnapshotFile> {
        let _guard = self.files_lock.lock().expect("lock is not poisoned");
        if stored.session != self.sealer.session() {
            // The key was rotated while the file was written, and the old key may already be deleted.
            self.reseal_file(stored)?;
        }
        let path = self.dir.join(format!("{}.snap", file_stem(&stored.meta)));
        if stored.path != path {
            fs::rename(&stored.path, &path)?;
            sync_parent_dir(&path)?;
        }
        let paths = self.list()?;
        for old in &paths[..paths.len().saturating_sub(KEPT_SNAPSHOTS)] {
            fs::remove_file(old)?;
        }
        Ok(SnapshotFile {
            path,
            ..stored.clone()
        })
    }

    /// Reseals the kept snapshots with the current key. Skips a damaged snapshot unless it is the newest.
    pub(crate) fn reseal(&self) -> io::Result<()> {
        let _guard = self.files_lock.lock().expect("lock is not poisoned");
        let paths = self.list()?;
        for path in &paths {
            match self.validate(path) {
                Ok(stored) => self.reseal_file(&stored)?,
                Err(_) if Some(path) != paths.last() => {}
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(())
    }

    fn reseal_file(&self, stored: &SnapshotFile) -> io::Result<()> {
        let copy = self.write_with(&stored.meta, |out| {
            io::copy(&mut self.read(stored)?, out).map(drop)
        })?;
        fs::rename(copy.path, &stored.path)?;
        sync_parent_dir(&stored.path)
    }

    /// Writes and syncs a complete `.part` file. Call `commit` to make it a kept snapshot.
    pub(crate) fn write_all(&self, meta: &SnapshotMeta, bytes: &[u8]) -> io::Result<SnapshotFile> {
        self.write_with(meta, |out| out.write_all(bytes))
    }

    /// Like [`Self::write_all`], but `encode` writes the content.
    pub(crate) fn write_with(
        &self,
        meta: &SnapshotMeta,
        encode: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<SnapshotFile> {
        let mut sink = ErrorCapturingWriter {
            writer: self.create(meta.clone())?,
            failure: None,
        };
        if let Err(error) = encode(&mut sink) {
            return Err(sink.failure.unwrap_or(error));
        }
        sink.writer.finish()
    }

    pub(crate) fn read(&self, stored: &SnapshotFile) -> io::Result<SnapshotReader> {
        self.open_reader(&stored.path)
            .map(|(reader, _)| reader)
            .map_err(io::Error::other)
    }

    /// Reads a whole snapshot into memory.
    #[cfg(test)]
    pub(crate) fn read_all(&self, stored: &SnapshotFile) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        self.read(stored)?.read_to_end(&mut out)?;
        Ok(out)
    }

    // Lists the kept snapshots, oldest first. File names sort by index, then by term.
    fn list(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for item in fs::read_dir(&self.dir)? {
            let path = item?.path();
            if path.extension().is_some_and(|e| e == "snap") {
                paths.push(path);
            }
        }
        paths.sort();
        Ok(paths)
    }

    /// Reads and authenticates a whole file, and returns its description.
    fn validate(&self, path: &Path) -> Result<SnapshotFile, OpenError> {
        let (mut reader, meta) = self.open_reader(path)?;
        let mut size_bytes = 0;
        while let Some(chunk) = reader.next_chunk().map_err(|e| OpenError::damaged(path, e))? {
            size_bytes += chunk.len() as u64;
        }
        Ok(SnapshotFile {
            path: path.to_path_buf(),
            meta,
            size_bytes,
            session: self.sealer.session(),
        })
    }

    fn open_reader(&self, path: &Path) -> Result<(SnapshotReader, SnapshotMeta), OpenError> {
        let file = File::open(path).map_err(OpenError::io(path))?;
        let mut input = BufReader::new(file);
        let mut head = [0u8; 12];
        read_exact(&mut input, &mut head).map_err(|e| OpenError::damaged(path, e))?;
        if &head[..8] != MAGIC {
            return Err(OpenError::damaged(path, "invalid snapshot header"));
        }
        let found = u32::from_le_bytes(head[8..].try_into().expect("four bytes"));
        if found > FORMAT {
            return Err(OpenError::NewerFormat {
                path: path.to_path_buf(),
                found,
                supported: FORMAT,
            });
        }
        let mut reader = SnapshotReader {
            input,
            sealer: self.sealer.clone(),
            chunk_count: 0,
            ended: false,
            unread: VecDeque::new(),
        };
        let header = reader
            .read_record(&context("head", 0))
            .map_err(|e| OpenError::damaged(path, e))?;
        let (last_log_id, last_membership) =
            decode_snapshot_meta(&header).map_err(|e| OpenError::damaged(path, e))?;
        Ok((
            reader,
            SnapshotMeta {
                last_log_id,
                last_membership,
            },
        ))
    }
}

/// Writes a snapshot file. If it is dropped unfinished, for example after an error, it deletes the file.
pub(crate) struct SnapshotWriter {
    out: BufWriter<File>,
    sealer: Arc<Sealer>,
    stored: SnapshotFile,
    /// The plaintext of the chunk that is being filled.
    pending: Vec<u8>,
    chunk_count: u64,
    finished: bool,
}

impl SnapshotWriter {
    pub(crate) fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        self.stored.size_bytes += data.len() as u64;
        while !data.is_empty() {
            let (head, rest) = data.split_at(data.len().min(CHUNK_BYTES - self.pending.len()));
            self.pending.extend_from_slice(head);
            data = rest;
            if self.pending.len() == CHUNK_BYTES {
                self.flush_chunk()?;
            }
        }
        Ok(())
    }

    /// Writes the end marker and syncs the file, which keeps its `.part` name.
    pub(crate) fn finish(mut self) -> io::Result<SnapshotFile> {
        if !self.pending.is_empty() {
            self.flush_chunk()?;
        }
        // The end marker authenticates the chunk count, which detects truncation at a chunk boundary.
        let end = context("end", self.chunk_count);
        self.seal(&end, b"")?;
        self.out.flush()?;
        self.out.get_ref().sync_all()?;
        self.finished = true;
        Ok(self.stored.clone())
    }

    fn flush_chunk(&mut self) -> io::Result<()> {
        let chunk = std::mem::take(&mut self.pending);
        self.seal(&context("piece", self.chunk_count), &chunk)?;
        self.chunk_count += 1;
        // Reuse the buffer for the next chunk.
        self.pending = chunk;
        self.pending.clear();
        Ok(())
    }

    fn seal(&mut self, context: &[u8], plain: &[u8]) -> io::Result<()> {
        let sealed = self.sealer.seal(context, plain);
        self.out.write_all(&(sealed.len() as u32).to_le_bytes())?;
        self.out.write_all(&sealed)
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.finished
            && let Err(error) = fs::remove_file(&self.stored.path)
        {
            tracing::warn!(path = %self.stored.path.display(), %error, "failed to remove an incomplete snapshot");
        }
    }
}

/// A `Write` adapter that saves the original I/O error. Encoders wrap errors, which would hide a full disk.
struct ErrorCapturingWriter {
    writer: SnapshotWriter,
    failure: Option<io::Error>,
}

impl Write for ErrorCapturingWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if let Err(error) = self.writer.write(data) {
            let kind = error.kind();
            self.failure = Some(error);
            return Err(kind.into());
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads and authenticates a snapshot file.
pub(crate) struct SnapshotReader {
    input: BufReader<File>,
    sealer: Arc<Sealer>,
    chunk_count: u64,
    ended: bool,
    /// The unread rest of the current chunk.
    unread: VecDeque<u8>,
}

impl Read for SnapshotReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            self.unread = self.next_chunk()?.unwrap_or_default().into();
        }
        self.unread.read(out)
    }
}

impl SnapshotReader {
    /// Returns the next chunk, or `None` after the end marker.
    pub(crate) fn next_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        if self.ended {
            return Ok(None);
        }
        let sealed = self.read_sealed()?;
        match self
            .sealer
            .open_record(&context("piece", self.chunk_count), &sealed)
        {
            Ok(chunk) => {
                self.chunk_count += 1;
                Ok(Some(chunk))
            }
            // Records have no type tag, so one that does not open as a chunk must be the end marker.
            Err(SealError::AuthenticationFailed) => {
                self.sealer
                    .open_record(&context("end", self.chunk_count), &sealed)
                    .map_err(io::Error::other)?;
                self.ended = true;
                Ok(None)
            }
            Err(other) => Err(io::Error::other(other)),
        }
    }

    fn read_record(&mut self, context: &[u8]) -> io::Result<Vec<u8>> {
        let sealed = self.read_sealed()?;
        self.sealer
            .open_record(context, &sealed)
            .map_err(io::Error::other)
    }

    fn read_sealed(&mut self) -> io::Result<Vec<u8>> {
        let mut len = [0u8; 4];
        read_exact(&mut self.input, &mut len)?;
        let len = u32::from_le_bytes(len) as usize;
        if len > MAX_SEALED_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "chunk length exceeds the limit",
            ));
        }
        let mut sealed = vec![0u8; len];
        read_exact(&mut self.input, &mut sealed)?;
        Ok(sealed)
    }
}

/// Like [`Read::read_exact`], with an error message for operators.
fn read_exact(input: &mut impl Read, buffer: &mut [u8]) -> io::Result<()> {
    input.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "the file ends too early"),
        _ => error,
    })
}

/// Returns the associated data of a record, which binds it to its kind and its position in the file. The
/// kinds are part of the file format: `head`, `piece` for a chunk, and `end`.
fn context(part: &str, number: u64) -> Vec<u8> {
    [
        b"raft snapshot ".as_slice(),
        part.as_bytes(),
        &number.to_le_bytes(),
    ]
    .concat()
}

fn file_stem(meta: &SnapshotMeta) -> String {
    let sort_key = |id: &LogId| (id.index, term_of(id));
    let (index, term) = meta.last_log_id.as_ref().map_or((0, 0), sort_key);
    format!("{index:020}-{term:020}")
}

#[cfg(test)]
mod tests;
