//! `shoal cluster backup` and `shoal cluster inspect-backup`.

use std::io::{self, IsTerminal as _, Write as _};
use std::num::NonZero;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::{ArgGroup, Args, ValueHint};
use futures::{Stream, StreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use shoal_client::exit::{Exit, ExitError, usage_error};
use shoal_client::session::Session;
use shoal_client::ssh::open_terminal;
use shoal_client::{clock, inspect};
use shoal_proto::cluster_backup::{self, Encryption, KeyFiles, Manifest, Passphrase};
use shoal_terminal::render::output::{Format, FormatArgs, print_line, write_stdout};
use shoal_text::values::format_bytes;

use crate::command::output_file::OutputFile;

pub(super) const HELP: &str = "\
The backup holds the whole state of the cluster, including its secrets and its CA key, and is always encrypted in the age
format. It does not hold the data in volumes. To restore it, run `shoal-manager restore`.
For scheduled backups of the state and the volumes, see `shoal backup`.

Examples:
  shoal cluster backup -o cluster.age
  shoal cluster backup --passphrase-file passphrase.txt -o cluster.age
  shoal cluster backup --recipient age1... --directory /var/backups/shoal --keep 14";

/// The `strftime` pattern of the file names that `--directory` generates. They sort by time.
const NAME_FORMAT: &str = "shoal-%Y%m%dT%H%M%SZ.age";

/// Arguments of `cluster backup`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("destination").required(true)))]
pub struct ClusterBackupArgs {
    /// File to write, or - for standard output
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath, group = "destination")]
    output: Option<PathBuf>,
    /// Write a timestamped file to this directory
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, group = "destination")]
    directory: Option<PathBuf>,
    /// After a successful backup, delete all but the newest N backups in the directory
    #[arg(long, value_name = "N", conflicts_with = "output", value_parser = at_least_one)]
    keep: Option<NonZero<usize>>,
    /// Encrypt to this age public key instead of a passphrase (repeatable)
    #[arg(short, long, value_name = "KEY")]
    recipient: Vec<String>,
    /// Read the passphrase from the first line of this file instead of prompting
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "recipient")]
    passphrase_file: Option<PathBuf>,
}

/// Arguments of `cluster inspect-backup`.
#[derive(Debug, Args)]
pub struct InspectBackupArgs {
    /// Read the passphrase from the first line of this file instead of prompting
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    passphrase_file: Option<PathBuf>,
    /// File with the age private key, for a backup encrypted to a public key
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "passphrase_file")]
    identity: Option<PathBuf>,
    #[command(flatten)]
    output: FormatArgs,
    /// Backup file written by `shoal cluster backup`
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
}

pub(super) async fn backup(session: &Session, args: ClusterBackupArgs) -> anyhow::Result<Exit> {
    let encryption = encryption(&args).map_err(|error| usage_error(error.to_string()))?;
    let path = args
        .output
        .or_else(|| args.directory.as_deref().map(timestamped_path))
        .expect("clap requires one");
    let output = OutputFile::create(&path)?;
    let is_file = output.is_file();
    let saving = async { save(session.cluster().await?.backup().await?, encryption, output).await };
    let (manifest, size) = tokio::select! {
        saved = saving => saved.with_context(|| format!("no backup was written to {}", path.display()))?,
        _ = tokio::signal::ctrl_c() => return Err(ExitError::with(Exit::Interrupted, "interrupted; no backup was written")),
    };
    anstream::eprintln!("{manifest}Size:      {}", format_bytes(size));
    if is_file {
        print_line(path.display());
    }
    if let Some(directory) = args.directory
        && let Some(keep) = args.keep
    {
        prune(&directory, &path, keep)
            .context("the backup is complete, but older ones could not be deleted")?;
    }
    Ok(Exit::Success)
}

fn at_least_one(text: &str) -> Result<NonZero<usize>, &'static str> {
    text.parse().map_err(|_| "must be a whole number, 1 or more")
}

/// Selects the encryption: the `--recipient` keys, or else a passphrase from a file or the terminal.
fn encryption(args: &ClusterBackupArgs) -> anyhow::Result<Encryption> {
    if !args.recipient.is_empty() {
        return Ok(Encryption::to_recipients(&args.recipient)?);
    }
    let passphrase = match &args.passphrase_file {
        Some(path) => Passphrase::from_file(path)?,
        None => {
            let no_terminal = "no terminal to prompt for a passphrase; pass --passphrase-file or --recipient";
            let entered = prompt("Passphrase").context(no_terminal)?;
            ensure!(
                prompt("Repeat the passphrase")? == entered,
                "the passphrases differ"
            );
            Passphrase::new(entered)?
        }
    };
    Ok(Encryption::with_passphrase(passphrase))
}

/// Reads a line from the terminal without echoing it.
fn prompt(label: &str) -> io::Result<String> {
    if !io::stdin().is_terminal() {
        return Err(io::Error::other("there is no terminal"));
    }
    let terminal = console::Term::read_write_pair(open_terminal()?, open_terminal()?);
    terminal.write_str(&format!("{label}: "))?;
    terminal.read_secure_line()
}

fn timestamped_path(directory: &Path) -> PathBuf {
    let now = i64::try_from(clock::now().as_ms())
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    directory.join(now.unwrap_or_default().strftime(NAME_FORMAT).to_string())
}

