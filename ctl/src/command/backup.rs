//! `shoal backup`: backups in an S3-compatible bucket. The cluster writes them. The CLI reads and decrypts them, so
//! the private key never enters the cluster.
//!
//! ```text
//! catalog: list, select, download ─► decrypt: decrypt, verify ─► retrieve: to RestoreVolume, a file or nowhere
//! ```
//!
//! As in the API, an empty volume name stands for the cluster's state.

mod catalog;
mod choice;
mod decrypt;
mod list;
mod location;
mod retrieve;
mod series;
pub mod target;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_terminal::render::listing::ViewArgs;

pub(crate) const HELP: &str = "\
To protect a volume, add a bucket once, give the volume `x-shoal.backup` in its Compose file, and try a restore:
  shoal backup target add --help
  shoal backup run shop_data
  shoal backup restore shop_data --identity backup.key

Without a bucket, `shoal volume backup` and `shoal cluster backup` write one local file.";

/// Subcommands of `shoal backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Manage the buckets that receive backups
    #[command(subcommand)]
    Target(target::TargetCommand),
    /// Back up a volume or the cluster's state now, and wait for the result
    #[command(
        after_help = "Exits with code 5 if the backup fails.\n\nExamples:\n  shoal backup run shop_data\n  shoal backup run --cluster --to offsite"
    )]
    Run(series::BackupRunArgs),
    /// Show the backup schedules and their last results
    Status(ViewArgs),
    /// List the backups in the buckets, newest first
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  shoal backup ls shop_data\n  shoal backup ls --bucket s3://backups/prod --endpoint https://s3.example.com"
    )]
    Ls(Box<list::BackupLsArgs>),
    /// Accept that a volume was replaced or shrank, so that its earlier backups expire
    #[command(after_help = series::ACCEPT_HELP)]
    Accept(series::BackupAcceptArgs),
    /// Restore a volume from a backup, on any node
    #[command(
        after_help = "The volume changes only once the whole backup is verified. No task may use it meanwhile.\n\n\
        Example:\n  shoal backup restore shop_data --node h2 --identity backup.key"
    )]
    Restore(Box<retrieve::BackupRestoreArgs>),
    /// Check that a backup can be decrypted and read to its end
    #[command(after_help = "Example:\n  shoal backup verify shop_data --identity backup.key")]
    Verify(Box<retrieve::BackupVerifyArgs>),
    /// Write a backup to a local file
    #[command(after_help = retrieve::DOWNLOAD_HELP)]
    Download(Box<retrieve::BackupDownloadArgs>),
}

impl BackupCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Target(command) => command.run(session).await,
            Self::Run(args) => series::run(session, args).await,
            Self::Status(view) => view.list(session, series::status).await,
            Self::Ls(args) => list::run(session, &args).await,
            Self::Accept(args) => series::accept(session, args).await,
            Self::Restore(args) => retrieve::restore(session, *args).await,
            Self::Verify(args) => retrieve::verify(session, *args).await,
            Self::Download(args) => retrieve::download(session, *args).await,
        }
    }
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct VolumeOrClusterArgs {
    /// Volume name
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: Option<String>,
    /// The cluster's state instead of a volume
    #[arg(long)]
    cluster: bool,
}

impl VolumeOrClusterArgs {
    fn volume(&self) -> &str {
        self.volume.as_deref().unwrap_or_default()
    }
}

/// Names the content of a backup in a message.
fn describe(volume: &str) -> String {
    match volume {
        "" => "the cluster's state".to_owned(),
        _ => format!("volume {}", volume.escape_debug()),
    }
}

fn volume_cell(volume: &str) -> String {
    if volume.is_empty() { "(cluster)" } else { volume }.to_owned()
}

/// Detects an age private key in an argument. A clap parser cannot refuse one, because its error repeats the value.
fn has_private_key(argument: &str) -> bool {
    argument.to_ascii_uppercase().contains("AGE-SECRET-KEY-")
}
