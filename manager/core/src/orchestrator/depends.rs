//! Service dependencies (`depends_on`). The tasks of a newly deployed service stay *prepared* until its
//! dependencies meet their conditions: their desired state is `Ready`, so the agent pulls the image but does
//! not start them.
//!
//! `Service::waits_for` lists the dependencies that are not met yet. One that is met is removed from that
//! list permanently, so a later failure of that dependency does not block the service.
//!
//! | Condition | Met when every slot of the dependency has a task that |
//! | --- | --- |
//! | `service_started` | has reached `running`, even if it has ended since |
//! | `service_healthy` | is running now |
//! | `service_completed_successfully` | has exited with code 0 |
//!
//! A task with a health check reaches `running` only when it is healthy. `service_started` cannot use the earlier
//! `starting` state, which is not replicated.
//!
//! `stack start` waits for the dependencies that it also starts. An update waits only for dependencies that are being
//! deployed or have no good revision. A dependency that is merely unhealthy does not block it, because the update may
//! be the fix, unless the service is never restarted. A rollback does not wait, unless the service has never run. An
//! optional dependency is awaited only until it is in trouble. `run_once` holds back a job whose deploy was rolled back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{RevisionId, ServiceId, TaskId};
use shoal_proto::object::job::JobState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::Strategy;
use shoal_proto::object::service::{SchedulingMode, Service, Slot, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_proto::time::Timestamp;

use super::context::ServiceContext;
use super::release::is_new_set_up;
use super::{job, restart, run_once};
use crate::draft::Draft;
use crate::state::predicates::is_running;
use crate::state::{State, fold_name};

/// Whether a dependency meets its condition.
#[derive(Debug, Clone, PartialEq, Eq)]
enum DependencyState {
    Met,
    /// Not met yet.
    Pending,
    /// Cannot be met without an operator's action.
    Stuck(Reason),
}

/// Returns a copy of `service` without the dependencies that are now met, or `None` if none of them is met.
pub fn remove_met(state: &State, service: &Service, now: Timestamp) -> Option<Service> {
    let is_unmet = |dependency: &&Dependency| evaluate(state, service, dependency) != DependencyState::Met;
    let waits_for: Vec<Dependency> = service.waits_for.iter().filter(is_unmet).cloned().collect();
    if waits_for.len() == service.waits_for.len() {
        return None;
    }
    let mut updated = Service {
        waits_for,
        ..service.clone()
    };
    // The rollout's progress deadline starts when the last dependency is met.
    if updated.waits_for.is_empty()
        && let Some(rollout) = &mut updated.rollout
    {
        rollout.resumed_at = Some(now);
    }
    Some(updated)
}

/// Returns whether tasks of `revision` must stay prepared because the service waits for dependencies.
///
/// Only the newly deployed template is blocked, so tasks of the previous one keep running and restarting. If
/// the service has never run, all of its revisions are blocked.
pub fn blocks_revision(state: &State, service: ServiceId, revision: RevisionId) -> bool {
    let waiting = state
        .service(service)
        .filter(|service| !service.waits_for.is_empty());
    let digest = |id| state.revision(id).map(|revision| revision.digest);
    waiting
        .is_some_and(|waiting| digest(revision) == digest(waiting.revision) || !blocks_update(state, waiting))
}

/// Returns whether only the service's new template waits for dependencies, so that the previous one can fill new slots.
///
/// A service without tasks starts with the new template, unless that cannot start without an operator.
pub(super) fn blocks_update(state: &State, service: &Service) -> bool {
    let is_stuck = |dependency| matches!(evaluate(state, service, dependency), DependencyState::Stuck(_));
    !service.waits_for.is_empty()
        && (has_run(state, service.id)
            || (service.good_revision.is_some() && service.waits_for.iter().any(is_stuck)))
}

impl Draft<'_> {
    /// Returns the dependency that holds tasks of this revision in desired state `Ready`, if any.
    pub(super) fn dependency_wait_reason(
        &mut self,
        service: ServiceId,
        revision: RevisionId,
    ) -> Option<Reason> {
        let state = self.state;
        if !blocks_revision(state, service, revision) {
            return None;
        }
        let cached = self.dependency_waits.entry(service);
        cached
            .or_insert_with(|| reason(state, state.service(service)?))
            .clone()
    }

    /// Raises a task's desired state from `Ready` so that it starts, unless it waits for a dependency or for the
    /// only writer of its shared storage.
    pub(super) fn promote(&mut self, id: TaskId) {
        let state = self.state;
        let is_unblocked = |task: &Task| {
            !blocks_revision(state, task.plan.service, task.plan.revision)
                && super::writer::may_start(self, task)
        };
        if self
            .task(id)
            .is_some_and(|task| task.plan.desired == DesiredState::Ready && is_unblocked(task))
            && let Some(task) = self.task_mut(id)
        {
            task.plan.desired = job::started_state(state, task.plan.service);
        }
    }
}

