//! `promote` and `abort`, for the canary and blue-green releases of a service or a stack.
//!
//! A release runs the new tasks alongside the old ones, and shifts traffic to them in steps. Promoting ends
//! the current step, and aborting returns all traffic to the old tasks.

use clap::Args;
use shoal_client::api::ReleaseTarget;
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_proto::object::release::ReleaseAction;
use shoal_terminal::wait::{self, Goal, WaitArgs};

use crate::command::stack::outcome::warn_if_partly_undone;
use crate::command::warn;

/// Flags of `service promote` and `stack promote`.
#[derive(Debug, Clone, Copy, Args)]
pub struct PromoteArgs {
    /// Skip all remaining steps and checks, and switch as soon as all new tasks run
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Ends the current step, and waits for the release to complete or to reach its next manual pause.
pub(super) async fn promote(
    session: &Session,
    target: ReleaseTarget<'_>,
    args: PromoteArgs,
) -> anyhow::Result<Exit> {
    let action = if args.full {
        ReleaseAction::PromoteFull
    } else {
        ReleaseAction::Promote
    };
    args.wait.run(control(session, target, action, args.wait)).await
}

/// Returns all traffic to the old tasks, and waits for the new ones to stop.
pub(super) async fn abort(
    session: &Session,
    target: ReleaseTarget<'_>,
    wait: WaitArgs,
) -> anyhow::Result<Exit> {
    wait.run(control(session, target, ReleaseAction::Abort, wait))
        .await
}

/// Sends the action, prints the affected services and waits for them.
async fn control(
    session: &Session,
    target: ReleaseTarget<'_>,
    action: ReleaseAction,
    wait: WaitArgs,
) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let response = cluster.control_release(target, action).await?;
    warn(&response.warnings);
    let mut ids = response.services;
    let is_abort = action == ReleaseAction::Abort;
    let verb = if is_abort { "aborting" } else { "promoting" };
    for row in cluster
        .services(ids.iter().map(|id| format!("id={id}")).collect())
        .await?
    {
        wait.print_accepted(&format!("{verb} {}\n", row.service.name));
    }
    if is_abort {
        if let ReleaseTarget::Stack(stack) = target {
            warn_if_partly_undone(&mut cluster, stack).await;
        }
        return wait::aborted(&mut cluster, ids, wait).await;
    }
    if let ReleaseTarget::Stack(stack) = target {
        // The rest of the deploy may have been waiting for this promotion. Also wait for the services that
        // have unmet dependencies or an unpromoted release.
        let stack = cluster.stack(stack).await?.name;
        let rows = cluster.stack_services(&stack).await?;
        let services = rows.iter().map(|row| &row.service);
        let waiting = services
            .filter(|service| !service.waits_for.is_empty() || service.unpromoted_release().is_some());
        ids.extend(waiting.map(|service| service.id.to_string()));
    }
    let result = wait::services(&mut cluster, ids, Goal::Converged, wait).await;
    result.map_err(|error| match target {
        ReleaseTarget::Stack(stack) => wait::suggest_stack_wait(error, stack),
        _ => error,
    })
}
