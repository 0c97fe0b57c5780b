//! `shoal stack diff`: compares two revisions of a stack, or Compose files with the running stack.

use std::io::IsTerminal as _;

use clap::Args;
use shoal_client::api::DeployOptions;
use shoal_client::exit::{Exit, usage_error};
use shoal_client::plan::{self, ChangeKind, PlannedChange};
use shoal_client::session::Session;
use shoal_terminal::render::output::FormatArgs;

use super::build::BuildMode;
use super::deploy::{PrepareOptions, prepare, print_plan};
use super::files::ComposeFileArgs;
use super::select::SelectArgs;
use crate::command::images::ResolvePolicy;
use crate::command::warn;

/// Arguments of `stack diff`.
#[derive(Debug, Args)]
pub struct StackDiffArgs {
    #[command(flatten)]
    files: ComposeFileArgs,
    /// Show services that are no longer in the file as removed
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    select: SelectArgs,
    /// When to resolve the file's image tags to digests, as in `stack deploy`
    #[arg(long, visible_alias = "pull", value_name = "WHEN")]
    resolve_image: Option<ResolvePolicy>,
    /// Exit with code 8 if there are differences
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    output: FormatArgs,
    /// Stack whose revisions to compare; with -c, the stack to compare the file with
    stack: Option<String>,
    /// Old revision; defaults to the one before the latest
    #[arg(value_name = "FROM")]
    from: Option<u64>,
    /// New revision; defaults to the latest
    #[arg(value_name = "TO")]
    to: Option<u64>,
}

pub(super) async fn run(session: &Session, args: StackDiffArgs) -> anyhow::Result<Exit> {
    let changes = match &args.stack {
        Some(stack) if !args.files.has_files() => diff_revisions(session, stack, &args).await?,
        _ => diff_files(session, &args).await?,
    };
    print_plan(&changes, args.output.format);
    let differs = changes
        .iter()
        .any(|change| change.change_kind != ChangeKind::Unchanged);
    Ok(if args.exit_code && differs {
        Exit::CheckFailed
    } else {
        Exit::Success
    })
}

async fn diff_files(session: &Session, args: &StackDiffArgs) -> anyhow::Result<Vec<PlannedChange>> {
    if args.from.is_some() {
        let message = "-c compares a file with the running stack: specify revisions or a file, not both";
        return Err(usage_error(message));
    }
    let options = PrepareOptions {
        files: &args.files,
        select: &args.select,
        stack: args.stack.clone(),
        prune: args.prune,
        resolve: args.resolve_image,
        is_deploy: false,
        build_mode: BuildMode::Skip,
        images_from: None,
        with_registry_auth: false,
        allow_unset: true,
        on_failure: None,
    };
    let mut prepared = prepare(session, &options).await?;
    let options = DeployOptions {
        prune: args.prune,
        dry_run: true,
        external_volumes: prepared.converted.external_volumes.clone(),
        ..DeployOptions::default()
    };
    super::data::preview(&mut prepared, &options).await?;
    let planned = prepared.submit(options).await?;
    warn(&planned.warnings);
    Ok(plan::from_deployment(&planned))
}

async fn diff_revisions(
    session: &Session,
    stack: &str,
    args: &StackDiffArgs,
) -> anyhow::Result<Vec<PlannedChange>> {
    if args.prune || args.resolve_image.is_some() {
        return Err(usage_error(
            "--prune and --resolve-image apply only to a file: name one with -c, or leave out the stack",
        ));
    }
    args.files.reject_file_flags()?;
    let mut cluster = session.cluster().await?;
    // Revision 0 selects the latest.
    let to = cluster.stack_revision(stack, args.to.unwrap_or(0)).await?;
    let from_number = match args.from {
        Some(from) => from,
        None => previous_revision(&cluster.stack(stack).await?)?,
    };
    let from = cluster.stack_revision(stack, from_number).await?;
    if args.from.is_none() && std::io::stderr().is_terminal() {
        anstream::eprintln!(
            "from revision {from_number} to the latest; -c FILE also shows changes made by hand"
        );
    }
    args.select
        .filter_diff(&to.name, plan::between_revisions(&from, &to))
}

fn previous_revision(stack: &shoal_proto::object::stack::Stack) -> anyhow::Result<u64> {
    match stack.revisions.as_slice() {
        [.., previous, _] => Ok(previous.number),
        _ => anyhow::bail!(
            "stack {} has only one revision: nothing to compare it with",
            stack.name
        ),
    }
}
