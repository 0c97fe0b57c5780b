//! `shoal volume backup` and `shoal volume restore`: stream a volume's contents to or from a local file.
//!
//! A backup file gets its final name only after its checksum is verified, so a failed backup leaves no
//! partial file. Output to a pipe can be verified only after it has been written.

use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, ValueHint};
use futures::{Stream, StreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};
use shoal_proto::backup::{Broken, Check};
use shoal_proto::limits::PIECE_BYTES_MAX;

use super::output_file::OutputFile;
use super::warn;
use crate::client::volume::{Backup, Restore};
use crate::exit::{Ends, Exit};
use crate::render::output::say;
use crate::session::Session;
use crate::values::show_bytes;

/// Arguments of `volume backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// Output file, or - for standard output (a gzipped tar archive that ends with its checksum)
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    output: PathBuf,
    /// Node to back up from, if several nodes have a volume of that name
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
    volume: String,
}

/// Arguments of `volume restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Node to create the volume on, if it does not exist yet
    #[arg(long, default_value = "", hide_default_value = true)]
    node: String,
    /// Replace the volume's existing contents, which are deleted
    #[arg(long)]
    replace: bool,
    /// Volume name
    volume: String,
    /// Backup file written by `shoal volume backup`
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
}

pub(super) async fn backup(session: &Session, args: BackupArgs) -> anyhow::Result<Exit> {
    let output = OutputFile::create(&args.output)?;
    let is_file = output.is_file();
    let mut cluster = session.cluster().await?;
    let asked = Backup {
        live: args.live || !args.before.is_empty(),
        name: args.volume,
        node: args.node,
        before: args.before,
        after: args.after,
    };
    let pieces = cluster.backup_volume(&asked).await?;
    let bytes = tokio::select! {
        bytes = write(pieces, output) => bytes?,
        _ = tokio::signal::ctrl_c() => {
            return Err(Ends::with(Exit::Interrupted, "interrupted, nothing was kept"));
        }
    };
    if is_file {
        say(&format!("{}\n", args.output.display()));
    }
    anstream::eprintln!("volume {}: {}, whole and checked", asked.name, show_bytes(bytes));
    Ok(Exit::Done)
}

async fn write<S>(pieces: S, mut output: OutputFile) -> anyhow::Result<u64>
where
    S: Stream<Item = anyhow::Result<Vec<u8>>>,
{
    let (mut check, progress) = (Check::default(), progress());
    let mut pieces = std::pin::pin!(pieces);
    while let Some(piece) = pieces.next().await {
        let piece = piece?;
        check.add(&piece);
        output.write_all(&piece).context("the backup cannot be written")?;
        progress.inc(piece.len() as u64);
    }
    check
        .end()
        .map_err(|broken| anyhow::anyhow!("what arrived is no whole backup: {broken}"))?;
    let bytes = progress.position();
    output.commit().context("the backup cannot be written")?;
    progress.finish_and_clear();
    Ok(bytes)
}

/// Creates a spinner with a byte count. It is drawn only on a terminal.
fn progress() -> ProgressBar {
    let style = ProgressStyle::with_template("{binary_bytes} {binary_bytes_per_sec}");
    ProgressBar::new_spinner().with_style(style.expect("the template is right"))
}

pub(super) async fn restore(session: &Session, args: RestoreArgs) -> anyhow::Result<Exit> {
    let cannot = || format!("cannot read {}", args.file.display());
    let mut file = File::open(&args.file).with_context(cannot)?;
    // Verify the checksum before contacting the cluster.
    if let Err(broken) = check(&mut file).with_context(cannot)? {
        let message = format!("{} is no backup: {broken}", args.file.display());
        return Err(Ends::with(Exit::Usage, message));
    }
    let length = file.stream_position().with_context(cannot)?;
    file.rewind().with_context(cannot)?;
    let mut cluster = session.cluster().await?;
    let asked = Restore {
        name: args.volume,
        node: args.node,
        replace: args.replace,
    };
    let progress = progress();
    let sending = cluster.restore_volume(&asked, pieces(file, progress.clone()));
    let done = tokio::select! {
        done = sending => done?,
        _ = tokio::signal::ctrl_c() => {
            let message = interrupted(&asked.name, progress.position() < length);
            return Err(Ends::with(Exit::Interrupted, message));
        }
    };
    warn(&done.warnings);
    say(&format!("{}\n", asked.name));
    Ok(Exit::Done)
}

/// Returns the message for an interrupted restore. Only a complete upload replaces the volume, so the volume
/// is unchanged if bytes were still unsent.
fn interrupted(volume: &str, lacks_some: bool) -> String {
    if lacks_some {
        return "interrupted, the volume is as it was".to_owned();
    }
    format!(
        "interrupted when all had been sent: the volume is as it was, or replaced; `shoal volume inspect {volume}` shows what \
         it holds"
    )
}

