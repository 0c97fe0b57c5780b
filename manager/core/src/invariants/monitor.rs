//! Invariant 26: an update's monitor period starts when a task reaches `running`, and not earlier.
//!
//! The update completes, and its revision is marked good, only after every task has run for the monitor
//! period. A failure counts against the update if and only if the task had not run yet or was still being
//! monitored, or if it is at least the slot's third.
//!
//! A service's *good* revision is its rollback target. A failure is counted by setting `update_failed_at` on
//! the task's slot, the record of that replica's position in the service.

use std::collections::BTreeSet;

use shoal_proto::id::RevisionId;
use shoal_proto::object::Actor;
use shoal_proto::object::node::NodeState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{RestartCondition, Service, Slot, differs_only_in_placement};
use shoal_proto::object::task::{Fault, Task, TaskState};
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_proto::time::Timestamp;

use super::rules::{digest, is_live, is_stop_requested, never_started, policy, replaces, running_rollout};
use super::{Transition, changed_services, changed_slots, changed_tasks};
use crate::state::State;

/// A node that became ready this recently may still have been down in the state that the leader read.
const RECENT_MS: u64 = 10_000;

/// Checks the completed rollouts, good revisions, failed slots and stopped tasks of one log entry.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_services(transition) {
        if after.meta.cause.actor != Actor::Leader {
            continue;
        }
        if let (Some(old), Some(new)) = (&before.rollout, &after.rollout)
            && old.state == RolloutState::Running
            && new.state == RolloutState::Completed
        {
            check_completed(transition.after, after, new, violations);
        }
        if before.good_revision != after.good_revision && after.good_revision == Some(after.revision) {
            check_good(transition.after, after, violations);
        }
    }
    for (before, after) in changed_slots(transition) {
        if before.and_then(|slot| slot.update_failed_at) < after.update_failed_at {
            check_counted(transition, after, violations);
        }
    }
    for (before, after) in changed_tasks(transition) {
        if before.is_some_and(|before| is_stop_requested(before, after)) {
            check_not_missed(transition, after, violations);
        }
    }
}

/// Checks that the tasks of a completed rollout ran for the monitor period, except in slots that failed.
fn check_completed(state: &State, service: &Service, rollout: &Rollout, violations: &mut Vec<String>) {
    let ended_at = rollout.ended_at.unwrap_or(service.meta.updated_at);
    // `None` compares below any time, so a slot that never failed is not marked.
    let marked: BTreeSet<_> = state
        .slots_of(service.id)
        .filter(|slot| slot.update_failed_at >= Some(rollout.started_at))
        .map(|slot| slot.key)
        .collect();
    // The rollout counts a failure at once. If the transaction that marks the slot meets a conflict, the mark follows later.
    let mut pending_marks = rollout.failed_slots.saturating_sub(marked.len() as u64);
    for task in state.tasks_of_service(service.id) {
        let belongs_to_rollout = is_created_by(state, rollout, task) || predates_resume(state, rollout, task);
        let applies = is_monitored(state, task)
            && belongs_to_rollout
            && !marked.contains(&task.plan.slot)
            && is_node_stable(state, task, ended_at);
        let Some(since) = task.status.running_since.filter(|_| applies) else {
            continue;
        };
        if since + policy(service, rollout).monitor_ms <= ended_at {
            continue;
        }
        if task.status.state.is_terminal() && pending_marks > 0 {
            pending_marks -= 1;
        } else {
            violations.push(format!(
                "the update of service {} completed before the monitor period of task {} ended",
                service.id, task.id
            ));
        }
    }
}

/// Returns whether `task` is monitored. Draining and stopping tasks are not, nor are those outside the live set.
fn is_monitored(state: &State, task: &Task) -> bool {
    is_live(state, task) && task.plan.desired.wants_to_run() && task.plan.connection_drain.is_none()
}

/// Checks that every task ran a revision for the monitor period before that revision was marked good.
fn check_good(state: &State, service: &Service, violations: &mut Vec<String>) {
    let monitor_ms = match &service.rollout {
        Some(rollout) => policy(service, rollout).monitor_ms,
        None => service.settings.update.monitor_ms,
    };
    let decided_at = service.meta.updated_at;
    let existed =
        |task: &&std::sync::Arc<Task>| is_monitored(state, task) && task.meta.created_at < decided_at;
    for task in state.tasks_of_service(service.id).filter(existed) {
        let monitored = task
            .status
            .running_since
            .is_some_and(|since| since + monitor_ms <= decided_at);
        if !monitored || !is_equivalent(state, task.plan.revision, service.revision) {
            violations.push(format!(
                "the revision of service {} was marked good before task {} ran it for the monitor period",
                service.id, task.id
            ));
        }
    }
}

