//! Waits for the outcome of a stack deploy, and formats outcomes for `stack ls` and `stack history`.
//!
//! The managers decide the outcome and record it in the stack revision. The CLI first waits for the
//! individual services, then combines that result with the recorded outcome to choose its message and exit
//! code.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_proto::id::ServiceId;
use shoal_proto::reason::Reason;
use shoal_proto::stack::{Outcome, OutcomeState, ROLLED_BACK_BY, Stack, StackRevision};
use tokio::time::{Instant, timeout_at};

use super::warn;
use crate::client::{Changes, Cluster, StackChange, StackDeployed};
use crate::exit::{self, Ends, Exit};
use crate::render::escape;
use crate::wait::{self, CrashLoop, Goal, WaitArgs};

/// How long to wait for the managers to record a failure that the CLI has already observed.
const SEEN_WITHIN: Duration = Duration::from_secs(10);

/// Waits for each service of a deploy to reach its goal, and reports the outcome.
///
/// # Errors
/// Returns the failure, with the exit code that matches the outcome.
pub(super) async fn follow(
    cluster: &mut Cluster,
    deployed: &StackDeployed,
    goals: BTreeMap<String, Goal>,
    wait: WaitArgs,
) -> anyhow::Result<Exit> {
    let word = wait::done_word(&goals);
    let exit = outcome_of(cluster, deployed, goals, wait).await?;
    wait.print_done(word);
    Ok(exit)
}

async fn outcome_of(
    cluster: &mut Cluster,
    deployed: &StackDeployed,
    goals: BTreeMap<String, Goal>,
    wait: WaitArgs,
) -> anyhow::Result<Exit> {
    let seen = wait::until_carried_out(cluster, goals, wait, async |cluster| {
        let stack = cluster.stack(&deployed.id).await;
        stack.is_ok_and(|stack| has_converged(&alike(&stack, deployed)))
    });
    let seen = seen.await;
    settle(cluster, deployed, seen, wait).await
}

/// Combines `seen`, the result of waiting for the services, with the outcome that the managers recorded. If
/// the whole stack is rolling back, waits for the rollback too.
async fn settle(
    cluster: &mut Cluster,
    deployed: &StackDeployed,
    seen: anyhow::Result<Exit>,
    wait: WaitArgs,
) -> anyhow::Result<Exit> {
    let exit = seen.as_ref().map_or_else(exit::of, |exit| *exit);
    let failed = matches!(exit, Exit::Failed | Exit::RolledBack | Exit::Refused);
    // The managers keep restarting a crashing task, so its deploy never gets an outcome.
    let keeps_crashing = seen.as_ref().is_err_and(anyhow::Error::is::<CrashLoop>);
    if keeps_crashing || (!failed && exit != Exit::Done) {
        return seen;
    }
    let mut changes = Changes::of(Vec::new());
    let (began, timeout) = (Instant::now(), Duration::from_millis(wait.timeout_ms()));
    loop {
        let stack = match cluster.stack(&deployed.id).await {
            Ok(stack) => stack,
            // The deploy survives a leader election, which can be slow under load. No delay is needed,
            // because the call itself waited for a leader.
            Err(error) if exit::of(&error) == Exit::NoManager && began.elapsed() < timeout => continue,
            // The stack is gone. The observed failure is more useful than this error.
            Err(_) if failed => return seen,
            Err(error) => return Err(error),
        };
        let ours = alike(&stack, deployed);
        let other = overtaken(&stack, deployed.revision, &ours);
        let Some(outcome) = ours.first().and_then(|newest| newest.outcome.as_ref()) else {
            return other.map_or(seen, Err);
        };
        let until = match outcome.state {
            OutcomeState::RolledBack => return gone_back(cluster, &stack, outcome, wait).await,
            OutcomeState::TurnsBack => began + timeout,
            _ if other.is_none() && has_converged(&ours) => return excused(seen),
            OutcomeState::Failed if is_abandoned(outcome) => {
                return Err(Ends::with(Exit::RolledBack, why(outcome)));
            }
            OutcomeState::Failed if failed => return seen,
            OutcomeState::Going if failed && other.is_none() => began + SEEN_WITHIN,
            OutcomeState::Going | OutcomeState::Converged | OutcomeState::Failed => {
                return other.map_or(seen, Err);
            }
        };
        if timeout_at(until, changes.next(cluster)).await.is_err() {
            return seen;
        }
    }
}

