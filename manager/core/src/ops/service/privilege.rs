//! Finds the options in a template that give a task access to its host, and enforces `--privileged refuse`.
//!
//! The check is an allow-list: an option counts as host access unless it is known to be confined to the
//! container. Only new templates are checked against the cluster's policy. Running services and rollbacks are
//! never blocked.
//!
//! A template is a service's task definition. Each kind of host access maps to a *grant*, such as `path:/etc`
//! or `option:pid`, which an admin can allow for the cluster or for one operator.

use std::collections::BTreeMap;

use shoal_proto::object::cluster::PrivilegedPolicy;
use shoal_proto::object::grant::{Grant, GrantKind};
use shoal_proto::object::service::{NetworkTarget, TaskTemplate};
use shoal_proto::spec::container::{BindRecursion, Mount, MountKind};
use shoal_proto::spec::docker_api::{DockerApi, is_literal_engine_socket};
use shoal_proto::spec::engine::{IpcMode, NamespaceMode};

use super::error::ReviseError;
use crate::ops::required_grant::RequiredGrant;
use crate::state::State;

/// The capabilities that the Engine gives to every container.
const DEFAULT_CAPABILITIES: [&str; 14] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// Log drivers that take no socket or file path. The Engine opens such paths on the host, as root.
const LOCAL_LOG_DRIVERS: [&str; 4] = ["journald", "json-file", "local", "none"];
/// The options of those drivers. Without a driver name, the options go to the Engine's default, which can be any driver.
const LOCAL_LOG_OPTIONS: [&str; 10] = [
    "compress",
    "env",
    "env-regex",
    "labels",
    "labels-regex",
    "max-buffer-size",
    "max-file",
    "max-size",
    "mode",
    "tag",
];
/// File system types of a local volume that expose nothing of the host.
const DETACHED_FILE_SYSTEMS: [&str; 4] = ["cifs", "nfs", "nfs4", "tmpfs"];

/// Returns whether the cluster's policy permits this host access.
pub fn is_allowed(state: &State, needed: &Grant) -> bool {
    let spec = state.cluster_spec();
    spec.privileged == PrivilegedPolicy::Allow
        || spec.allowed_host_access.iter().any(|grant| grant.covers(needed))
}

/// Rejects a template with host access that the cluster's policy does not permit.
pub(super) fn validate(state: &State, service: &str, template: &TaskTemplate) -> Result<(), ReviseError> {
    check_policy(state, service, host_access(template))
}

/// Checks the host access of a service against the cluster's policy.
///
/// Fails if the policy does not permit all of it.
pub fn check_policy(state: &State, service: &str, mut needs: Vec<RequiredGrant>) -> Result<(), ReviseError> {
    needs.retain(|need| !is_allowed(state, &need.grant));
    if needs.is_empty() {
        return Ok(());
    }
    let (keys, flags) = RequiredGrant::describe_all(&needs);
    Err(ReviseError::Privileged {
        service: service.to_owned(),
        keys,
        flags,
    })
}

/// Returns every option of the template that reaches outside the container.
pub(crate) fn host_access(template: &TaskTemplate) -> Vec<RequiredGrant> {
    let container = &template.container;
    let mut needs = host_options(template);
    let capabilities = container.cap_add.iter();
    let capabilities =
        capabilities.map(|name| RequiredGrant::new(format!("cap_add: {name}"), GrantKind::Capability, name));
    needs.extend(capabilities.filter(|need| !DEFAULT_CAPABILITIES.contains(&need.grant.name.as_str())));
    let devices = container.devices.iter();
    needs.extend(devices.map(|device| {
        RequiredGrant::new(
            format!("devices: {}", device.host),
            GrantKind::Device,
            &device.host,
        )
    }));
    // A read-only Docker API socket replaces a mount of the Engine's socket. An older agent keeps one in another spelling.
    let is_replaced =
        |mount: &Mount| template.docker_api == Some(DockerApi::ReadOnly) && is_literal_engine_socket(mount);
    let mounts = container.mounts.iter().filter(|mount| !is_replaced(mount));
    needs.extend(mounts.filter_map(mount_access));
    needs
}