/// Encrypts the chunks into `output`. Each chunk comes with the total size of the backup. Returns the
/// manifest, which is the first chunk, and the size of the plaintext.
async fn save(
    chunks: impl Stream<Item = anyhow::Result<(Vec<u8>, u64)>>,
    encryption: Encryption,
    output: OutputFile,
) -> anyhow::Result<(Manifest, u64)> {
    let style = ProgressStyle::with_template("{bar:30} {binary_bytes} of {binary_total_bytes}");
    let progress = ProgressBar::no_length().with_style(style.expect("the template is valid"));
    let mut writer = encryption.start(output)?;
    let mut chunks = std::pin::pin!(chunks);
    let mut manifest = None;
    while let Some((bytes, total)) = chunks.next().await.transpose()? {
        if manifest.is_none() {
            manifest = Some(serde_json::from_slice(&bytes)?);
        }
        writer.write_all(&bytes)?;
        progress.set_length(total);
        progress.inc(bytes.len() as u64);
    }
    let size = progress.position();
    let manifest = manifest
        .filter(|_| progress.length() == Some(size))
        .context("the manager ended the backup early")?;
    writer.finish()?.commit()?;
    progress.finish_and_clear();
    Ok((manifest, size))
}

/// Deletes all but the latest `keep` backups in `directory`. Only files with a generated name are deleted,
/// and never `newest`, even if the clock was set back.
fn prune(directory: &Path, newest: &Path, keep: NonZero<usize>) -> io::Result<()> {
    let mut older = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let time = jiff::civil::DateTime::strptime(NAME_FORMAT, entry.file_name().as_encoded_bytes());
        if time.is_ok() && entry.path() != newest {
            older.push(entry.path());
        }
    }
    older.sort();
    older
        .iter()
        .rev()
        .skip(keep.get() - 1)
        .try_for_each(std::fs::remove_file)
}

pub(super) fn inspect(args: &InspectBackupArgs) -> anyhow::Result<Exit> {
    let keys = KeyFiles {
        passphrase: args.passphrase_file.as_deref(),
        identity: args.identity.as_deref(),
    };
    let manifest = cluster_backup::read(&args.file, keys, || prompt("Passphrase"), &mut io::sink())?;
    if args.output.format == Format::Table {
        write_stdout(&manifest.to_string());
        return Ok(Exit::Success);
    }
    let contents: serde_json::Map<_, _> = manifest
        .contents
        .into_iter()
        .map(|(kind, count)| (kind, count.into()))
        .collect();
    let data = json!({
        "ClusterID": manifest.cluster.to_string(),
        "CreatedAt": inspect::time(manifest.created_at),
        "Index": manifest.index,
        "Version": manifest.version,
        "Level": manifest.level,
        "Contents": contents,
        "Stacks": manifest.stacks,
    });
    print_line(data);
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use std::num::NonZero;
    use std::path::Path;

    use shoal_proto::cluster_backup::{Encryption, Manifest};
    use shoal_proto::id::ClusterId;
    use shoal_proto::time::Timestamp;

    use super::{OutputFile, prune, save};

    const RECIPIENT: &str = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";

    fn names(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).unwrap();
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[tokio::test]
    async fn incomplete_backup_keeps_the_previous_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.age");
        std::fs::write(&path, "previous").unwrap();
        let manifest = Manifest {
            version: "0.2.0".to_owned(),
            level: 2,
            cluster: ClusterId::new(Timestamp::ZERO, 1),
            created_at: Timestamp::ZERO,
            index: 1,
            contents: Vec::new(),
            stacks: Vec::new(),
        };
        // A complete backup is the manifest and three more bytes.
        let total = manifest.to_line().len() as u64 + 3;
        let save_with = async |last_chunk: Option<anyhow::Result<(Vec<u8>, u64)>>, path: &Path| {
            let chunks =
                futures::stream::iter(std::iter::once(Ok((manifest.to_line(), total))).chain(last_chunk));
            let encryption = Encryption::to_recipients(&[RECIPIENT.to_owned()]).unwrap();
            save(chunks, encryption, OutputFile::create(path).unwrap()).await
        };
        for last_chunk in [None, Some(Err(anyhow::anyhow!("the manager went away")))] {
            save_with(last_chunk, &path).await.unwrap_err();
            assert_eq!(names(directory.path()), ["cluster.age"]);
            assert_eq!(std::fs::read(&path).unwrap(), b"previous");
        }
        let disk_full = save_with(Some(Ok((vec![0; 3], total))), Path::new("/dev/full"))
            .await
            .unwrap_err();
        assert!(disk_full.to_string().contains("No space left"), "{disk_full}");
        save_with(Some(Ok((vec![0; 3], total))), &path).await.unwrap();
        assert!(
            std::fs::read(&path)
                .unwrap()
                .starts_with(b"age-encryption.org/v1")
        );
    }

    #[test]
    fn retention_keeps_the_new_backup_and_foreign_files() {
        let directory = tempfile::tempdir().unwrap();
        let all = [
            "notes.age",
            "shoal-20200101T000000Z.age",
            "shoal-20300101T000000Z.age",
            "shoal-20300102T000000Z.age",
        ];
        for name in all {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        // The new backup has the oldest name, as after a clock change. It stays, with the latest of the
        // others.
        prune(
            directory.path(),
            &directory.path().join(all[1]),
            NonZero::new(2).unwrap(),
        )
        .unwrap();
        assert_eq!(names(directory.path()), [all[0], all[1], all[3]]);
    }
}
