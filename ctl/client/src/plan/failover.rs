//! Describes the failover and the overlap that a service gives up for its data, and the setting that restores them.

use shoal_proto::object::service::{SchedulingMode, ServiceSpec};

/// Returns whether a change can get a [`note`]: the service has one replica, and is new or gets other mounts.
pub fn is_due(before: Option<&ServiceSpec>, after: &ServiceSpec) -> bool {
    let mounts = &after.template.container.mounts;
    matches!(after.settings.mode, SchedulingMode::Replicated { replicas: ..=1 })
        && before.is_none_or(|before| before.template.container.mounts != *mounts)
        // No setting frees a service from a named local volume.
        && mounts.iter().all(|mount| mount.local_volume().is_none())
}

/// Returns the note about the data that restricts a service most. `of_image` has the paths of its image's `VOLUME`s.
pub fn note(spec: &ServiceSpec, of_image: &[String]) -> Option<String> {
    host_path(spec)
        .or_else(|| anonymous_volume(spec, of_image))
        .or_else(|| shared_storage(spec))
}

fn host_path(
    ServiceSpec {
        settings, template, ..
    }: &ServiceSpec,
) -> Option<String> {
    let mounts = template.container.mounts.iter();
    let mut unmarked = mounts.filter(|mount| settings.data_scope(&mount.destination).is_none());
    let (source, path) =
        unmarked.find_map(|mount| Some((mount.data_path()?.display(), &mount.destination)))?;
    Some(format!(
        "stays on one node if {source} is on its own disk; to let it move, set x-shoal.data: {{{path}: per-node}}, or shared"
    ))
}

fn anonymous_volume(
    ServiceSpec {
        settings, template, ..
    }: &ServiceSpec,
    of_image: &[String],
) -> Option<String> {
    let paths = template.container.anonymous_volume_paths(of_image);
    let path = paths.iter().find(|path| settings.data_scope(path).is_none())?;
    settings.keeps_anonymous_volumes().then(|| {
        format!(
            "stays on one node and stops first once it writes to {path}; for a cache, set x-shoal.data: {{{path}: scratch}}"
        )
    })
}

fn shared_storage(
    ServiceSpec {
        settings, template, ..
    }: &ServiceSpec,
) -> Option<String> {
    if settings.lease_ms > 0 || !settings.is_exclusive(settings.update.order) {
        return None;
    }
    // Only a node knows the file system of a host path.
    let mut mounts = template.container.mounts.iter();
    let path = &mounts
        .find(|mount| settings.shares_storage(mount, |_| false))?
        .destination;
    Some(format!(
        "waits for a lost node, whose task may still write to {path}; for automatic failover, set x-shoal.lease: 1m"
    ))
}

#[cfg(test)]
mod tests {
    use shoal_compose::{ComposeInput, LoadOptions, convert, load};

    use super::{ServiceSpec, is_due, note};

    fn service(keys: &str) -> ServiceSpec {
        let volumes = "volumes: {data: {}, nfs: {driver_opts: {type: nfs, device: ':/x'}}}";
        let file = format!("services: {{db: {{image: x, {keys}}}}}\n{volumes}");
        let options = LoadOptions {
            files: vec![ComposeInput::Text("compose.yaml".to_owned(), file)],
            stack_name: Some("shop".to_owned()),
            ..LoadOptions::default()
        };
        convert(&load(&options).unwrap().model, "shop")
            .spec
            .services
            .remove(0)
    }

    #[test]
    fn names_the_setting_that_frees_the_service() {
        for (keys, of_image, expected) in [
            ("volumes: ['/srv/db:/db']", None, Some("{/db: per-node}")),
            (
                "volumes: ['/srv/db:/db'], x-shoal: {data: {/db: per-node}}",
                None,
                None,
            ),
            (
                "volumes: ['/srv/db:/db'], x-shoal: {data: {/db: shared}}",
                None,
                Some("x-shoal.lease"),
            ),
            (
                "volumes: ['/srv/db:/db:ro', '/var/run/docker.sock:/s']",
                None,
                None,
            ),
            ("volumes: ['/srv/db:/db'], deploy: {replicas: 2}", None, None),
            ("volumes: ['/srv/db:/db', 'data:/data']", None, None),
            ("volumes: [/cache]", None, Some("{/cache: scratch}")),
            ("init: true", Some("/cache"), Some("{/cache: scratch}")),
            ("x-shoal: {data: {/cache: scratch}}", Some("/cache"), None),
            ("volumes: ['nfs:/db']", Some("/db"), Some("x-shoal.lease")),
            ("volumes: ['nfs:/db'], x-shoal: {lease: 1m}", None, None),
            (
                "volumes: ['nfs:/db', /cache], deploy: {update_config: {x-shoal: {strategy: blue-green}}}",
                None,
                None,
            ),
            (
                "volumes: ['nfs:/db'], deploy: {update_config: {order: start-first}}",
                None,
                None,
            ),
        ] {
            let spec = service(keys);
            let found =
                note(&spec, &Vec::from_iter(of_image.map(str::to_owned))).filter(|_| is_due(None, &spec));
            assert_eq!(found.is_some(), expected.is_some(), "{keys}: {found:?}");
            assert!(
                found.unwrap_or_default().contains(expected.unwrap_or_default()),
                "{keys}"
            );
        }
    }

    #[test]
    fn only_other_mounts_repeat_the_note() {
        let before = service("volumes: ['/srv/db:/db']");
        assert!(!is_due(
            Some(&before),
            &service("volumes: ['/srv/db:/db'], init: true")
        ));
        assert!(is_due(Some(&before), &service("volumes: ['/srv/other:/db']")));
    }
}
