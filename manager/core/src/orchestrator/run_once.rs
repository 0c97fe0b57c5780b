//! Recognises work that runs once, such as a migration: jobs, and services that are used like one.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{RestartCondition, Service, ServiceSettings, TaskTemplate};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::spec::dependency::{Condition, Dependency};

use crate::state::State;

/// Returns whether the settings of a service and the dependencies of its stack say that it runs once.
pub fn is_declared<'d>(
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
pub fn would_repeat(state: &State, service: &Service, template: &TaskTemplate) -> bool {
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
