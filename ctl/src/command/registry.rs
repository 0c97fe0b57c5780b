//! `shoal registry`: manages the registry credentials that the cluster uses to pull images.

use std::io::IsTerminal as _;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use shoal_client::api::{ClusterClient, RegistryCredential, RegistryRow};
use shoal_client::exit::Exit;
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::{ListItem, time_ago};
use shoal_proto::time::Timestamp;
use shoal_terminal::render::listing::{Listing, ViewArgs};
use shoal_terminal::render::output::print_line;

use super::warn;
use crate::input::{CREDENTIAL_BYTES_MAX, read_line};

/// Subcommands of `shoal registry`.
#[derive(Debug, Subcommand)]
pub enum RegistryCommand {
    /// Store credentials for a registry in the cluster, encrypted
    #[command(
        after_help = "Example:\n  shoal registry login --username ci --password-stdin registry.example:5000 < token"
    )]
    Login(LoginArgs),
    /// Delete the stored credentials for a registry
    #[command(after_help = "Example:\n  shoal registry logout registry.example:5000")]
    Logout {
        /// Registry host
        registry: String,
    },
    /// List registries with stored credentials
    #[command(visible_alias = "list")]
    Ls(ViewArgs),
}

/// Arguments of `registry login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Username
    #[arg(short, long)]
    username: String,
    /// Read the password or token from standard input
    #[arg(long)]
    password_stdin: bool,
    /// Registry host, such as registry.example:5000
    #[arg(default_value = "docker.io")]
    registry: String,
}

impl RegistryCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Login(args) => login(session, args).await,
            Self::Logout { registry } => {
                let mut cluster = session.cluster().await?;
                warn(&cluster.logout_registry(&registry).await?.warnings);
                print_line(registry);
                Ok(Exit::Success)
            }
            Self::Ls(view) => list(session, &view).await,
        }
    }
}

async fn login(session: &Session, args: LoginArgs) -> anyhow::Result<Exit> {
    if !args.password_stdin && std::io::stdin().is_terminal() {
        bail!("a password typed here would be visible: pass it on standard input with --password-stdin");
    }
    let password = read_line(std::io::stdin().lock(), CREDENTIAL_BYTES_MAX)
        .context("cannot read the password from standard input")?;
    let password = password.trim_end_matches(['\r', '\n']).to_owned();
    if password.is_empty() {
        bail!("the password on standard input is empty");
    }
    let credential = RegistryCredential {
        host: args.registry.clone(),
        username: args.username,
        password,
    };
    let mut cluster = session.cluster().await?;
    warn(&cluster.login_registry(credential).await?.warnings);
    print_line(&args.registry);
    Ok(Exit::Success)
}

async fn list(session: &Session, view: &ViewArgs) -> anyhow::Result<Exit> {
    let read = async |cluster: &mut ClusterClient| {
        let rows = cluster.registries().await?;
        let item = |r: &RegistryRow| {
            let updated_at = Timestamp::from_ms(r.updated_at_ms);
            ListItem {
                id: r.host.clone(),
                cells: vec![r.host.clone(), r.username.clone(), time_ago(updated_at)],
                data: json!({"Registry": r.host, "Username": r.username, "UpdatedAt": inspect::time(updated_at)}),
            }
        };
        Ok(Listing::new(
            &["REGISTRY", "USERNAME", "UPDATED"],
            rows.iter().map(item),
        ))
    };
    view.list(session, read).await
}
