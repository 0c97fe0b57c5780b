//! Enforces the cluster's policy on privileged templates, which give a task control over its node.
//!
//! Only new templates are checked. Running services and rollbacks are never blocked.

use shoal_proto::object::cluster::PrivilegedPolicy;
use shoal_proto::object::service::{NetworkTarget, TaskTemplate};
use shoal_proto::spec::container::{ContainerSpec, MountKind};
use shoal_proto::spec::engine::{IpcMode, NamespaceMode};

use super::error::ReviseError;
use crate::state::State;

/// Capabilities that allow a process to escape its container.
const PRIVILEGED_CAPABILITIES: [&str; 5] = ["ALL", "SYS_ADMIN", "SYS_MODULE", "SYS_RAWIO", "DAC_READ_SEARCH"];
/// Host paths that give full access to the host: its root (the empty string), and paths that contain the
/// socket of the Engine or of a Shoal daemon.
const SENSITIVE_PATHS: [&str; 10] = [
    "",
    "/var",
    "/run",
    "/var/run",
    "/run/docker.sock",
    "/var/run/docker.sock",
    "/run/shoal",
    "/var/run/shoal",
    "/var/lib",
    "/var/lib/shoal",
];

/// Rejects a privileged template unless the cluster's policy allows it.
pub(super) fn validate(state: &State, service: &str, template: &TaskTemplate) -> Result<(), ReviseError> {
    if state.cluster_spec().privileged == PrivilegedPolicy::Allow {
        return Ok(());
    }
    find_privileged_option(template).map_or(Ok(()), |key| {
        Err(ReviseError::Privileged {
            service: service.to_owned(),
            key,
        })
    })
}

/// Returns the first privileged option in a template, in Compose file syntax.
fn find_privileged_option(template: &TaskTemplate) -> Option<String> {
    let container = &template.container;
    let engine = &container.engine;
    let host_network = template
        .networks
        .iter()
        .any(|used| used.network == NetworkTarget::Host);
    // This unmasks kernel paths through which a container can start a process on the host.
    let unmasks_paths = container
        .security_opt
        .iter()
        .any(|option| option == "systempaths=unconfined");
    let hooks = &container.hooks;
    let mut hooks = hooks.post_start.iter().chain(&hooks.pre_stop);
    let keys = [
        (container.privileged, "privileged: true"),
        (engine.pid == NamespaceMode::Host, "pid: host"),
        (engine.ipc == IpcMode::Host, "ipc: host"),
        (engine.uts == NamespaceMode::Host, "uts: host"),
        (engine.users == NamespaceMode::Host, "userns_mode: host"),
        (engine.cgroup == NamespaceMode::Host, "cgroup: host"),
        (host_network, "network_mode: host"),
        (!engine.cgroup_parent.is_empty(), "cgroup_parent"),
        (!engine.device_rules.is_empty(), "device_cgroup_rules"),
        (unmasks_paths, "security_opt: systempaths=unconfined"),
        (hooks.any(|hook| hook.privileged), "a hook with privileged: true"),
    ];
    let key = keys.into_iter().find(|(is_set, _)| *is_set);
    key.map(|(_, key)| key.to_owned())
        .or_else(|| find_privileged_capability(container))
        .or_else(|| find_sensitive_mount(container))
}

fn find_privileged_capability(container: &ContainerSpec) -> Option<String> {
    let normalize = |name: &str| name.to_ascii_uppercase().trim_start_matches("CAP_").to_owned();
    let mut added = container.cap_add.iter();
    let found = added.find(|name| PRIVILEGED_CAPABILITIES.contains(&normalize(name).as_str()))?;
    Some(format!("cap_add: {found}"))
}

fn find_sensitive_mount(container: &ContainerSpec) -> Option<String> {
    container.mounts.iter().find_map(|mount| {
        let source = match &mount.kind {
            MountKind::Bind { source, .. } => source,
            // A volume can bind a host directory through its `device` option.
            MountKind::Volume { driver_options, .. } => driver_options.get("device")?,
            MountKind::Tmpfs { .. } | MountKind::Image { .. } => return None,
        };
        is_sensitive_path(source).then(|| format!("volumes: {source}"))
    })
}

/// Returns whether a path is in `SENSITIVE_PATHS`, or could be after its placeholders are rendered. Only label
/// placeholders can expand to text with slashes.
fn is_sensitive_path(source: &str) -> bool {
    let literal_prefix = source.split("{{").next().unwrap_or_default();
    let has_placeholder = literal_prefix.len() < source.len();
    let normalized = normalize_path(literal_prefix);
    let starts_with_prefix = |sensitive: &&str| sensitive.starts_with(&normalized);
    SENSITIVE_PATHS.contains(&normalized.as_str())
        || source.contains(".Labels")
        || (has_placeholder && SENSITIVE_PATHS.iter().any(starts_with_prefix))
}

/// Normalizes a path by resolving `.` and `..` and removing repeated and trailing slashes.
fn normalize_path(raw: &str) -> String {
    let mut parts = Vec::new();
    for part in raw.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.iter().map(|part| format!("/{part}")).collect()
}

#[cfg(test)]
mod tests;
