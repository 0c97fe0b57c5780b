//! `shoal cluster`: creation, status, settings, join tokens, keys, upgrades and backups.

mod backup;
mod create;
pub(super) mod encryption;
mod keys;
mod local;
mod spare;
mod status;
mod update;
mod upgrade;

use std::io::IsTerminal as _;

use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use shoal_client::api::TokenKind;
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
use shoal_proto::limits::ONE_USE_TOKEN_MS;
use shoal_terminal::confirm::ConfirmArgs;
use shoal_terminal::render::output::{print_line, write_stdout};
use shoal_text::values::{format_duration, parse_duration_ms};

use super::timeout::WithTimeout;
use super::{InspectFormatArgs, hosts};

/// Subcommands of `shoal cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Install Shoal on hosts over SSH, and form a cluster of them
    #[command(after_help = create::HELP)]
    Create(create::CreateArgs),
    /// Create a cluster with this host as its first node, and print the commands that add hosts
    #[command(after_help = local::INIT_HELP)]
    Init(local::InitArgs),
    /// Add this host to a cluster, as a manager or a worker
    #[command(after_help = local::JOIN_HELP)]
    Join(local::JoinArgs),
    /// Show the health of the cluster and the state of its managers and nodes
    #[command(
        after_help = "Examples:\n  shoal cluster status --check\n  shoal cluster status --format json\n  shoal cluster status --stale"
    )]
    Status(status::ClusterStatusArgs),
    /// Display the cluster settings
    Inspect(InspectFormatArgs),
    /// Update the cluster settings
    #[command(
        after_help = "Examples:\n  shoal cluster update --dispatcher-heartbeat 1s\n  shoal cluster update --log-driver local --log-opt max-size=10m"
    )]
    Update(Box<update::ClusterUpdateArgs>),
    /// Print the join token for a worker, manager or operator
    #[command(
        after_help = "Examples:\n  shoal cluster join-token worker --rotate\n  shoal cluster join-token worker --one-use --valid 30m"
    )]
    JoinToken(JoinTokenArgs),
    /// Print or rotate the root CA certificate
    #[command(after_help = "Examples:\n  shoal cluster ca\n  shoal cluster ca --rotate")]
    Ca(keys::CaArgs),
    /// Print or rotate the key that unlocks the managers at startup
    #[command(
        after_help = "Examples:\n  shoal cluster unlock-key --quiet\n  shoal cluster unlock-key --rotate"
    )]
    UnlockKey(keys::UnlockKeyArgs),
    /// Upgrade the hosts over SSH, show the progress of an upgrade, or finish it
    #[command(after_help = upgrade::HELP)]
    Upgrade(upgrade::UpgradeArgs),
    /// Write an encrypted backup of the cluster state
    #[command(after_help = backup::HELP)]
    Backup(WithTimeout<backup::ClusterBackupArgs>),
    /// Verify a backup offline and print its time, index, version and contents
    #[command(
        after_help = "Example:\n  shoal cluster inspect-backup --passphrase-file passphrase.txt cluster.age"
    )]
    InspectBackup(backup::InspectBackupArgs),
    /// Resume scheduling after `shoal-manager restore`
    #[command(
        after_help = "`shoal cluster status` lists where the nodes differ from the backup.\n\nExample:\n  shoal cluster resume"
    )]
    Resume {
        /// Resume even if some nodes have not reconnected; their tasks are replaced on other nodes
        #[arg(short, long)]
        force: bool,
    },
    /// Remove containers that are unknown to the cluster after a recovery or restore
    #[command(after_help = "Examples:\n  shoal cluster purge --force")]
    Purge(ConfirmArgs),
}

/// Arguments of `cluster join-token`.
#[derive(Debug, Args)]
pub struct JoinTokenArgs {
    /// Role that the token grants
    role: TokenRole,
    /// Rotate the token; invalidates the old token and the role's unused one-use tokens
    #[arg(long)]
    rotate: bool,
    /// Create a one-use token; other tokens stay valid
    #[arg(long, conflicts_with = "rotate")]
    one_use: bool,
    /// Lifetime of the one-use token, at most 720h
    #[arg(long, value_name = "DURATION", default_value = "1h", requires = "one_use")]
    valid: String,
    /// Only print the token
    #[arg(short, long)]
    quiet: bool,
}

