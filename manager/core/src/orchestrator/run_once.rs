//! Recognises work that runs once, such as a migration: jobs, and services that are used like one.
//!
//! Compose does not restart a service without `restart:`, and files rely on that for a step that seeds a database. Many
//! workers also lack that key, and exit with 0 after an hour or a number of jobs in order to be restarted. So a service
//! whose policy has `may_complete` is complete only if its first run ends soon:
//!
//! ```text
//! the tasks of a slot                                 the last one
//! exit 0 after 10 s                                   completes the slot
//! crash, crash, exit 0 after 10 s                     completes the slot
//! exit 0 after an hour                                is restarted
//! exit 0 after an hour, exit 0 after 10 s             is restarted
//! updated while it kept running, exit 0 after 10 s    is restarted, and fails the update
//! ```
//!
//! A stack's rollback leaves such work at the undone version. If that version has not started, it is held back.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{RestartCondition, Service, ServiceSettings, TaskTemplate};
use shoal_proto::object::stack::StackRevision;
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::spec::dependency::{Condition, Dependency};

use super::context::ServiceContext;
use super::crash_loop::run_ms;
use crate::state::State;
use crate::state::predicates::has_crashed;

/// The longest run of a service that completes without a restart policy.
const FIRST_RUN_MAX_MS: u64 = 300_000;

/// Returns whether an ended task, whose attempt is not recorded yet, completes its slot although the restart condition
/// is `any`.
pub(super) fn completes(scope: &ServiceContext<'_>, ended: &Task) -> bool {
    let (state, service, end) = (scope.state, scope.service, ended.status.since);
    let settings = &service.settings;
    let is_candidate = settings.restart.may_complete
        && ended.status.state == TaskState::Complete
        && state
            .template_of(ended)
            .is_some_and(|template| !settings.is_server(template));
    if !is_candidate {
        return false;
    }
    let shows_a_worker = |task: &Task| {
        let until = if task.status.state.is_terminal() {
            task.status.since
        } else {
            end
        };
        let ran_ms = task.status.running_since.map_or(0, |since| until.ms_since(since));
        let was_recycled = task.status.state == TaskState::Complete
            && task.plan.revision == ended.plan.revision
            && matches!(task.plan.stop_reason.as_deref(), Some(Reason::TaskEnded { .. }));
        let runs_beside = task.id != ended.id
            && task.plan.slot == ended.plan.slot
            && task.plan.desired.wants_to_run()
            && task.status.state == TaskState::Running;
        ran_ms > FIRST_RUN_MAX_MS || was_recycled || runs_beside
    };
    // The task history is short, but the slot counts all attempts. Only an unbroken streak of crashes may be old.
    let slot = state.slot(service.id, ended.plan.slot);
    let has_old_run = slot.is_some_and(|slot| {
        slot.revision == ended.plan.revision
            && slot.crashes.map(|crashes| crashes.since).as_ref() != slot.attempts.first()
            && slot
                .attempts
                .first()
                .is_some_and(|first| end.ms_since(*first) > FIRST_RUN_MAX_MS)
    });
    !has_old_run
        && !replaces_a_worker(scope, ended)
        && !state
            .tasks_of_service(service.id)
            .any(|task| shows_a_worker(task))
}

/// Returns whether the version before that of `ended` kept running until it was stopped: for the monitor period, and for
/// longer than its tasks that crashed.
fn replaces_a_worker(scope: &ServiceContext<'_>, ended: &Task) -> bool {
    let state = scope.state;
    let program = |task: &Task| state.template_of(task).map(|template| &template.container);
    let tasks = || state.tasks_of_service(scope.service.id);
    let earlier =
        tasks().filter(|task| task.status.running_since.is_some() && program(task) != program(ended));
    let Some(last) = earlier.max_by_key(|task| task.id) else {
        return false;
    };
    let ran_ms = match (last.status.state, last.status.running_since) {
        (TaskState::Running, Some(since)) => ended.status.since.ms_since(since),
        (TaskState::Shutdown, _) => run_ms(last),
        _ => return false,
    };
    let mut crashed = tasks().filter(|task| has_crashed(task) && program(task) == program(last));
    ran_ms >= scope.service.settings.update.monitor_ms && crashed.all(|task| run_ms(task) < ran_ms)
}

