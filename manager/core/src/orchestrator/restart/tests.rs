//! Unit tests for the restart policy. Times are in milliseconds.
//! A `max_attempts` of 0 means no limit.

use shoal_proto::id::{RevisionId, ServiceId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{RestartCondition, RestartPolicy, Slot, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;

use super::{RestartDecision, decide, is_exhausted, record_attempt, restart_delay};

fn at(ms: u64) -> Timestamp {
    Timestamp::from_ms(ms)
}

fn revision(number: u128) -> RevisionId {
    RevisionId::new(at(0), number)
}

fn slot() -> Slot {
    Slot::new(ServiceId::new(at(0), 1), SlotKey::Number(1), revision(1))
}

fn ended(state: TaskState, ms: u64) -> Task {
    let service = ServiceId::new(at(0), 1);
    let plan = TaskPlan::new(service, SlotKey::Number(1), revision(1), DesiredState::Running);
    let status = TaskStatus {
        state,
        since: at(ms),
        ..TaskStatus::default()
    };
    Task {
        id: TaskId::new(at(ms), 1),
        meta: Meta::default(),
        plan,
        status,
    }
}

/// Fails a task at each of the times `ends_ms`, and returns whether each one is restarted.
fn restarts(policy: &RestartPolicy, ends_ms: &[u64]) -> Vec<bool> {
    let mut slot = slot();
    let decisions = ends_ms.iter().map(|ms| {
        record_attempt(&mut slot, revision(1), at(*ms));
        decide(policy, Some(&slot), &ended(TaskState::Failed, *ms), at(*ms)) == RestartDecision::Restart
    });
    decisions.collect()
}

#[test]
fn restart_condition_is_checked_first() {
    let should_restart = |condition, state| {
        let policy = RestartPolicy {
            condition,
            ..RestartPolicy::default()
        };
        decide(&policy, None, &ended(state, 0), at(0)) == RestartDecision::Restart
    };
    assert!(should_restart(RestartCondition::Any, TaskState::Complete));
    assert!(should_restart(RestartCondition::OnFailure, TaskState::Failed));
    assert!(should_restart(RestartCondition::OnFailure, TaskState::Rejected));
    assert!(!should_restart(RestartCondition::OnFailure, TaskState::Complete));
    assert!(!should_restart(RestartCondition::None, TaskState::Failed));
}

#[test]
fn max_attempts_limits_restarts() {
    let policy = RestartPolicy {
        max_attempts: 2,
        ..RestartPolicy::default()
    };
    assert_eq!(restarts(&policy, &[0, 1, 2, 3]), [true, true, false, false]);
}

#[test]
fn attempts_outside_the_window_do_not_count() {
    let policy = RestartPolicy {
        max_attempts: 1,
        window_ms: 100,
        ..RestartPolicy::default()
    };
    // Only the failure at 50 follows another one within 100 ms.
    assert_eq!(restarts(&policy, &[0, 50, 200, 301]), [true, false, true, true]);
}

#[test]
fn slot_stays_exhausted_until_max_attempts_is_raised() {
    let mut slot = slot();
    // Most of these attempts are outside the window.
    slot.attempts_total = 50;
    slot.exhausted = Some(Reason::AttemptsExhausted {
        attempts: 2,
        max_attempts: 2,
    });
    let policy_with = |max_attempts| RestartPolicy {
        max_attempts,
        window_ms: 100,
        ..RestartPolicy::default()
    };
    assert!(is_exhausted(&policy_with(2), &slot));
    assert!(!is_exhausted(&policy_with(3), &slot));
    assert!(!is_exhausted(&policy_with(0), &slot));
}

#[test]
fn new_revision_resets_attempts() {
    let policy = RestartPolicy {
        max_attempts: 1,
        ..RestartPolicy::default()
    };
    let mut slot = slot();
    record_attempt(&mut slot, revision(1), at(0));
    record_attempt(&mut slot, revision(1), at(1));
    let decision = decide(&policy, Some(&slot), &ended(TaskState::Failed, 1), at(1));
    assert_eq!(
        decision,
        RestartDecision::DoNotRestart(Reason::AttemptsExhausted {
            attempts: 1,
            max_attempts: 1
        })
    );
    record_attempt(&mut slot, revision(2), at(2));
    assert_eq!(slot.attempts_total, 1);
}

#[test]
fn restart_delay_counts_from_the_end_of_the_last_task() {
    let policy = RestartPolicy {
        delay_ms: 5_000,
        ..RestartPolicy::default()
    };
    let mut slot = slot();
    record_attempt(&mut slot, revision(1), at(1_000));
    assert_eq!(
        restart_delay(&policy, Some(&slot), at(2_000)),
        Some((at(1_000), 5_000))
    );
    assert_eq!(restart_delay(&policy, Some(&slot), at(6_000)), None);
}
