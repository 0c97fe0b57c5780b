//! `shoal notify`: manages the URLs to which the leader reports problems.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use shoal_client::api::ClusterClient;
use shoal_client::api::notifier::NotifierRow;
use shoal_client::exit::{Exit, usage_error};
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::{ListItem, time_ago};
use shoal_proto::object::notification::{NotifierKind, NotifierSpec};
use shoal_proto::sensitive::Sensitive;
use shoal_terminal::render::listing::Listing;
use shoal_terminal::render::output::{ListArgs, print_line};
use shoal_text::escape;

use super::ingress::read_pem;
use super::write_each;
use crate::input::{CREDENTIAL_BYTES_MAX, read_line};

/// Subcommands of `shoal notify`.
#[derive(Debug, Subcommand)]
pub enum NotifyCommand {
    /// Send a test message to a URL, and report problems there from now on
    #[command(
        after_help = "For the type json, the output is the signing secret, which is shown only once.\n\n\
                      Example:\n  shoal notify add ops https://ntfy.example.com/ops --type ntfy"
    )]
    Add(NotifyAddArgs),
    /// List notifiers, with their queues and failures
    #[command(visible_alias = "list", after_help = "Filters: name")]
    Ls(ListArgs),
    /// Send a test message
    #[command(after_help = "Example:\n  shoal notify test ops")]
    Test {
        /// Name of the notifier
        #[arg(value_name = "NAME")]
        notifier: String,
    },
    /// Remove notifiers and their queued messages
    #[command(visible_alias = "remove", after_help = "Example:\n  shoal notify rm ops")]
    Rm {
        /// Names of the notifiers
        #[arg(required = true, value_name = "NAME")]
        notifiers: Vec<String>,
    },
}

/// Arguments of `notify add`.
#[derive(Debug, Args)]
pub struct NotifyAddArgs {
    /// Name of the notifier, which chat messages show
    name: String,
    /// URL of the receiver, or - to read it from standard input
    url: String,
    /// Format of the requests; the default is json, except for URLs of Slack, Discord and ntfy.sh
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<NotifierType>,
    /// Let reasons quote the output of health checks, hooks and backup commands, and Engine errors
    #[arg(long)]
    task_output: bool,
    /// PEM file with the root certificate of the receiver's private CA
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum NotifierType {
    Json,
    Slack,
    Discord,
    Ntfy,
    Heartbeat,
}

impl NotifyCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Add(args) => add(session, args).await,
            Self::Ls(args) => {
                let read = async |cluster: &mut ClusterClient| {
                    let rows = cluster.notifiers(args.filters.clone()).await?;
                    let header = ["NAME", "TYPE", "QUEUED", "DROPPED", "LAST MESSAGE", "STATUS"];
                    Ok(Listing::new(&header, rows.iter().map(list_item)).optional(&["TYPE", "LAST MESSAGE"]))
                };
                args.view.list(session, read).await
            }
            Self::Test { notifier } => {
                session.cluster().await?.test_notifier(&notifier).await?;
                print_line(format!("the receiver of {notifier} accepted the test"));
                Ok(Exit::Success)
            }
            Self::Rm { notifiers } => {
                write_each(session, &notifiers, async |cluster, name| {
                    cluster.remove_notifier(name).await
                })
                .await
            }
        }
    }
}

async fn add(session: &Session, args: NotifyAddArgs) -> anyhow::Result<Exit> {
    let (name, mut url) = (args.name, args.url);
    if url == "-" {
        url = read_line(std::io::stdin().lock(), CREDENTIAL_BYTES_MAX)
            .context("cannot read the URL from standard input")?;
    }
    let kind = choose_kind(args.kind, &url);
    if kind == NotifierKind::Heartbeat && args.task_output {
        return Err(usage_error(
            "a heartbeat carries no messages: leave out --task-output",
        ));
    }
    let spec = NotifierSpec {
        kind,
        url: Sensitive(url.trim().to_owned()),
        task_output: args.task_output,
        roots_pem: args
            .ca_file
            .map(|path| read_pem(&path, "CERTIFICATE"))
            .transpose()?,
    };
    let secret = session.cluster().await?.add_notifier(&name, &spec).await?;
    anstream::eprintln!("added {kind} notifier {name}; its receiver accepted a test");
    if let Some(secret) = secret {
        anstream::eprintln!("its signing secret is shown only once:");
        print_line(escape::line(&secret));
    }
    Ok(Exit::Success)
}

fn choose_kind(chosen: Option<NotifierType>, url: &str) -> NotifierKind {
    match (chosen, url.split('/').nth(2).unwrap_or_default()) {
        (Some(NotifierType::Slack), _) | (None, "hooks.slack.com") => NotifierKind::Slack,
        (Some(NotifierType::Discord), _) | (None, "discord.com" | "discordapp.com") => NotifierKind::Discord,
        (Some(NotifierType::Ntfy), _) | (None, "ntfy.sh") => NotifierKind::Ntfy,
        (Some(NotifierType::Heartbeat), _) => NotifierKind::Heartbeat,
        (Some(NotifierType::Json) | None, _) => NotifierKind::Json,
    }
}

fn list_item(row: &NotifierRow) -> ListItem {
    let failure = row.failure.as_ref();
    let output = if row.task_output { ", task output" } else { "" };
    ListItem {
        id: row.name.clone(),
        cells: vec![
            row.name.clone(),
            format!("{}{output}", row.kind),
            row.queued.to_string(),
            row.dropped.to_string(),
            row.last_sent_at.map_or_else(|| "-".to_owned(), time_ago),
            failure.map_or_else(
                || "ok".to_owned(),
                |failure| format!("failing: {}", failure.reason),
            ),
        ],
        data: json!({
            "Name": row.name,
            "Type": row.kind.to_string(),
            "TaskOutput": row.task_output,
            "Queued": row.queued,
            "Dropped": row.dropped,
            "LastSentAt": row.last_sent_at.map(inspect::time),
            "FailingSince": failure.map(|failure| inspect::time(failure.since)),
            "Error": failure.map_or("", |failure| &failure.reason),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::{NotifierKind, NotifierType, choose_kind};

    #[test]
    fn type_defaults_by_host() {
        assert_eq!(
            choose_kind(None, "https://hooks.slack.com/a"),
            NotifierKind::Slack
        );
        assert_eq!(choose_kind(None, "https://a.example/ntfy.sh"), NotifierKind::Json);
        assert_eq!(
            choose_kind(Some(NotifierType::Json), "https://ntfy.sh/a"),
            NotifierKind::Json
        );
    }
}
