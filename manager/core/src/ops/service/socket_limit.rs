//! Limits a read-only mount of the Engine's socket to reading.
//!
//! To the Engine, `:ro` on a socket means nothing, so some services write through such a mount. One that already has the
//! mount with all rights keeps them for as long as it keeps the mount.

use shoal_proto::level;
use shoal_proto::object::service::{Service, TaskTemplate};
use shoal_proto::spec::docker_api::{DockerApi, has_read_only_socket};

use crate::state::State;

/// Derives `docker_api` for a new template of the service `stored`, or of a new service.
pub(crate) fn apply(state: &State, stored: Option<&Service>, template: &mut TaskTemplate) {
    let current = stored.and_then(|service| state.revision(service.revision));
    let current = current.filter(|current| has_read_only_socket(&current.template.container.mounts));
    let had = |access| current.is_some_and(|current| current.template.docker_api == access);
    let is_read_only = has_read_only_socket(&template.container.mounts);
    template.docker_api = match template.docker_api {
        None if is_read_only && !had(None) && state.level() >= level::FIFTH => Some(DockerApi::Limited),
        // An update from flags starts from the stored template, and may make the mount writable.
        Some(DockerApi::Limited) if !is_read_only && had(Some(DockerApi::Limited)) => None,
        Some(DockerApi::Unlimited) => None,
        access => access,
    };
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
    use shoal_proto::spec::container::{Mount, MountKind};
    use shoal_proto::spec::docker_api::DockerApi::{self, Limited, Off, Unlimited};
    use shoal_proto::spec::docker_api::ENGINE_SOCKET;

    use crate::fixture::Fixture;

    const RO: bool = true;
    const RW: bool = false;

    fn template((read_only, docker_api): (bool, Option<DockerApi>)) -> TaskTemplate {
        let mut template = TaskTemplate {
            docker_api,
            ..TaskTemplate::default()
        };
        template.container.mounts.push(Mount {
            destination: ENGINE_SOCKET.to_owned(),
            read_only,
            kind: MountKind::Bind {
                source: ENGINE_SOCKET.to_owned(),
                propagation: String::new(),
                create: false,
                recursion: Default::default(),
            },
        });
        template
    }

    #[test]
    fn only_a_new_read_only_mount_is_limited() {
        for (stored, requested, expected) in [
            (None, (RO, None), Some(Limited)),
            (None, (RW, None), None),
            (None, (RO, Some(Off)), Some(Off)),
            (None, (RO, Some(Unlimited)), None),
            (None, (RW, Some(Limited)), Some(Limited)),
            (Some((RO, None)), (RO, None), None),
            (Some((RO, None)), (RO, Some(Limited)), Some(Limited)),
            (Some((RW, None)), (RO, None), Some(Limited)),
            (Some((RO, Some(Limited))), (RO, None), Some(Limited)),
            (Some((RO, Some(Limited))), (RW, Some(Limited)), None),
        ] {
            let mut fixture = Fixture::new();
            if let Some(stored) = stored {
                fixture.service_with("proxy", SchedulingMode::default(), template(stored));
            }
            let mut new = template(requested);
            super::apply(
                &fixture.state,
                fixture.state.service_named("proxy").map(AsRef::as_ref),
                &mut new,
            );
            assert_eq!(new.docker_api, expected, "{stored:?} to {requested:?}");
        }
    }
}
