//! Invariant 17: only terminations that are a task's own fault count as restart attempts of its slot, each at
//! most once, and the count is never lost.
//!
//! A node failure, a reboot, an Engine restart or a drain uses no attempt and causes no restart delay.
//!
//! A slot is one replica's position in a service, which successive tasks fill. Its record counts the
//! attempts, and is *exhausted* once the restart policy allows no more.

use shoal_proto::object::job::JobRunState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Slot;
use shoal_proto::object::task::{Fault, Task};

use super::rules::is_stop_requested;
use super::{Transition, changed_slots, changed_tasks};

/// Checks the attempt counts, restart delays and exhausted slots that one log entry writes.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_slots(transition) {
        // The count may grow by at most the number of failed tasks that this entry handles.
        let previous = before.filter(|slot| slot.revision == after.revision);
        let counted = after
            .attempts_total
            .saturating_sub(previous.map_or(0, |slot| slot.attempts_total));
        let ended = count_own_faults(transition, after);
        if counted > ended {
            violations.push(format!(
                "{counted} attempts were counted in slot {} of service {}, but only {ended} tasks ended \
                 without an external cause",
                after.key, after.service
            ));
        }
        // The count resets for a new revision or run, or when a policy change revives an exhausted slot.
        let run = transition
            .before
            .service(after.service)
            .and_then(|service| service.active_run());
        let is_new_run = run.is_some_and(|run| run.state == JobRunState::Starting);
        let continued = previous.filter(|slot| slot.exhausted.is_none() && !is_new_run);
        // The attempts of tasks that could not start are taken back once a task has started.
        let previous_total =
            continued.map_or(0, |slot| slot.attempts_total.saturating_sub(slot.failed_starts));
        if previous_total > after.attempts_total {
            violations.push(format!(
                "attempt count of slot {} of service {} decreased from {previous_total} to {}",
                after.key, after.service, after.attempts_total
            ));
        }
    }
    for (before, after) in changed_tasks(transition) {
        match before {
            None => check_delay(transition, after, violations),
            Some(before) => check_exhausted(before, after, violations),
        }
    }
}

/// Counts the slot's tasks that ended by their own fault and that this entry handles: it stops them or, if no
/// history is kept, deletes them.
fn count_own_faults(transition: &Transition<'_>, slot: &Slot) -> u64 {
    let failed = transition.before.tasks_of_service(slot.service).filter(|before| {
        before.plan.slot == slot.key && before.plan.desired.wants_to_run() && ended_by_own_fault(before)
    });
    let handled = failed.filter(|before| {
        let after = transition.after.task(before.id);
        after.is_none_or(|after| is_stop_requested(before, after))
    });
    handled.count() as u64
}

/// Checks that a new task's restart delay starts at a recorded attempt or is inherited from its predecessor.
fn check_delay(transition: &Transition<'_>, task: &Task, violations: &mut Vec<String>) {
    let Some((since, _)) = task.plan.start_after() else {
        return;
    };
    let states = [transition.before, transition.after];
    let is_recorded = states
        .iter()
        .filter_map(|state| state.slot(task.plan.service, task.plan.slot))
        .any(|slot| slot.attempts.contains(&since));
    let predecessor = task.plan.replaces().map(|(predecessor, _)| predecessor);
    let predecessor = predecessor.and_then(|predecessor| transition.before.task(predecessor));
    let is_inherited =
        predecessor.is_some_and(|predecessor| predecessor.plan.start_after == task.plan.start_after);
    if !is_recorded && !is_inherited {
        violations.push(format!(
            "task {} has a restart delay although no task of its slot was at fault",
            task.id
        ));
    }
}

/// Checks that a task stopped with `AttemptsExhausted` ended by its own fault.
fn check_exhausted(before: &Task, after: &Task, violations: &mut Vec<String>) {
    let exhausted = matches!(
        after.plan.stop_reason.as_deref(),
        Some(Reason::AttemptsExhausted { .. })
    );
    if exhausted && is_stop_requested(before, after) && !ended_by_own_fault(after) {
        violations.push(format!(
            "task {} was not replaced because its slot's attempts are exhausted, although it was not at \
             fault",
            after.id
        ));
    }
}

fn ended_by_own_fault(task: &Task) -> bool {
    task.status.state.is_terminal() && task.status.fault == Fault::Own
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NodeId;
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::service::{Slot, SlotKey};
    use shoal_proto::object::task::{DesiredState, Fault, Task, TaskState};

    use crate::fixture::{Fixture, TestService};

    /// Adds a failed task. Returns a copy that is marked for shutdown and not yet stored.
    fn failed_task(fixture: &mut Fixture, web: TestService, node: NodeId, fault: Fault) -> Task {
        let task = fixture.task_with(web, 1, Some(node), |task| {
            task.status.state = TaskState::Failed;
            task.status.fault = fault;
        });
        let mut task = fixture.get_task(task);
        task.plan.desired = DesiredState::Shutdown;
        task
    }

    fn slot_with_one_attempt(fixture: &Fixture, web: TestService) -> Slot {
        Slot {
            attempts: vec![fixture.now],
            attempts_total: 1,
            ..Slot::new(web.id, SlotKey::Number(1), web.revision)
        }
    }

    #[test]
    fn detects_an_attempt_counted_for_a_node_failure() {
        for (fault, expected) in [(Fault::Own, None), (Fault::None, Some("attempts"))] {
            let mut fixture = Fixture::new();
            let node = fixture.node();
            let web = fixture.service("web", 1);
            let task = failed_task(&mut fixture, web, node, fault);
            let slot = slot_with_one_attempt(&fixture, web);
            let handled = fixture.transaction(|transaction| {
                transaction.put(task).put(slot);
            });
            handled.unwrap();
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }

    #[test]
    fn detects_a_lost_attempt_count() {
        // Resetting the count to zero is allowed only for a slot that was exhausted.
        for (exhausted, expected) in [(Some(Reason::RestartNotRequired), None), (None, Some("attempts"))] {
            let mut fixture = Fixture::new();
            let web = fixture.service("web", 1);
            let slot = Slot {
                exhausted,
                ..slot_with_one_attempt(&fixture, web)
            };
            fixture.put(slot);
            let mut slot = Slot::clone(fixture.state.slot(web.id, SlotKey::Number(1)).unwrap());
            (slot.attempts_total, slot.exhausted) = (0, None);
            fixture.put(slot);
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }

    #[test]
    fn detects_a_restart_delay_without_a_fault() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let since = fixture.now;
        let delayed = |task: &mut Task| {
            task.plan.start_after = Some(Box::new((since, 5_000)));
            task.plan.desired = DesiredState::Ready;
        };
        fixture.task_with(web, 1, Some(node), delayed);
        assert_eq!(fixture.violations(), ["attempts"]);
    }

    #[test]
    fn detects_exhaustion_without_a_fault() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let mut task = failed_task(&mut fixture, web, node, Fault::None);
        task.plan.stop_reason = Some(Box::new(Reason::AttemptsExhausted {
            attempts: 1,
            max_attempts: 1,
        }));
        fixture.put(task);
        assert_eq!(fixture.violations(), ["attempts"]);
    }
}
