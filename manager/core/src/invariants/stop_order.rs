//! Invariants 16, 25 and 30: the leader stops running tasks last. They are checked against the state that the
//! leader read, so concurrent changes cannot excuse a bad decision.
//!
//! - A drain stops a running task only once its replacement runs, or is prepared if both would write to the
//!   same data (30).
//! - A scale-down stops a running task only if every remaining slot has a running task (16).
//! - An update replaces a running task only if no outdated slot without a running task is left (25).
//!
//! A slot is one replica's position in a service, which successive tasks fill. It is *idle* if none of its
//! tasks is running. A replacement is *prepared* once its agent has reported it as ready to start.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};

use super::rules::{is_available, is_live, is_stop_requested, meets_constraints};
use super::{Transition, changed_tasks};
use crate::orchestrator::up_to_date::is_up_to_date;
use crate::state::State;
use crate::state::predicates::handover;
use crate::state::predicates::node_of;

/// Invariant 30: a moved or superseded task is stopped only while another task of its slot runs, unless
/// `stops_first` allows it.
pub(super) fn check_surge(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for task in stopped_running_tasks(transition) {
        let is_move = match task.plan.stop_reason.as_deref() {
            Some(Reason::NodeDrained(_) | Reason::NodeUnsuitable(..) | Reason::Rebalanced(_)) => {
                matches!(task.plan.slot, SlotKey::Number(_))
            }
            Some(Reason::Superseded(_)) => true,
            _ => false,
        };
        let mut others = transition.before.tasks_of_slot(task.plan.service, task.plan.slot);
        let another_runs = others.any(|other| other.id != task.id && is_running(other));
        if is_move && !another_runs && !stops_first(transition.before, task) {
            violations.push(format!(
                "running task {} was stopped before another task of its slot was running",
                task.id
            ));
        }
    }
}

/// Returns whether `task` may stop before its replacement runs: the two must not overlap, and the replacement is prepared.
fn stops_first(state: &State, task: &Task) -> bool {
    let mut slot = state.tasks_of_slot(task.plan.service, task.plan.slot);
    let next = slot.rfind(|next| matches!(next.plan.replaces(), Some((old, _)) if old == task.id));
    let prepared = next.filter(|next| (TaskState::Ready..=TaskState::Running).contains(&next.status.state));
    let template = prepared.and_then(|next| state.template_of(next));
    (state.service(task.plan.service).zip(template))
        .is_some_and(|(service, new)| handover(state, service, task, new).move_obstacle().is_some())
}

/// Invariant 16: a scale-down removes idle slots, which have no running task, before running ones.
pub(super) fn check_scale_down(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for task in stopped_running_tasks(transition) {
        let service = transition.after.service(task.plan.service);
        let is_scaled_down = task.plan.stop_reason.as_deref() == Some(&Reason::ScaledDown)
            && is_on_eligible_node(transition.before, task);
        let Some(service) = service.filter(|_| is_scaled_down) else {
            continue;
        };
        let is_idle = |(_, tasks): &(SlotKey, Vec<&Arc<Task>>)| !tasks.iter().any(|task| is_running(task));
        let (idle, running): (Vec<_>, Vec<_>) =
            slots(transition.after, service).into_iter().partition(is_idle);
        // With enough running slots, an idle one is not kept. Its task may have started, so it waits at the stop gate.
        if Some(running.len() as u64) >= service.settings.mode.scale() {
            continue;
        }
        // A slot that this step also stops, for example for an update, was still running when the leader
        // chose.
        let was_idle = |slot: SlotKey| {
            let mut before = transition.before.tasks_of_slot(service.id, slot);
            !before.any(|other| is_running(other) && other.plan.desired.wants_to_run())
        };
        if let Some((slot, _)) = idle.into_iter().find(|(slot, _)| was_idle(*slot)) {
            violations.push(format!(
                "running task {} was scaled down although idle slot {slot} was kept",
                task.id
            ));
        }
    }
}