/// Returns whether the rollout must wait for the service's dependencies. If so, records that as the rollout's
/// reason.
pub(super) fn blocks_rollout(draft: &mut Draft<'_>, scope: &ServiceContext<'_>) -> bool {
    let Some(rollout) = scope
        .running_rollout()
        .filter(|_| scope.service.good_revision.is_some() || has_run(scope.state, scope.service.id))
    else {
        return false;
    };
    let Some(wait_reason) = draft.dependency_wait_reason(scope.service.id, scope.desired.id) else {
        return false;
    };
    if rollout.reason.as_ref() != Some(&wait_reason) {
        let mut service = Service::clone(scope.service);
        service.rollout = Some(Rollout {
            reason: Some(wait_reason),
            ..rollout.clone()
        });
        draft.put_service(service);
    }
    true
}

/// Returns whether any stored task of the service has ever run.
pub fn has_run(state: &State, service: ServiceId) -> bool {
    let mut tasks = state.tasks_of_service(service);
    tasks.any(|task| task.status.running_since.is_some())
}

/// Returns the reason that the service is waiting. A dependency that needs an operator takes priority over
/// one that is still pending.
pub fn reason(state: &State, service: &Service) -> Option<Reason> {
    let is_stuck =
        |dependency: &&Dependency| matches!(evaluate(state, service, dependency), DependencyState::Stuck(_));
    let first = service.waits_for.iter().find(is_stuck);
    let first = first.or(service.waits_for.first())?;
    let obstacle = match evaluate(state, service, first) {
        DependencyState::Stuck(cause) => Some(Box::new(cause)),
        DependencyState::Met | DependencyState::Pending => None,
    };
    Some(Reason::WaitsFor {
        service: first.service.clone(),
        condition: first.condition,
        obstacle,
    })
}

/// Evaluates one dependency of the service `waiting`. An optional one that is stuck or in trouble counts as met.
fn evaluate(state: &State, waiting: &Service, dependency: &Dependency) -> DependencyState {
    if let Some(reason) = run_once::hold_reason(state, waiting, dependency) {
        return DependencyState::Stuck(reason);
    }
    match evaluate_condition(state, waiting, dependency) {
        DependencyState::Stuck(_) if !dependency.required => DependencyState::Met,
        DependencyState::Pending if !dependency.required && is_in_trouble(state, dependency) => {
            DependencyState::Met
        }
        result => result,
    }
}

/// Returns whether a dependency, or a service that it waits for in turn, has a task of its desired template that has failed
/// or fits on no node, or needs an operator. Such a wait may never end.
fn is_in_trouble(state: &State, dependency: &Dependency) -> bool {
    let (mut unvisited, mut seen) = (vec![dependency], BTreeSet::new());
    while let Some(dependency) = unvisited.pop() {
        let target = state.service_named(&dependency.service);
        let Some(scope) = target
            .filter(|target| seen.insert(target.id))
            .and_then(|target| ServiceContext::new(state, target))
        else {
            continue;
        };
        let service: &Service = scope.service;
        let has_problem = |task: &Arc<Task>| {
            scope.has_desired_template(task.plan.revision)
                && (matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
                    || matches!(task.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_))))
        };
        let is_stuck = |other| {
            matches!(
                evaluate_condition(state, service, other),
                DependencyState::Stuck(_)
            )
        };
        if state.tasks_of_service(service.id).any(has_problem) || service.waits_for.iter().any(is_stuck) {
            return true;
        }
        unvisited.extend(&service.waits_for);
    }
    false
}

