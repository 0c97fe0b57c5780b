//! `shoal stack pull`: pulls a stack's images onto the nodes ahead of a deploy, without changing the stack.

use std::pin::pin;

use clap::Args;
use futures::StreamExt as _;

use super::images::Resolve;
use super::stack_build::Make;
use super::stack_deploy::{FromFiles, Prepared, credentials, prepare};
use super::stack_files::FileArgs;
use super::stack_select::SelectArgs;
use crate::client::{Cluster, Credential};
use crate::exit::{Ends, Exit};
use crate::render::output::say;
use crate::session::Session;

/// Arguments of `stack pull`.
#[derive(Debug, Args)]
pub struct PullArgs {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    select: SelectArgs,
    /// With -c, when to resolve image tags to digests, as in `stack deploy`
    #[arg(long, visible_alias = "pull", value_name = "WHEN", requires = "files")]
    resolve_image: Option<Resolve>,
    /// Use this workstation's credentials for the images' registries; the cluster does not store them
    #[arg(long)]
    with_registry_auth: bool,
    /// Stack name; optional with -c, as in `stack deploy`
    stack: Option<String>,
}

pub(super) async fn run(session: &Session, args: PullArgs) -> anyhow::Result<Exit> {
    let (mut cluster, stack, spec, credentials) = if args.files.is_any_named() {
        let from = FromFiles {
            files: &args.files,
            select: &args.select,
            stack: args.stack.clone(),
            prune: false,
            resolve: args.resolve_image,
            make: Make::Nothing,
            with_registry_auth: args.with_registry_auth,
            allow_unset: true,
        };
        let Prepared {
            cluster,
            stack,
            converted,
            credentials,
            ..
        } = prepare(session, &from).await?;
        (cluster, stack, Some(converted.spec), credentials)
    } else {
        let message =
            "which stack? Write `shoal stack pull STACK` for what runs, or -c FILE for what a file would run";
        let stack = args.stack.ok_or_else(|| Ends::with(Exit::Usage, message))?;
        args.files.check_none_meant()?;
        args.select.check_none()?;
        let mut cluster = session.cluster().await?;
        let credentials = if args.with_registry_auth {
            of_what_runs(&mut cluster, &stack).await?
        } else {
            Vec::new()
        };
        (cluster, stack, None, credentials)
    };
    let mut pulled = pin!(cluster.pull_stack(&stack, spec.as_ref(), credentials).await?);
    let (mut done, mut failed, mut total) = (0, 0, 0);
    while let Some(news) = pulled.next().await {
        let news = news?;
        (done, total) = (done + 1, news.total);
        let place = format!("[{done}/{total}] {} {}", news.node, news.image);
        if news.error.is_empty() {
            say(&format!("{place}\n"));
        } else {
            failed += 1;
            anstream::eprintln!("{place}: {}", news.error);
        }
    }
    if done < total {
        let message = format!(
            "the manager went away after {done} of {total}: ask again, what is there is not pulled twice"
        );
        return Err(Ends::with(Exit::NoManager, message));
    }
    if failed > 0 {
        return Err(Ends::with(
            Exit::Refused,
            format!("{failed} of {total} could not be pulled"),
        ));
    }
    Ok(Exit::Done)
}

/// Loads this workstation's credentials for the images of a deployed stack.
async fn of_what_runs(cluster: &mut Cluster, stack: &str) -> anyhow::Result<Vec<Credential>> {
    let name = cluster.stack(stack).await?.name;
    let rows = cluster.services(vec![format!("stack={name}")]).await?;
    let found = credentials(rows.iter().map(|row| row.image.as_str()));
    Ok(found.into_values().collect())
}
