//! A stack's revision history: lookup by number, choice of the rollback target, and pruning.

use shoal_proto::object::stack::{
    DeployOutcome, DeployState, STACK_HISTORY_BYTES_MAX, STACK_REVISIONS_MAX, Stack, StackRevision,
};
use shoal_proto::time::Timestamp;

use crate::ops::{ErrorKind, PlanError};
use crate::state::limit::ENTRY_BYTES_MAX;
use crate::state::{State, Transaction, stored_bytes};

/// Returns the revision with this number, or the newest one if `number` is zero.
///
/// Fails if the history does not contain the revision.
pub fn find(stack: &Stack, number: u64) -> Result<&StackRevision, PlanError> {
    let revisions = &stack.revisions;
    let newest = revisions
        .last()
        .ok_or_else(|| ErrorKind::Internal.error(format!("stack {} has no revision", stack.name)))?;
    if number == 0 {
        return Ok(newest);
    }
    let found = revisions.iter().find(|revision| revision.number == number);
    found.ok_or_else(|| {
        let kept = match revisions.as_slice() {
            [only] => format!("revision {} is the only one", only.number),
            [oldest, ..] => format!("revisions {} to {} are kept", oldest.number, newest.number),
            [] => String::new(),
        };
        ErrorKind::NotFound.error(format!(
            "stack {} has no revision {number}: {kept}; see `shoal stack history {}`",
            stack.name, stack.name
        ))
    })
}

/// Returns the revision to roll back to, which is [`Stack::default_rollback_target`] if `number` is zero.
pub(super) fn rollback_target(stack: &Stack, number: u64) -> Result<&StackRevision, PlanError> {
    if number != 0 {
        return find(stack, number);
    }
    let newest = find(stack, 0)?.number;
    if let Some(found) = stack.default_rollback_target() {
        return Ok(found);
    }
    let name = &stack.name;
    Err(ErrorKind::FailedPrecondition.error(match stack.revisions.len() {
        1 => format!("stack {name} has no revision before revision {newest} to roll back to"),
        _ => format!(
            "all revisions of stack {name} before revision {newest} failed or were never promoted: choose one \
             with `--to`; see `shoal stack history {name}`"
        ),
    }))
}

pub(super) fn next_number(stack: &Stack) -> u64 {
    stack.revisions.last().map_or(0, |last| last.number) + 1
}

/// Returns the outcome that a new revision starts with.
pub(super) const fn initial_outcome(now: Timestamp) -> DeployOutcome {
    DeployOutcome {
        state: DeployState::InProgress,
        since: now,
        failure: None,
    }
}

/// Space reserved in a log entry for its header and for the data that accompanies a deployment.
const ENTRY_OVERHEAD_BYTES: usize = 64 * 1024;

/// Appends `revision` to the stack's history and adds the stack to `transaction`. Returns the number of revisions
/// kept.
///
/// The oldest revisions are pruned until the history is within its count and size limits and fits in one log
/// entry with the rest of the transaction. The transaction must therefore already contain all other changes.
pub(super) fn add(
    transaction: &mut Transaction,
    state: &State,
    mut stack: Stack,
    revision: StackRevision,
) -> usize {
    stack.revisions.push(revision);
    let surplus = stack.revisions.len().saturating_sub(STACK_REVISIONS_MAX);
    let mut dropped: Vec<StackRevision> = stack.revisions.drain(..surplus).collect();
    let budget = (ENTRY_BYTES_MAX - ENTRY_OVERHEAD_BYTES).saturating_sub(stored_bytes(transaction));
    let budget = budget.min(STACK_HISTORY_BYTES_MAX);
    while stack.revisions.len() > 1 && stored_bytes(&stack) > budget {
        dropped.push(stack.revisions.remove(0));
    }
    for orphan in state.orphaned_revisions(&dropped, &stack.revisions) {
        transaction.delete(orphan);
    }
    let kept = stack.revisions.len();
    transaction.put(stack);
    kept
}

/// Returns the number of the newest earlier revision that converged. Revisions that predate outcome tracking
/// count as converged.
pub(crate) fn last_good(stack: &Stack) -> Option<u64> {
    let is_converged = |outcome: &DeployOutcome| outcome.state == DeployState::Converged;
    let mut older = stack.revisions.iter().rev().skip(1);
    let found = older.find(|revision| revision.outcome.as_ref().is_none_or(is_converged));
    found.map(|revision| revision.number)
}

#[cfg(test)]
mod tests;
