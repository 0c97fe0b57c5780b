//! Labels for the revisions of a stack.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::object::service::Service;
use shoal_proto::object::stack::{DeployOutcome, DeployState, Stack, StackRevision, is_operators_rollback};
use shoal_proto::object::update::RolloutDirection;

use crate::api::{ClusterClient, ServiceRow};

pub fn action_label(revision: &StackRevision) -> String {
    match revision.restores {
        Some(number) => format!("rollback to {number}"),
        None => "deployed".to_owned(),
    }
}

/// Returns the services that were rolled back from the stack's newest revision, as by an abort.
pub fn undone_services<'a>(stack: &Stack, services: &'a [ServiceRow]) -> Vec<&'a Service> {
    let is_undone = |service: &&Service| {
        let deployed = stack
            .revisions
            .last()
            .and_then(|newest| newest.services.get(&service.id));
        let rollout = service.rollout.as_ref();
        rollout.is_some_and(|it| it.direction == RolloutDirection::Rollback && deployed == Some(&it.from))
    };
    services
        .iter()
        .map(|row| &row.service)
        .filter(is_undone)
        .collect()
}

/// Returns the number of the revision that the services run. That is the newest, unless services were rolled back from
/// it, and only then does this send requests. Returns `None` if the result of those rollbacks matches no revision.
pub async fn running_revision(
    cluster: &mut ClusterClient,
    stack: &Stack,
    services: &[ServiceRow],
) -> anyhow::Result<Option<u64>> {
    let Some((newest, older)) = stack.revisions.split_last() else {
        return Ok(None);
    };
    // A rollback copies its target, so only the digests show which one that was.
    let mut restored: BTreeMap<ServiceId, BTreeSet<RevisionId>> = BTreeMap::new();
    for service in undone_services(stack, services) {
        let revisions = cluster.revisions(&service.name).await?;
        let current = revisions.iter().find(|it| it.id == service.revision);
        let equal = revisions
            .iter()
            .filter(|it| current.is_some_and(|current| current.digest == it.digest));
        restored.insert(service.id, equal.map(|it| it.id).collect());
    }
    if restored.is_empty() {
        return Ok(Some(newest.number));
    }
    let runs = |revision: &&StackRevision| {
        let outcome = revision.outcome.as_ref();
        outcome.is_none_or(|outcome| outcome.state == DeployState::Converged)
            && newest.services.iter().all(|(service, deployed)| {
                let earlier = revision.services.get(service);
                earlier.is_some_and(|id| {
                    restored
                        .get(service)
                        .map_or(id == deployed, |ids| ids.contains(id))
                })
            })
    };
    Ok(older.iter().rfind(runs).map(|revision| revision.number))
}

/// Returns the number of the rollback that went back past revision `number`, unless a later one has restored it.
pub fn undoing_revision(stack: &Stack, number: u64) -> Option<u64> {
    stack
        .revisions
        .iter()
        .rev()
        .take_while(|later| later.number > number && later.restores != Some(number))
        .find(|later| later.restores.is_some_and(|restored| restored < number))
        .map(|rollback| rollback.number)
}

/// Returns a short status for a revision. It is `superseded` if a newer revision was deployed before this one
/// finished.
pub fn status_label(stack: &Stack, revision: &StackRevision) -> String {
    let newest = stack.revisions.last().map(|newest| newest.number);
    match &revision.outcome {
        None => String::new(),
        Some(outcome) if was_rolled_back_by_operator(outcome) => DeployState::RolledBack.to_string(),
        Some(outcome) if outcome.late_failure().is_some() => "failed later".to_owned(),
        Some(outcome) if outcome.state == DeployState::InProgress && newest != Some(revision.number) => {
            "superseded".to_owned()
        }
        Some(outcome) => outcome.state.to_string(),
    }
}

/// Returns whether an operator rolled back one of the deploy's services.
pub fn was_rolled_back_by_operator(outcome: &DeployOutcome) -> bool {
    matches!(&outcome.failure, Some((_, reason)) if is_operators_rollback(reason))
}
