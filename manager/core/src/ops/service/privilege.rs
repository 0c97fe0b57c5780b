//! Finds the options in a template that give a task access to its host, and enforces `--privileged refuse`.
//!
//! The check is an allow-list: an option counts as host access unless it is known to be confined to the
//! container. Only new templates are checked against the cluster's policy. Running services and rollbacks are
//! never blocked.

use std::collections::BTreeMap;

use shoal_proto::object::cluster::PrivilegedPolicy;
use shoal_proto::object::grant::{Grant, GrantKind};
use shoal_proto::object::service::{NetworkTarget, TaskTemplate};
use shoal_proto::spec::container::{BindRecursion, Mount, MountKind};
use shoal_proto::spec::engine::{IpcMode, NamespaceMode};

use super::error::ReviseError;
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
const LOCAL_LOG_DRIVERS: [&str; 5] = ["", "journald", "json-file", "local", "none"];
/// File system types of a local volume that expose nothing of the host.
const DETACHED_FILE_SYSTEMS: [&str; 4] = ["cifs", "nfs", "nfs4", "tmpfs"];

/// Something that a service uses, and the grant that permits it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    /// A description for the operator, in Compose file syntax where possible.
    pub what: String,
    /// The grant that permits it.
    pub grant: Grant,
}

impl Need {
    pub(crate) fn new(what: impl Into<String>, kind: GrantKind, name: &str) -> Self {
        let (what, grant) = (what.into(), kind.grant(name));
        Self { what, grant }
    }

    /// Returns the descriptions of `needs`, and the `--allow` flags that permit all of them.
    pub(crate) fn describe_all(needs: &[Self]) -> (String, String) {
        let mut flags: Vec<String> = needs.iter().map(|need| need.grant.to_flag()).collect();
        flags.sort();
        flags.dedup();
        let descriptions: Vec<&str> = needs.iter().map(|need| need.what.as_str()).collect();
        (descriptions.join(", "), flags.join(" "))
    }
}

/// Returns whether the cluster's policy permits this host access.
#[must_use]
pub fn is_allowed(state: &State, needed: &Grant) -> bool {
    let spec = state.cluster_spec();
    spec.privileged == PrivilegedPolicy::Allow
        || spec.allowed_host_access.iter().any(|grant| grant.covers(needed))
}

/// Rejects a template with host access that the cluster's policy does not permit.
pub(super) fn validate(state: &State, service: &str, template: &TaskTemplate) -> Result<(), ReviseError> {
    let mut refused = host_access(template);
    refused.retain(|need| !is_allowed(state, &need.grant));
    if refused.is_empty() {
        return Ok(());
    }
    let (keys, flags) = Need::describe_all(&refused);
    Err(ReviseError::Privileged {
        service: service.to_owned(),
        keys,
        flags,
    })
}

/// Returns every option of the template that reaches outside the container.
pub(crate) fn host_access(template: &TaskTemplate) -> Vec<Need> {
    let container = &template.container;
    let mut needs = host_options(template);
    let capabilities = container.cap_add.iter();
    let capabilities =
        capabilities.map(|name| Need::new(format!("cap_add: {name}"), GrantKind::Capability, name));
    needs.extend(capabilities.filter(|need| !DEFAULT_CAPABILITIES.contains(&need.grant.name.as_str())));
    let devices = container.devices.iter();
    needs.extend(devices.map(|device| {
        Need::new(
            format!("devices: {}", device.host),
            GrantKind::Device,
            &device.host,
        )
    }));
    needs.extend(container.mounts.iter().filter_map(mount_access));
    needs
}

fn host_options(template: &TaskTemplate) -> Vec<Need> {
    let (container, engine) = (&template.container, &template.container.engine);
    let is_on_host = template
        .networks
        .iter()
        .any(|used| used.network == NetworkTarget::Host);
    let mut security = container.security_opt.iter();
    let is_unconfined = security.any(|option| !option.starts_with("no-new-privileges"));
    let mut hooks = container.hooks.post_start.iter().chain(&container.hooks.pre_stop);
    let log_driver = template.log_driver.as_ref().map_or("", |driver| &driver.name);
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
        (is_unconfined, "security_opt", ""),
        (
            !LOCAL_LOG_DRIVERS.contains(&log_driver),
            "logging",
            " with a remote driver",
        ),
    ];
    let used = options.into_iter().filter(|(is_set, ..)| *is_set);
    used.map(|(_, key, value)| Need::new(format!("{key}{value}"), GrantKind::Option, key))
        .collect()
}

fn mount_access(mount: &Mount) -> Option<Need> {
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
        MountKind::Volume { driver, .. } if !["", "local"].contains(&driver.as_str()) => Some(Need::new(
            format!("the volume driver {driver}"),
            GrantKind::Option,
            "driver",
        )),
        MountKind::Volume { driver_options, .. } => local_volume_access(driver_options),
        MountKind::Tmpfs { .. } | MountKind::Image { .. } => None,
    }
}

/// The local driver passes `type`, `device` and `o` to the `mount` system call on the host.
fn local_volume_access(options: &BTreeMap<String, String>) -> Option<Need> {
    if options.is_empty() {
        return None;
    }
    let option = |key: &str| options.get(key).map_or("", String::as_str);
    // A placeholder could expand to `bind`.
    if option("o").contains("bind") || option("o").contains("{{") {
        return Some(path_access(option("device"), GrantKind::Path));
    }
    if option("device").is_empty() || DETACHED_FILE_SYSTEMS.contains(&option("type")) {
        return Some(Need::new(
            "driver_opts of a volume",
            GrantKind::Option,
            "driver_opts",
        ));
    }
    let what = format!("a volume on the device {}", option("device"));
    Some(Need::new(what, GrantKind::Option, "privileged"))
}

fn path_access(path: &str, kind: GrantKind) -> Need {
    let what = format!("volumes: {path}");
    // A label can expand to any path, and changes without a new template.
    if path.contains(".Labels") || !path.starts_with('/') {
        return Need::new(what, GrantKind::Option, "privileged");
    }
    Need::new(what, kind, path)
}

#[cfg(test)]
mod tests;