/// Invariant 25: an update replaces outdated tasks that are not running before those that are.
pub(super) fn check_update_order(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let (before, after) = (transition.before, transition.after);
    for (_, task) in changed_tasks(transition).filter(|(before, _)| before.is_none()) {
        let Some((older, Reason::Updated)) = task.plan.replaces() else {
            continue;
        };
        // A task on a drained node must be replaced anyway.
        let is_serving = |older: &Arc<Task>| is_running(older) && is_on_eligible_node(before, older);
        let was_serving = before.task(older).is_some_and(is_serving);
        let applies = |service: &&Arc<Service>| was_serving && !service.settings.mode.is_job();
        let Some(service) = after.service(task.plan.service).filter(applies) else {
            continue;
        };
        // This step replaces a serving task. Look for an idle slot that it should have updated first.
        let awaits_update = |tasks: &Vec<&Arc<Task>>| matches!(tasks[..], [only_task] if is_replaceable(before, service, only_task));
        let idle = slots(after, service)
            .into_iter()
            // This step may have retired the slot's failed replacement, so the slot has had its turn.
            .find(|(slot, tasks)| awaits_update(tasks) && !failed_in_rollout(after, service, *slot));
        if let Some((slot, _)) = idle.filter(|_| !failed_in_rollout(before, service, task.plan.slot)) {
            violations.push(format!(
                "the update replaced running task {older} before idle slot {slot}"
            ));
        }
    }
}

/// Returns the running tasks of live sets that this step stops.
fn stopped_running_tasks<'a>(transition: &Transition<'a>) -> impl Iterator<Item = &'a Task> {
    // Job tasks have no availability to protect.
    let is_not_job = |task: &Task| {
        let service = transition.before.service(task.plan.service);
        service.is_none_or(|service| !service.settings.mode.is_job())
    };
    let is_stopped = move |before: &Task, after: &Task| {
        is_stop_requested(before, after)
            && is_running(before)
            && is_not_job(before)
            && is_live(transition.before, before)
    };
    changed_tasks(transition)
        .filter(move |(before, after)| before.is_some_and(|before| is_stopped(before, after)))
        .map(|(_, after)| after)
}

fn is_running(task: &Task) -> bool {
    task.status.state == TaskState::Running
}

/// Returns the live tasks that should run, grouped by slot.
fn slots<'a>(state: &'a State, service: &Service) -> BTreeMap<SlotKey, Vec<&'a Arc<Task>>> {
    let mut slots = BTreeMap::<SlotKey, Vec<&'a Arc<Task>>>::new();
    let tasks = state.tasks_of_service(service.id);
    for task in tasks.filter(|task| task.plan.desired.wants_to_run() && is_live(state, task)) {
        slots.entry(task.plan.slot).or_default().push(task);
    }
    slots
}

/// Returns whether the task's node is ready and active, is not being removed, and meets the task's
/// constraints.
fn is_on_eligible_node(state: &State, task: &Task) -> bool {
    let (Some(node), Some(template)) = (node_of(state, task), state.template_of(task)) else {
        return false;
    };
    is_available(node) && meets_constraints(template, node)
}

/// Returns whether `task` is outdated and not running, but has no other problem and could be replaced
/// immediately.
fn is_replaceable(state: &State, service: &Service, task: &Task) -> bool {
    let outdated = !is_up_to_date(state, task);
    let starting = !task.status.state.is_terminal() && !is_running(task);
    // A task that an earlier update stopped blocks the slot until it is terminal.
    let mut others = state.tasks_of_slot(service.id, task.plan.slot);
    let is_only_task = !others.any(|other| other.id != task.id && !other.status.state.is_terminal());
    let has_run = |id| {
        state
            .task(id)
            .is_none_or(|older| older.status.running_since.is_some())
    };
    let requirements = |id| {
        let template = &state.revision(id)?.template;
        Some((&template.resources, &template.generic, &template.placement))
    };
    let is_placeable =
        task.plan.node.is_some() && requirements(task.plan.revision) == requirements(service.revision);
    // A replacement is exempt if no update created it. It is also exempt if its slot was running and the
    // desired revision may not be placeable, because the slot then falls back to its old revision.
    let is_exempt = task
        .plan
        .replaces()
        .is_some_and(|(older, reason)| *reason != Reason::Updated || (!is_placeable && has_run(older)));
    // The update removes a global slot whose node it excludes. A task that may have started waits at the stop gate there.
    let desired = state.revision(service.revision).zip(node_of(state, task));
    let is_removed = matches!(task.plan.slot, SlotKey::Node(_))
        && desired.is_some_and(|(revision, node)| !meets_constraints(&revision.template, node));
    let waits = outdated && starting && is_only_task && !is_exempt && !is_removed;
    waits && is_on_eligible_node(state, task) && !failed_in_rollout(state, service, task.plan.slot)
}

