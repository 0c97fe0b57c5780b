//! Invariant 25: an update replaces at most `parallelism` slots at once, and a start-first update stops the
//! old task only once the new one runs.
//!
//! Slots do not count if they failed in this update, had no running task, or hold only an unassigned
//! replacement. The limit is checked when a replacement is created, with the policy and the state that the
//! leader read. A node that recovers later does not cause a violation.
//!
//! A slot is one replica's position in a service, which successive tasks fill. A *rollout* is a running
//! update or rollback.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::object::node::NodeState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::Rollout;

use super::rules::{digest, is_active, is_stop_requested, policy, running_rollout};
use super::{Transition, changed_tasks};
use crate::state::State;
use crate::state::predicates::handover;

/// Checks the tasks that a leader step stops or creates for an update.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_tasks(transition) {
        if before.is_some_and(|before| stopped_too_early(transition, before, after)) {
            violations.push(format!(
                "task {} was stopped before its start-first replacement was running",
                after.id
            ));
        }
    }
    // Check the parallelism of each service for which this step creates a replacement. Zero means no limit.
    let mut begun_slots = BTreeMap::<_, BTreeSet<SlotKey>>::new();
    for (_, task) in changed_tasks(transition).filter(|(before, after)| before.is_none() && is_update(after))
    {
        begun_slots
            .entry(task.plan.service)
            .or_default()
            .insert(task.plan.slot);
    }
    for (id, begun) in begun_slots {
        let Some(service) = transition.after.service(id) else {
            continue;
        };
        let Some(rollout) = running_rollout(service) else {
            continue;
        };
        let allowed = policy(service, rollout).parallelism;
        let slots = in_progress(transition.after, service, rollout);
        let count = (slots.len() as u64).saturating_sub(surplus_slots(transition.after, service));
        // A recovered node can raise the count above the limit. A retry in a failed slot is then no violation, because
        // failed slots are not counted.
        if allowed > 0 && count > allowed && !begun.is_disjoint(&slots) {
            violations.push(format!(
                "service {id} replaces {count} slots at once, {allowed} are allowed"
            ));
        }
    }
}

/// Returns whether a start-first update stops a running task before its replacement runs. A replacement that
/// inherits the reservation is exempt, because it cannot start first.
fn stopped_too_early(transition: &Transition<'_>, before: &Task, after: &Task) -> bool {
    let for_update =
        is_stop_requested(before, after) && after.plan.stop_reason.as_deref() == Some(&Reason::Updated);
    if !for_update || before.status.state != TaskState::Running {
        return false;
    }
    let service = transition.before.service(after.plan.service);
    let starts_first = |replacement: &Task| {
        (service.zip(transition.after.template_of(replacement))).is_some_and(|(service, new)| {
            handover(transition.before, service, before, new)
                .update_obstacle()
                .is_none()
        })
    };
    let replacements = transition
        .after
        .tasks_of_slot(after.plan.service, after.plan.slot)
        .filter(|task| task.plan.replaces() == Some((after.id, &Reason::Updated)));
    let mut replacements = replacements.filter(|replacement| {
        replacement.plan.desired.wants_to_run() && replacement.plan.inherits_from.is_none()
    });
    replacements.any(|replacement| starts_first(replacement) && replacement.status.state < TaskState::Running)
}

/// Returns whether an update created `task` as a replacement.
fn is_update(task: &Task) -> bool {
    matches!(task.plan.replaces(), Some((_, Reason::Updated)))
}

/// Returns the slots with a replacement from this rollout that has not run yet, excluding those on nodes that
/// are not ready.
fn in_progress(state: &State, service: &Service, rollout: &Rollout) -> BTreeSet<SlotKey> {
    let is_in_progress = |task: &&std::sync::Arc<Task>| {
        let node = task.plan.node.and_then(|node| state.node(node));
        let slot = state.slot(service.id, task.plan.slot);
        is_update(task)
            && is_active(task)
            && task.status.running_since.is_none()
            && task.meta.created_at >= rollout.started_at
            && predecessor_had_run(state, task)
            && !is_unassigned_and_alone(state, task)
            && digest(state, task.plan.revision) == digest(state, rollout.to)
            && node.is_none_or(|node| node.status.state == NodeState::Ready)
            && slot
                .and_then(|slot| slot.update_failed_at)
                .is_none_or(|at| at < rollout.started_at)
            && !missed_deadline(state, service, rollout, task)
    };
    state
        .tasks_of_service(service.id)
        .filter(is_in_progress)
        .map(|task| task.plan.slot)
        .collect()
}

