//! Invariant 27: revision references are valid. A service's desired revision is one of its own, a running
//! rollout targets that revision, and every task's revision exists.

use super::rules::running_rollout;
use super::{Transition, changed_tasks};
use crate::state::{Object, State};
use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::object::service::Service;

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let state = transition.after;
    for (_, task) in changed_tasks(transition) {
        if !belongs_to(state, task.plan.revision, task.plan.service) && state.task(task.id).is_some() {
            violations.push(format!(
                "task {} uses a revision that does not belong to its service",
                task.id
            ));
        }
    }
    for event in transition.events {
        match (event.before(), event.after()) {
            (_, Some(Object::Service(service))) if state.service(service.id).is_some() => {
                check_service(state, service, violations);
            }
            (Some(Object::Revision(revision)), None) => {
                if let Some(task) = state.tasks_of_revision(revision.id).next() {
                    violations.push(format!(
                        "revision {} was deleted while task {} uses it",
                        revision.id, task.id
                    ));
                }
            }
            _ => {}
        }
    }
}

fn check_service(state: &State, service: &Service, violations: &mut Vec<String>) {
    if !belongs_to(state, service.revision, service.id) {
        violations.push(format!(
            "the desired revision of service {} does not belong to it",
            service.id
        ));
    }
    if running_rollout(service).is_some_and(|rollout| rollout.to != service.revision) {
        violations.push(format!(
            "the rollout of service {} does not target its desired revision",
            service.id
        ));
    }
    let mut numbers: Vec<u64> = state
        .revisions_of(service.id)
        .map(|revision| revision.number)
        .collect();
    numbers.dedup();
    if numbers.len() != state.revisions_of(service.id).count() {
        violations.push(format!(
            "two revisions of service {} have the same number",
            service.id
        ));
    }
}

fn belongs_to(state: &State, revision: RevisionId, service: ServiceId) -> bool {
    state
        .revision(revision)
        .is_some_and(|revision| revision.service == service)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::TaskState;

    use crate::fixture::Fixture;

    #[test]
    fn detects_a_task_with_a_foreign_revision() {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 1);
        let other = fixture.service("other", 1);
        fixture.task(web.with_revision(other.revision), 1, None, TaskState::Pending);
        assert_eq!(fixture.violations(), ["revision"]);
    }

    #[test]
    fn detects_a_missing_desired_revision() {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 1);
        let missing = fixture.ids.revision(fixture.now);
        fixture.edit_service(web.id, |web| web.revision = missing);
        assert_eq!(fixture.violations(), ["revision"]);
    }
}
