//! Tracks the outcome of a stack's newest deployment, and rolls the whole stack back on failure if it is
//! configured to. Every decision derives from the state, so a new leader continues where the previous one
//! stopped.
//!
//! ```text
//! in progress ──► converged
//!     │               ▲
//!     ├─────────► failed
//!     │               ▲
//!     └─────────► rolling back ──► rolled back
//! ```

use shoal_proto::object::Cause;
use shoal_proto::reason::Reason;
use shoal_proto::stack::{OnFailure, Outcome, OutcomeState, Stack};
use shoal_proto::time::Timestamp;

use super::draft::{Asker, Telling};
use super::remove::take_down;
use super::rollback::{Motive, RollbackOrder, rollback};
use crate::ids::IdSource;
use crate::orchestrator::outcome::{Verdict, judge, stands};
use crate::plan::Plan;
use crate::state::{Group, State};

/// The writer name recorded for automatic changes.
const WRITER: &str = "the cluster";

/// Returns the next change that the stack needs, if any, with a description in the form of a CLI command.
pub fn follow(state: &State, ids: &mut IdSource, now: Timestamp, stack: &Stack) -> Option<(Group, String)> {
    if stack.removed_at.is_some() {
        let group = take_down(state, stack);
        return (!group.is_empty()).then(|| (group, format!("stack rm {}", stack.name)));
    }
    let newest = stack.revisions.last()?;
    let outcome = newest.outcome.as_ref()?;
    let note = |state, failure| {
        noted(
            stack,
            Outcome {
                state,
                since: now,
                failure,
            },
        )
    };
    match outcome.state {
        OutcomeState::Going => match judge(state, newest, now) {
            Verdict::Going => None,
            Verdict::Converged => Some(note(OutcomeState::Converged, None)),
            Verdict::Failed(service, why) => {
                // An operator who rolls back one service has taken over, so there is no automatic rollback.
                let is_automatic = !matches!(why, Reason::Operator(_));
                let back =
                    is_automatic && newest.on_failure == OnFailure::Rollback && last_good(stack).is_some();
                let next = if back {
                    OutcomeState::TurnsBack
                } else {
                    OutcomeState::Failed
                };
                Some(note(next, Some((service, why))))
            }
        },
        OutcomeState::TurnsBack => {
            let mut plan = Plan { state, ids, now };
            let back = turn_back(&mut plan, stack);
            Some(back.unwrap_or_else(|why| {
                let (service, first) = outcome.failure.clone().unzip();
                let first = first.map_or_else(String::new, |first| format!("{first}; "));
                let both = Reason::Other(format!("{first}and it could not go back: {why}"));
                note(OutcomeState::Failed, Some((service.unwrap_or_default(), both)))
            }))
        }
        OutcomeState::Failed => match judge(state, newest, now) {
            // The failure was repaired.
            Verdict::Converged => Some(note(OutcomeState::Converged, None)),
            // An operator rolled it back after the failure.
            Verdict::Failed(service, why @ Reason::Operator(_))
                if outcome.failure.as_ref().is_none_or(|(_, known)| *known != why) =>
            {
                Some(note(OutcomeState::Failed, Some((service, why))))
            }
            Verdict::Failed(..) | Verdict::Going => None,
        },
        OutcomeState::Converged | OutcomeState::RolledBack => None,
    }
}

/// Marks the newest revision as converged if it is still in progress but all of its services match it. Called
/// just before another revision supersedes it.
pub(super) fn close(stack: &mut Stack, state: &State, now: Timestamp) {
    let newest = stack.revisions.last_mut();
    let Some(newest) = newest.filter(|newest| stands(state, newest, now)) else {
        return;
    };
    if let Some(going) = newest
        .outcome
        .as_mut()
        .filter(|one| one.state == OutcomeState::Going)
    {
        (going.state, going.since) = (OutcomeState::Converged, now);
    }
}

/// Returns the number of the newest earlier revision that converged. Revisions that predate outcome tracking
/// count as converged.
fn last_good(stack: &Stack) -> Option<u64> {
    let good = |outcome: &Outcome| outcome.state == OutcomeState::Converged;
    let mut older = stack.revisions.iter().rev().skip(1);
    let found = older.find(|revision| revision.outcome.as_ref().is_none_or(good));
    found.map(|revision| revision.number)
}

fn turn_back(plan: &mut Plan<'_>, stack: &Stack) -> Result<(Group, String), String> {
    let to = last_good(stack).ok_or_else(|| "no earlier revision was good".to_owned())?;
    let order = RollbackOrder {
        stack,
        to,
        motive: Motive::Failure,
        asker: Asker {
            writer: WRITER,
            cause: &Cause::default(),
            telling: Telling::Outcome,
        },
    };
    let planned = rollback(plan, &order).map_err(|refused| refused.words)?;
    Ok((planned.group, format!("stack rollback --to {to} {}", stack.name)))
}

fn noted(stack: &Stack, outcome: Outcome) -> (Group, String) {
    let words = format!("stack {} {}", stack.name, outcome.state);
    let mut next = stack.clone();
    if let Some(newest) = next.revisions.last_mut() {
        newest.outcome = Some(outcome);
    }
    let mut group = Group::new();
    group.put(next);
    (group, words)
}

#[cfg(test)]
#[path = "outcome_test.rs"]
mod tests;
