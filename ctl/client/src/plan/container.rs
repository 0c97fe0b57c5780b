//! Flattens a container spec into plan fields named after Compose keys, one line per field. Secrets and configs
//! appear by version number, never by content.
//!
//! The test `every_container_field_appears_in_a_plan` fails if a field is missing here.
//!
//! A plan is the diff that a dry run prints, and it compares the fields of the old and the new spec. In
//! `SpecFields`, `optional`, `flag`, `nonzero` and `duration` skip an unset value, and `entry` adds a list
//! item under a key that identifies it in both specs.

use shoal_proto::id::VersionId;
use shoal_proto::object::stack::PROJECT_DIRECTORY_LABEL;
use shoal_proto::spec::container::{BindRecursion, ContainerSpec, FileTarget, HealthCheck, Mount, MountKind};
use shoal_proto::spec::engine::DeviceRate;
use shoal_proto::spec::hook::Hook;
use shoal_proto::spec::option::PLAIN_OPTIONS;
use shoal_text::values::format_duration;

use super::fields::SpecFields;
use crate::api::SpecNames;

/// Adds all fields of `container` to `fields`.
pub(super) fn add(fields: &mut SpecFields, container: &ContainerSpec, names: &SpecNames) {
    let digest = container.image_digest.as_ref();
    let pinned = digest.map(|digest| format!("{}@{digest}", container.image));
    fields.scalar("image", pinned.as_ref().unwrap_or(&container.image));
    fields.optional("entrypoint", container.entrypoint.as_deref().map(format_argv));
    fields.optional("command", container.command.as_deref().map(format_argv));
    fields.map("labels", &container.labels);
    fields.optional("hostname", container.hostname.as_ref());
    fields.optional("working_dir", container.dir.as_ref());
    fields.optional("user", container.user.as_ref());
    fields.list("group_add", &container.groups);
    fields.flag("tty", container.tty);
    fields.flag("stdin_open", container.open_stdin);
    fields.flag("read_only", container.read_only);
    fields.optional("init", container.init);
    fields.optional("stop_signal", container.stop_signal.as_ref());
    fields.optional("stop_grace_period", container.stop_grace_ms.map(format_duration));
    fields.list("cap_add", &container.cap_add);
    fields.list("cap_drop", &container.cap_drop);
    fields.flag("privileged", container.privileged);
    fields.list("security_opt", &container.security_opt);
    fields.map("sysctls", &container.sysctls);
    fields.list("extra_hosts", &container.hosts);
    fields.list("dns", &container.dns.nameservers);
    fields.list("dns_search", &container.dns.search);
    fields.list("dns_opt", &container.dns.options);
    fields.optional("shm_size", container.shm_bytes.map(format_size));
    fields.optional("pull_policy", container.pull.as_str());
    for variable in &container.env {
        // A bare name unsets the image's variable. Text output shows the marker as `(unset)`.
        let (name, value) = variable.split_once('=').unwrap_or((variable, "(taken out)"));
        fields.scalar(&format!("environment.{name}"), value);
    }
    for limit in &container.ulimits {
        let values = format!("{}:{}", limit.soft, limit.hard);
        fields.scalar(&format!("ulimits.{}", limit.name), values);
    }
    for device in &container.devices {
        let value = format!("{}:{}:{}", device.host, device.container, device.permissions);
        fields.entry("devices", &device.container, value);
    }
    for mount in &container.mounts {
        fields.entry("volumes", &mount.destination, format_mount(mount));
    }
    add_contents(fields, container, names);
    if let Some(check) = &container.health {
        add_healthcheck(fields, check);
    }
    add_hooks(fields, "post_start", &container.hooks.post_start);
    add_hooks(fields, "pre_stop", &container.hooks.pre_stop);
    add_engine_options(fields, container);
}

fn add_contents(fields: &mut SpecFields, container: &ContainerSpec, names: &SpecNames) {
    for (variable, used) in container.secret_variables() {
        let version = format_version(used.version, names);
        fields.scalar(
            &format!("x-shoal.secret_env.{variable}"),
            format!("{version} of {}", used.name),
        );
    }
    for reference in container.secret_files() {
        let value = format_content(reference.version, &reference.file, names);
        fields.entry(
            &format!("secrets.{}", reference.name),
            &reference.file.path,
            value,
        );
    }
    for reference in &container.configs {
        let value = format_content(reference.version, &reference.file, names);
        fields.entry(
            &format!("configs.{}", reference.name),
            &reference.file.path,
            value,
        );
    }
}

fn add_engine_options(fields: &mut SpecFields, container: &ContainerSpec) {
    for option in PLAIN_OPTIONS {
        fields.optional(option.compose_key, option.get(container));
    }
    let options = &container.engine;
    let format_swap = |bytes| u64::try_from(bytes).map_or("-1".to_owned(), format_size);
    fields.optional("ipc", options.ipc.as_str());
    fields.optional("pid", options.pid.as_str());
    fields.optional("uts", options.uts.as_str());
    fields.optional("userns_mode", options.users.as_str());
    fields.optional("cgroup", options.cgroup.as_str());
    fields.nonzero("domainname", &options.domain_name);
    fields.nonzero("cpu_shares", &options.cpu_shares);
    fields.optional("memswap_limit", options.memory_swap_bytes.map(format_swap));
    fields.optional("mem_swappiness", options.swappiness);
    fields.list("device_cgroup_rules", &options.device_rules);
    fields.map("storage_opt", &options.storage);
    fields.map("annotations", &options.annotations);
    fields.nonzero("blkio_config.weight", &options.block_io.weight);
    for (field, rates) in [
        ("weight_device", &options.block_io.device_weights),
        ("device_read_bps", &options.block_io.read_bps),
        ("device_write_bps", &options.block_io.write_bps),
        ("device_read_iops", &options.block_io.read_iops),
        ("device_write_iops", &options.block_io.write_iops),
    ] {
        for DeviceRate { path, rate } in rates {
            fields.entry(&format!("blkio_config.{field}"), path, format!("{path} {rate}"));
        }
    }
}