/// Returns the host access of the Compose keys that are not capabilities, devices or mounts.
fn host_options(template: &TaskTemplate) -> Vec<RequiredGrant> {
    let (container, engine) = (&template.container, &template.container.engine);
    let is_on_host = template
        .networks
        .iter()
        .any(|used| used.network == NetworkTarget::Host);
    let mut security = container.security_opt.iter();
    let is_unconfined = security.any(|option| !option.starts_with("no-new-privileges"));
    let mut hooks = container.hooks.post_start.iter().chain(&container.hooks.pre_stop);
    let logs_locally = template
        .log_driver
        .as_ref()
        .is_none_or(|driver| match driver.name.as_str() {
            "" => driver
                .options
                .keys()
                .all(|key| LOCAL_LOG_OPTIONS.contains(&key.as_str())),
            name => LOCAL_LOG_DRIVERS.contains(&name),
        });
    // Each row is whether the option is set, its Compose key, and the text that follows the key in messages.
    let options = [
        (container.privileged, "privileged", ": true"),
        (
            hooks.any(|hook| hook.privileged),
            "privileged",
            ": true in a hook",
        ),
        (engine.pid == NamespaceMode::Host, "pid", ": host"),
        (engine.ipc == IpcMode::Host, "ipc", ": host"),
        (engine.uts == NamespaceMode::Host, "uts", ": host"),
        (engine.users == NamespaceMode::Host, "userns_mode", ": host"),
        (engine.cgroup == NamespaceMode::Host, "cgroup", ": host"),
        (is_on_host, "network_mode", ": host"),
        (!engine.cgroup_parent.is_empty(), "cgroup_parent", ""),
        (!engine.device_rules.is_empty(), "device_cgroup_rules", ""),
        (!engine.runtime.is_empty(), "runtime", ""),
        // runc turns some annotations into properties of a systemd unit on the host.
        (!engine.annotations.is_empty(), "annotations", ""),
        (
            template.docker_api == Some(DockerApi::ReadOnly),
            "docker_api",
            ": read-only",
        ),
        (is_unconfined, "security_opt", ""),
        (!logs_locally, "logging", " with a remote driver"),
    ];
    let used = options.into_iter().filter(|(is_set, ..)| *is_set);
    used.map(|(_, key, value)| RequiredGrant::new(format!("{key}{value}"), GrantKind::Option, key))
        .collect()
}

/// Returns the host access of a mount, or `None` if it is confined to the container.
fn mount_access(mount: &Mount) -> Option<RequiredGrant> {
    match &mount.kind {
        MountKind::Bind {
            source, recursion, ..
        } => {
            let is_read_only = mount.read_only && *recursion != BindRecursion::Writable;
            let kind = if is_read_only {
                GrantKind::ReadOnlyPath
            } else {
                GrantKind::Path
            };
            Some(path_access(source, kind))
        }
        MountKind::Volume { driver, .. } if !["", "local"].contains(&driver.as_str()) => Some(
            RequiredGrant::new(format!("the volume driver {driver}"), GrantKind::Option, "driver"),
        ),
        MountKind::Volume { driver_options, .. } => local_volume_access(driver_options),
        MountKind::Tmpfs { .. } | MountKind::Image { .. } => None,
    }
}

/// Returns the host access of a local volume that already exists on a node. The Engine keeps an existing volume's
/// options, so a mount without options gets that access too.
pub fn existing_volume_access(name: &str, options: &BTreeMap<String, String>) -> Option<RequiredGrant> {
    let need =
        local_volume_access(options).filter(|need| need.grant != GrantKind::Option.grant("driver_opts"))?;
    let description = format!("the existing volume {name} ({})", need.description);
    Some(RequiredGrant { description, ..need })
}

/// Returns the host access of a local volume with these driver options. The local driver passes `type`,
/// `device` and `o` to the `mount` system call on the host.
fn local_volume_access(options: &BTreeMap<String, String>) -> Option<RequiredGrant> {
    if options.is_empty() {
        return None;
    }
    let option = |key: &str| options.get(key).map_or("", String::as_str);
    // A placeholder could expand to any option, including `bind`.
    if option("o").contains("{{") {
        let description = "mount options with a placeholder";
        return Some(RequiredGrant::new(description, GrantKind::Option, "privileged"));
    }
    if option("o")
        .split(',')
        .any(|flag| ["bind", "rbind"].contains(&flag))
    {
        return Some(path_access(option("device"), GrantKind::Path));
    }
    if DETACHED_FILE_SYSTEMS.contains(&option("type")) || (option("type"), option("device")) == ("", "") {
        return Some(RequiredGrant::new(
            "driver_opts of a volume",
            GrantKind::Option,
            "driver_opts",
        ));
    }
    // Any other file system or device may expose the whole host.
    let description = format!(
        "a volume of type {} on the device {}",
        option("type"),
        option("device")
    );
    Some(RequiredGrant::new(description, GrantKind::Option, "privileged"))
}

pub(crate) fn path_access(path: &str, kind: GrantKind) -> RequiredGrant {
    let description = format!("volumes: {path}");
    // A label can expand to any path, and changes without a new template.
    if path.contains(".Labels") || !path.starts_with('/') {
        return RequiredGrant::new(description, GrantKind::Option, "privileged");
    }
    RequiredGrant::new(description, kind, path)
}

#[cfg(test)]
mod tests;
