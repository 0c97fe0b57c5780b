//! Recognises task templates that differ only in spelling.
//!
//! The docker CLI and Shoal's Compose loader order lists differently, and spell out different defaults. A stack that
//! came from Docker must keep its tasks when its own file is deployed.

use crate::object::service::TaskTemplate;
use crate::spec::container::{ContainerSpec, DEFAULT_STOP_GRACE_MS, FileTarget, MountKind};

/// Returns a form of the template that is equal for all its spellings.
pub fn normalized(template: &TaskTemplate) -> TaskTemplate {
    let mut template = template.clone();
    normalize_container(&mut template.container);
    for attachment in &mut template.networks {
        attachment.aliases.sort();
        attachment.aliases.dedup();
    }
    template.networks.sort_by(|a, b| a.network.cmp(&b.network));
    template.host_ports.sort();
    template.placement.constraints.sort();
    template
}

fn normalize_container(container: &mut ContainerSpec) {
    // These sorts are stable, because the order of entries for the same name has an effect.
    container
        .env
        .sort_by(|a, b| a.split('=').next().cmp(&b.split('=').next()));
    container
        .hosts
        .sort_by(|a, b| a.split(' ').nth(1).cmp(&b.split(' ').nth(1)));
    container.ulimits.sort_by(|a, b| a.name.cmp(&b.name));
    container.mounts.sort_by(|a, b| a.destination.cmp(&b.destination));
    for mount in &mut container.mounts {
        if let MountKind::Volume { driver, .. } = &mut mount.kind
            && driver == "local"
        {
            driver.clear();
        }
    }
    container
        .secrets
        .iter_mut()
        .for_each(|used| normalize_file(&mut used.file, "/run/secrets/"));
    container
        .secrets
        .sort_by(|a, b| (&a.file.path, &a.variable).cmp(&(&b.file.path, &b.variable)));
    container
        .configs
        .iter_mut()
        .for_each(|used| normalize_file(&mut used.file, "/"));
    container.configs.sort_by(|a, b| a.file.path.cmp(&b.file.path));
    container.cap_add.sort();
    container.cap_drop.sort();
    container.stop_grace_ms.get_or_insert(DEFAULT_STOP_GRACE_MS);
}

fn normalize_file(file: &mut FileTarget, directory: &str) {
    if !file.path.starts_with('/') {
        file.path.insert_str(0, directory);
    }
    for id in [&mut file.uid, &mut file.gid].into_iter().filter(|id| *id == "0") {
        id.clear();
    }
}