/// Returns the revisions that carry this deploy's changes, newest first. Their outcomes count as the deploy's
/// outcome.
///
/// These are the deploy's own revision, and later ones that leave its changed services untouched and are not
/// rollbacks to before it. If the deploy changed no service, all of its services are compared.
fn alike<'s>(stack: &'s Stack, deployed: &StackDeployed) -> Vec<&'s StackRevision> {
    let mut revisions = stack.revisions.iter();
    let Some(own) = revisions.find(|revision| revision.number == deployed.revision) else {
        return Vec::new();
    };
    let services = deployed.changes.iter().filter(|change| change.kind == "service");
    let (same, changed): (Vec<&StackChange>, Vec<&StackChange>) =
        services.partition(|change| change.what == "unchanged");
    let meant = if changed.is_empty() { same } else { changed };
    let ids: Vec<ServiceId> = meant.iter().filter_map(|change| change.id.parse().ok()).collect();
    let is_alike = |later: &&StackRevision| {
        let leads_back = later.restores.is_some_and(|to| to < own.number);
        let mut ids = ids.iter();
        !leads_back && ids.all(|id| later.services.get(id) == own.services.get(id))
    };
    let mut alike: Vec<&StackRevision> = revisions.filter(is_alike).collect();
    alike.reverse();
    alike.push(own);
    alike
}

fn has_converged(revisions: &[&StackRevision]) -> bool {
    let mut outcomes = revisions.iter().filter_map(|revision| revision.outcome.as_ref());
    outcomes.any(|outcome| outcome.state == OutcomeState::Converged)
}

/// Downgrades an observed failure to a warning. The managers report the deploy as converged, so the failure
/// predates it.
fn excused(seen: anyhow::Result<Exit>) -> anyhow::Result<Exit> {
    match seen {
        Err(error) if matches!(exit::of(&error), Exit::Failed | Exit::RolledBack) => {
            warn(&[format!(
                "not caused by this deployment, which has converged: {error:#}"
            )]);
            Ok(Exit::Done)
        }
        seen => seen,
    }
}

/// Returns an error if a later deploy changed the same services. Their state is then the outcome of that
/// deploy, not of this one.
fn overtaken(stack: &Stack, number: u64, ours: &[&StackRevision]) -> Option<anyhow::Error> {
    let last = ours.first().map_or(number, |newest| newest.number);
    let newest = stack.revisions.last().filter(|newest| newest.number > last)?;
    let message = format!(
        "revision {number} of stack {name} was overtaken by revision {} ({}): `shoal stack history {name}` tells more",
        newest.number,
        newest.by,
        name = stack.name,
    );
    Some(Ends::with(Exit::StalePlan, message))
}

/// Waits for the stack's automatic rollback as if it were a deploy, and then returns the original failure.
async fn gone_back(
    cluster: &mut Cluster,
    stack: &Stack,
    outcome: &Outcome,
    wait: WaitArgs,
) -> anyhow::Result<Exit> {
    let Some(newest) = stack.revisions.last() else {
        return Err(Ends::with(Exit::RolledBack, why(outcome)));
    };
    let services = newest.services.keys().map(ToString::to_string).collect();
    let back = StackDeployed::of_revision(stack, newest.number);
    Box::pin(outcome_of(
        cluster,
        &back,
        wait::each(services, Goal::Found),
        wait,
    ))
    .await?;
    let to = newest.restores.unwrap_or(newest.number);
    let message = format!(
        "stack {} went back to revision {to}: {}",
        stack.name,
        why(outcome)
    );
    Err(Ends::with(Exit::RolledBack, message))
}