/// Returns whether the settings of a service and the dependencies of its stack say that it runs once.
pub(crate) fn is_declared<'d>(
    name: &str,
    settings: &ServiceSettings,
    mut dependencies: impl Iterator<Item = &'d Dependency>,
) -> bool {
    if settings.mode.is_job() {
        return settings.schedule.is_none();
    }
    settings.restart.condition != RestartCondition::Any
        && dependencies.any(|dependency| {
            dependency.condition == Condition::Completed && dependency.service.eq_ignore_ascii_case(name)
        })
}

/// Returns whether a rollback of `service` to `template` would repeat work that runs once.
///
/// The evidence of a completed task must come from `template`, because a server's broken version may exit with 0 too.
pub(crate) fn would_repeat(state: &State, service: &Service, template: &TaskTemplate) -> bool {
    let members = service
        .stack
        .into_iter()
        .flat_map(|stack| state.stack_services(stack));
    let dependencies = members.flat_map(|member| &member.settings.depends_on);
    let has_template = |task: &Task| {
        state
            .template_of(task)
            .is_some_and(|own| own.container == template.container)
    };
    let tasks = state
        .tasks_of_service(service.id)
        .filter(|task| has_template(task));
    is_declared(&service.name, &service.settings, dependencies)
        || (service.settings.schedule.is_none()
            && !service.settings.is_exposed()
            && tasks
                .max_by_key(|task| task.id)
                .is_some_and(|task| is_final_completion(task)))
}

/// Returns whether work that runs once has yet to start its desired version, because it waits for a dependency.
pub(crate) fn is_pending(state: &State, service: &Service) -> bool {
    let has_started =
        |task: &Task| task.plan.revision == service.revision && task.status.running_since.is_some();
    !service.waits_for.is_empty()
        && !state.tasks_of_service(service.id).any(|task| has_started(task))
        && state
            .revisions_of(service.id)
            .any(|revision| would_repeat(state, service, &revision.template))
}

/// Returns whether a service runs another program than in a revision of its stack.
pub(crate) fn differs_from(state: &State, service: &Service, revision: &StackRevision) -> bool {
    let program = |id| state.revision(id).map(|revision| &revision.template.container);
    let recorded = revision.services.get(&service.id).and_then(|id| program(*id));
    recorded.is_some_and(|recorded| Some(recorded) != program(service.revision))
}

/// Returns whether the stack's newest revision is a rollback that has left the service at the undone version.
pub(crate) fn is_left_by_rollback(state: &State, service: &Service) -> bool {
    let is_left = || {
        let revisions = &state.stack(service.stack?)?.revisions;
        let newest = revisions.last()?;
        let restored = newest.restores?;
        let target = revisions.iter().find(|revision| revision.number == restored)?;
        let is_untouched = newest.services.get(&service.id) == Some(&service.revision);
        Some(is_untouched && differs_from(state, service, target))
    };
    is_left() == Some(true)
}

/// Returns why pending work must not start: its stack, or the service of its `dependency`, was rolled back after it was
/// deployed. A migration would otherwise run against the version that the operator has returned to.
pub(super) fn hold_reason(state: &State, service: &Service, dependency: &Dependency) -> Option<Reason> {
    let deployed_at = state.revision(service.revision)?.meta.created_at;
    let target = state.service_named(&dependency.service);
    let is_target_undone = target
        .and_then(|target| target.rollout.as_ref())
        .is_some_and(|rollout| {
            rollout.direction == RolloutDirection::Rollback
                && rollout.started_at > deployed_at
                && matches!(rollout.reason, Some(Reason::Operator(_)))
        });
    let is_held = (is_target_undone || is_left_by_rollback(state, service)) && is_pending(state, service);
    is_held.then(|| {
        Reason::Other("the deploy of this version was rolled back; deploy again to run it".to_owned())
    })
}

/// Returns whether the task exited with 0, and was not restarted.
fn is_final_completion(task: &Task) -> bool {
    task.status.state == TaskState::Complete
        && task.plan.stop_reason.as_deref() == Some(&Reason::RestartNotRequired)
}
