//! Holds an archive between a fast and a slow side, in constant memory.

use std::io::{self, BufReader, Cursor, Read};

use anyhow::{Result, ensure};
use futures::{StreamExt as _, stream};
use shoal_proto::limits::CHUNK_BYTES_MAX;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};

use crate::engine::Upload;

/// This much stays in memory, so that a copied secret does not reach the disk.
const MEMORY_BYTES_MAX: usize = 2 << 20;
/// The disk space that stays free for the node's tasks, besides room for the extracted files.
const RESERVE_BYTES: u64 = 256 << 20;

pub(super) struct Spool {
    directory: String,
    start: Vec<u8>,
    /// A file without a name, which disappears when it is closed.
    rest: Option<File>,
    length: u64,
}

impl Spool {
    pub(super) const fn new(directory: String) -> Self {
        Self {
            directory,
            start: Vec::new(),
            rest: None,
            length: 0,
        }
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.length += bytes.len() as u64;
        if self.length <= MEMORY_BYTES_MAX as u64 {
            self.start.extend(bytes);
            return Ok(());
        }
        let disk = rustix::fs::statvfs(&self.directory)?;
        ensure!(
            disk.f_bavail.saturating_mul(disk.f_frsize) > self.length + RESERVE_BYTES,
            "the node has too little space in {}: a copy needs twice its size there, plus {} MiB",
            self.directory,
            RESERVE_BYTES >> 20
        );
        let file = match &mut self.rest {
            Some(file) => file,
            None => self.rest.insert(tempfile::tempfile_in(&self.directory)?.into()),
        };
        Ok(file.write_all(bytes).await?)
    }

    /// Returns a blocking reader of the content. It shares its position with [`Self::into_chunks`], so it must end first.
    pub(super) async fn reader(&mut self) -> io::Result<Box<dyn Read + Send>> {
        let start = Cursor::new(self.start.clone());
        let Some(file) = &mut self.rest else {
            return Ok(Box::new(start));
        };
        file.flush().await?;
        file.rewind().await?;
        let rest = BufReader::new(file.try_clone().await?.into_std().await);
        Ok(Box::new(Read::chain(start, rest)))
    }

    /// Returns the content, in chunks that fit a message.
    pub(super) async fn into_chunks(self) -> io::Result<Upload> {
        let mut reader: Box<dyn AsyncRead + Send + Unpin> = Box::new(Cursor::new(self.start));
        if let Some(mut file) = self.rest {
            file.flush().await?;
            file.rewind().await?;
            reader = Box::new(reader.chain(file));
        }
        let chunks = stream::try_unfold(reader, |mut reader| async move {
            let mut chunk = vec![0; CHUNK_BYTES_MAX];
            let length = reader.read(&mut chunk).await?;
            chunk.truncate(length);
            Ok((length > 0).then(|| (chunk.into(), reader)))
        });
        Ok(chunks.boxed())
    }
}