/// Evaluates a dependency as if it were required.
fn evaluate_condition(state: &State, waiting: &Service, dependency: &Dependency) -> DependencyState {
    let Some(target) = state.service_named(&dependency.service) else {
        return DependencyState::Stuck(Reason::ServiceRemoved);
    };
    // A deploy starts no run of a scheduled job, so it would wait until the schedule does.
    if target.runs.is_some() {
        return DependencyState::Met;
    }
    // The blue-green services of a stack switch together, so none of them can wait for another's promotion.
    let release = target.release.as_deref();
    if let Some(release) = release.filter(|release| release.policy.strategy == Strategy::BlueGreen) {
        return match release.is_promoted() || is_new_set_up(state, target) {
            true => DependencyState::Met,
            false => DependencyState::Pending,
        };
    }
    if let Some(rollout_result) = state_from_rollout(waiting, target) {
        return rollout_result;
    }
    let Some(scope) = ServiceContext::new(state, target) else {
        return DependencyState::Pending;
    };
    if is_condition_met(&scope, dependency.condition) {
        return DependencyState::Met;
    }
    let last = last_exhausted_task(&scope);
    last.map_or(DependencyState::Pending, |last| {
        DependencyState::Stuck(restart::end_reason(last))
    })
}

/// Returns whether a dependency on `target` would wait for a rollout, instead of for its condition.
pub(crate) fn is_decided_by_rollout(waiting: &Service, target: &Service) -> bool {
    state_from_rollout(waiting, target).is_some()
}

/// Returns the dependency's state if the rollout of `target`, the service that `waiting` depends on,
/// determines it. A rollout must complete first. If it failed and rolled back after `waiting` was deployed,
/// the dependency is stuck, because it lacks the version that `waiting` was deployed with.
fn state_from_rollout(waiting: &Service, target: &Service) -> Option<DependencyState> {
    let rollout = target.rollout.as_ref()?;
    let cause = || rollout.reason.clone().unwrap_or(Reason::Updated);
    let deployed_at = waiting
        .rollout
        .as_ref()
        .map_or(waiting.meta.created_at, |waiting_rollout| {
            waiting_rollout.started_at
        });
    let rolled_back_since_deploy = rollout.direction == RolloutDirection::Rollback
        && rollout.started_at > deployed_at
        && rollout.reason.as_ref().is_some_and(Reason::is_rollout_failure);
    match rollout.state {
        RolloutState::Running => Some(DependencyState::Pending),
        RolloutState::Paused => Some(DependencyState::Stuck(cause())),
        RolloutState::Completed => rolled_back_since_deploy.then(|| DependencyState::Stuck(cause())),
    }
}

/// Returns whether `condition` holds for all the desired slots of the service.
pub(crate) fn is_condition_met(scope: &ServiceContext<'_>, condition: Condition) -> bool {
    if let (Some(job), Condition::Completed) = (&scope.service.job, condition) {
        return job.iteration == scope.desired.id && job.state == JobState::Complete;
    }
    all_slots_match(scope, |task| is_current_and_meets(scope, task, condition))
}

/// Returns whether `task` is up to date and meets `condition`.
pub(crate) fn is_current_and_meets(scope: &ServiceContext<'_>, task: &Task, condition: Condition) -> bool {
    scope.is_up_to_date(task) && meets_condition(scope.state, task, condition)
}

