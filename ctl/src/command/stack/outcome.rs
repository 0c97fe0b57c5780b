//! Waits for the outcome of a stack deploy, and formats outcomes for `stack ls` and `stack history`.
//!
//! The managers decide the outcome and record it in the stack revision. The CLI first waits for the
//! individual services, then combines that result with the recorded outcome to choose its message and exit
//! code.
//!
//! Each deploy or rollback adds a numbered stack revision, and other operators may add more during the wait.
//! A later revision that keeps this deploy's changes is equivalent, and its outcome counts too. One that
//! changes the same services again, or rolls back to before the deploy, supersedes it.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_client::api::{ChangeWatcher, ClusterClient, DeployResult, ServiceRow, StackChange};
use shoal_client::exit::{self, Exit, ExitError};
use shoal_client::view::stack::{running_revision, was_rolled_back_by_operator};
use shoal_proto::id::ServiceId;
use shoal_proto::object::stack::{DeployOutcome, DeployState, Stack, StackRevision, undo_advice};
use shoal_terminal::wait::{self, Goal, LastingFault, WaitArgs, WaitSummary};
use shoal_text::escape;
use tokio::time::{Instant, timeout_at};

use crate::command::warn;

/// How long to wait for the managers to record a failure that the CLI has already observed.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(10);

/// The kind of stack revision that a wait follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    /// The operator's request. Every service that it covers must work.
    Request,
    /// The automatic rollback of a failed deploy. That failure is the result, whatever other problems remain.
    AutomaticRollback,
}

/// Waits for each service of a deploy to reach its goal, and reports the outcome.
///
/// Returns the failure, with the exit code that matches the outcome.
pub(crate) async fn wait_and_report(
    cluster: &mut ClusterClient,
    stack: &str,
    deployed: &DeployResult,
    goals: BTreeMap<String, Goal>,
    wait: WaitArgs,
) -> anyhow::Result<Exit> {
    let label = wait::success_label(&goals);
    let mut summary = WaitSummary::start(wait);
    let result = follow(cluster, stack, deployed, goals, &mut summary).await;
    summary.finish(label, result)
}

/// Like [`wait_and_report`], but leaves the last line to the caller.
pub(crate) async fn follow(
    cluster: &mut ClusterClient,
    stack: &str,
    deployed: &DeployResult,
    goals: BTreeMap<String, Goal>,
    summary: &mut WaitSummary,
) -> anyhow::Result<Exit> {
    let result = tokio::select! {
        // Poll the wait first, so that its own Ctrl-C message takes precedence.
        biased;
        result = wait_for_outcome(cluster, (deployed, Awaited::Request), goals, summary) => result,
        _ = tokio::signal::ctrl_c() => Err(exit::interrupted()),
    };
    if result
        .as_ref()
        .is_err_and(|error| exit::from_error(error) == Exit::RolledBack)
    {
        warn_if_partly_undone(cluster, stack).await;
    }
    result.map_err(|error| wait::suggest_stack_wait(error, stack))
}

/// Warns if some services of the stack's newest revision were rolled back, and others run their new version.
pub(crate) async fn warn_if_partly_undone(cluster: &mut ClusterClient, name: &str) {
    let warning = async {
        let (stack, rows) = cluster.stack_with_services(name).await?;
        let is_partly_undone =
            stack.revisions.len() > 1 && running_revision(cluster, &stack, &rows).await?.is_none();
        anyhow::Ok(is_partly_undone.then(|| {
            format!("the stack's other changed services keep their new version: `shoal stack rollback {name}` restores all")
        }))
    };
    let warning = (warning.await)
        .unwrap_or_else(|error| Some(format!("cannot read the stack's other services: {error:#}")));
    warn(warning.as_slice());
}

/// Waits for the services, and then checks the result against the outcome that the managers recorded.
async fn wait_for_outcome(
    cluster: &mut ClusterClient,
    (deployed, awaited): (&DeployResult, Awaited),
    goals: BTreeMap<String, Goal>,
    summary: &mut WaitSummary,
) -> anyhow::Result<Exit> {
    let observed = wait::follow(cluster, goals, summary, async |cluster| {
        let stack = cluster.stack(&deployed.id).await;
        stack.is_ok_and(|stack| is_undone(&stack, deployed, awaited))
    });
    let observed = observed.await;
    resolve_outcome(cluster, (deployed, awaited), observed, summary).await
}