/// Formats the failed service and the reason. Returns an empty string if no service failed.
pub(super) fn why(outcome: &Outcome) -> String {
    let failure = outcome.failure.as_ref();
    failure.map_or_else(String::new, |(service, why)| {
        escape::line(&format!("{service}: {why}"))
    })
}

/// Returns a short status for a revision. It is `overtaken` if a newer revision was deployed before this one
/// finished.
pub(super) fn word(stack: &Stack, revision: &StackRevision) -> String {
    let newest = stack.revisions.last().map(|newest| newest.number);
    match &revision.outcome {
        None => String::new(),
        Some(outcome) if is_abandoned(outcome) => OutcomeState::RolledBack.to_string(),
        Some(outcome) if outcome.state == OutcomeState::Going && newest != Some(revision.number) => {
            "overtaken".to_owned()
        }
        Some(outcome) => outcome.state.to_string(),
    }
}

/// Returns whether an operator rolled back one of the deploy's services.
fn is_abandoned(outcome: &Outcome) -> bool {
    matches!(&outcome.failure, Some((_, Reason::Operator(text))) if text.starts_with(ROLLED_BACK_BY))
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
        let runs = |what: u128| RevisionId::new(Timestamp::ZERO, what);
        let revision = |(number, (by, services)): (u64, &(&str, [u128; 2]))| StackRevision {
            number,
            created_at: Timestamp::ZERO,
            by: (*by).to_owned(),
            services: BTreeMap::from([(service(1), runs(services[0])), (service(2), runs(services[1]))]),
            settings: Default::default(),
            names: Default::default(),
            restores: None,
            on_failure: Default::default(),
            outcome: None,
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
    fn deployed(revision: u64, changes: [&str; 2]) -> StackDeployed {
        let change = |(number, what): (u128, &str)| StackChange {
            kind: "service".to_owned(),
            id: service(number).to_string(),
            what: what.to_owned(),
            ..StackChange::default()
        };
        StackDeployed {
            id: String::new(),
            revision,
            index: 0,
            changes: (1..).zip(changes).map(change).collect(),
            warnings: Vec::new(),
            names: Default::default(),
        }
    }

    #[test]
    fn a_deployment_is_overtaken_by_one_that_changes_the_same() {
        let stack = stack(&[("ann", [1, 1]), ("ann", [2, 1]), ("bob", [2, 2]), ("eve", [3, 2])]);
        let told = |deployed: &StackDeployed, newest: usize| {
            let mut stack = stack.clone();
            stack.revisions.truncate(newest);
            let error = overtaken(&stack, deployed.revision, &alike(&stack, deployed))?;
            assert_eq!(exit::of(&error), Exit::StalePlan);
            Some(error.to_string())
        };
        let first = deployed(2, ["updated", "unchanged"]);
        assert_eq!((told(&first, 2), told(&first, 3)), (None, None));
        let by_eve = told(&first, 4).unwrap();
        assert!(
            by_eve.starts_with("revision 2 of stack shop was overtaken by revision 4 (eve): "),
            "{by_eve}"
        );
        // A deploy that is repeated during its update changes no service, so all of its services are
        // compared.
        assert!(told(&deployed(2, ["unchanged"; 2]), 3).is_some());
        // A rollback to before the deploy overtakes it even with equal service revisions, because it may have
        // reverted settings.
        let mut back = stack.clone();
        back.revisions.truncate(3);
        back.revisions[2].restores = Some(1);
        assert!(overtaken(&back, 2, &alike(&back, &first)).is_some());
        // The deploy's revision may have been pruned from the history.
        assert!(told(&deployed(0, ["updated"; 2]), 3).is_some());
    }

    #[test]
    fn what_was_ill_before_is_no_failure_of_a_deployment_that_has_converged() {
        let failed = |exit| excused(Err(Ends::with(exit, "shop_worker: exit code 1")));
        assert_eq!(failed(Exit::Failed).unwrap(), Exit::Done);
        assert_eq!(exit::of(&failed(Exit::Refused).unwrap_err()), Exit::Refused);
    }
}
