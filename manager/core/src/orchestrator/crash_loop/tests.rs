//! Tests of how the crash loop backoff grows and resets.

use shoal_proto::id::{RevisionId, ServiceId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::object::service::{RestartPolicy, Slot, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;

use super::{CrashStreak, delay_ms, detect, record};

fn at(ms: u64) -> Timestamp {
    Timestamp::from_ms(ms)
}

fn slot() -> Slot {
    Slot::new(
        ServiceId::new(at(0), 1),
        SlotKey::Number(1),
        RevisionId::new(at(0), 1),
    )
}

/// Builds a task that ended at `ms` after running for `ran_ms`.
fn ended(state: TaskState, ms: u64, ran_ms: Option<u64>) -> Task {
    let (service, revision) = (ServiceId::new(at(0), 1), RevisionId::new(at(0), 1));
    Task {
        id: TaskId::new(at(ms), 1),
        meta: Meta::default(),
        plan: TaskPlan::new(service, SlotKey::Number(1), revision, DesiredState::Running),
        status: TaskStatus {
            state,
            since: at(ms),
            running_since: ran_ms.map(|ran_ms| at(ms - ran_ms)),
            ..TaskStatus::default()
        },
    }
}

/// Returns the restart delay after each of `failures` consecutive crashes. Each task fails after 10 ms.
fn delays(policy: &RestartPolicy, failures: u64) -> Vec<u64> {
    let mut slot = slot();
    let delays = (1..=failures).map(|nth| {
        slot.attempts.push(at(nth * 1_000));
        record(
            &mut slot,
            &ended(TaskState::Failed, nth * 1_000, Some(10)),
            at(nth * 1_000),
        );
        delay_ms(policy, &slot)
    });
    delays.collect()
}

fn policy(delay_ms: u64) -> RestartPolicy {
    RestartPolicy {
        delay_ms,
        ..RestartPolicy::default()
    }
}

#[test]
fn delay_doubles_from_the_third_failure_up_to_five_minutes() {
    let expected = [
        5_000, 5_000, 10_000, 20_000, 40_000, 80_000, 160_000, 300_000, 300_000,
    ];
    assert_eq!(delays(&policy(5_000), 9), expected);
    // A zero delay doubles from a base of 500 ms.
    assert_eq!(delays(&policy(0), 5), [0, 0, 1_000, 2_000, 4_000]);
    // A policy delay above five minutes neither grows nor overflows.
    assert_eq!(delays(&policy(u64::MAX / 2), 100)[99], u64::MAX / 2);
    assert_eq!(delays(&policy(3_600_000), 4), [3_600_000; 4]);
}

#[test]
fn no_backoff_with_max_attempts() {
    let bounded = RestartPolicy {
        max_attempts: 10,
        ..policy(5_000)
    };
    assert_eq!(delays(&bounded, 6), [5_000; 6]);
}

#[test]
fn stable_run_or_successful_exit_resets_the_backoff() {
    // Three crashes are followed by `last`. A run of 60 seconds or more counts as stable.
    for (last, streak_continues) in [
        (ended(TaskState::Failed, 100_000, Some(59_999)), true),
        (ended(TaskState::Failed, 100_000, Some(60_000)), false),
        (ended(TaskState::Rejected, 100_000, None), true),
        (ended(TaskState::Complete, 100_000, Some(10)), false),
    ] {
        let mut slot = slot();
        for ms in [1_000, 2_000, 3_000] {
            record(&mut slot, &ended(TaskState::Failed, ms, None), at(ms));
        }
        record(&mut slot, &last, at(100_000));
        let expected = streak_continues.then(|| CrashStreak {
            count: 4,
            since: at(1_000),
        });
        assert_eq!(detect(&slot), expected, "{last:?}");
    }
}