/// The role that a join token grants.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum TokenRole {
    /// A node that runs tasks
    Worker,
    /// A node that also stores the cluster state
    Manager,
}

impl ClusterCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Create(args) => hosts::interruptible(create::run(session, args)).await,
            Self::Init(args) => local::init(args).await,
            Self::Join(args) => local::join(args).await,
            Self::Status(args) => status::run(session, args).await,
            Self::Inspect(format) => inspect(session, &format).await,
            Self::Update(args) => update::run(session, *args).await,
            Self::JoinToken(args) => join_token(session, args).await,
            Self::Ca(args) => keys::ca(session, args).await,
            Self::UnlockKey(args) => keys::unlock_key(session, args).await,
            Self::Upgrade(args) => upgrade::run(session, args).await,
            Self::Backup(timed) => timed.run(|args| backup::backup(session, args)).await,
            Self::InspectBackup(args) => backup::inspect(&args),
            Self::Resume { force } => resume(session, force).await,
            Self::Purge(confirm) => purge(session, confirm).await,
        }
    }
}

async fn resume(session: &Session, force: bool) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    if cluster.status().await?.paused.is_none() {
        write_stdout("Scheduling is not paused.\n");
        return Ok(Exit::Success);
    }
    cluster.resume(force).await?;
    write_stdout("Scheduling resumed.\n");
    super::warn(&cluster.status().await?.warnings);
    Ok(Exit::Success)
}

async fn inspect(session: &Session, format: &InspectFormatArgs) -> anyhow::Result<Exit> {
    let status = session.cluster().await?.status().await?;
    let data = json!({
        "ID": status.id,
        "Version": {"Index": status.version},
        "Spec": update::to_json(&status.spec),
    });
    write_stdout(&format.render(vec![data])?);
    Ok(Exit::Success)
}

async fn purge(session: &Session, confirm: ConfirmArgs) -> anyhow::Result<Exit> {
    confirm
        .confirm("This removes containers unknown to the current managers from all nodes")
        .await?;
    session.cluster().await?.purge().await?;
    write_stdout("Removing unknown containers. Unreachable nodes remove theirs when they reconnect.\n");
    Ok(Exit::Success)
}

async fn join_token(session: &Session, args: JoinTokenArgs) -> anyhow::Result<Exit> {
    let role = match args.role {
        TokenRole::Worker => "worker",
        TokenRole::Manager => "manager",
    };
    let kind = args.kind()?;
    let token = session.cluster().await?.join_token(role, kind).await?;
    if args.quiet {
        print_line(&token.token);
        return Ok(Exit::Success);
    }
    let manager = token.managers.first().map_or("ADDR", String::as_str);
    let command = match args.role {
        TokenRole::Worker => "shoal-agent join",
        TokenRole::Manager => "shoal-manager join",
    };
    let join_command = format!("{command} {manager} --token {}", token.token);
    let join_command = match std::io::stdout().is_terminal() {
        true => local::join_command(None, &token),
        // Scripts extract the released command from a pipe.
        false => {
            anstream::eprintln!(
                "note: to start a host's manager and agent together, pipe the token to `shoal cluster join {manager}`"
            );
            join_command
        }
    };
    if args.rotate {
        write_stdout(&format!(
            "The {role} token was rotated; the old token is no longer valid.\n\n"
        ));
    }
    let validity = match kind {
        TokenKind::OneUse { lifetime_ms } => {
            format!(" (single use, valid for {})", format_duration(lifetime_ms))
        }
        TokenKind::Current | TokenKind::Rotated => String::new(),
    };
    write_stdout(&format!(
        "To add a host, run this command on it{validity}:\n\n    {join_command}\n"
    ));
    Ok(Exit::Success)
}

impl JoinTokenArgs {
    fn kind(&self) -> anyhow::Result<TokenKind> {
        if !self.one_use {
            return Ok(if self.rotate {
                TokenKind::Rotated
            } else {
                TokenKind::Current
            });
        }
        let lifetime_ms = parse_duration_ms(&self.valid)?;
        if !ONE_USE_TOKEN_MS.contains(&lifetime_ms) {
            let message = format!(
                "invalid --valid {}: the lifetime of a one-use token must be between 1s and 720h",
                self.valid
            );
            return Err(usage_error(message));
        }
        Ok(TokenKind::OneUse { lifetime_ms })
    }
}
