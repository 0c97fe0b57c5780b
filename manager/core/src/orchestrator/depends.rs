//! Service dependencies (`depends_on`). A newly deployed service's tasks stay prepared until its dependencies
//! meet their conditions.
//!
//! A dependency that is met is removed from the service permanently, so a later failure of that dependency
//! does not block the service.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::dependency::{Condition, Dependency};
use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::job::JobState;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Mode, Service, Slot, SlotKey};
use shoal_proto::task::{Task, TaskState};
use shoal_proto::time::Timestamp;
use shoal_proto::update::{Direction, Rollout, RolloutState};

use super::draft::Draft;
use super::evict::runs;
use super::scope::Scope;
use super::{job, restart};
use crate::state::State;

/// Whether a dependency meets its condition.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Standing {
    Met,
    /// Not met yet.
    Comes,
    /// Cannot be met without an operator's action.
    Stuck(Reason),
}

/// Returns a copy of `service` without the dependencies that are now met, or `None` if none of them is met.
#[must_use]
pub fn strike(state: &State, service: &Service, now: Timestamp) -> Option<Service> {
    let open = |wanted: &&Dependency| stand(state, service, wanted) != Standing::Met;
    let waits_for: Vec<Dependency> = service.waits_for.iter().filter(open).cloned().collect();
    if waits_for.len() == service.waits_for.len() {
        return None;
    }
    let mut released = Service {
        waits_for,
        ..service.clone()
    };
    // The rollout's deadline starts now.
    if let Some(rollout) = released
        .rollout
        .as_mut()
        .filter(|_| released.waits_for.is_empty())
    {
        rollout.resumed_at = Some(now);
    }
    Some(released)
}

/// Returns whether tasks of `revision` must stay prepared because the service waits for dependencies.
///
/// Only the newly deployed template is blocked, so tasks of the previous one keep running and restarting. If
/// the service has never run, all of its revisions are blocked.
#[must_use]
pub fn holds(state: &State, service: ServiceId, revision: RevisionId) -> bool {
    let waiting = state
        .service(service)
        .filter(|service| !service.waits_for.is_empty());
    let content = |id| state.revision(id).map(|revision| revision.digest);
    waiting
        .is_some_and(|waiting| content(revision) == content(waiting.revision) || !has_run(state, waiting.id))
}

/// Returns whether the rollout must wait for the service's dependencies. If so, records that as the rollout's
/// reason.
pub(super) fn holds_rollout(draft: &mut Draft<'_>, scope: &Scope<'_>) -> bool {
    let Some(rollout) = scope.rolling().filter(|_| has_run(scope.state, scope.service.id)) else {
        return false;
    };
    let Some(waits) = draft.waits_for(scope.service.id, scope.wanted.id) else {
        return false;
    };
    if rollout.reason.as_ref() != Some(&waits) {
        let mut service = Service::clone(scope.service);
        service.rollout = Some(Rollout {
            reason: Some(waits),
            ..rollout.clone()
        });
        draft.put_service(service);
    }
    true
}

/// Returns whether any stored task of the service has ever run.
#[must_use]
pub fn has_run(state: &State, service: ServiceId) -> bool {
    let mut tasks = state.tasks_of_service(service);
    tasks.any(|task| task.status.running_since.is_some())
}

/// Returns the reason that the service is waiting. A dependency that needs an operator takes priority over
/// one that is still pending.
#[must_use]
pub fn reason(state: &State, service: &Service) -> Option<Reason> {
    let stuck = |wanted: &&Dependency| matches!(stand(state, service, wanted), Standing::Stuck(_));
    let first = service.waits_for.iter().find(stuck);
    let first = first.or(service.waits_for.first())?;
    let obstacle = match stand(state, service, first) {
        Standing::Stuck(why) => Some(Box::new(why)),
        Standing::Met | Standing::Comes => None,
    };
    Some(Reason::WaitsFor {
        service: first.service.clone(),
        condition: first.condition,
        obstacle,
    })
}