/// Returns whether all the desired slots of the service have a task for which `fits` is true.
pub(crate) fn all_slots_match(scope: &ServiceContext<'_>, fits: impl Fn(&Task) -> bool) -> bool {
    let mut slots = BTreeMap::<SlotKey, bool>::new();
    for task in scope.state.tasks_of_service(scope.service.id) {
        *slots.entry(task.plan.slot).or_default() |= fits(task);
    }
    let matching = slots.values().filter(|fits| **fits).count() as u64;
    match scope.service.settings.mode {
        SchedulingMode::Replicated { replicas } => matching >= replicas,
        SchedulingMode::ReplicatedJob {
            total_completions, ..
        } => matching >= total_completions,
        // Ignore the slots of nodes that are no longer eligible. They hold only history.
        SchedulingMode::Global | SchedulingMode::GlobalJob => {
            job::eligible_nodes(scope).all(|node| slots.get(&SlotKey::Node(node.id)) == Some(&true))
        }
    }
}

fn meets_condition(state: &State, task: &Task, condition: Condition) -> bool {
    let complete = task.status.state == TaskState::Complete;
    match condition {
        Condition::Started => complete || task.status.running_since.is_some(),
        Condition::Healthy => task.plan.desired.wants_to_run() && is_running(state, task),
        Condition::Completed => complete,
    }
}

/// Returns the last task of a slot that has exhausted its restart attempts. Prefers a task that did not
/// complete successfully, and then the latest.
pub(crate) fn last_exhausted_task<'a>(scope: &ServiceContext<'a>) -> Option<&'a Arc<Task>> {
    let (state, id) = (scope.state, scope.service.id);
    let policy = &scope.service.settings.restart;
    let is_exhausted =
        |slot: &&Arc<Slot>| restart::is_exhausted(policy, slot) && scope.has_desired_template(slot.revision);
    let last = state.slots_of(id).filter(is_exhausted).filter_map(|slot| {
        let tasks = state.tasks_of_slot(id, slot.key);
        tasks.max_by_key(|task| task.id)
    });
    last.max_by_key(|task| (task.status.state != TaskState::Complete, task.status.since))
}

/// Returns the direct and indirect dependencies of a service, by way of its stack's services, including removed ones.
/// Only those that pass `follows` are returned and followed.
pub(crate) fn transitive<'s>(
    state: &'s State,
    service: &'s Service,
    follows: fn(&Dependency) -> bool,
) -> Vec<&'s Dependency> {
    let edges = |service: &'s Service| {
        service
            .settings
            .depends_on
            .iter()
            .filter(move |edge| follows(edge))
    };
    let members = service
        .stack
        .into_iter()
        .flat_map(|stack| state.stack_services(stack));
    let mut unvisited: BTreeMap<String, &Arc<Service>> =
        members.map(|member| (fold_name(&member.name), member)).collect();
    let mut found = Vec::from_iter(edges(service));
    let mut next = 0;
    while let Some(dependency) = found.get(next) {
        if let Some(member) = unvisited.remove(&fold_name(&dependency.service)) {
            found.extend(edges(member));
        }
        next += 1;
    }
    found
}

/// Returns a dependency path from the service `name` back to itself, if one exists.
pub fn find_cycle_through(state: &State, name: &str, dependencies: &[Dependency]) -> Option<Vec<String>> {
    let extend_path = |path: &[String], edges: &[Dependency]| -> Vec<Vec<String>> {
        let longer = edges
            .iter()
            .map(|dependency| [path, std::slice::from_ref(&dependency.service)].concat());
        longer.collect()
    };
    let mut stack = extend_path(&[name.to_owned()], dependencies);
    let mut seen = BTreeSet::new();
    while let Some(path) = stack.pop() {
        let last = path.last()?;
        if fold_name(last) == fold_name(name) {
            return Some(path);
        }
        if let Some(other) = state.service_named(last).filter(|other| seen.insert(other.id)) {
            stack.extend(extend_path(&path, &other.settings.depends_on));
        }
    }
    None
}
