//! Decrypts and verifies a backup while it downloads. age and gzip block, so they run on a thread between two
//! bounded channels, and the memory does not grow with the backup.

use std::io::{self, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use flate2::read::MultiGzDecoder;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use shoal_proto::backup::BackupVerifier;
use shoal_proto::cluster_backup::{BackupError, decrypt_with_identity, read_plaintext};
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_remote::bucket::Download;
use shoal_remote::http_client::HttpError;
use shoal_remote::layout::BackupKind;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::catalog::ListedBackup;

const QUEUED_CHUNKS: usize = 8;

/// A volume's archive, a command's plain output, or the still encrypted state of the cluster. The content is
/// complete only if the stream ends without an error.
pub(super) type BackupContent = BoxStream<'static, anyhow::Result<Vec<u8>>>;

/// Without `identity`, the content is the object itself, and only its size is checked.
pub(super) fn content(download: Download, backup: &ListedBackup, identity: Option<PathBuf>) -> BackupContent {
    let (kind, size_bytes) = (backup.name.kind, backup.metadata.size_bytes);
    let context = format!("cannot read {backup}");
    let input = DownloadReader::start(download);
    let (output, chunks) = mpsc::channel(QUEUED_CHUNKS);
    let thread = tokio::task::spawn_blocking(move || {
        let send = |bytes: &[u8]| output.blocking_send(bytes.to_vec()).map_err(io::Error::other);
        if let Some(identity) = identity {
            return decrypt(input, kind, &identity, send);
        }
        ensure!(
            read_to_end(TeeReader(input, send))? == size_bytes,
            BackupError::Damaged
        );
        Ok(())
    });
    let result = async move { thread.await?.context(context) };
    let error = result
        .map(|result| stream::iter(result.err().map(Err)))
        .flatten_stream();
    ReceiverStream::new(chunks).map(Ok).chain(error).boxed()
}

fn decrypt(
    input: impl Read,
    kind: BackupKind,
    identity: &Path,
    send: impl Fn(&[u8]) -> io::Result<()>,
) -> anyhow::Result<()> {
    match kind {
        BackupKind::Cluster => {
            let plaintext = decrypt_with_identity(BufReader::new(TeeReader(input, send)), identity)?;
            read_plaintext(plaintext, &mut io::sink())?;
        }
        BackupKind::Output => {
            let plaintext = decrypt_with_identity(BufReader::new(input), identity)?;
            // This decoder reads past the gzip member, so age checks the end of the file.
            read_to_end(TeeReader(MultiGzDecoder::new(plaintext), send))?;
        }
        BackupKind::Files => {
            let plaintext = decrypt_with_identity(BufReader::new(input), identity)?;
            let mut verifier = BackupVerifier::default();
            read_to_end(TeeReader(plaintext, |bytes: &[u8]| {
                verifier.update(bytes);
                send(bytes)
            }))?;
            verifier.finish().map_err(|_| BackupError::Damaged)?;
        }
    }
    Ok(())
}

/// Reads in chunks that fit a message of `RestoreVolume`, and returns the number of bytes.
fn read_to_end(mut reader: impl Read) -> Result<u64, BackupError> {
    let (mut chunk, mut total) = (vec![0; CHUNK_BYTES_MAX], 0);
    loop {
        match reader.read(&mut chunk).map_err(BackupError::from_io)? {
            0 => return Ok(total),
            count => total += count as u64,
        }
    }
}

/// A reader that also passes its bytes to a function.
struct TeeReader<R, F>(R, F);

impl<R: Read, F: FnMut(&[u8]) -> io::Result<()>> Read for TeeReader<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        if count > 0 {
            (self.1)(&buffer[..count])?;
        }
        Ok(count)
    }
}

/// A blocking reader of a download, which a task on the runtime receives.
struct DownloadReader {
    chunks: mpsc::Receiver<Result<Vec<u8>, HttpError>>,
    current: Cursor<Vec<u8>>,
}

impl DownloadReader {
    fn start(mut download: Download) -> Self {
        let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS);
        tokio::spawn(async move {
            while let Some(chunk) = download.chunk().await.transpose() {
                let has_failed = chunk.is_err();
                if sender.send(chunk.map(Vec::from)).await.is_err() || has_failed {
                    break;
                }
            }
        });
        Self {
            chunks,
            current: Cursor::default(),
        }
    }
}

impl Read for DownloadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.position() == self.current.get_ref().len() as u64 {
            let Some(chunk) = self.chunks.blocking_recv() else {
                break;
            };
            let broken =
                |error| io::Error::other(format!("the download broke off ({error}): run the command again"));
            self.current = Cursor::new(chunk.map_err(broken)?);
        }
        self.current.read(buffer)
    }
}
