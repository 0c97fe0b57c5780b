//! `shoal context`: manages the stored certificates and manager addresses with which this workstation reaches
//! clusters.

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use shoal_client::api::{CREDENTIAL_VARIABLE, is_ssh, parse_manager_addresses, redeem_token};
use shoal_client::context::ContextStore;
use shoal_client::exit::Exit;
use shoal_client::view::ListItem;
use shoal_identity::{IdentityDir, JoinToken, Membership, PortableCredential};
use shoal_terminal::render::output::{PrintArgs, print_line, print_list};
use shoal_text::words::text_or_empty;

use super::{for_each, warn};
use crate::input::{CREDENTIAL_BYTES_MAX, read_text};

/// Subcommands of `shoal context`.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Create a context: exchange a token for a certificate and store the managers' addresses
    #[command(
        after_help = "Examples:\n  shoal context create prod --manager 10.0.0.11:4600 --token SHOAL-1-…\n  shoal context create \
        prod --manager ssh://ann@a.example,ssh://ann@b.example --token -"
    )]
    Create(ContextCreateArgs),
    /// Replace the managers' addresses in a context
    #[command(
        after_help = "Example:\n  shoal context update prod --manager ssh://ann@a.example,ssh://ann@b.example"
    )]
    Update {
        /// Context name
        name: String,
        /// Addresses of managers, as HOST:PORT or ssh://USER@HOST, separated by commas
        #[arg(long, value_name = "ADDR")]
        manager: String,
    },
    /// List contexts
    #[command(visible_alias = "list")]
    Ls(PrintArgs),
    /// Set the current context
    #[command(after_help = "Example:\n  shoal context use prod")]
    Use {
        /// Context name
        name: String,
    },
    /// Print the name of the current context
    Show,
    /// Remove one or more contexts and their keys
    #[command(visible_alias = "remove", after_help = "Example:\n  shoal context rm prod")]
    Rm {
        /// Context names
        #[arg(required = true)]
        names: Vec<String>,
    },
}

/// Arguments of `context create`.
#[derive(Debug, Args)]
pub struct ContextCreateArgs {
    /// Name of the new context
    name: String,
    /// Address of a manager, as HOST[:PORT] or ssh://USER@HOST[:PORT]; with SSH, list all managers, separated by commas
    #[arg(long, value_name = "ADDR")]
    manager: String,
    /// Operator join token, or - to read it from standard input
    #[arg(long, env = "SHOAL_TOKEN", hide_env_values = true)]
    token: String,
}

impl ContextCommand {
    pub(crate) async fn run(self) -> anyhow::Result<Exit> {
        let contexts = ContextStore::for_current_user()?;
        match self {
            Self::Create(args) => create(&contexts, args).await?,
            Self::Update { name, manager } => update(&contexts, &name, &manager)?,
            Self::Ls(print) => return list(&contexts, &print),
            Self::Use { name } => contexts.set_current(&name)?,
            Self::Show => {
                let name = contexts.current();
                let name = name.context("no current context: select one with `shoal context use NAME`")?;
                print_line(name);
            }
            Self::Rm { names } => {
                return for_each(&names, async |name| {
                    contexts.remove(name)?;
                    print_line(name);
                    Ok(())
                })
                .await;
            }
        }
        Ok(Exit::Success)
    }
}

async fn create(contexts: &ContextStore, args: ContextCreateArgs) -> anyhow::Result<()> {
    let folder = contexts.folder(&args.name)?;
    if folder.path().exists() {
        bail!(
            "context {0} already exists: remove it with `shoal context rm {0}`",
            args.name
        );
    }
    let text = if args.token == "-" {
        read_text(std::io::stdin(), CREDENTIAL_BYTES_MAX)
            .context("cannot read the token from standard input")?
    } else {
        args.token
    };
    if text.parse::<PortableCredential>().is_ok() {
        bail!("this is a credential, which needs no context: set it as {CREDENTIAL_VARIABLE}");
    }
    let token: JoinToken = text.trim().parse()?;
    save(
        &folder,
        &token,
        parse_manager_addresses(&args.manager, "--manager")?,
    )
    .await?;
    if contexts.current().is_none() {
        contexts.set_current(&args.name)?;
    }
    print_line(&args.name);
    Ok(())
}

fn update(contexts: &ContextStore, name: &str, managers: &str) -> anyhow::Result<()> {
    let (folder, managers) = (
        contexts.existing(name)?,
        parse_manager_addresses(managers, "--manager")?,
    );
    let stored = folder
        .membership(None)?
        .with_context(|| format!("context {name} is corrupt: remove it, and create it again"))?;
    folder.write_membership(&Membership { managers, ..stored })?;
    print_line(name);
    Ok(())
}

/// Exchanges an operator's token with the first of `managers`, and saves the certificate in a context's folder.
pub(super) async fn save(
    folder: &IdentityDir,
    token: &JoinToken,
    mut managers: Vec<String>,
) -> anyhow::Result<()> {
    let joined = redeem_token(&managers[0], token, &user_name()).await?;
    warn(&joined.warnings);
    if !managers.iter().any(|address| is_ssh(address)) {
        managers.retain(|address| !joined.managers.contains(address));
        managers.extend(joined.managers);
    }
    Ok(folder.write_identity(&joined.credentials, None, &managers)?)
}

/// Returns the local user name, which becomes the operator's display name.
pub(super) fn user_name() -> String {
    let name = ["USER", "LOGNAME", "USERNAME"]
        .iter()
        .find_map(|n| std::env::var(n).ok());
    name.filter(|n| !n.is_empty())
        .unwrap_or_else(|| "operator".to_owned())
}

fn list(contexts: &ContextStore, print: &PrintArgs) -> anyhow::Result<Exit> {
    let current = contexts.current();
    let mut items = Vec::new();
    for name in contexts.names()? {
        let membership = contexts.folder(&name)?.membership(None)?;
        let managers = text_or_empty(membership.as_ref().map(|m| m.managers.join(",")));
        let cluster = membership.map(|m| m.cluster.to_string()).unwrap_or_default();
        let is_current = current.as_ref() == Some(&name);
        let star = if is_current { " *" } else { "" };
        items.push(ListItem {
            id: name.clone(),
            cells: vec![format!("{name}{star}"), cluster.clone(), managers.clone()],
            data: json!({"Name": name, "Cluster": cluster, "Managers": managers, "Current": is_current}),
        });
    }
    print_list(print, &["NAME", "CLUSTER", "MANAGERS"], items)
}
