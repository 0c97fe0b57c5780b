//! `shoal stack history`, `inspect` and `rollback`: list, display and restore the numbered revisions of a
//! stack.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::json;
use shoal_client::api::{ClusterClient, DeployResult, RollbackOptions};
use shoal_client::exit::Exit;
use shoal_client::restored_secrets::RestoredSecrets;
use shoal_client::session::Session;
use shoal_client::view::stack::{action_label, running_revision, status_label, undoing_revision};
use shoal_client::view::{ListItem, time_ago};
use shoal_client::{inspect, plan};
use shoal_proto::object::stack::Stack;
use shoal_terminal::confirm::{self, ConfirmArgs};
use shoal_terminal::render::listing::{Listing, ViewArgs};
use shoal_terminal::render::output::write_stdout;
use shoal_terminal::wait::{Goal, WaitArgs};

use super::deploy::{print_plan, print_result};
use super::{outcome, replicas};
use crate::command::{InspectFormatArgs, warn};

/// Arguments of `stack history`.
#[derive(Debug, Args)]
pub struct StackHistoryArgs {
    #[command(flatten)]
    view: ViewArgs,
    /// Stack name
    stack: String,
}

/// Arguments of `stack inspect`.
#[derive(Debug, Args)]
pub struct StackInspectArgs {
    /// Revision to inspect; defaults to the latest
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    revision: u64,
    #[command(flatten)]
    format: InspectFormatArgs,
    /// Stack name
    stack: String,
}

/// Arguments of `stack rollback`.
#[derive(Debug, Args)]
pub struct StackRollbackArgs {
    /// Revision to roll back to; defaults to the last earlier one that converged, or else was superseded
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    to: u64,
    /// Also restore the settings from that revision's file: replicas, policies, labels and published ports
    #[arg(long)]
    settings: bool,
    /// Also run that revision's version of the jobs, such as a migration
    #[arg(long)]
    run_jobs: bool,
    /// Only show the planned changes
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name
    stack: String,
}

pub(super) async fn history(session: &Session, args: StackHistoryArgs) -> anyhow::Result<Exit> {
    args.view
        .list(session, async |cluster| read_history(cluster, &args.stack).await)
        .await
}

async fn read_history(cluster: &mut ClusterClient, name: &str) -> anyhow::Result<Listing> {
    let (stack, services) = cluster.stack_with_services(name).await?;
    // Describe the canary and blue-green releases in progress. They are shown with the newest revision.
    let releases = services
        .iter()
        .filter_map(|row| Some(format!("{}: {}", row.service.name, row.release_status()?)));
    let releases: Vec<String> = releases.collect();
    let mut items = Vec::new();
    let running = running_revision(cluster, &stack, &services).await?;
    for revision in stack.revisions.iter().rev() {
        let is_newest = items.is_empty();
        let marker = match running {
            Some(number) if number == revision.number => "current",
            None if is_newest => "partly",
            _ => "",
        };
        let status = status_label(&stack, revision);
        let failure = outcome::failure_with_advice(cluster, revision, &services).await;
        let data = json!({
            "Revision": revision.number,
            "CreatedAt": inspect::time(revision.created_at),
            "By": revision.deployed_by,
            "Services": revision.services.len(),
            "Restores": revision.restores,
            "Commit": revision.commit.as_ref().map(|commit| &commit.id),
            "Dirty": revision.commit.as_ref().map(|commit| commit.is_dirty),
            "Current": is_newest,
            "Running": running == Some(revision.number),
            "Status": status,
            "Failure": failure,
        });
        items.push(ListItem {
            id: revision.number.to_string(),
            cells: vec![
                revision.number.to_string(),
                time_ago(revision.created_at),
                revision.deployed_by.clone(),
                revision.services.len().to_string(),
                action_label(revision),
                marker.to_owned(),
                match is_newest && !releases.is_empty() {
                    true => format!("{status} ({})", releases.join("; ")),
                    false => status,
                },
                failure,
                revision
                    .commit
                    .as_ref()
                    .map(ToString::to_string)
                    .unwrap_or_default(),
            ],
            data,
        });
    }
    let headers = [
        "REVISION", "CREATED", "BY", "SERVICES", "ACTION", "CURRENT", "STATUS", "FAILURE", "COMMIT",
    ];
    let listing = Listing::new(&headers, items).optional(&["SERVICES", "ACTION", "BY", "CREATED"]);
    Ok(listing.last_column_if(stack.revisions.iter().any(|revision| revision.commit.is_some())))
}

