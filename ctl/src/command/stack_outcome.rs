//! How a deployment of a stack went, as the managers have it: told once its services were waited for, and in the lists.
//! They decide; here it is waited for and put into words.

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

/// The managers see what was seen here within this time.
const SEEN_WITHIN: Duration = Duration::from_secs(10);

/// Waits for the services of a deployment, each with its goal, and says how it ended.
///
/// # Errors
/// With what went wrong, and the exit code that says how it ended.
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

/// How a deployment has ended: told from what was `seen` of its services, and from what the managers say of the stack.
/// Where that goes back as a whole, it is waited for.
async fn settle(
    cluster: &mut Cluster,
    deployed: &StackDeployed,
    seen: anyhow::Result<Exit>,
    wait: WaitArgs,
) -> anyhow::Result<Exit> {
    let exit = seen.as_ref().map_or_else(exit::of, |exit| *exit);
    let failed = matches!(exit, Exit::Failed | Exit::RolledBack | Exit::Refused);
    // The managers keep restarting a task that crashes, so its deploy has no outcome.
    let keeps_crashing = seen.as_ref().is_err_and(anyhow::Error::is::<CrashLoop>);
    if keeps_crashing || (!failed && exit != Exit::Done) {
        return seen;
    }
    let mut changes = Changes::of(Vec::new());
    let (began, timeout) = (Instant::now(), Duration::from_millis(wait.timeout_ms()));
    loop {
        let stack = match cluster.stack(&deployed.id).await {
            Ok(stack) => stack,
            // It goes on without a leader, who may be long in coming on a busy day; each call has waited for one already.
            Err(error) if exit::of(&error) == Exit::NoManager && began.elapsed() < timeout => continue,
            // It is gone: what was seen of it says more.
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

/// The revisions, newest first, in which what a deployment changed is as it made it: its own, and later ones that were
/// about other services and did not lead back behind it. What becomes of those is its outcome, too. One that changed
/// nothing is asked about all that it names.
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

/// What the managers call converged has not failed: what was seen to be ill was so before.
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

/// Another deployment has changed the same since: how the services ended is its outcome, and not that of this one.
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

/// The way back is waited for, too, as a deployment of its own: only then is it over.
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

/// Which service failed, and why; empty when none did.
pub(super) fn why(outcome: &Outcome) -> String {
    let failure = outcome.failure.as_ref();
    failure.map_or_else(String::new, |(service, why)| {
        escape::line(&format!("{service}: {why}"))
    })
}

/// How a revision went, in a word or two; one that another followed before it was through is `overtaken`.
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

/// Whether an operator rolled a service of the deploy back.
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

    /// A stack with services 1 and 2, and for each of its revisions what those run.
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

    /// A deployment as this revision, with what happened to services 1 and 2.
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
        // One that is repeated, while its update runs, asks for all that it names.
        assert!(told(&deployed(2, ["unchanged"; 2]), 3).is_some());
        // What led back behind it took its settings along, if nothing else.
        let mut back = stack.clone();
        back.revisions.truncate(3);
        back.revisions[2].restores = Some(1);
        assert!(overtaken(&back, 2, &alike(&back, &first)).is_some());
        // Its revision may be forgotten by now.
        assert!(told(&deployed(0, ["updated"; 2]), 3).is_some());
    }

    #[test]
    fn what_was_ill_before_is_no_failure_of_a_deployment_that_has_converged() {
        let failed = |exit| excused(Err(Ends::with(exit, "shop_worker: exit code 1")));
        assert_eq!(failed(Exit::Failed).unwrap(), Exit::Done);
        assert_eq!(exit::of(&failed(Exit::Refused).unwrap_err()), Exit::Refused);
    }
}