/// Combines `observed`, the result of waiting for the services, with the outcome that the managers recorded.
/// If the whole stack is rolling back, waits for the rollback too.
async fn resolve_outcome(
    cluster: &mut ClusterClient,
    (deployed, awaited): (&DeployResult, Awaited),
    observed: anyhow::Result<Exit>,
    summary: &mut WaitSummary,
) -> anyhow::Result<Exit> {
    let exit = observed.as_ref().map_or_else(exit::from_error, |exit| *exit);
    let failed = matches!(exit, Exit::RolloutFailed | Exit::RolledBack | Exit::Failure);
    // Only a success or a failure is checked against the record, not a timeout or an interruption. A crash
    // loop is not checked either: the managers keep restarting the task, so the deploy never gets an outcome.
    let keeps_failing = observed.as_ref().is_err_and(anyhow::Error::is::<LastingFault>);
    if keeps_failing || (!failed && !matches!(exit, Exit::Success | Exit::AwaitingPromotion)) {
        return observed;
    }
    // The record may lag behind the services, so reread the stack on each change until its outcome is final.
    let mut changes = ChangeWatcher::new(Vec::new());
    let (start, timeout) = (Instant::now(), Duration::from_millis(summary.args.timeout_ms()));
    // The deploy survives a leader election, which can be slow under load. A retry needs no delay, because the call
    // itself waited for a leader.
    let is_election =
        |error: &anyhow::Error| exit::from_error(error) == Exit::NoManager && start.elapsed() < timeout;
    loop {
        let stack = match cluster.stack(&deployed.id).await {
            Ok(stack) => stack,
            Err(error) if is_election(&error) => continue,
            // The stack is gone. The observed failure is more useful than this error.
            Err(_) if failed => return observed,
            Err(error) => return Err(error),
        };
        let equivalent = equivalent_revisions(&stack, deployed);
        let superseded_error = error_if_superseded(&stack, deployed.revision, &equivalent);
        let Some(outcome) = equivalent.first().and_then(|newest| newest.outcome.as_ref()) else {
            return superseded_error.map_or(observed, Err);
        };
        // A service without replicas reaches any goal, so only the record shows whether the deploy had worked by then.
        let emptied = match outcome.state {
            DeployState::InProgress | DeployState::Failed if !failed && superseded_error.is_none() => {
                match emptied_services(cluster, &stack).await {
                    Err(error) if is_election(&error) => continue,
                    emptied => emptied?,
                }
            }
            _ => Vec::new(),
        };
        let is_culprit_emptied = outcome
            .failure
            .as_ref()
            .is_some_and(|(name, _)| emptied.contains(name));
        // Return if the outcome is final. Otherwise wait for the next change, until this deadline.
        let deadline = match outcome.state {
            DeployState::RolledBack => return wait_for_rollback(cluster, &stack, outcome, summary).await,
            // The managers are about to add the revision that rolls the stack back.
            DeployState::RollingBack => start + timeout,
            // The record covers only the changes, so the observed failure is that of another service.
            _ if superseded_error.is_none() && has_converged(&equivalent) => {
                return match awaited {
                    Awaited::Request => observed,
                    Awaited::AutomaticRollback => Ok(Exit::Success),
                };
            }
            DeployState::Failed if was_rolled_back_by_operator(outcome) => {
                let failure = failure_message(cluster, Some(outcome)).await;
                return Err(ExitError::with(Exit::RolledBack, failure));
            }
            DeployState::Failed if failed => return observed,
            DeployState::Failed if is_culprit_emptied => {
                let failure = failure_message(cluster, Some(outcome)).await;
                return Err(ExitError::with(Exit::RolloutFailed, failure));
            }
            DeployState::InProgress if !emptied.is_empty() => start + OUTCOME_TIMEOUT,
            // The CLI saw the failure first. Give the managers time to record it or to start a rollback.
            DeployState::InProgress if failed && superseded_error.is_none() => start + OUTCOME_TIMEOUT,
            // The record adds nothing to the observed result, unless the deploy was superseded.
            DeployState::InProgress | DeployState::Converged | DeployState::Failed => {
                return superseded_error.map_or(observed, Err);
            }
        };
        if timeout_at(deadline, changes.next(cluster)).await.is_err() {
            return observed;
        }
    }
}

/// Returns the names of the services that were stopped or scaled to zero after the stack's newest revision.
async fn emptied_services(cluster: &mut ClusterClient, stack: &Stack) -> anyhow::Result<Vec<String>> {
    let rows = cluster.stack_services(&stack.name).await?;
    let (services, newest) = (rows.into_iter().map(|row| row.service), stack.revisions.last());
    let emptied =
        services.filter(|service| newest.is_some_and(|newest| service.is_emptied_since(newest.created_at)));
    Ok(emptied.map(|service| service.name).collect())
}