fn add_healthcheck(fields: &mut SpecFields, check: &HealthCheck) {
    let test = (!check.test.is_empty()).then(|| format_argv(&check.test));
    fields.optional("healthcheck.test", test);
    fields.duration("healthcheck.interval", check.interval_ms);
    fields.duration("healthcheck.timeout", check.timeout_ms);
    fields.duration("healthcheck.start_period", check.start_period_ms);
    fields.duration("healthcheck.start_interval", check.start_interval_ms);
    fields.nonzero("healthcheck.retries", &check.retries);
}

/// Adds one field for each lifecycle hook, such as `post_start.1`.
fn add_hooks(fields: &mut SpecFields, phase: &str, hooks: &[Hook]) {
    for (index, hook) in hooks.iter().enumerate() {
        let mut parts = vec![format_argv(&hook.argv)];
        parts.extend(labelled("user ", &hook.user));
        parts.extend(labelled("in ", &hook.directory));
        parts.extend(hook.env.iter().cloned());
        parts.extend(hook.privileged.then(|| "privileged".to_owned()));
        fields.scalar(&format!("{phase}.{}", index + 1), parts.join(", "));
    }
}

fn format_version(version: Option<VersionId>, names: &SpecNames) -> String {
    match version.map(|version| version.to_string()) {
        None => "latest version".to_owned(),
        Some(id) => match names.versions.get(&id) {
            Some(number) => format!("version {number}"),
            None => format!("version {id}"),
        },
    }
}

/// Formats the version, target path, mode and owner of a secret or config.
fn format_content(version: Option<VersionId>, file: &FileTarget, names: &SpecNames) -> String {
    let (FileTarget { path, uid, gid, mode }, version) = (file, format_version(version, names));
    let mut parts = vec![format!("{version} at {path}, mode {mode:o}")];
    parts.extend(labelled("uid ", uid).filter(|_| uid != "0"));
    parts.extend(labelled("gid ", gid).filter(|_| gid != "0"));
    parts.join(", ")
}

fn format_mount(mount: &Mount) -> String {
    let (target, mut parts) = (&mount.destination, Vec::new());
    match &mount.kind {
        MountKind::Bind {
            source,
            propagation,
            create,
            recursion,
        } => {
            parts.push(format!("bind {source}:{target}"));
            parts.extend(labelled("", propagation));
            parts.extend(create.then(|| "created if missing".to_owned()));
            match recursion {
                BindRecursion::Enabled => {}
                BindRecursion::Disabled => parts.push("without submounts".to_owned()),
                BindRecursion::Writable => parts.push("submounts writable".to_owned()),
                BindRecursion::ReadOnly => parts.push("submounts read-only".to_owned()),
            }
        }
        MountKind::Volume {
            name,
            driver,
            driver_options,
            labels,
            no_copy,
            subpath,
        } => {
            parts.push(format!("volume {name}:{target}"));
            parts.extend(labelled("driver ", driver));
            parts.extend(labelled("subpath ", subpath));
            for (label, map) in [("option", driver_options), ("label", labels)] {
                let shown = map.iter().filter(|(key, _)| *key != PROJECT_DIRECTORY_LABEL);
                parts.extend(shown.map(|(key, value)| format!("{label} {key}={value}")));
            }
            parts.extend(no_copy.then(|| "nocopy".to_owned()));
        }
        MountKind::Image { image, subpath } => parts.push(format!("/{subpath} of image {image} at {target}")),
        MountKind::Tmpfs {
            size_bytes,
            mode,
            options,
        } => {
            parts.push(format!("tmpfs {target}"));
            parts.extend((*size_bytes != 0).then(|| format!("size {}", format_size(*size_bytes))));
            parts.extend((*mode != 0).then(|| format!("mode {mode:o}")));
            parts.extend(labelled("", options));
        }
    }
    parts.extend(mount.read_only.then(|| "read-only".to_owned()));
    parts.join(", ")
}

/// Prefixes a value with a label. Returns `None` for an empty value.
fn labelled(label: &str, value: &str) -> Option<String> {
    (!value.is_empty()).then(|| format!("{label}{value}"))
}

fn format_argv(args: &[String]) -> String {
    serde_json::to_string(args).expect("a list of strings serializes to JSON")
}

/// Formats a size in the largest unit that divides it exactly.
pub(super) fn format_size(bytes: u64) -> String {
    for (unit, power) in [("g", 30), ("m", 20), ("k", 10)] {
        if bytes != 0 && bytes.is_multiple_of(1 << power) {
            return format!("{}{unit}", bytes >> power);
        }
    }
    bytes.to_string()
}