/// Returns whether the slot is exhausted or failed during the rollout. The restart policy then controls it.
fn failed_in_rollout(state: &State, service: &Service, slot: SlotKey) -> bool {
    let slot = state.slot(service.id, slot);
    slot.is_some_and(|slot| slot.exhausted.is_some() || slot.update_failed_at.is_some())
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NodeId, TaskId};
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::service::TaskTemplate;
    use shoal_proto::object::task::{DesiredState, TaskState};

    use crate::fixture::{Fixture, TestService};

    struct Scenario {
        fixture: Fixture,
        node: NodeId,
        web: TestService,
        /// The tasks in slots 1 and 2.
        tasks: [TaskId; 2],
    }

    /// Creates a service with two slots, of which only the first is running.
    fn scenario() -> Scenario {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 2);
        let tasks = [1, 2].map(|slot| fixture.task(web, slot, Some(node), TaskState::Assigned));
        fixture.report(tasks[0], node, TaskState::Running, 1);
        fixture.report(tasks[1], node, TaskState::Ready, 1);
        Scenario {
            fixture,
            node,
            web,
            tasks,
        }
    }

    impl Scenario {
        /// Stops the task in `slot`, and returns the violations.
        fn stop_task(&mut self, slot: usize, reason: Reason) -> Vec<&'static str> {
            self.fixture.edit_task(self.tasks[slot - 1], |task| {
                task.plan.desired = DesiredState::Shutdown;
                task.plan.stop_reason = Some(Box::new(reason));
            });
            self.fixture.decision_violations()
        }

        /// Creates an updated replacement for the task `old` in `slot`, and returns the violations.
        fn replace_task(&mut self, slot: u64, old: TaskId) -> Vec<&'static str> {
            let new = self
                .web
                .with_revision(self.fixture.state.service(self.web.id).unwrap().revision);
            self.fixture.task_with(new, slot, Some(self.node), |task| {
                task.plan.replaces = Some(Box::new((old, Reason::Updated)));
                task.plan.desired = DesiredState::Ready;
            });
            self.fixture.decision_violations()
        }
    }

    #[test]
    fn detects_a_drain_that_stops_a_task_too_early() {
        let mut scenario = scenario();
        let (old, node) = (scenario.tasks[0], scenario.node);
        let replacement = scenario.fixture.task_with(scenario.web, 1, Some(node), |task| {
            task.plan.replaces = Some(Box::new((old, Reason::NodeDrained(node))));
        });
        // Stop the old task while its replacement is only assigned. Then undo that, and stop it once the
        // replacement runs.
        let earlier = scenario.fixture.state.clone();
        assert_eq!(scenario.stop_task(1, Reason::NodeDrained(node)), ["surge"]);
        scenario.fixture.state = earlier;
        scenario.fixture.report(replacement, node, TaskState::Running, 1);
        assert!(scenario.stop_task(1, Reason::NodeDrained(node)).is_empty());
    }

    #[test]
    fn detects_a_scale_down_that_keeps_an_idle_slot() {
        assert_eq!(scenario().stop_task(1, Reason::ScaledDown), ["scale_down"]);
        assert!(scenario().stop_task(2, Reason::ScaledDown).is_empty());
    }

    #[test]
    fn detects_an_update_that_skips_an_idle_slot() {
        for (slot, expected) in [(1, Some("update_order")), (2, None)] {
            let mut scenario = scenario();
            let mut template = TaskTemplate::default();
            "app:2".clone_into(&mut template.container.image);
            let new = scenario.fixture.revision(scenario.web.id, 2, template);
            scenario.fixture.begin_rollout(scenario.web.id, new);
            let old = scenario.tasks[slot - 1];
            assert_eq!(scenario.replace_task(slot as u64, old).first().copied(), expected);
        }
    }
}