/// Checks that a slot is marked as failed only if this entry handles a task of it that failed before it ran
/// or during the monitor period, or for the third time.
fn check_counted(transition: &Transition<'_>, slot: &Slot, violations: &mut Vec<String>) {
    let has_early_failure = changed_tasks(transition).any(|(before, task)| {
        let same_slot = (task.plan.service, task.plan.slot) == (slot.service, slot.key);
        same_slot
            && before.is_some_and(|before| is_stop_requested(before, task))
            && (failed_early(transition, task)
                || (task.status.fault == Fault::Own && slot.attempts_total >= 3))
    });
    if !has_early_failure {
        violations.push(format!(
            "slot {} of service {} counts as failed in the update, but none of its tasks failed during the \
             monitor period",
            slot.key, slot.service
        ));
    }
}

/// Checks the converse: every such failure is counted, unless the task was already being replaced.
fn check_not_missed(transition: &Transition<'_>, task: &Task, violations: &mut Vec<String>) {
    let ended_by_itself = matches!(
        task.plan.stop_reason.as_deref(),
        Some(Reason::TaskEnded { .. } | Reason::AttemptsExhausted { .. } | Reason::RestartNotRequired)
    );
    let service = transition
        .before
        .service(task.plan.service)
        .filter(|_| ended_by_itself);
    let Some(rollout) = service.and_then(|service| running_rollout(service)) else {
        return;
    };
    let state = transition.before;
    // A return to an earlier template waits for its node or registry.
    let good = service.and_then(|service| digest(state, service.good_revision?));
    if never_started(task)
        && (rollout.direction == RolloutDirection::Rollback || good == digest(state, rollout.to))
    {
        return;
    }
    let mut others = state.tasks_of_slot(task.plan.service, task.plan.slot);
    let replaced = others.any(|other| replaces(other, task));
    let slot = transition.after.slot(task.plan.service, task.plan.slot);
    let counted = slot.and_then(|slot| slot.update_failed_at) >= Some(rollout.started_at);
    if !replaced && !counted && is_created_by(state, rollout, task) && failed_early(transition, task) {
        violations.push(format!(
            "task {} failed during the update's monitor period, but the failure was not counted",
            task.id
        ));
    }
}

/// Returns whether `task` failed by its own fault before it ran or during the monitor period.
fn failed_early(transition: &Transition<'_>, task: &Task) -> bool {
    let Some(service) = transition.before.service(task.plan.service) else {
        return false;
    };
    let monitor_ms = running_rollout(service).map_or(0, |rollout| policy(service, rollout).monitor_ms);
    let early = match task.status.running_since {
        None => true,
        Some(since) => {
            task.status.is_unconfirmed || (monitor_ms > 0 && task.status.since <= since + monitor_ms)
        }
    };
    // A successful exit is not a failure unless the task is restarted.
    let policy = &service.settings.restart;
    let is_final =
        policy.may_complete && task.plan.stop_reason.as_deref() == Some(&Reason::RestartNotRequired);
    let completed =
        task.status.state == TaskState::Complete && (policy.condition != RestartCondition::Any || is_final);
    early && task.status.state.is_terminal() && task.status.fault == Fault::Own && !completed
}

/// Returns whether `rollout` created `task` with its target template.
fn is_created_by(state: &State, rollout: &Rollout, task: &Task) -> bool {
    let replaces = matches!(task.plan.replaces(), Some((_, Reason::Updated)));
    let created = replaces && task.meta.created_at >= rollout.started_at;
    created && digest(state, task.plan.revision) == digest(state, rollout.to)
}

/// Returns whether `task` has the target template and already existed when an operator resumed the rollout.
fn predates_resume(state: &State, rollout: &Rollout, task: &Task) -> bool {
    let existed = rollout.resumed_at.is_some_and(|at| task.meta.created_at <= at);
    existed && digest(state, task.plan.revision) == digest(state, rollout.to)
}

/// Returns whether tasks of the revision `actual` are equivalent to tasks of `desired`.
fn is_equivalent(state: &State, actual: RevisionId, desired: RevisionId) -> bool {
    let (Some(actual), Some(desired)) = (state.revision(actual), state.revision(desired)) else {
        return false;
    };
    actual.digest == desired.digest || differs_only_in_placement(&actual.template, &desired.template)
}

/// Returns whether the task's node had been ready for at least `RECENT_MS` at the time `at`.
fn is_node_stable(state: &State, task: &Task, at: Timestamp) -> bool {
    let node = task.plan.node.and_then(|node| state.node(node));
    node.is_some_and(|node| node.status.state == NodeState::Ready && node.status.since + RECENT_MS <= at)
}

#[cfg(test)]
mod tests;