/// Returns the number of slots above the replica count. Their removal hit a conflict in this entry and is
/// retried in the next step, so they do not count as updating.
fn surplus_slots(state: &State, service: &Service) -> u64 {
    let SchedulingMode::Replicated { replicas } = service.settings.mode else {
        return 0;
    };
    let tasks = state.tasks_of_service(service.id);
    let tasks = tasks.filter(|task| task.plan.desired.wants_to_run());
    let slots: BTreeSet<SlotKey> = tasks.map(|task| task.plan.slot).collect();
    (slots.len() as u64).saturating_sub(replicas)
}

/// Returns whether `task` has exceeded the rollout's progress deadline. It then counts as failed, and the
/// next slots may proceed.
fn missed_deadline(state: &State, service: &Service, rollout: &Rollout, task: &Task) -> bool {
    let deadline_ms = policy(service, rollout).progress_deadline_ms;
    deadline_ms > 0 && task.meta.created_at + deadline_ms <= state.newest_time()
}

/// Returns whether the predecessor of `task` had been running, because only then can the replacement reduce
/// availability. A predecessor that the restart policy did not restart does not count.
fn predecessor_had_run(state: &State, task: &Task) -> bool {
    let old = task.plan.replaces().and_then(|(old, _)| state.task(old));
    old.is_some_and(|old| {
        let not_restarted = matches!(
            old.plan.stop_reason.as_deref(),
            Some(Reason::AttemptsExhausted { .. } | Reason::RestartNotRequired)
        );
        old.status.running_since.is_some() && !not_restarted
    })
}

/// Returns whether `task` is unassigned and the only non-terminal task of its slot. Such a task does not
/// block the rollout.
fn is_unassigned_and_alone(state: &State, task: &Task) -> bool {
    let mut others = state.tasks_of_slot(task.plan.service, task.plan.slot);
    task.plan.node.is_none() && others.all(|other| other.id == task.id || other.status.state.is_terminal())
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::service::TaskTemplate;
    use shoal_proto::object::task::{DesiredState, TaskState};
    use shoal_proto::object::update::UpdateOrder;

    use crate::fixture::Fixture;

    #[test]
    fn detects_an_early_stop_in_a_start_first_update() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.edit_service(web.id, |web| web.settings.update.order = UpdateOrder::StartFirst);
        let old = fixture.task(web, 1, Some(node), TaskState::Running);
        let new = fixture.revision(web.id, 2, TaskTemplate::default());
        fixture.begin_rollout(web.id, new);
        fixture.task_with(web.with_revision(new), 1, Some(node), |task| {
            task.plan.replaces = Some(Box::new((old, Reason::Updated)));
        });
        assert!(fixture.decision_violations().is_empty());
        fixture.edit_task(old, |task| {
            task.plan.desired = DesiredState::Shutdown;
            task.plan.stop_reason = Some(Box::new(Reason::Updated));
        });
        assert_eq!(fixture.decision_violations(), ["update"]);
    }

    /// Replaces both slots of a service at once although the parallelism is 1, and returns the violations. If
    /// `ended` is set, the first slot's task has already ended and was stopped with that reason.
    fn update_both_slots(ended: Option<Reason>) -> Vec<&'static str> {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 2);
        let old = [1, 2].map(|slot| fixture.task(web, slot, Some(node), TaskState::Assigned));
        for old in old {
            fixture.report(old, node, TaskState::Running, 1);
        }
        if let Some(reason) = ended {
            fixture.report(old[0], node, TaskState::Complete, 1);
            fixture.edit_task(old[0], |old| {
                old.plan.desired = DesiredState::Shutdown;
                old.plan.stop_reason = Some(Box::new(reason));
            });
        }
        let new = fixture.revision(web.id, 2, TaskTemplate::default());
        fixture.begin_rollout(web.id, new);
        for (slot, old) in [1, 2].into_iter().zip(old) {
            assert!(fixture.decision_violations().is_empty());
            fixture.task_with(web.with_revision(new), slot, Some(node), |task| {
                task.plan.replaces = Some(Box::new((old, Reason::Updated)));
                task.plan.desired = DesiredState::Ready;
            });
        }
        fixture.decision_violations()
    }

    #[test]
    fn detects_exceeded_parallelism() {
        assert_eq!(update_both_slots(None), ["update"]);
    }

    #[test]
    fn ignores_a_slot_that_was_empty_before_the_update() {
        assert!(update_both_slots(Some(Reason::RestartNotRequired)).is_empty());
    }
}
