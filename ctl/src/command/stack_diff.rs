//! `shoal stack diff`: compares two revisions of a stack, or Compose files with the running stack.

use clap::Args;

use super::images::Resolve;
use super::stack_build::Make;
use super::stack_deploy::{FromFiles, Prepared, prepare, print_plan};
use super::stack_files::FileArgs;
use super::stack_select::SelectArgs;
use crate::client::{DeployOrder, Extent};
use crate::exit::{Ends, Exit};
use crate::plan::{self, Change, What};
use crate::render::output::FormatArgs;
use crate::session::Session;

/// Arguments of `stack diff`.
#[derive(Debug, Args)]
pub struct DiffArgs {
    #[command(flatten)]
    files: FileArgs,
    /// With -c, show services that are no longer in the file as removed
    #[arg(long, requires = "files")]
    prune: bool,
    #[command(flatten)]
    select: SelectArgs,
    /// With -c, when to resolve image tags to digests, as in `stack deploy`
    #[arg(long, visible_alias = "pull", value_name = "WHEN", requires = "files")]
    resolve_image: Option<Resolve>,
    /// Exit with code 8 if there are differences
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    output: FormatArgs,
    /// Stack name; optional with -c, as in `stack deploy`
    stack: Option<String>,
    /// Old revision; defaults to the one before the latest
    #[arg(value_name = "FROM")]
    from: Option<u64>,
    /// New revision; defaults to the latest
    #[arg(value_name = "TO")]
    to: Option<u64>,
}

pub(super) async fn run(session: &Session, args: DiffArgs) -> anyhow::Result<Exit> {
    let changes = if args.files.is_any_named() {
        against_the_cluster(session, &args).await?
    } else {
        between_revisions(session, &args).await?
    };
    print_plan(&changes, args.output.format);
    let differs = changes.iter().any(|change| change.what != What::Unchanged);
    Ok(if args.exit_code && differs {
        Exit::Differs
    } else {
        Exit::Done
    })
}

async fn against_the_cluster(session: &Session, args: &DiffArgs) -> anyhow::Result<Vec<Change>> {
    if args.from.is_some() {
        let message = "-c compares a file with what runs: give revisions or a file, not both";
        return Err(Ends::with(Exit::Usage, message));
    }
    let from = FromFiles {
        files: &args.files,
        select: &args.select,
        stack: args.stack.clone(),
        prune: args.prune,
        resolve: args.resolve_image,
        make: Make::Nothing,
        with_registry_auth: false,
        allow_unset: true,
    };
    let Prepared {
        mut cluster,
        converted,
        ..
    } = prepare(session, &from).await?;
    let order = DeployOrder {
        prune: args.prune,
        credentials: Vec::new(),
        extent: Extent::Plan,
        if_revision: None,
        external_volumes: converted.external_volumes.clone(),
    };
    let planned = cluster.deploy_stack(&converted.spec, order).await?;
    Ok(plan::of(&planned))
}

async fn between_revisions(session: &Session, args: &DiffArgs) -> anyhow::Result<Vec<Change>> {
    let Some(stack) = &args.stack else {
        let message = "which stack? Write `shoal stack diff STACK` for its revisions, or -c FILE for a file";
        return Err(Ends::with(Exit::Usage, message));
    };
    args.files.check_none_meant()?;
    let mut cluster = session.cluster().await?;
    let to = cluster.stack_revision(stack, args.to.unwrap_or(0)).await?;
    let number = match args.from {
        Some(from) => from,
        None => before_newest(&cluster.stack(stack).await?)?,
    };
    let from = cluster.stack_revision(stack, number).await?;
    args.select
        .of_revisions(&to.name, plan::between_revisions(&from, &to))
}

fn before_newest(stack: &shoal_proto::stack::Stack) -> anyhow::Result<u64> {
    let before = stack.revisions.iter().rev().nth(1);
    before.map(|revision| revision.number).ok_or_else(|| {
        let message = format!(
            "stack {} has one revision alone: there is none to compare it with",
            stack.name
        );
        Ends::with(Exit::Refused, message)
    })
}
