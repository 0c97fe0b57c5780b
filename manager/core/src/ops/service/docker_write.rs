//! Records on a service that a planned change comes from the Docker API.
//!
//! In Swarm every update is a change, even one to the same spec: it raises the version, replaces the previous spec and
//! clears the update status. The record lets the Docker API report the same. It also makes the agents pull the image's
//! tag for each new task.

use std::sync::Arc;

use shoal_proto::object::service::{Revision, differs_only_in_placement};
use shoal_proto::object::task::Task;
use shoal_proto::spec::docker_api::DockerWrite;

use super::ServicePlan;
use super::revise::ReviseRequest;
use crate::scheduler::filter::PlacementRequest;
use crate::state::{Change, Object, State};

/// Adds `write` to the planned service, and fills in its time and its effects. Without one, returns `plan` unchanged.
pub fn record(
    request: &ReviseRequest<'_>,
    mut plan: ServicePlan,
    write: Option<&DockerWrite>,
) -> ServicePlan {
    let Some(write) = write else {
        return plan;
    };
    let (state, service) = (request.state, &mut plan.service);
    let before = state.service(service.id);
    let stored = service.clone();
    let new_revision = plan.transaction.changes.iter().find_map(|change| match change {
        Change::Put(Object::Revision(revision)) if revision.id == service.revision => Some(revision),
        _ => None,
    });
    if let (Some(before), Some(_)) = (before, new_revision) {
        // Swarm's previous spec is the replaced one, even if its update never finished.
        service.previous_revision = Some(before.revision);
    }
    let mut tasks = state.tasks_of_service(service.id);
    let replaces_tasks = service.settings.mode.scale() != Some(0)
        && new_revision.is_some_and(|revision| tasks.any(|task| is_outdated_by(state, task, revision)));
    service.docker_write = Some(Arc::new(DockerWrite {
        at: request.now,
        revision_before: before.map_or(0, |before| before.last_revision_number),
        revision_after: service.last_revision_number,
        replaces_tasks,
        ..write.clone()
    }));
    plan.transaction.amend_service(&stored, |planned| {
        planned.previous_revision = plan.service.previous_revision;
        planned.docker_write.clone_from(&plan.service.docker_write);
    });
    plan
}

/// Returns whether a rollout to `revision` has to replace `task`.
fn is_outdated_by(state: &State, task: &Task, revision: &Revision) -> bool {
    let keeps_container = state
        .template_of(task)
        .is_some_and(|old| differs_only_in_placement(old, &revision.template));
    let node = task.plan.node.and_then(|node| state.node(node));
    let placement = PlacementRequest::for_template(&revision.template);
    let must_move = node.is_some_and(|node| placement.suitability_obstacle(node).is_some());
    task.plan.desired.wants_to_run() && (!keeps_container || must_move)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::{SchedulingMode, Service, ServiceSpec};
    use shoal_proto::object::task::TaskState;
    use shoal_proto::spec::docker_api::DockerWrite;

    use super::record;
    use crate::dispatcher::assignment::assignments_for;
    use crate::fixture::{Fixture, TestService};
    use crate::ops::service::revise;

    /// Updates the service as the Docker API does, and returns it as stored.
    fn update(fixture: &mut Fixture, web: TestService, image: &str, replicas: u64) -> Service {
        let mut spec = ServiceSpec {
            name: "web".to_owned(),
            settings: Default::default(),
            template: Default::default(),
        };
        spec.settings.mode = SchedulingMode::Replicated { replicas };
        image.clone_into(&mut spec.template.container.image);
        let submitted = fixture.submit("ann", |request| {
            let plan = revise::update(request, web.id, spec);
            plan.map(|plan| record(request, plan, Some(&DockerWrite::default())))
        });
        submitted.unwrap().0
    }

    #[test]
    fn identical_spec_is_written_again() {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 0);
        let first = update(&mut fixture, web, "app:1", 0);
        let second = update(&mut fixture, web, "app:1", 0);
        assert!(second.meta.version > first.meta.version);
        let write = second.docker_write.unwrap();
        assert_eq!((write.revision_before, write.revision_after), (2, 2));
    }

    #[test]
    fn only_an_update_with_a_task_replaces_tasks() {
        let mut fixture = Fixture::new();
        let (node, web) = (fixture.node(), fixture.service("web", 0));
        let first = update(&mut fixture, web, "app:1", 1);
        assert!(!first.docker_write.unwrap().replaces_tasks);

        fixture.task(web, 1, Some(node), TaskState::Running);
        let second = update(&mut fixture, web, "app:2", 1);
        assert!(second.docker_write.unwrap().replaces_tasks);
        // The first update never finished.
        assert_eq!(second.previous_revision, Some(first.revision));
    }

    #[test]
    fn agents_refresh_the_image_only_after_a_docker_write() {
        let mut fixture = Fixture::new();
        let (node, web) = (fixture.node(), fixture.service("web", 1));
        let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
        let refreshes = |fixture: &Fixture| {
            assignments_for(&fixture.state, node).tasks[&task]
                .config
                .refresh_image
        };
        assert!(!refreshes(&fixture));
        update(&mut fixture, web, "app:1", 1);
        assert!(refreshes(&fixture));
    }
}
