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
//!
//! A converged deployment also records a *late failure*, while a version that it introduced keeps crashing, or has
//! failed and is not restarted. A removed stack loses its members once they are unused, and is then deleted.

use shoal_proto::object::health::HealthState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::stack::{DeployOutcome, DeployState, Stack, StackFailureAction, StackRevision};
use shoal_proto::object::{Cause, ObjectKind};
use shoal_proto::time::Timestamp;

use crate::ids::IdSource;
use crate::ops::access::check_leaders_rollback;
use crate::ops::stack::history::last_good;
use crate::ops::stack::planner::{RequestMode, StackCaller};
use crate::ops::stack::progress::{DeployProgress, evaluate, evaluate_routes, rolled_back_by};
use crate::ops::stack::rollback::{RollbackCause, StackRollbackRequest, rollback};
use crate::ops::{ErrorKind, PlanContext, PlanError, route};
use crate::orchestrator::restart;
use crate::seen::Seen;
use crate::settings::AUTOMATIC_WRITER;
use crate::state::{Guard, ObjectKey, State, Transaction};
use crate::status::StatusEvaluator;

/// Maximum number of members, and of service revisions, deleted in one log entry.
const DELETE_BATCH_MAX: usize = 100;

/// Returns the next change that the stack needs, if any, with a description in the form of a CLI command.
pub fn reconcile_stack(
    state: &State,
    ids: &mut IdSource,
    now: Timestamp,
    stack: &Stack,
) -> Option<(Transaction, String)> {
    reconcile_stack_with_proxies(state, None, ids, now, stack)
}

/// Like [`reconcile_stack`], and also heeds the reports of the ingress proxies in `seen`.
pub fn reconcile_stack_with_proxies(
    state: &State,
    seen: Option<&Seen>,
    ids: &mut IdSource,
    now: Timestamp,
    stack: &Stack,
) -> Option<(Transaction, String)> {
    if stack.removed_at.is_some() || is_abandoned(state, stack) {
        let transaction = clean_up(state, stack);
        return (!transaction.is_empty()).then(|| (transaction, format!("stack rm {}", stack.name)));
    }
    advance_newest(state, seen, ids, now, stack).or_else(|| track_late_failure(state, now, stack))
}

/// Returns whether a stack has neither revisions nor members.
fn is_abandoned(state: &State, stack: &Stack) -> bool {
    stack.revisions.is_empty() && state.stack_members(stack.id).next().is_none()
}

/// Returns the next cleanup step for a removed stack. Deletes its unreferenced networks, secrets and configs,
/// and the service revisions that only its history retains. Deletes the stack itself last.
fn clean_up(state: &State, stack: &Stack) -> Transaction {
    let members: Vec<ObjectKey> = state.stack_members(stack.id).cloned().collect();
    let non_services = members.iter().filter(|key| key.kind() != ObjectKind::Service);
    let unreferenced: Vec<&ObjectKey> = non_services.filter(|key| state.referrer(key).is_none()).collect();
    let mut transaction = Transaction::new();
    for key in unreferenced.iter().take(DELETE_BATCH_MAX) {
        if let Some(object) = state.object(key) {
            transaction
                .guard(Guard::Unreferenced((*key).clone()))
                .delete(object);
        }
    }
    let history = state.orphaned_revisions(&stack.revisions, &[]);
    for revision in history.iter().take(DELETE_BATCH_MAX) {
        transaction.delete(revision.clone());
    }
    if members.is_empty() && history.is_empty() {
        transaction
            .guard(Guard::Unreferenced(ObjectKey::Stack(stack.id)))
            .delete(stack.clone());
    }
    transaction
}

