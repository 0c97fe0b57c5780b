//! Warns about bind mount sources that must exist on every node that may run the service. Their existence is
//! checked later, at deploy time.

use crate::compose::finding::{Finding, Findings};
use crate::compose::model::{ComposeModel, MountSource, Service};

/// Paths that exist on every Docker host.
const STANDARD_PATHS: &[&str] = &[
    "/",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/group",
    "/etc/resolv.conf",
    "/etc/timezone",
    "/run",
    "/run/docker.sock",
    "/tmp",
    "/var/lib/docker",
    "/var/log",
    "/var/run",
    "/var/run/docker.sock",
];
/// Mount points of the kernel's virtual file systems.
const KERNEL_FILESYSTEMS: &[&str] = &["/dev", "/proc", "/sys"];

pub(super) fn check(model: &ComposeModel, findings: &mut Findings) {
    // Assume that placement constraints select nodes that have the paths.
    let is_unconstrained = |service: &&Service| service.deploy.constraints.is_empty();
    for (name, service) in model
        .services
        .iter()
        .filter(|(_, service)| is_unconstrained(service))
    {
        for mount in &service.mounts {
            let MountSource::Bind {
                path, create: false, ..
            } = &mount.value.source
            else {
                continue;
            };
            if is_standard_path(path) {
                continue;
            }
            let message = format!(
                "{path} must exist on every node that may run {name}, which is checked at deploy time; \
                 select the nodes that have it with deploy.placement.constraints, or create it with \
                 create_host_path: true"
            );
            findings.push(Finding::warning(format!("services.{name}.volumes"), message).at(mount.span));
        }
    }
}

fn is_standard_path(path: &str) -> bool {
    let path = if path.len() > 1 {
        path.trim_end_matches('/')
    } else {
        path
    };
    let is_under = |folder: &&str| {
        path.strip_prefix(*folder)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    STANDARD_PATHS.contains(&path) || KERNEL_FILESYSTEMS.iter().any(is_under)
}
