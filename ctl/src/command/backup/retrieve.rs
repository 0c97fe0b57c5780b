//! `shoal backup restore`, `verify` and `download`.

use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures::TryStreamExt as _;
use shoal_client::exit::{Exit, ExitError, usage_error};
use shoal_client::session::Session;
use shoal_client::view::time_ago;
use shoal_remote::layout::BackupKind;
use shoal_terminal::render::output::print_line;
use shoal_text::values::format_bytes;

use super::catalog::{CatalogArgs, ListedBackup};
use super::choice::OnDoubt;
use super::decrypt::{self, BackupContent};
use super::{VolumeOrClusterArgs, has_private_key};
use crate::command::output_file::OutputFile;
use crate::command::volume::backup::{RestoreDestinationArgs, new_spinner};

pub(super) const DOWNLOAD_HELP: &str = "\
Writes a volume's files as a gzipped tar archive, and a command's output as the command printed it. The cluster's state
stays encrypted, for `shoal-manager restore`. A file gets its name only when it is complete, but a pipe may have received
a part of the backup when the command fails. A backup that ended with a warning replaces no file.

Examples:
  shoal backup download shop_data --identity backup.key -o shop.sql
  shoal backup download --cluster -o cluster.age --bucket s3://backups/prod --endpoint https://s3.example.com";

/// Arguments of `backup restore`.
#[derive(Debug, Args)]
pub struct BackupRestoreArgs {
    /// Volume name
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: String,
    /// File with the age private key
    #[arg(short, long, value_name = "FILE")]
    identity: PathBuf,
    #[command(flatten)]
    destination: RestoreDestinationArgs,
    #[command(flatten)]
    source: BackupSourceArgs,
}

/// Arguments of `backup verify`.
#[derive(Debug, Args)]
pub struct BackupVerifyArgs {
    #[command(flatten)]
    subject: VolumeOrClusterArgs,
    /// File with the age private key
    #[arg(short, long, value_name = "FILE")]
    identity: PathBuf,
    #[command(flatten)]
    source: BackupSourceArgs,
}

/// Arguments of `backup download`.
#[derive(Debug, Args)]
pub struct BackupDownloadArgs {
    #[command(flatten)]
    subject: VolumeOrClusterArgs,
    /// File with the age private key; with --cluster it is optional, and verifies the backup
    #[arg(short, long, value_name = "FILE", required_unless_present = "cluster")]
    identity: Option<PathBuf>,
    /// File to write, or - for standard output
    #[arg(short, long, value_name = "FILE")]
    output: PathBuf,
    #[command(flatten)]
    source: BackupSourceArgs,
}

#[derive(Debug, Args)]
struct BackupSourceArgs {
    /// ID from `shoal backup ls`; defaults to the latest backup
    #[arg(long)]
    id: Option<String>,
    #[command(flatten)]
    catalog: CatalogArgs,
}

impl BackupSourceArgs {
    async fn open(
        &self,
        session: &Session,
        volume: &str,
        identity: Option<PathBuf>,
        on_doubt: OnDoubt,
    ) -> anyhow::Result<(ListedBackup, BackupContent)> {
        if identity
            .as_ref()
            .is_some_and(|path| has_private_key(&path.to_string_lossy()) && !path.exists())
        {
            return Err(usage_error(
                "--identity is a private key: pass the name of its file",
            ));
        }
        let mut catalog = self.catalog.open(session).await?;
        let backup = catalog.select(volume, self.id.as_deref(), on_doubt).await?;
        let content = decrypt::content(catalog.download(&backup).await?, &backup, identity);
        Ok((backup, content))
    }
}

pub(super) async fn restore(session: &Session, args: BackupRestoreArgs) -> anyhow::Result<Exit> {
    let volume = &args.volume;
    let (backup, content) = args
        .source
        .open(session, volume, Some(args.identity), OnDoubt::Refuse)
        .await?;
    ensure!(
        backup.name.kind == BackupKind::Files,
        "{backup} holds a command's output, not the volume's files: save it with `shoal backup download {volume} --id {} \
         --identity KEY_FILE -o FILE`, and load it with `shoal exec -i SERVICE COMMAND < FILE`",
        backup.name.id()
    );
    args.destination.restore(session, volume, content).await?;
    print_summary("restored", &backup);
    Ok(Exit::Success)
}

pub(super) async fn verify(session: &Session, args: BackupVerifyArgs) -> anyhow::Result<Exit> {
    let (backup, content) = args
        .source
        .open(session, args.subject.volume(), Some(args.identity), OnDoubt::Warn)
        .await?;
    copy(content, &mut io::sink(), "the backup was not verified").await?;
    print_line(backup.name.id());
    print_summary("verified", &backup);
    Ok(Exit::Success)
}

pub(super) async fn download(session: &Session, args: BackupDownloadArgs) -> anyhow::Result<Exit> {
    let key_path = args.identity.as_ref().and_then(|path| path.canonicalize().ok());
    if key_path.is_some() && key_path == args.output.canonicalize().ok() {
        return Err(usage_error(
            "--output would overwrite the private key: choose another file",
        ));
    }
    let mut output = OutputFile::create(&args.output)?;
    let is_file = output.is_file();
    let action = if args.identity.is_some() {
        "downloaded and verified"
    } else {
        "downloaded"
    };
    let (backup, content) = args
        .source
        .open(session, args.subject.volume(), args.identity, OnDoubt::Refuse)
        .await?;
    let consequence = if is_file {
        "no file was written"
    } else {
        "the output is incomplete"
    };
    copy(content, &mut output, consequence).await?;
    if backup.metadata.has_warning {
        output.commit_unproved()?;
    } else {
        output.commit().context("cannot write the backup")?;
    }
    if is_file {
        print_line(args.output.display());
    }
    print_summary(action, &backup);
    Ok(Exit::Success)
}

/// Writes the content to `output`. `consequence` ends the message for a failure or Ctrl-C.
async fn copy(mut content: BackupContent, output: &mut impl Write, consequence: &str) -> anyhow::Result<()> {
    let progress = new_spinner();
    let copying = async {
        while let Some(chunk) = content.try_next().await? {
            output.write_all(&chunk).context("cannot write the backup")?;
            progress.inc(chunk.len() as u64);
        }
        anyhow::Ok(())
    };
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(ExitError::with(Exit::Interrupted, format!("interrupted; {consequence}"))),
        copied = copying => copied.map_err(|error| anyhow::anyhow!("{error:#}; {consequence}")),
    }
}

fn print_summary(action: &str, backup: &ListedBackup) {
    let (size, age) = (
        format_bytes(backup.metadata.size_bytes),
        time_ago(backup.name.created_at),
    );
    anstream::eprintln!("{action} {backup}: {size}, taken {age}");
}