pub(super) async fn inspect(session: &Session, args: StackInspectArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let detail = cluster.stack_revision(&args.stack, args.revision).await?;
    let mut object = inspect::stack(&detail);
    cluster.name_nodes_at(&mut object, inspect::REASONS).await;
    write_stdout(&args.format.render(vec![object])?);
    Ok(Exit::Success)
}

pub(super) async fn rollback(session: &Session, args: StackRollbackArgs) -> anyhow::Result<Exit> {
    let wait = args.wait.with_dry_run(args.dry_run);
    wait.run(rollback_and_wait(session, args)).await
}

async fn rollback_and_wait(session: &Session, args: StackRollbackArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let options = RollbackOptions {
        to_revision: args.to,
        settings: args.settings,
        run_jobs: args.run_jobs,
    };
    let (planned, stack) = cluster
        .read_both(
            async |c| c.rollback_stack(&args.stack, options, true).await,
            async |c| c.stack(&args.stack).await,
        )
        .await?;
    warn(
        repeated_rollback_warning(&stack)
            .filter(|_| args.to == 0)
            .as_slice(),
    );
    let secrets = RestoredSecrets::in_stack(&mut cluster, &args.stack, &planned).await?;
    if args.dry_run {
        warn(&planned.warnings);
        warn(&secrets.into_messages());
        warn(&plan::interruption::in_plan(&planned));
        print_plan(&plan::from_deployment(&planned), args.wait.format);
        return Ok(Exit::Success);
    }
    confirm_secrets(secrets, args.confirm, "--yes").await?;
    let result = replicas::track_changes(&mut cluster, &args.stack, async |cluster, _| {
        cluster.rollback_stack(&args.stack, options, false).await
    });
    let result = result.await?;
    warn(&result.warnings);
    print_result(&args.stack, &result, args.wait.format);
    if args.wait.detach {
        return Ok(Exit::Success);
    }
    outcome::wait_and_report(&mut cluster, &args.stack, &result, goals(&result), args.wait).await
}

/// Returns a warning if the default target is a revision that an earlier rollback has undone.
fn repeated_rollback_warning(stack: &Stack) -> Option<String> {
    let target = stack.default_rollback_target()?.number;
    let (rollback, name) = (undoing_revision(stack, target)?, &stack.name);
    Some(format!(
        "this brings back revision {target}, which the rollback in revision {rollback} has undone: to go further back, \
         pass --to with a revision from `shoal stack history {name}`"
    ))
}

/// Prints the warnings about restored secrets, and prompts if one may be revoked. Without a terminal, the error names `flag`.
pub(crate) async fn confirm_secrets(
    secrets: RestoredSecrets,
    consent: ConfirmArgs,
    flag: &str,
) -> anyhow::Result<()> {
    warn(&secrets.warnings);
    match secrets.question {
        Some(question) if !consent.force => confirm::ask(&question, flag).await?,
        question => warn(question.as_slice()),
    }
    Ok(())
}

/// Selects the condition to wait for, by service id. Updated services get `Goal::Settled`, for which a
/// rollback is not a failure, because here it is the requested result.
pub(super) fn goals(result: &DeployResult) -> BTreeMap<String, Goal> {
    let services = result.changes.iter().filter(|change| change.kind == "service");
    let goal = |action: &str| match action {
        "removed" => Goal::Removed,
        "created" | "restarted" => Goal::Converged,
        "unchanged" => Goal::Unchanged,
        _ => Goal::Settled,
    };
    services
        .map(|change| (change.id.clone(), goal(&change.action)))
        .collect()
}
