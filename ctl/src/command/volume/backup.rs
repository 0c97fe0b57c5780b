//! `shoal volume backup` and `shoal volume restore`: stream a volume's contents to or from a local file.
//!
//! A backup file gets its final name only after its checksum is verified, so a failed backup leaves no
//! partial file. Output to a pipe can be verified only after it has been written.

use std::cell::Cell;
use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, ValueHint};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};
use shoal_client::api::ClusterClient;
use shoal_client::api::volume::{BackupVolumeRequest, RestoreVolumeStart, VolumeSizes};
use shoal_client::exit::{Exit, ExitError, usage_error};
use shoal_client::session::Session;
use shoal_proto::backup::{BackupVerifier, TrailerError, is_exact};
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_terminal::render::output::print_line;
use shoal_text::values::format_bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{copies, coverage};
use crate::command::output_file::OutputFile;
use crate::command::warn;

const LOSS_WARNING: &str = "the backup lacks the files' ACLs, extended attributes and holes; only a local or bind \
                            volume keeps them, with an Engine without userns-remap";

/// Arguments of `volume backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// Output file, or - for standard output (a gzipped tar archive that ends with its checksum)
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    output: PathBuf,
    /// Node to back up from; defaults to the one with the live copy
    #[arg(long, default_value = "", hide_default_value = true)]
    node: String,
    /// Allow the backup while a task uses the volume; files may change during the copy
    #[arg(long)]
    live: bool,
    /// Command to run before the backup, in the task that uses the volume; implies --live
    #[arg(long, value_name = "COMMAND", default_value = "", hide_default_value = true)]
    before: String,
    /// Command to run in that task after the backup, even if the backup fails
    #[arg(long, value_name = "COMMAND", default_value = "", hide_default_value = true)]
    after: String,
    /// Volume name
    pub(super) volume: String,
}

/// Arguments of `volume restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    destination: RestoreDestinationArgs,
    /// Volume name
    pub(super) volume: String,
    /// Backup file written by `shoal volume backup`
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreDestinationArgs {
    /// Node to create the volume on, if it does not exist yet or its node is lost
    #[arg(long, default_value = "", hide_default_value = true)]
    node: String,
    /// Replace the volume's existing contents, which are deleted
    #[arg(long)]
    replace: bool,
    /// Switch the volume's services to the restored copy, if they use one on another node
    #[arg(long = "use")]
    use_copy: bool,
}

pub(super) async fn backup(session: &Session, args: BackupArgs) -> anyhow::Result<Exit> {
    let mut output = OutputFile::create(&args.output)?;
    let is_file = output.is_file();
    let mut cluster = session.cluster().await?;
    let (node, source) = select_copy(&mut cluster, &args).await?;
    let request = BackupVolumeRequest {
        live: args.live || !args.before.is_empty(),
        name: args.volume.clone(),
        node: node.clone(),
        before: args.before,
        after: args.after,
    };
    let mut keeps_attributes = None;
    let mut warnings = Vec::new();
    let chunks = cluster.backup_volume(request).await?.map(|piece| {
        let piece = piece?;
        if !piece.warning.is_empty() {
            warnings.push(format!("the backup may lack data: {}", piece.warning));
        }
        if !piece.bytes.is_empty() {
            keeps_attributes.get_or_insert_with(|| is_exact(&piece.bytes));
        }
        anyhow::Ok(piece.bytes)
    });
    let bytes = tokio::select! {
        bytes = write_verified(chunks, &mut output) => bytes?,
        _ = tokio::signal::ctrl_c() => {
            return Err(ExitError::with(Exit::Interrupted, "interrupted; no backup was saved"));
        }
    };
    warn(&warnings);
    if keeps_attributes == Some(false) {
        warn(&[LOSS_WARNING.to_owned()]);
    }
    if warnings.is_empty() {
        output.commit().context("cannot write the backup")?;
    } else {
        output.commit_unproved()?;
        coverage::check(&mut cluster, &args.volume, &node).await?;
    }
    if is_file {
        print_line(args.output.display());
    }
    let size = format_bytes(bytes);
    anstream::eprintln!("backed up {source}: {size}, checksum verified");
    Ok(Exit::Success)
}

/// Returns the node for the request, which may be empty, and a description of its copy. Warns about a superseded one.
async fn select_copy(
    cluster: &mut ClusterClient,
    BackupArgs { volume, node, .. }: &BackupArgs,
) -> anyhow::Result<(String, String)> {
    let filters = super::filters(std::slice::from_ref(volume), node);
    let listing = cluster.volumes(filters, VolumeSizes::Skip).await?;
    let rows = Vec::from_iter(listing.rows.iter().filter(|row| row.name == *volume));
    if node.is_empty() {
        if let Some(live) = copies::default_source(&rows)? {
            return Ok((live.node_id.clone(), copies::describe(&[live])));
        }
    } else if let [row] = rows[..]
        && let Some(role) = row.superseded_as()
    {
        warn(&[format!(
            "node {node} has a {role} of volume {volume}, not the one that its services last used: omit --node to back that up"
        )]);
        return Ok((node.clone(), copies::describe(&rows)));
    }
    Ok((node.clone(), format!("volume {volume}")))
}

