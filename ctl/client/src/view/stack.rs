//! Labels for the revisions of a stack.

use std::collections::BTreeSet;

use shoal_proto::id::ServiceId;
use shoal_proto::object::stack::{DeployOutcome, DeployState, Stack, StackRevision, is_operators_rollback};
use shoal_proto::object::update::RolloutDirection;

use crate::api::ServiceRow;

pub fn action_label(revision: &StackRevision) -> String {
    match revision.restores {
        Some(number) => format!("rollback to {number}"),
        None => "deployed".to_owned(),
    }
}

/// Returns the number of the revision that the services run. That is the newest, unless services were rolled back
/// from it, as by an abort. Returns `None` if only a part of it was undone.
pub fn running_revision(stack: &Stack, services: &[ServiceRow]) -> Option<u64> {
    let (newest, older) = stack.revisions.split_last()?;
    let undone = services.iter().filter_map(|row| {
        let (id, rollout) = (row.service.id, row.service.rollout.as_ref()?);
        let is_undone = rollout.direction == RolloutDirection::Rollback
            && newest.services.get(&id) == Some(&rollout.from);
        is_undone.then_some(id)
    });
    let undone: BTreeSet<ServiceId> = undone.collect();
    if undone.is_empty() {
        return Some(newest.number);
    }
    let converged = older.iter().rfind(|revision| {
        let outcome = revision.outcome.as_ref();
        outcome.is_none_or(|outcome| outcome.state == DeployState::Converged)
    })?;
    // An undone service must differ between the two revisions, and every other service must not.
    let mut deployed = newest.services.iter();
    deployed
        .all(|(id, revision)| undone.contains(id) != (converged.services.get(id) == Some(revision)))
        .then_some(converged.number)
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
