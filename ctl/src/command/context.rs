//! `shoal context`: manages the stored certificates and manager addresses with which this workstation reaches
//! clusters.

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use shoal_identity::{
    Applicant, DialError, JoinError, JoinToken, PortableCredential, Role, join, with_default_port,
};

use super::{for_each, warn};
use crate::client::CREDENTIAL_VARIABLE;
use crate::context::ContextStore;
use crate::exit::{Exit, ExitError};
use crate::render::output::{ListItem, PrintArgs, print_line, print_list};
use crate::render::text_or_empty;

/// Subcommands of `shoal context`.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Create a context: exchange a token for a certificate and store the managers' addresses
    #[command(
        after_help = "Example:\n  shoal context create prod --manager 10.0.0.11:4600 --token SHOAL-1-…"
    )]
    Create(ContextCreateArgs),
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
    /// Address of a manager, as HOST[:PORT]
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
        std::io::read_to_string(std::io::stdin()).context("cannot read the token from standard input")?
    } else {
        args.token
    };
    if text.parse::<PortableCredential>().is_ok() {
        bail!("this is a credential, which needs no context: set it as {CREDENTIAL_VARIABLE}");
    }
    let token: JoinToken = text.trim().parse()?;
    let applicant = Applicant {
        hostname: user_name(),
        ..Applicant::default()
    };
    let manager = with_default_port(&args.manager);
    let joined = join(&manager, &token, Role::Operator, applicant, None)
        .await
        .map_err(|error| match error {
            JoinError::Dial(DialError::Unreachable { .. }) => {
                ExitError::with(Exit::NoManager, error.to_string())
            }
            // Drop the source chain, which only repeats the message.
            other => anyhow::anyhow!(other.to_string()),
        })?;
    warn(&joined.warnings);
    let mut managers = joined.managers;
    if !managers.contains(&manager) {
        managers.insert(0, manager);
    }
    folder.write_identity(&joined.credentials, None, &managers)?;
    if contexts.current().is_none() {
        contexts.set_current(&args.name)?;
    }
    print_line(&args.name);
    Ok(())
}

/// Returns the local user name, which becomes the operator's display name.
fn user_name() -> String {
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
