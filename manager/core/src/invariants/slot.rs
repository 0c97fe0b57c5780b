//! Invariant 9: in each replica set, a slot has at most one task that should run, plus at most one replacement
//! for it.
//!
//! Both may run at once only if the update order is start-first, if the old task must leave its node and the
//! two share no writable data, or if the old task's node is down. This is checked when the replacement is
//! promoted, that is, allowed to start. A replacement that inherits the old task's reservation is promoted
//! when the old task is stopped, and the agent enforces the order.
//!
//! A slot is one replica's position in a service, which successive tasks fill. A service has one replica set,
//! and a second during a canary or blue-green release.

use std::collections::BTreeSet;

use shoal_proto::id::ServiceId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::Task;

use super::rules::{is_active, is_on_ready_node, is_promoted, replaces};
use super::{Transition, changed_tasks};
use crate::state::State;
use crate::state::predicates::handover;

/// Time after which a replacement may start although its predecessor has not stopped. See the orchestrator's
/// `STOP_WAIT_MS`.
const STOP_TIMEOUT_MS: u64 = 60_000;

/// Checks the slots that gain a task in one log entry, and the tasks that the entry allows to start.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    // Only a task that starts to occupy its slot can exceed the limit.
    let entering = changed_tasks(transition)
        .filter(|(before, after)| is_active(after) && !before.is_some_and(is_active));
    let slots: BTreeSet<(ServiceId, SlotKey, u64)> = entering
        .map(|(_, task)| (task.plan.service, task.plan.slot, task.plan.replica_set))
        .collect();
    for (service, slot, set) in slots {
        check_slot(transition.after, service, slot, set, violations);
    }
    for (before, after) in changed_tasks(transition) {
        if is_promoted(before, after)
            && let Some(older) = overlapping_predecessor(transition, after)
        {
            violations.push(format!(
                "task {} was started before task {} stopped",
                after.id, older.id
            ));
        }
    }
}

/// Checks that a slot has at most two active tasks, and that one of two replaces the other.
fn check_slot(state: &State, service: ServiceId, slot: SlotKey, set: u64, violations: &mut Vec<String>) {
    let tasks = state
        .tasks_of_slot(service, slot)
        .filter(|task| is_active(task) && task.plan.replica_set == set);
    let active: Vec<&Task> = tasks.map(AsRef::as_ref).collect();
    if active.len() > 2 {
        violations.push(format!(
            "slot {slot} of service {service} has {} tasks that should run",
            active.len()
        ));
    }
    if let [older, younger] = active[..]
        && !replaces(younger, older)
        && !replaces(older, younger)
    {
        violations.push(format!(
            "tasks {} and {} both fill slot {slot} of service {service}",
            older.id, younger.id
        ));
    }
}

/// Returns the predecessor of `younger` if it may still be running on a ready node although the two must not
/// overlap. Overlap is forbidden in a stop-first update, in a job, and in a move of tasks that are
/// exclusive.
fn overlapping_predecessor<'a>(transition: &Transition<'a>, younger: &Task) -> Option<&'a Task> {
    let state = transition.after;
    let (id, reason) = younger.plan.replaces()?;
    let older = state.task(id)?.as_ref();
    // The promotion was decided on the service as it was before the entry.
    let service = transition.before.service(older.plan.service)?;
    // Decide whether the two tasks must not overlap.
    let is_move = matches!(reason, Reason::NodeDrained(_) | Reason::NodeUnsuitable(..));
    let handover = handover(
        state,
        service,
        transition.before.task(id)?,
        state.template_of(younger)?,
    );
    let is_exclusive = service.settings.mode.is_job() || (is_move && handover.move_obstacle().is_some());
    let stops_first = is_exclusive || (*reason == Reason::Updated && handover.update_obstacle().is_some());
    if younger.plan.inherits_from == Some(id) || !stops_first {
        return None;
    }
    // They must not. Decide whether the predecessor still holds back its replacement.
    let node_ready = is_on_ready_node(state, older);
    // Between ready and running, only the agent knows whether the container has started.
    let may_run = older.plan.node.is_some() && !older.status.state.is_terminal();
    let stop_since = older.plan.stop_since;
    let within_timeout =
        stop_since.is_none_or(|stop_since| state.newest_time().ms_since(stop_since) < STOP_TIMEOUT_MS);
    // In an update, a predecessor that was stopped for another reason does not hold back its replacement.
    let stop_applies =
        is_exclusive || matches!(older.plan.stop_reason.as_deref(), Some(Reason::Updated) | None);
    (node_ready && may_run && within_timeout && stop_applies).then_some(older)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
    use shoal_proto::object::task::{DesiredState, Task, TaskState};

    use crate::fixture::{Fixture, volume_mount};

    #[test]
    fn detects_two_tasks_in_one_slot() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.task(web, 1, Some(node), TaskState::Assigned);
        assert!(fixture.violations().is_empty());
        fixture.task(web, 1, Some(node), TaskState::Assigned);
        assert_eq!(fixture.violations(), ["slot"]);
    }

    #[test]
    fn detects_overlap_in_a_stop_first_update() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        // The task listens on nothing, so it stops first. The replacement may be prepared, but must not start yet.
        let old = fixture.task(web, 1, Some(node), TaskState::Running);
        let replacement = |task: &mut Task| {
            task.plan.replaces = Some(Box::new((old, Reason::Updated)));
            task.plan.desired = DesiredState::Ready;
        };
        let new = fixture.task_with(web, 1, Some(node), replacement);
        assert!(fixture.violations().is_empty());
        fixture.edit_task(new, |task| task.plan.desired = DesiredState::Running);
        assert_eq!(fixture.violations(), ["slot"]);
    }

    #[test]
    fn detects_two_writers_during_a_drain() {
        for (mounts, expected) in [(vec![], None), (vec![volume_mount("shared")], Some("slot"))] {
            let mut fixture = Fixture::new();
            let (from, to) = (fixture.node(), fixture.node());
            let mut template = TaskTemplate::default();
            template.container.mounts = mounts;
            let db = fixture.service_with("db", SchedulingMode::Replicated { replicas: 1 }, template);
            let old = fixture.server(db, 1, from);
            let new = fixture.task_with(db, 1, Some(to), |task| {
                task.plan.replaces = Some(Box::new((old, Reason::NodeDrained(from))));
                task.plan.desired = DesiredState::Ready;
            });
            fixture.edit_task(new, |task| task.plan.desired = DesiredState::Running);
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }
}