/// Returns the revisions that carry this deploy's changes, newest first. Their outcomes count as the deploy's
/// outcome.
///
/// These are the deploy's own revision, and later ones that leave its changed services untouched and are not
/// rollbacks to before it. If the deploy changed no service, all of its services are compared.
fn equivalent_revisions<'s>(stack: &'s Stack, deployed: &DeployResult) -> Vec<&'s StackRevision> {
    let mut revisions = stack.revisions.iter();
    let Some(deploy_revision) = revisions.find(|revision| revision.number == deployed.revision) else {
        return Vec::new();
    };
    let services = deployed.changes.iter().filter(|change| change.kind == "service");
    let (unchanged, changed): (Vec<&StackChange>, Vec<&StackChange>) =
        services.partition(|change| change.action == "unchanged");
    let compared = if changed.is_empty() { unchanged } else { changed };
    let ids: Vec<ServiceId> = compared
        .iter()
        .filter_map(|change| change.id.parse().ok())
        .collect();
    let is_equivalent = |later: &&StackRevision| {
        let reverts_deploy = later.restores.is_some_and(|to| to < deploy_revision.number);
        let mut ids = ids.iter();
        !reverts_deploy && ids.all(|id| later.services.get(id) == deploy_revision.services.get(id))
    };
    // After `find`, the iterator holds only the later revisions.
    let mut equivalent_revisions: Vec<&StackRevision> = revisions.filter(is_equivalent).collect();
    equivalent_revisions.reverse();
    equivalent_revisions.push(deploy_revision);
    equivalent_revisions
}

/// Returns whether the managers have rolled the deploy back, and have recorded that this rollback has converged.
fn is_undone(stack: &Stack, deployed: &DeployResult, awaited: Awaited) -> bool {
    let equivalent = equivalent_revisions(stack, deployed);
    if awaited == Awaited::AutomaticRollback {
        return has_converged(&equivalent);
    }
    let outcome = equivalent.first().and_then(|newest| newest.outcome.as_ref());
    let is_rolled_back = outcome.is_some_and(|outcome| outcome.state == DeployState::RolledBack);
    is_rolled_back && has_converged(stack.revisions.last().as_slice())
}

fn has_converged(revisions: &[&StackRevision]) -> bool {
    let mut outcomes = revisions.iter().filter_map(|revision| revision.outcome.as_ref());
    outcomes.any(|outcome| outcome.state == DeployState::Converged)
}

/// Returns an error if a later deploy changed the same services. Their state is then the outcome of that
/// deploy, not of this one.
fn error_if_superseded(stack: &Stack, number: u64, equivalent: &[&StackRevision]) -> Option<anyhow::Error> {
    let last = equivalent.first().map_or(number, |newest| newest.number);
    let newest = stack.revisions.last().filter(|newest| newest.number > last)?;
    let message = format!(
        "revision {number} of stack {name} was superseded by revision {} (deployed by {}); see `shoal \
         stack history {name}`",
        newest.number,
        newest.deployed_by,
        name = stack.name,
    );
    Some(ExitError::with(Exit::StalePlan, message))
}

/// Waits for the stack's automatic rollback as if it were a deploy, and then returns the original failure.
async fn wait_for_rollback(
    cluster: &mut ClusterClient,
    stack: &Stack,
    outcome: &DeployOutcome,
    summary: &mut WaitSummary,
) -> anyhow::Result<Exit> {
    let failure = failure_message(cluster, Some(outcome)).await;
    let Some(newest) = stack.revisions.last() else {
        return Err(ExitError::with(Exit::RolledBack, failure));
    };
    let services = newest.services.keys().map(ToString::to_string).collect();
    let rollback = DeployResult::from_revision(stack, newest.number);
    Box::pin(wait_for_outcome(
        cluster,
        (&rollback, Awaited::AutomaticRollback),
        wait::same_goal(services, Goal::Unchanged),
        summary,
    ))
    .await?;
    let to = newest.restores.unwrap_or(newest.number);
    let message = format!(
        "stack {} was rolled back to stack revision {to}: {failure}",
        stack.name
    );
    Err(ExitError::with(Exit::RolledBack, message))
}

