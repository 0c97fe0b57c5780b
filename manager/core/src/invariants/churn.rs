//! Invariant 17: restarts follow the restart policy. The replacement of a task that ended by its own fault
//! waits for the full restart delay, which grows in a crash loop. No replacement is created once the attempts
//! are exhausted.
//!
//! The attempts and crashes are recorded on the slot, which is one replica's position in a service. A task's
//! `start_after` holds the start and the length of its delay.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::RestartPolicy;
use shoal_proto::object::task::{Fault, Task};

use super::rules::{is_promoted, never_started};
use super::{Transition, changed_tasks};

/// Upper limit of the crash loop backoff.
const BACKOFF_MAX_MS: u64 = 300_000;
/// Lower limit of the backoff after a failure that uses no attempt.
const OUTSIDE_BACKOFF_MIN_MS: u64 = 1_000;

/// Checks the tasks that one log entry creates or allows to start.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_tasks(transition) {
        if before.is_none() {
            check_new(transition, after, violations);
        }
        if let Some((since, delay_ms)) = after.plan.start_after()
            && is_promoted(before, after)
            && after.meta.updated_at < since + delay_ms
        {
            violations.push(format!(
                "task {} was started before its delay of {delay_ms} ms elapsed",
                after.id
            ));
        }
    }
}

/// Checks the restart delay, the crash loop backoff and the attempt limit of a new task, if it replaces one
/// that ended by its own fault.
fn check_new(transition: &Transition<'_>, task: &Task, violations: &mut Vec<String>) {
    let ended = task
        .plan
        .replaces()
        .filter(|(_, reason)| matches!(reason, Reason::TaskEnded { .. }));
    let ended = ended.and_then(|(id, _)| transition.before.task(id));
    let service = transition.before.service(task.plan.service);
    let (Some(ended), Some(service)) = (ended, service) else {
        return;
    };
    if ended.status.fault != Fault::Own || !ended.status.state.is_terminal() {
        return;
    }
    let slot = transition.after.slot(task.plan.service, task.plan.slot);
    let last_attempt = slot.and_then(|slot| slot.attempts.last());
    if never_started(ended)
        && slot.is_some()
        && last_attempt.is_none_or(|at| *at <= ended.meta.created_at)
        && task.meta.created_at >= ended.status.since + OUTSIDE_BACKOFF_MIN_MS
    {
        // A failure of the node or the registry used no attempt, and its backoff has already passed.
        return;
    }
    let policy = &service.settings.restart;
    if policy.delay_ms > 0 && task.plan.start_after.is_none() {
        violations.push(format!(
            "task {} replaces {} without the restart delay",
            task.id, ended.id
        ));
    }
    let crashes = slot
        .and_then(|slot| slot.crashes)
        .map_or(0, |crashes| crashes.count);
    let backoff_ms = task.plan.start_after().map_or(0, |(_, delay_ms)| delay_ms);
    // With unlimited attempts, the delay must grow from the third consecutive crash on, up to its limit.
    let needs_backoff = crashes > 2 && policy.max_attempts == 0;
    if needs_backoff && backoff_ms < BACKOFF_MAX_MS && backoff_ms <= policy.delay_ms {
        violations.push(format!(
            "task {} has no backoff after {crashes} consecutive failures",
            task.id
        ));
    }
    let count = attempts(transition, task, policy);
    if policy.max_attempts > 0 && count > policy.max_attempts {
        violations.push(format!(
            "task {} is attempt {count} of at most {}",
            task.id, policy.max_attempts
        ));
    }
}

/// Returns the attempts that count against the limit: all of them, or those within the policy's window before
/// the last attempt.
fn attempts(transition: &Transition<'_>, task: &Task, policy: &RestartPolicy) -> u64 {
    let Some(slot) = transition.after.slot(task.plan.service, task.plan.slot) else {
        return 0;
    };
    if policy.window_ms == 0 {
        return slot.attempts_total;
    }
    let last = slot.attempts.last().copied().unwrap_or_default();
    slot.attempts
        .iter()
        .filter(|at| last.ms_since(**at) < policy.window_ms)
        .count() as u64
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::service::{CrashStreak, Slot, SlotKey};
    use shoal_proto::object::task::{DesiredState, TaskState};
    use shoal_proto::time::Timestamp;

    use crate::fixture::{Fixture, TestService};

    fn exit_code_1() -> Reason {
        Reason::TaskEnded {
            exit_code: Some(1),
            message: String::new(),
        }
    }

    /// Builds slot 1 with attempts at the given times.
    fn slot_with_attempts(
        TestService {
            id: service,
            revision,
        }: TestService,
        attempts: Vec<Timestamp>,
    ) -> Slot {
        Slot {
            attempts_total: attempts.len() as u64,
            attempts,
            ..Slot::new(service, SlotKey::Number(1), revision)
        }
    }

    #[test]
    fn detects_a_restart_without_a_delay() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let old = fixture.task(web, 1, Some(node), TaskState::Failed);
        fixture.task_with(web, 1, Some(node), |task| {
            task.plan.replaces = Some(Box::new((old, exit_code_1())))
        });
        assert_eq!(fixture.violations(), ["churn"]);
    }

    #[test]
    fn detects_a_start_before_the_delay_ends() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let since = fixture.now;
        fixture.put(slot_with_attempts(web, vec![since]));
        let task = fixture.task_with(web, 1, Some(node), |task| {
            task.plan.start_after = Some(Box::new((since, 5_000)));
            task.plan.desired = DesiredState::Ready;
        });
        assert!(fixture.violations().is_empty());
        fixture.now = since + 4_999;
        fixture.edit_task(task, |task| task.plan.desired = DesiredState::Running);
        assert_eq!(fixture.violations(), ["churn"]);
    }

    #[test]
    fn detects_a_crash_loop_without_backoff() {
        // The default restart delay is 5 s, so only a longer delay is a backoff.
        for (delay_ms, expected) in [(10_000, None), (5_000, Some("churn"))] {
            let mut fixture = Fixture::new();
            let node = fixture.node();
            let web = fixture.service("web", 1);
            let since = fixture.now;
            let mut slot = slot_with_attempts(web, vec![since; 3]);
            slot.crashes = Some(CrashStreak { count: 3, since });
            fixture.put(slot);
            let old = fixture.task(web, 1, Some(node), TaskState::Failed);
            fixture.task_with(web, 1, Some(node), |task| {
                task.plan.replaces = Some(Box::new((old, exit_code_1())));
                task.plan.start_after = Some(Box::new((since, delay_ms)));
                task.plan.desired = DesiredState::Ready;
            });
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }

    #[test]
    fn detects_too_many_attempts() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.edit_service(web.id, |web| web.settings.restart.max_attempts = 2);
        // Three tasks have failed, so the replacement would be the third restart of at most two.
        fixture.put(slot_with_attempts(web, vec![fixture.now; 3]));
        let old = fixture.task(web, 1, Some(node), TaskState::Failed);
        let since = fixture.now;
        fixture.task_with(web, 1, Some(node), |task| {
            task.plan.replaces = Some(Box::new((old, exit_code_1())));
            task.plan.start_after = Some(Box::new((since, 5_000)));
            task.plan.desired = DesiredState::Ready;
        });
        assert_eq!(fixture.violations(), ["churn"]);
    }
}
