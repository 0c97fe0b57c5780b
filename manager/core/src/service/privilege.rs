//! Enforces the cluster's policy on privileged templates, which give a task control over its node.
//!
//! Only new templates are checked. Running services and rollbacks are never blocked.

use shoal_proto::cluster::Privileged;
use shoal_proto::container::{ContainerSpec, MountKind};
use shoal_proto::engine::{IpcMode, Space};
use shoal_proto::service::{NetworkTarget, TaskTemplate};

use super::refusal::ReviseError;
use crate::state::State;

/// Capabilities that allow a process to escape its container.
const CAPABILITIES: [&str; 5] = ["ALL", "SYS_ADMIN", "SYS_MODULE", "SYS_RAWIO", "DAC_READ_SEARCH"];
/// Host paths that give full access to the host: its root (the empty string), and paths that contain the
/// socket of the Engine or of a Shoal daemon.
const PATHS: [&str; 9] = [
    "",
    "/var",
    "/run",
    "/var/run",
    "/run/docker.sock",
    "/var/run/docker.sock",
    "/run/shoal",
    "/var/run/shoal",
    "/var/lib/shoal",
];

/// Rejects a privileged template unless the cluster's policy allows it.
pub(super) fn check(state: &State, service: &str, template: &TaskTemplate) -> Result<(), ReviseError> {
    if state.cluster_spec().privileged == Privileged::Allow {
        return Ok(());
    }
    given_away(template).map_or(Ok(()), |key| {
        Err(ReviseError::Privileged {
            service: service.to_owned(),
            key,
        })
    })
}

/// Returns the first privileged option in a template, in Compose file syntax.
fn given_away(template: &TaskTemplate) -> Option<String> {
    let container = &template.container;
    let engine = &container.engine;
    let on_host = template
        .networks
        .iter()
        .any(|used| used.network == NetworkTarget::Host);
    // This unmasks kernel paths through which a container can start a process on the host.
    let all_paths = container
        .security_opt
        .iter()
        .any(|option| option == "systempaths=unconfined");
    let hooks = &container.hooks;
    let mut hooks = hooks.post_start.iter().chain(&hooks.pre_stop);
    let keys = [
        (container.privileged, "privileged: true"),
        (engine.pid == Space::Host, "pid: host"),
        (engine.ipc == IpcMode::Host, "ipc: host"),
        (engine.uts == Space::Host, "uts: host"),
        (engine.users == Space::Host, "userns_mode: host"),
        (engine.cgroup == Space::Host, "cgroup: host"),
        (on_host, "network_mode: host"),
        (!engine.cgroup_parent.is_empty(), "cgroup_parent"),
        (!engine.device_rules.is_empty(), "device_cgroup_rules"),
        (all_paths, "security_opt: systempaths=unconfined"),
        (hooks.any(|hook| hook.privileged), "a hook with privileged: true"),
    ];
    let key = keys.into_iter().find(|(asked, _)| *asked);
    key.map(|(_, key)| key.to_owned())
        .or_else(|| capability(container))
        .or_else(|| path(container))
}

fn capability(container: &ContainerSpec) -> Option<String> {
    let plain = |name: &str| name.to_ascii_uppercase().trim_start_matches("CAP_").to_owned();
    let mut added = container.cap_add.iter();
    let found = added.find(|name| CAPABILITIES.contains(&plain(name).as_str()))?;
    Some(format!("cap_add: {found}"))
}

fn path(container: &ContainerSpec) -> Option<String> {
    container.mounts.iter().find_map(|mount| {
        let source = match &mount.kind {
            MountKind::Bind { source, .. } => source,
            // A volume can bind a host directory through its `device` option.
            MountKind::Volume { driver_options, .. } => driver_options.get("device")?,
            MountKind::Tmpfs { .. } | MountKind::Image { .. } => return None,
        };
        leads_out(source).then(|| format!("volumes: {source}"))
    })
}

/// Returns whether a path is in `PATHS`, or could be after its placeholders are rendered. Only label
/// placeholders can expand to text with slashes.
fn leads_out(source: &str) -> bool {
    let written = source.split("{{").next().unwrap_or_default();
    let is_open = written.len() < source.len();
    let plain = plain(written);
    let begins = |path: &&str| path.starts_with(&plain);
    PATHS.contains(&plain.as_str()) || source.contains(".Labels") || (is_open && PATHS.iter().any(begins))
}

/// Normalizes a path by resolving `.` and `..` and removing repeated and trailing slashes.
fn plain(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.iter().map(|part| format!("/{part}")).collect()
}

#[cfg(test)]
#[path = "privilege_test.rs"]
mod tests;
