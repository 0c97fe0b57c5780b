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
//! updated after an hour, exit 0 after 10 s            is restarted, and fails the update
//! ```

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{RestartCondition, Service, ServiceSettings, TaskTemplate};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::spec::dependency::{Condition, Dependency};

use super::context::ServiceContext;
use crate::state::State;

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
        && !state
            .tasks_of_service(service.id)
            .any(|task| shows_a_worker(task))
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

/// Returns whether the task exited with 0, and was not restarted.
fn is_final_completion(task: &Task) -> bool {
    task.status.state == TaskState::Complete
        && task.plan.stop_reason.as_deref() == Some(&Reason::RestartNotRequired)
}
