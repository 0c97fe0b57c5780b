//! `shoal stack wait` and `shoal service wait`: wait for a change that another command started.
//!
//! Each service gets a `Goal`, the condition to wait for. `Converged` means that it runs the requested spec,
//! and treats a rollback as a failure. `Settled` and `Unchanged` accept a rollback.

use std::collections::BTreeMap;

use clap::Args;
use shoal_client::api::{ClusterClient, DeployResult};
use shoal_client::exit::{Exit, ExitError};
use shoal_client::session::Session;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Service;
use shoal_proto::object::stack::{DeployState, Stack, StackRevision};
use shoal_proto::object::update::RolloutDirection;
use shoal_terminal::wait::{self, Goal, WaitArgs, WaitSummary};

use super::stack::outcome;
use super::warn;

/// Arguments of `service wait`.
#[derive(Debug, Args)]
#[command(mut_arg("detach", |arg| arg.hide(true).conflicts_with("services")))]
pub struct ServiceWaitArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Service names, IDs or unique ID prefixes
    #[arg(required = true)]
    pub(crate) services: Vec<String>,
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

/// Runs `shoal service wait`.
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
    args.wait.run(attach).await
}

/// Selects the wait goal for a service. A rollback counts as a failure unless an operator requested it.
fn goal(service: &Service) -> Goal {
    let rollback = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.direction == RolloutDirection::Rollback);
    match rollback.map(|rollback| &rollback.reason) {
        // A rollback that an operator requested has no reason, or one that names the operator.
        Some(None | Some(Reason::Operator(_))) => Goal::Settled,
        _ => Goal::Converged,
    }
}

/// Runs `shoal stack wait`.
pub(super) async fn stack(session: &Session, args: StackWaitArgs) -> anyhow::Result<Exit> {
    let attach = async {
        let mut cluster = session.cluster().await?;
        let stack = cluster.stack(&args.stack).await?;
        let Some(revision) = latest_deploy(&stack) else {
            anyhow::bail!(
                "stack {} has no deploy to wait for; wait for its services with `shoal service wait`",
                stack.name
            );
        };
        let state = revision.outcome.as_ref().map(|outcome| outcome.state);
        let rows = cluster.stack_services(&stack.name).await?;
        let (mut deployed, mut later) = (BTreeMap::new(), BTreeMap::new());
        let undone = jobs_left_by(&mut cluster, &stack, revision).await?;
        for service in rows.iter().map(|row| &row.service) {
            let id = service.id.to_string();
            if undone.contains(&service.name) && revision.services.get(&service.id) == Some(&service.revision)
            {
                warn(&[format!(
                    "not waiting for {}, which the rollback did not run again",
                    service.name
                )]);
                continue;
            }
            match (state, goal_of_later_change(service, revision)) {
                (Some(DeployState::Converged), Some(goal)) => later.insert(id, goal),
                (Some(DeployState::Converged | DeployState::RolledBack), _) => {
                    deployed.insert(id, Goal::Unchanged)
                }
                // An earlier rollback is not this deploy's result.
                _ if was_rolled_back_before(service, revision) => deployed.insert(id, Goal::Settled),
                _ => deployed.insert(id, goal(service)),
            };
        }
        let deploy = DeployResult::from_revision(&stack, revision.number);
        let mut summary = WaitSummary::start(args.wait);
        let mut result = outcome::follow(&mut cluster, &stack.name, &deploy, deployed, &mut summary).await;
        if matches!(result, Ok(Exit::Success)) {
            result = wait::follow(&mut cluster, later, &mut summary, async |_| false).await;
        }
        if matches!(result, Ok(Exit::Success)) {
            result = check_nothing_is_left(&mut cluster, &stack.name).await;
        }
        summary.finish((!rows.is_empty()).then_some(wait::CONVERGED), result)
    };
    args.wait.run(attach).await
}

/// Returns the names of the jobs that `revision`, if it is a rollback, has left at the undone version. Their results are
/// not the rollback's.
async fn jobs_left_by(
    cluster: &mut ClusterClient,
    stack: &Stack,
    revision: &StackRevision,
) -> anyhow::Result<Vec<String>> {
    let is_stored = |number: &u64| stack.revisions.iter().any(|stored| stored.number == *number);
    let Some(restored) = revision.restores.filter(is_stored) else {
        return Ok(Vec::new());
    };
    let wanted = cluster.stack_revision(&stack.name, restored).await?.services;
    let mut kept = cluster
        .stack_revision(&stack.name, revision.number)
        .await?
        .services;
    kept.retain(|kept| {
        let mut namesakes = wanted.iter().filter(|wanted| wanted.name == kept.name);
        namesakes.any(|wanted| wanted.template.container != kept.template.container)
    });
    Ok(kept.into_iter().map(|spec| spec.name).collect())
}

fn was_rolled_back_before(service: &Service, deploy: &StackRevision) -> bool {
    let rollout = service.rollout.as_ref();
    rollout.is_some_and(|it| it.direction == RolloutDirection::Rollback && it.started_at < deploy.created_at)
}

/// Fails if a service has reached its goal without running as deployed: it is stopped, or between two crashes.
async fn check_nothing_is_left(cluster: &mut ClusterClient, name: &str) -> anyhow::Result<Exit> {
    let stack = cluster.stack(name).await?;
    let rows = cluster.stack_services(name).await?;
    let is_crashing =
        |revision: &&StackRevision| rows.iter().any(|row| revision.has_left_crashing(&row.service));
    let message = if let Some(row) = rows.iter().find(|row| row.service.is_stopped()) {
        format!(
            "{} is stopped: start it with `shoal stack start {name}`",
            row.service.name
        )
    } else if let Some(revision) = stack.revisions.iter().find(is_crashing) {
        let failure = outcome::failure_with_advice(cluster, revision, &rows).await;
        format!(
            "stack revision {} failed after it had converged: {failure}",
            revision.number
        )
    } else {
        return Ok(Exit::Success);
    };
    Err(ExitError::with(Exit::RolloutFailed, message))
}

/// Returns the goal of a service that a command has changed since the deploy, such as a start, a scale or an update.
fn goal_of_later_change(service: &Service, deploy: &StackRevision) -> Option<Goal> {
    if deploy.services.get(&service.id) != Some(&service.revision) {
        return Some(goal(service));
    }
    let mut changes = service.settings_changed_at.values();
    changes.any(|at| *at > deploy.created_at).then_some(Goal::Settled)
}

/// Returns the latest revision, or the failed revision before it if the latest is its automatic rollback.
fn latest_deploy(stack: &Stack) -> Option<&StackRevision> {
    let was_rolled_back = |revision: &StackRevision| {
        revision
            .outcome
            .as_ref()
            .is_some_and(|outcome| outcome.state == DeployState::RolledBack)
    };
    match stack.revisions.as_slice() {
        [.., failed, newest] if newest.restores.is_some() && was_rolled_back(failed) => Some(failed),
        revisions => revisions.last(),
    }
}
