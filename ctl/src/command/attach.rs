//! `shoal stack wait` and `shoal service wait`: wait for a change that another command started.

use std::collections::BTreeMap;

use clap::Args;
use shoal_proto::reason::Reason;
use shoal_proto::service::Service;
use shoal_proto::stack::{OutcomeState, Stack, StackRevision};
use shoal_proto::update::Direction;

use super::stack_outcome;
use crate::client::StackDeployed;
use crate::exit::{Ends, Exit};
use crate::session::Session;
use crate::wait::{self, Goal, WaitArgs};

/// Arguments of `service wait`.
#[derive(Debug, Args)]
#[command(mut_arg("detach", |arg| arg.hide(true).conflicts_with("services")))]
pub struct ServiceWaitArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Service names, IDs or unique prefixes
    #[arg(required = true)]
    services: Vec<String>,
}

/// Arguments of `stack wait`.
#[derive(Debug, Args)]
#[command(mut_arg("detach", |arg| arg.hide(true).conflicts_with("stack")))]
pub struct StackWaitArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name
    stack: String,
}

pub(super) async fn services(session: &Session, args: ServiceWaitArgs) -> anyhow::Result<Exit> {
    let attach = async {
        let mut cluster = session.cluster().await?;
        let mut goals = BTreeMap::new();
        for name in &args.services {
            let service = cluster.service(name).await?.row.service;
            goals.insert(service.id.to_string(), goal(&service));
        }
        wait::all(&mut cluster, goals, args.wait).await
    };
    args.wait.carry_out(attach).await
}

/// Selects the wait goal for a service. A rollback counts as a failure unless an operator requested it.
fn goal(service: &Service) -> Goal {
    let rollback = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.direction == Direction::Rollback);
    match rollback.map(|rollback| &rollback.reason) {
        Some(None | Some(Reason::Operator(_))) => Goal::Settled,
        _ => Goal::Converged,
    }
}

pub(super) async fn stack(session: &Session, args: StackWaitArgs) -> anyhow::Result<Exit> {
    let attach = async {
        let mut cluster = session.cluster().await?;
        let stack = cluster.stack(&args.stack).await?;
        let Some(revision) = newest_deploy(&stack) else {
            return Err(Ends::with(
                Exit::Refused,
                format!("stack {} has no deploy to wait for", stack.name),
            ));
        };
        let state = revision.outcome.as_ref().map(|outcome| outcome.state);
        let rows = cluster.services(vec![format!("stack={}", stack.name)]).await?;
        let goals = rows.iter().map(|row| {
            let goal = if state == Some(OutcomeState::Converged) {
                Goal::Found
            } else {
                goal(&row.service)
            };
            (row.service.id.to_string(), goal)
        });
        let deploy = StackDeployed::of_revision(&stack, revision.number);
        stack_outcome::follow(&mut cluster, &deploy, goals.collect(), args.wait).await
    };
    args.wait.carry_out(attach).await
}

/// Returns the latest revision, or the failed revision before it if the latest is its automatic rollback.
fn newest_deploy(stack: &Stack) -> Option<&StackRevision> {
    let was_undone = |revision: &StackRevision| {
        revision
            .outcome
            .as_ref()
            .is_some_and(|outcome| outcome.state == OutcomeState::RolledBack)
    };
    match stack.revisions.as_slice() {
        [.., failed, newest] if newest.restores.is_some() && was_undone(failed) => Some(failed),
        revisions => revisions.last(),
    }
}