fn check(file: &mut File) -> std::io::Result<Result<(), Broken>> {
    let mut check = Check::default();
    let mut piece = vec![0; PIECE_BYTES_MAX];
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(check.end()),
            bytes => check.add(&piece[..bytes]),
        }
    }
}

/// Streams the file in chunks. A read error ends the stream early, and the receiver then rejects the
/// truncated backup.
fn pieces(file: File, progress: ProgressBar) -> impl Stream<Item = Vec<u8>> + Send + 'static {
    futures::stream::unfold((file, progress), async |(mut file, progress)| {
        let mut piece = vec![0; PIECE_BYTES_MAX];
        let bytes = match file.read(&mut piece) {
            Ok(bytes) => bytes,
            Err(error) => {
                warn(&[format!("the file cannot be read to its end: {error}")]);
                0
            }
        };
        piece.truncate(bytes);
        progress.inc(bytes as u64);
        (bytes > 0).then_some((piece, (file, progress)))
    })
}

#[cfg(test)]
mod tests {
    use futures::stream::iter;
    use shoal_proto::backup::Sum;

    use super::{OutputFile, check, interrupted, pieces as sent, progress, write};

    fn pieces(bytes: &[u8]) -> Vec<anyhow::Result<Vec<u8>>> {
        bytes.chunks(10).map(|piece| Ok(piece.to_vec())).collect()
    }

    #[tokio::test]
    async fn only_a_whole_backup_gets_its_name_and_an_older_one_stays_until_then() {
        let place = tempfile::tempdir().unwrap();
        let name = place.path().join("db.tar.gz");
        std::fs::write(&name, "older").unwrap();
        let mut sum = Sum::default();
        sum.add(b"the files of a volume");
        let whole = [b"the files of a volume".as_slice(), &sum.end()].concat();
        let mut lost = pieces(&whole);
        lost.truncate(3);
        lost.push(Err(anyhow::anyhow!("the node went away")));
        for broken in [pieces(&whole[..30]), lost] {
            write(iter(broken), OutputFile::create(&name).unwrap())
                .await
                .unwrap_err();
            assert_eq!(std::fs::read(&name).unwrap(), b"older");
            assert_eq!(
                std::fs::read_dir(place.path()).unwrap().count(),
                1,
                "no half file is left"
            );
        }
        let bytes = write(iter(pieces(&whole)), OutputFile::create(&name).unwrap())
            .await
            .unwrap();
        assert_eq!(bytes, whole.len() as u64);
        assert_eq!(std::fs::read(&name).unwrap(), whole);
        assert_eq!(std::fs::read_dir(place.path()).unwrap().count(), 1);
        let mut file = std::fs::File::open(&name).unwrap();
        assert_eq!(check(&mut file).unwrap(), Ok(()));
    }

    #[tokio::test]
    async fn only_files_are_replaced() {
        let mut sum = Sum::default();
        sum.add(b"files");
        let whole = [b"files".as_slice(), &sum.end()].concat();
        let null = std::path::Path::new("/dev/null");
        write(iter(pieces(&whole)), OutputFile::create(null).unwrap())
            .await
            .unwrap();
        assert!(!std::fs::metadata(null).unwrap().is_file(), "it is what it was");

        let place = tempfile::tempdir().unwrap();
        let (name, link) = (place.path().join("db.tar.gz"), place.path().join("newest"));
        std::fs::write(&name, "older").unwrap();
        std::os::unix::fs::symlink(&name, &link).unwrap();
        write(iter(pieces(&whole)), OutputFile::create(&link).unwrap())
            .await
            .unwrap();
        assert_eq!(std::fs::read(&name).unwrap(), whole);
        assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());

        let refused = OutputFile::create(place.path())
            .err()
            .expect("a folder is no file");
        assert!(refused.to_string().contains("is not a regular file"), "{refused}");
    }

    #[tokio::test]
    async fn an_interrupted_restore_claims_that_nothing_changed_only_while_some_is_missing() {
        use futures::StreamExt as _;
        let mut file = tempfile::tempfile().unwrap();
        std::io::Write::write_all(&mut file, &[1; 100_000]).unwrap();
        std::io::Seek::rewind(&mut file).unwrap();
        let progress = progress();
        let mut pieces = std::pin::pin!(sent(file, progress.clone()));
        let mut told = Vec::new();
        while pieces.next().await.is_some() {
            told.push(interrupted("db", progress.position() < 100_000));
        }
        assert_eq!(told[0], "interrupted, the volume is as it was");
        assert!(told[1].contains("or replaced") && told.len() == 2, "{told:?}");
    }
}