fn stand(state: &State, waiting: &Service, wanted: &Dependency) -> Standing {
    let found = state.service_named(&wanted.service);
    let Some(found) = found.filter(|found| found.removed_at.is_none()) else {
        return if wanted.required {
            Standing::Stuck(Reason::ServiceRemoved)
        } else {
            Standing::Met
        };
    };
    if let Some(unready) = rolls(waiting, found) {
        return unready;
    }
    let Some(scope) = Scope::of(state, found) else {
        return Standing::Comes;
    };
    if is_as_asked(&scope, wanted.condition) {
        return Standing::Met;
    }
    let last = given_up(&scope);
    last.map_or(Standing::Comes, |last| Standing::Stuck(restart::end_reason(last)))
}

/// Returns the dependency's state if its rollout determines it. A rollout must complete first. If it failed
/// and rolled back after `waiting` was deployed, the dependency is stuck, because it lacks the version that
/// `waiting` was deployed with.
fn rolls(waiting: &Service, found: &Service) -> Option<Standing> {
    let rollout = found.rollout.as_ref()?;
    let why = || rollout.reason.clone().unwrap_or(Reason::Updated);
    let deployed_at = waiting
        .rollout
        .as_ref()
        .map_or(waiting.meta.created_at, |own| own.started_at);
    let failed = rollout.direction == Direction::Rollback
        && rollout.started_at > deployed_at
        && matches!(rollout.reason, Some(Reason::TooManyFailures { .. }));
    match rollout.state {
        RolloutState::Running => Some(Standing::Comes),
        RolloutState::Paused => Some(Standing::Stuck(why())),
        RolloutState::Completed => failed.then(|| Standing::Stuck(why())),
    }
}

/// Returns whether `condition` holds for all the desired slots of the service.
pub(super) fn is_as_asked(scope: &Scope<'_>, condition: Condition) -> bool {
    if let (Some(job), Condition::Completed) = (&scope.service.job, condition) {
        return job.iteration == scope.wanted.id && job.state == JobState::Complete;
    }
    fill_slots(scope, |task| is_so(scope, task, condition))
}

/// Returns whether `task` is up to date and meets `condition`.
pub(super) fn is_so(scope: &Scope<'_>, task: &Task, condition: Condition) -> bool {
    scope.is_current(task) && holds_for(scope.state, task, condition)
}

/// Returns whether all the desired slots of the service have a task for which `fits` is true.
pub(super) fn fill_slots(scope: &Scope<'_>, fits: impl Fn(&Task) -> bool) -> bool {
    let mut slots = BTreeMap::<SlotKey, bool>::new();
    for task in scope.state.tasks_of_service(scope.service.id) {
        *slots.entry(task.plan.slot).or_default() |= fits(task);
    }
    let fit = slots.values().filter(|fits| **fits).count() as u64;
    match scope.service.settings.mode {
        Mode::Replicated { replicas } => fit >= replicas,
        Mode::ReplicatedJob {
            total_completions, ..
        } => fit >= total_completions,
        // Ignore the slots of nodes that are no longer eligible. They hold only history.
        Mode::Global | Mode::GlobalJob => {
            job::nodes_of(scope).all(|node| slots.get(&SlotKey::Node(node.id)) == Some(&true))
        }
    }
}

fn holds_for(state: &State, task: &Task, condition: Condition) -> bool {
    let complete = task.status.state == TaskState::Complete;
    match condition {
        Condition::Started => complete || task.status.running_since.is_some(),
        Condition::Healthy => task.plan.desired.wants_to_run() && runs(state, task),
        Condition::Completed => complete,
    }
}

/// Returns the last task of a slot that has exhausted its restart attempts. Prefers a task that did not
/// complete successfully.
pub(super) fn given_up<'a>(scope: &Scope<'a>) -> Option<&'a Arc<Task>> {
    let (state, id) = (scope.state, scope.service.id);
    let policy = &scope.service.settings.restart;
    let spent = |slot: &&Arc<Slot>| restart::is_spent(policy, slot) && scope.is_content_wanted(slot.revision);
    let last = state.slots_of(id).filter(spent).filter_map(|slot| {
        let tasks = state.tasks_of_slot(id, slot.key);
        tasks.max_by_key(|task| task.id)
    });
    last.min_by_key(|task| task.status.state == TaskState::Complete)
}
