//! `shoal stack history`, `inspect` and `rollback`: list, display and restore the numbered revisions of a
//! stack.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::json;
use shoal_proto::stack::StackRevision;

use super::stack_deploy::{print_plan, tell};
use super::{ShownArgs, stack_outcome, warn};
use crate::client::{Extent, Rollback, StackDeployed};
use crate::exit::Exit;
use crate::plan;
use crate::render::inspect;
use crate::render::output::{Item, PrintArgs, print_list, say};
use crate::render::table::since;
use crate::session::Session;
use crate::wait::{Goal, WaitArgs};

/// Arguments of `stack history`.
#[derive(Debug, Args)]
pub struct HistoryArgs {
    #[command(flatten)]
    print: PrintArgs,
    /// Stack name
    stack: String,
}

/// Arguments of `stack inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Revision to inspect; defaults to the latest
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    revision: u64,
    #[command(flatten)]
    shown: ShownArgs,
    /// Stack name
    stack: String,
}

/// Arguments of `stack rollback`.
#[derive(Debug, Args)]
pub struct RollbackArgs {
    /// Revision to roll back to; defaults to the most recent earlier revision that did not fail
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    to: u64,
    /// Also restore the settings from that revision's file: replicas, policies, labels and published ports
    #[arg(long)]
    settings: bool,
    /// Only show the planned changes
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name
    stack: String,
}

pub(super) async fn history(session: &Session, args: HistoryArgs) -> anyhow::Result<Exit> {
    let stack = session.cluster().await?.stack(&args.stack).await?;
    let newest = stack.revisions.last().map_or(0, |newest| newest.number);
    let item = |revision: &StackRevision| {
        let what = revision
            .restores
            .map_or_else(|| "deployed".to_owned(), |restored| format!("back to {restored}"));
        let is_current = revision.number == newest;
        Item {
            id: revision.number.to_string(),
            cells: vec![
                revision.number.to_string(),
                since(revision.created_at),
                revision.by.clone(),
                revision.services.len().to_string(),
                what,
                if is_current { "current" } else { "" }.to_owned(),
                stack_outcome::word(&stack, revision),
                revision
                    .outcome
                    .as_ref()
                    .map(stack_outcome::why)
                    .unwrap_or_default(),
            ],
            data: json!({
                "Revision": revision.number,
                "CreatedAt": inspect::time(revision.created_at),
                "By": revision.by,
                "Services": revision.services.len(),
                "Restores": revision.restores,
                "Current": is_current,
                "Outcome": stack_outcome::word(&stack, revision),
                "Failure": revision.outcome.as_ref().map(stack_outcome::why).unwrap_or_default(),
            }),
        }
    };
    let head = [
        "REVISION", "CREATED", "BY", "SERVICES", "HOW", "STATE", "OUTCOME", "FAILURE",
    ];
    print_list(
        &args.print,
        &head,
        stack.revisions.iter().rev().map(item).collect(),
    )?;
    Ok(Exit::Done)
}

pub(super) async fn inspect(session: &Session, args: InspectArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let detail = cluster.stack_revision(&args.stack, args.revision).await?;
    say(&args.shown.text(vec![inspect::stack(&detail)])?);
    Ok(Exit::Done)
}

pub(super) async fn rollback(session: &Session, args: RollbackArgs) -> anyhow::Result<Exit> {
    let wait = args.wait.only_planned_if(args.dry_run);
    wait.carry_out(roll_back(session, args)).await
}

async fn roll_back(session: &Session, args: RollbackArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let back = Rollback {
        to_revision: args.to,
        settings: args.settings,
    };
    let extent = if args.dry_run { Extent::Plan } else { Extent::Full };
    let done = cluster.rollback_stack(&args.stack, back, extent).await?;
    warn(&done.warnings);
    if args.dry_run {
        print_plan(&plan::of(&done), args.wait.format);
        return Ok(Exit::Done);
    }
    tell(&args.stack, &done, args.wait.format);
    if args.wait.detach {
        return Ok(Exit::Done);
    }
    stack_outcome::follow(&mut cluster, &done, goals(&done), args.wait).await
}

/// Selects the wait goal for each service. A rollback is the requested result here, so it does not count as a
/// failure.
pub(super) fn goals(done: &StackDeployed) -> BTreeMap<String, Goal> {
    let services = done.changes.iter().filter(|change| change.kind == "service");
    let goal = |what: &str| match what {
        "removed" => Goal::Removed,
        "created" | "restarted" => Goal::Converged,
        "unchanged" => Goal::Found,
        _ => Goal::Settled,
    };
    services
        .map(|change| (change.id.clone(), goal(&change.what)))
        .collect()
}