/// Returns the next transition of the stack's newest deployment.
fn advance_newest(
    state: &State,
    seen: Option<&Seen>,
    ids: &mut IdSource,
    now: Timestamp,
    stack: &Stack,
) -> Option<(Transaction, String)> {
    let newest = stack.revisions.last()?;
    let outcome = newest.outcome.as_ref()?;
    let transition = |state, failure| set_outcome(stack, state, failure, now);
    let progress = || match evaluate(state, newest, now) {
        DeployProgress::Converged => evaluate_routes(state, seen, newest, now),
        unfinished => unfinished,
    };
    let is_rolled_back = |name: &str| {
        let service = state.service_named(name);
        service.is_some_and(|service| rolled_back_by(state, newest, service).is_some())
    };
    match outcome.state {
        DeployState::InProgress => match progress() {
            DeployProgress::InProgress => None,
            DeployProgress::Converged => Some(transition(DeployState::Converged, None)),
            DeployProgress::Failed(service, reason) => {
                // An operator who stops or rolls back a service has taken over, so there is no automatic rollback.
                let is_automatic = !matches!(reason, Reason::Operator(_));
                let rolls_back = is_automatic
                    && newest.on_failure == StackFailureAction::Rollback
                    && last_good(stack).is_some();
                let next = if rolls_back {
                    DeployState::RollingBack
                } else {
                    DeployState::Failed
                };
                Some(transition(next, Some((service, reason))))
            }
        },
        DeployState::RollingBack => {
            let mut plan = PlanContext { state, ids, now };
            let planned = roll_back(&mut plan, stack);
            Some(planned.unwrap_or_else(|reason| {
                // The rollback cannot be planned. Record that after the original failure.
                let (service, original) = outcome.failure.clone().unzip();
                let original = original.map_or_else(String::new, |original| format!("{original}; "));
                let combined = Reason::Other(format!("{original}the rollback failed: {reason}"));
                transition(DeployState::Failed, Some((service.unwrap_or_default(), combined)))
            }))
        }
        DeployState::Failed => match progress() {
            // The failure was repaired.
            DeployProgress::Converged => Some(transition(DeployState::Converged, None)),
            // An operator rolled it back after the failure.
            DeployProgress::Failed(service, reason)
                if is_rolled_back(&service)
                    && outcome.failure.as_ref().is_none_or(|(_, known)| *known != reason) =>
            {
                Some(transition(DeployState::Failed, Some((service, reason))))
            }
            DeployProgress::Failed(..) | DeployProgress::InProgress => None,
        },
        DeployState::Converged | DeployState::RolledBack => None,
    }
}

/// Records a late failure on the deployment that introduced the crashing version, and clears it once the service has
/// recovered. The record stays if another version has replaced the crashing one.
fn track_late_failure(state: &State, now: Timestamp, stack: &Stack) -> Option<(Transaction, String)> {
    let status = StatusEvaluator::new(state, now);
    state.live_services(stack.id).iter().find_map(|service| {
        let has_version =
            |revision: &StackRevision| revision.services.get(&service.id) == Some(&service.revision);
        let index = stack.revisions.iter().position(has_version)?;
        let revision = &stack.revisions[index];
        let outcome = revision
            .outcome
            .as_ref()
            .filter(|it| it.state == DeployState::Converged)?;
        // A later deployment also lists a version that was set by hand.
        let is_introduced = service
            .rollout
            .as_ref()
            .map_or(service.meta.created_at, |rollout| rollout.started_at)
            >= revision.created_at;
        let crashed = status
            .late_failure(service)
            .or_else(|| status.failure_after_creation(service));
        let is_healthy =
            || status.service_without_routes(service).health.health.state == HealthState::Healthy;
        let (failure, result) = match crashed {
            Some(task) if is_introduced && outcome.failure.is_none() => (
                Some((service.name.clone(), restart::end_reason(task))),
                "failed later",
            ),
            None if revision.has_left_crashing(service) && !service.wants_no_replicas() && is_healthy() => {
                (None, "recovered")
            }
            _ => return None,
        };
        let mut next = stack.clone();
        next.revisions[index].outcome = Some(DeployOutcome {
            state: DeployState::Converged,
            since: now,
            failure,
        });
        let mut transaction = Transaction::new();
        transaction.put(next);
        Some((
            transaction,
            format!("stack {} revision {} {result}", stack.name, revision.number),
        ))
    })
}

/// Plans the automatic rollback to the last good revision. Returns the transaction and its description.
fn roll_back(plan: &mut PlanContext<'_>, stack: &Stack) -> Result<(Transaction, String), PlanError> {
    let to = last_good(stack)
        .ok_or_else(|| ErrorKind::FailedPrecondition.error("no earlier successful revision".to_owned()))?;
    let request = StackRollbackRequest {
        stack,
        to,
        cause: RollbackCause::Failure,
        caller: StackCaller {
            writer: AUTOMATIC_WRITER,
            cause: &Cause::default(),
            mode: RequestMode::Apply,
        },
    };
    let mut planned = rollback(plan, &request)?;
    route::admit(plan.state, &mut planned.transaction)?;
    check_leaders_rollback(plan.state, stack, &planned.transaction)
        .map_err(|denial| ErrorKind::FailedPrecondition.error(denial.reason))?;
    Ok((
        planned.transaction,
        format!("stack rollback --to {to} {}", stack.name),
    ))
}

/// Returns the transaction that stores the outcome of the stack's newest revision, and its description.
fn set_outcome(
    stack: &Stack,
    state: DeployState,
    failure: Option<(String, Reason)>,
    since: Timestamp,
) -> (Transaction, String) {
    let action = format!("stack {} {state}", stack.name);
    let mut next = stack.clone();
    if let Some(newest) = next.revisions.last_mut() {
        newest.outcome = Some(DeployOutcome {
            state,
            since,
            failure,
        });
    }
    let mut transaction = Transaction::new();
    transaction.put(next);
    (transaction, action)
}

#[cfg(test)]
mod tests;