/// Writes the chunks to `output`, and fails unless the checksum matches. Returns the size in bytes.
async fn write_verified<S>(chunks: S, output: &mut OutputFile) -> anyhow::Result<u64>
where
    S: Stream<Item = anyhow::Result<Vec<u8>>>,
{
    let mut verifier = BackupVerifier::default();
    let progress = new_spinner();
    let mut chunks = std::pin::pin!(chunks);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        verifier.update(&chunk);
        output.write_all(&chunk).context("cannot write the backup")?;
        progress.inc(chunk.len() as u64);
    }
    verifier
        .finish()
        .map_err(|error| anyhow::anyhow!("the received backup is invalid: {error}"))?;
    let bytes = progress.position();
    progress.finish_and_clear();
    Ok(bytes)
}

/// Creates a spinner with a byte count. It is drawn only on a terminal.
pub(crate) fn new_spinner() -> ProgressBar {
    let style = ProgressStyle::with_template("{binary_bytes} {binary_bytes_per_sec}");
    ProgressBar::new_spinner().with_style(style.expect("progress template is valid"))
}

pub(super) async fn restore(session: &Session, args: RestoreArgs) -> anyhow::Result<Exit> {
    let read_error = || format!("cannot read {}", args.file.display());
    let mut file = File::open(&args.file).with_context(read_error)?;
    // Verify the checksum before contacting the cluster.
    if let Err(error) = verify_checksum(&mut file).with_context(read_error)? {
        let message = format!("{} is not a valid backup: {error}", args.file.display());
        return Err(usage_error(message));
    }
    file.rewind().with_context(read_error)?;
    let chunks = read_chunks(file).map(|chunk| chunk.with_context(read_error));
    args.destination.restore(session, &args.volume, chunks).await?;
    Ok(Exit::Success)
}

impl RestoreDestinationArgs {
    /// Streams an archive into the volume, and prints the volume's name.
    pub(crate) async fn restore(
        self,
        session: &Session,
        volume: &str,
        mut chunks: impl Stream<Item = anyhow::Result<Vec<u8>>> + Unpin,
    ) -> anyhow::Result<()> {
        let request = RestoreVolumeStart {
            name: volume.to_owned(),
            node: self.node,
            replace: self.replace,
            use_copy: self.use_copy,
            ..RestoreVolumeStart::default()
        };
        let unchanged = |error: anyhow::Error| anyhow::anyhow!("{error:#}; the volume is unchanged");
        let is_incomplete = Cell::new(true);
        let restoring = async {
            // A wrong key fails here, before the node prepares anything.
            let first = chunks.try_next().await.map_err(unchanged)?;
            let mut cluster = session.cluster().await?;
            let (sender, receiver) = mpsc::channel(4);
            let mut upload = std::pin::pin!(cluster.restore_volume(request, ReceiverStream::new(receiver)));
            let forwarded = tokio::select! {
                done = &mut upload => return done,
                forwarded = forward(first, chunks, sender, &is_incomplete) => forwarded,
            };
            // After a read error, this waits for the node to discard the partial archive.
            let done = upload.await;
            forwarded.map_err(unchanged).and(done)
        };
        let done = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => {
                return Err(ExitError::with(Exit::Interrupted, interrupted_message(volume, is_incomplete.get())));
            }
            done = restoring => done?,
        };
        warn(&done.warnings);
        print_line(volume);
        Ok(())
    }
}

/// Sends `next` and the `rest`. The last chunk is held back until the stream has ended without an error, because a
/// node applies any archive that ends with its checksum.
async fn forward(
    mut next: Option<Vec<u8>>,
    mut rest: impl Stream<Item = anyhow::Result<Vec<u8>>> + Unpin,
    sender: mpsc::Sender<Vec<u8>>,
    is_incomplete: &Cell<bool>,
) -> anyhow::Result<()> {
    let progress = new_spinner();
    while let Some(chunk) = next {
        next = rest.try_next().await?;
        is_incomplete.set(next.is_some());
        progress.inc(chunk.len() as u64);
        if sender.send(chunk).await.is_err() {
            // The call has ended, and returns the reason.
            break;
        }
    }
    Ok(())
}