/// Formats a revision's failure. For a service that still crashes with that revision's version, adds the way back.
pub(crate) async fn failure_with_advice(
    cluster: &mut ClusterClient,
    revision: &StackRevision,
    services: &[ServiceRow],
) -> String {
    let failure = failure_message(cluster, revision.outcome.as_ref()).await;
    match services
        .iter()
        .find(|row| revision.has_left_crashing(&row.service) && row.service.previous_revision.is_some())
    {
        Some(row) => format!("{failure}; {}", undo_advice(&row.service.name)),
        None => failure,
    }
}

/// Formats the failed service and the reason. Returns an empty string if no service failed.
async fn failure_message(cluster: &mut ClusterClient, outcome: Option<&DeployOutcome>) -> String {
    let Some((service, reason)) = outcome.and_then(|outcome| outcome.failure.as_ref()) else {
        return String::new();
    };
    let mut message = escape::line(&format!("{service}: {reason}"));
    cluster.name_nodes(&mut message).await;
    message
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{RevisionId, StackId};
    use shoal_proto::object::Meta;
    use shoal_proto::time::Timestamp;

    use super::*;

    fn service(number: u128) -> ServiceId {
        ServiceId::new(Timestamp::ZERO, number)
    }

    /// Builds a stack with services 1 and 2. Each entry is a stack revision: its author and the revision of
    /// each service.
    fn stack(revisions: &[(&str, [u128; 2])]) -> Stack {
        let revision_id = |number: u128| RevisionId::new(Timestamp::ZERO, number);
        let revision = |(number, (author, services)): (u64, &(&str, [u128; 2]))| StackRevision {
            number,
            created_at: Timestamp::ZERO,
            deployed_by: (*author).to_owned(),
            services: BTreeMap::from([
                (service(1), revision_id(services[0])),
                (service(2), revision_id(services[1])),
            ]),
            settings: Default::default(),
            names: Default::default(),
            restores: None,
            on_failure: Default::default(),
            outcome: None,
            commit: None,
        };
        Stack {
            id: StackId::new(Timestamp::ZERO, 1),
            meta: Meta::default(),
            name: "shop".to_owned(),
            revisions: (1..).zip(revisions).map(revision).collect(),
            removed_at: None,
        }
    }

    /// Builds the result of a deploy at `revision`, with the given actions for services 1 and 2.
    fn deployed(revision: u64, changes: [&str; 2]) -> DeployResult {
        let change = |(number, action): (u128, &str)| StackChange {
            kind: "service".to_owned(),
            id: service(number).to_string(),
            action: action.to_owned(),
            ..StackChange::default()
        };
        DeployResult {
            id: String::new(),
            revision,
            index: 0,
            changes: (1..).zip(changes).map(change).collect(),
            ..DeployResult::default()
        }
    }

    #[test]
    fn later_change_to_the_same_service_supersedes_a_deploy() {
        // Ann's revision 2 changes service 1, Bob's revision 3 only service 2, and Eve's revision 4 service 1
        // again.
        let stack = stack(&[("ann", [1, 1]), ("ann", [2, 1]), ("bob", [2, 2]), ("eve", [3, 2])]);
        // Returns the error for a deploy at the time when the stack's latest revision is `newest`.
        let error_at = |deployed: &DeployResult, newest: usize| {
            let mut stack = stack.clone();
            stack.revisions.truncate(newest);
            let error =
                error_if_superseded(&stack, deployed.revision, &equivalent_revisions(&stack, deployed))?;
            assert_eq!(exit::from_error(&error), Exit::StalePlan);
            Some(error.to_string())
        };
        let by_ann = deployed(2, ["updated", "unchanged"]);
        assert_eq!((error_at(&by_ann, 2), error_at(&by_ann, 3)), (None, None));
        let by_eve = error_at(&by_ann, 4).unwrap();
        assert!(
            by_eve.starts_with("revision 2 of stack shop was superseded by revision 4 (deployed by eve); "),
            "{by_eve}"
        );
        // A deploy that is repeated during its update changes no service, so all of its services are
        // compared.
        assert!(error_at(&deployed(2, ["unchanged"; 2]), 3).is_some());
        // A rollback to before the deploy supersedes it even with equal service revisions, because it may have
        // reverted settings.
        let mut rollback = stack.clone();
        rollback.revisions.truncate(3);
        rollback.revisions[2].restores = Some(1);
        assert!(error_if_superseded(&rollback, 2, &equivalent_revisions(&rollback, &by_ann)).is_some());
        // The deploy's revision may have been pruned from the history.
        assert!(error_at(&deployed(0, ["updated"; 2]), 3).is_some());
    }
}
