//! The subcommands of `shoal`, one module per command or command group.
//!
//! Each module defines its arguments with clap, calls the managers through `shoal_client`, prints the
//! result and returns an exit code. The doc comments on the clap types are the `--help` text. Results go to
//! standard output, and warnings and errors to standard error.
//!
//! This file holds the arguments and helpers shared by commands that take several object names. Such commands
//! continue after a failure and report all failed names at the end.

pub mod attach;
pub mod audit;
pub mod backup;
pub mod cluster;
pub mod completion;
pub mod content;
pub mod context;
pub mod cp;
pub mod docker_api;
pub mod events;
pub mod exec;
mod failover;
mod hosts;
mod images;
pub mod ingress;
pub mod job;
mod log_filter;
pub mod migrate;
pub mod network;
pub mod node;
pub mod notify;
pub mod operator;
mod output_file;
pub mod port_forward;
pub mod project;
pub mod rebalance;
pub mod registry;
pub mod release;
pub mod run;
pub mod service;
pub mod simulate;
pub mod stack;
pub mod task;
pub mod timeout;
pub mod top;
pub(crate) mod ui;
pub mod version;
pub mod volume;
pub mod why;

use clap::Args;
use serde_json::Value;
use shoal_client::api::{ClusterClient, Done};
use shoal_client::exit::{Exit, ExitError};
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_terminal::render::format::{InspectFormat, parse_inspect_format};
use shoal_terminal::render::output::{print_line, write_stdout};
use shoal_terminal::render::pretty;
use shoal_text::escape;

/// The objects that a command operates on.
#[derive(Debug, Args)]
pub struct NamesArgs {
    /// Names, IDs or unique ID prefixes
    #[arg(required = true)]
    names: Vec<String>,
}

/// Arguments of the `inspect` commands.
#[derive(Debug, Args)]
pub struct InspectArgs {
    #[command(flatten)]
    format: InspectFormatArgs,
    /// Names, IDs or unique ID prefixes
    #[arg(required = true)]
    names: Vec<String>,
}

/// Output flags of the `inspect` commands.
#[derive(Debug, Clone, Args)]
pub struct InspectFormatArgs {
    /// Output format, one line per object: json, or a template such as '{{.ID}}'
    #[arg(short, long, value_name = "FORMAT", value_parser = parse_inspect_format)]
    format: Option<InspectFormat>,
    /// Print indented text without empty fields, instead of JSON
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
}

impl InspectFormatArgs {
    /// Renders the objects in the selected format.
    fn render(&self, objects: Vec<Value>) -> anyhow::Result<String> {
        match &self.format {
            None if self.pretty => Ok(objects.iter().map(pretty::text).collect::<Vec<_>>().join("\n")),
            None => Ok(inspect::to_pretty_json(objects)),
            Some(format) => objects.iter().map(|object| format.line(object)).collect(),
        }
    }
}

/// Prints warnings to standard error.
pub(crate) fn warn(warnings: &[String]) {
    for warning in warnings {
        anstream::eprintln!("warning: {}", escape::line(warning));
    }
}

/// Runs `action` for each name and continues after failures. Returns an error that lists the failed names and
/// has the first failure's exit code.
pub(crate) async fn for_each<F>(names: &[String], mut action: F) -> anyhow::Result<Exit>
where
    F: AsyncFnMut(&str) -> anyhow::Result<()>,
{
    if let [name] = names {
        return action(name).await.map(|()| Exit::Success);
    }
    let mut failed = Vec::new();
    for name in names {
        if let Err(error) = action(name).await {
            anstream::eprintln!("error: {}", escape::paragraph(&format!("{error:#}")));
            failed.push((name.as_str(), shoal_client::exit::from_error(&error)));
        }
    }
    let Some((_, exit)) = failed.first() else {
        return Ok(Exit::Success);
    };
    let failed_names: Vec<&str> = failed.iter().map(|(name, _)| *name).collect();
    let message = format!(
        "{} of {} failed: {}",
        failed.len(),
        names.len(),
        failed_names.join(", ")
    );
    Err(ExitError::with(*exit, message))
}

/// Fetches each named object with `fetch` and prints the results, even if some lookups fail.
pub(crate) async fn inspect_each<F>(
    session: &Session,
    names: &[String],
    format: &InspectFormatArgs,
    fetch: F,
) -> anyhow::Result<Exit>
where
    F: AsyncFn(&mut ClusterClient, &str) -> anyhow::Result<Value>,
{
    let mut cluster = session.cluster().await?;
    let mut objects = Vec::new();
    let result = for_each(names, async |name| {
        let mut object = fetch(&mut cluster, name).await?;
        cluster.name_nodes_at(&mut object, inspect::REASONS).await;
        objects.push(object);
        Ok(())
    })
    .await;
    write_stdout(&format.render(objects)?);
    result
}

/// Runs `write` for each name, and prints each name that succeeded.
pub(crate) async fn write_each<F>(session: &Session, names: &[String], write: F) -> anyhow::Result<Exit>
where
    F: AsyncFn(&mut ClusterClient, &str) -> anyhow::Result<Done>,
{
    let mut cluster = session.cluster().await?;
    for_each(names, async |name| {
        warn(&write(&mut cluster, name).await?.warnings);
        print_line(name);
        Ok(())
    })
    .await
}