/// Returns the message for an interrupted restore. Only a complete upload replaces the volume, so the volume
/// is unchanged if bytes were still unsent.
fn interrupted_message(volume: &str, is_incomplete: bool) -> String {
    if is_incomplete {
        return "interrupted; the volume is unchanged".to_owned();
    }
    format!(
        "interrupted after the upload finished; the volume is either unchanged or fully restored. Check \
         with `shoal volume inspect {volume}`"
    )
}

/// Reads the file to its end. The outer error is an I/O error, and the inner one an invalid backup.
fn verify_checksum(file: &mut File) -> std::io::Result<Result<(), TrailerError>> {
    let mut verifier = BackupVerifier::default();
    let mut chunk = vec![0; CHUNK_BYTES_MAX];
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok(verifier.finish()),
            bytes => verifier.update(&chunk[..bytes]),
        }
    }
}

fn read_chunks(mut file: File) -> impl Stream<Item = std::io::Result<Vec<u8>>> + Unpin {
    futures::stream::iter(std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES_MAX);
        let read = (&mut file).take(CHUNK_BYTES_MAX as u64).read_to_end(&mut chunk);
        read.map(|bytes| (bytes > 0).then_some(chunk)).transpose()
    }))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use futures::stream::{Stream, iter};
    use shoal_proto::backup::Checksum;

    use super::{Cell, OutputFile, forward, interrupted_message, mpsc, verify_checksum, write_verified};

    async fn save(chunks: impl Stream<Item = anyhow::Result<Vec<u8>>>, path: &Path) -> anyhow::Result<u64> {
        let mut output = OutputFile::create(path)?;
        let bytes = write_verified(chunks, &mut output).await?;
        output.commit()?;
        Ok(bytes)
    }

    fn chunks(bytes: &[u8]) -> Vec<anyhow::Result<Vec<u8>>> {
        bytes.chunks(10).map(|chunk| Ok(chunk.to_vec())).collect()
    }

    #[tokio::test]
    async fn failed_backup_keeps_the_existing_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db.tar.gz");
        std::fs::write(&path, "older").unwrap();
        // A valid backup is any data followed by its checksum trailer.
        let mut sum = Checksum::default();
        sum.update(b"the files of a volume");
        let complete = [b"the files of a volume".as_slice(), &sum.finish()].concat();
        // A truncated stream and a stream that ends with an error both leave the older file in place.
        let mut disconnected = chunks(&complete);
        disconnected.truncate(3);
        disconnected.push(Err(anyhow::anyhow!("the node went away")));
        for broken in [chunks(&complete[..30]), disconnected] {
            save(iter(broken), &path).await.unwrap_err();
            assert_eq!(std::fs::read(&path).unwrap(), b"older");
            assert_eq!(
                std::fs::read_dir(dir.path()).unwrap().count(),
                1,
                "no partial file remains"
            );
        }
        // A complete stream replaces it.
        let bytes = save(iter(chunks(&complete)), &path).await.unwrap();
        assert_eq!(bytes, complete.len() as u64);
        assert_eq!(std::fs::read(&path).unwrap(), complete);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        let mut file = std::fs::File::open(&path).unwrap();
        assert_eq!(verify_checksum(&mut file).unwrap(), Ok(()));
    }

    #[tokio::test]
    async fn replaces_only_regular_files() {
        let mut sum = Checksum::default();
        sum.update(b"files");
        let complete = [b"files".as_slice(), &sum.finish()].concat();
        let null = Path::new("/dev/null");
        save(iter(chunks(&complete)), null).await.unwrap();
        assert!(
            !std::fs::metadata(null).unwrap().is_file(),
            "/dev/null was not replaced"
        );

        // A symlink is kept, and its target is replaced.
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("db.tar.gz"), dir.path().join("newest"));
        std::fs::write(&path, "older").unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        save(iter(chunks(&complete)), &link).await.unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), complete);
        assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());

        let error = OutputFile::create(dir.path())
            .err()
            .expect("a directory is rejected");
        assert!(error.to_string().contains("is not a regular file"), "{error}");
    }

    #[tokio::test]
    async fn interrupted_restore_reports_no_change_only_if_bytes_are_unsent() {
        for (end, sent, message) in [
            (None, 2, "or fully restored"),
            (
                Some(Err(anyhow::anyhow!("damaged"))),
                1,
                "the volume is unchanged",
            ),
        ] {
            let (sender, receiver) = mpsc::channel(4);
            let is_incomplete = Cell::new(true);
            let rest = iter(chunks(b"last").into_iter().chain(end));
            forward(Some(vec![1]), rest, sender, &is_incomplete).await.ok();
            assert_eq!(receiver.len(), sent);
            assert!(interrupted_message("db", is_incomplete.get()).contains(message));
        }
    }
}
