//! Keeps a service's tasks through a deploy of a file that only spells their template differently.

use shoal_proto::level;
use shoal_proto::object::service::{Service, ServiceSpec, TaskTemplate};
use shoal_proto::object::task::TaskState;
use shoal_proto::spec::container::MountKind;
use shoal_proto::spec::spelling::normalized;

use crate::ops::service::resolve::resolve;
use crate::ops::service::socket_limit;
use crate::state::State;

/// Gives `spec` the stored template if it only spells that template differently.
pub(super) fn keep_spelling(state: &State, stored: &Service, spec: &mut ServiceSpec) {
    let Some(current) = state.revision(stored.revision) else {
        return;
    };
    let mut resolved = spec.template.clone();
    if has_its_paths(state, stored) {
        create_no_mounted_path(&mut resolved, &current.template);
        // Below this level no record keeps a replica with its files, and it would start on a new, empty path.
        if state.level() < level::FIFTH {
            spec.template.clone_from(&resolved);
        }
    }
    let is_relaxed = resolved != spec.template;
    socket_limit::apply(state, Some(stored), &mut resolved);
    if resolve(state, &mut resolved, &spec.settings).is_ok()
        && (is_relaxed || resolved != *current.template)
        && normalized(&resolved) == normalized(&current.template)
    {
        spec.template.clone_from(&current.template);
    }
}

/// Returns whether the service's tasks run without having a host path created for them.
fn has_its_paths(state: &State, service: &Service) -> bool {
    let mut tasks = state.tasks_of_revision(service.revision);
    service.good_revision == Some(service.revision)
        && (service.settings.mode.is_single() || !tasks.any(|task| task.status.state == TaskState::Rejected))
}

/// Makes `template` require the writable host paths that `current` requires.
fn create_no_mounted_path(template: &mut TaskTemplate, current: &TaskTemplate) {
    for mount in &mut template.container.mounts {
        let mut required = mount.clone();
        if let MountKind::Bind { create, .. } = &mut required.kind {
            *create = false;
        }
        if mount.data_path().is_some() && current.container.mounts.contains(&required) {
            *mount = required;
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::SchedulingMode;
    use shoal_proto::spec::container::Mount;

    use super::*;
    use crate::fixture::Fixture;

    fn template(image: &str, create: bool) -> TaskTemplate {
        let mut template = TaskTemplate::default();
        template.container.image = image.to_owned();
        template.container.mounts.push(Mount {
            destination: "/data".to_owned(),
            read_only: false,
            kind: MountKind::Bind {
                source: "/srv/db".to_owned(),
                propagation: String::new(),
                create,
                recursion: Default::default(),
            },
        });
        template
    }

    #[test]
    fn a_service_that_has_its_path_is_not_restarted_to_create_it() {
        let mut fixture = Fixture::new();
        fixture.service_with("db", SchedulingMode::default(), template("db:1", false));
        let deployed = |image: &str, is_good: bool| {
            let mut stored = Service::clone(fixture.state.service_named("db").unwrap());
            stored.good_revision = is_good.then_some(stored.revision);
            let mut spec = ServiceSpec {
                name: stored.name.clone(),
                settings: stored.settings.clone(),
                template: template(image, true),
            };
            keep_spelling(&fixture.state, &stored, &mut spec);
            spec.template
        };
        assert_eq!(deployed("db:1", true), template("db:1", false));
        assert_eq!(deployed("db:2", true), template("db:2", true));
        assert_eq!(deployed("db:1", false), template("db:1", true));
    }
}
