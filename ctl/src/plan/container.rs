//! Flattens a container spec into plan fields named after Compose keys. Secrets and configs appear by version
//! number, never by content.

use std::fmt::Write as _;

use shoal_proto::id::VersionId;
use shoal_proto::spec::container::{
    BindRecursion, ContainerSpec, FileTarget, HealthCheck, Mount, MountKind, PullPolicy,
};
use shoal_proto::spec::hook::Hook;

use super::engine;
use super::fields::SpecFields;
use crate::client::SpecNames;
use crate::values::format_duration;

pub(super) fn add(fields: &mut SpecFields, container: &ContainerSpec, names: &SpecNames) {
    process(fields, container);
    for mount in &container.mounts {
        fields.entry("volumes", &mount.destination, self::mount(mount));
    }
    for reference in &container.secrets {
        content(
            fields,
            ("secrets", &reference.name),
            (reference.version, &reference.file),
            names,
        );
    }
    for reference in &container.configs {
        content(
            fields,
            ("configs", &reference.name),
            (reference.version, &reference.file),
            names,
        );
    }
    privileges(fields, container);
    dns_and_devices(fields, container);
    engine::add(fields, &container.engine);
    hooks(fields, "post_start", &container.hooks.post_start);
    hooks(fields, "pre_stop", &container.hooks.pre_stop);
    match container.pull {
        PullPolicy::Missing => {}
        PullPolicy::Always => fields.scalar("pull_policy", "always"),
        PullPolicy::Never => fields.scalar("pull_policy", "never"),
    }
    // Destructure exhaustively, so that a new field fails to compile until it is handled above.
    let ContainerSpec {
        image: _,
        image_digest: _,
        entrypoint: _,
        command: _,
        env: _,
        labels: _,
        hostname: _,
        dir: _,
        user: _,
        groups: _,
        tty: _,
        open_stdin: _,
        read_only: _,
        init: _,
        stop_signal: _,
        stop_grace_ms: _,
        health: _,
        mounts: _,
        secrets: _,
        configs: _,
        hosts: _,
        dns: _,
        cap_add: _,
        cap_drop: _,
        privileged: _,
        security_opt: _,
        sysctls: _,
        ulimits: _,
        devices: _,
        shm_bytes: _,
        oom_score_adj: _,
        pull: _,
        engine: _,
        hooks: _,
    } = container;
}

/// Adds the image, command, environment and other process settings.
fn process(fields: &mut SpecFields, container: &ContainerSpec) {
    let image = &container.image;
    let digest = container.image_digest.as_ref();
    let pinned = digest.map(|digest| format!("{image}@{digest}"));
    fields.scalar("image", pinned.as_ref().unwrap_or(image));
    fields.optional("entrypoint", container.entrypoint.as_ref().map(format_args_json));
    fields.optional("command", container.command.as_ref().map(format_args_json));
    for variable in &container.env {
        let (name, value) = variable.split_once('=').unwrap_or((variable, "(taken out)"));
        fields.scalar(&format!("environment.{name}"), value);
    }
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
    if let Some(health) = &container.health {
        healthcheck(fields, health);
    }
}

/// Adds one field for each lifecycle hook, such as `post_start.1`.
fn hooks(fields: &mut SpecFields, phase: &str, hooks: &[Hook]) {
    for (index, hook) in hooks.iter().enumerate() {
        let Hook {
            argv: command,
            env,
            user,
            directory,
            privileged,
        } = hook;
        let mut text = format_args_json(command);
        for (label, value) in [("user", user), ("in", directory)] {
            if !value.is_empty() {
                write!(text, ", {label} {value}").expect("writing to a String cannot fail");
            }
        }
        for variable in env {
            write!(text, ", {variable}").expect("writing to a String cannot fail");
        }
        text.push_str(if *privileged { ", privileged" } else { "" });
        fields.scalar(&format!("{phase}.{}", index + 1), text);
    }
}

/// Adds capabilities, security options and kernel limits.
fn privileges(fields: &mut SpecFields, container: &ContainerSpec) {
    fields.list("cap_add", &container.cap_add);
    fields.list("cap_drop", &container.cap_drop);
    fields.flag("privileged", container.privileged);
    fields.list("security_opt", &container.security_opt);
    fields.map("sysctls", &container.sysctls);
    for limit in &container.ulimits {
        let values = format!("{}:{}", limit.soft, limit.hard);
        fields.scalar(&format!("ulimits.{}", limit.name), values);
    }
    fields.optional("oom_score_adj", container.oom_score_adj);
}

/// Adds extra hosts, DNS settings, devices and the shared memory size.
fn dns_and_devices(fields: &mut SpecFields, container: &ContainerSpec) {
    fields.list("extra_hosts", &container.hosts);
    fields.list("dns", &container.dns.nameservers);
    fields.list("dns_search", &container.dns.search);
    fields.list("dns_opt", &container.dns.options);
    for device in &container.devices {
        let (host, inside) = (&device.host, &device.container);
        let value = format!("{host}:{inside}:{}", device.permissions);
        fields.entry("devices", inside, value);
    }
    fields.optional("shm_size", container.shm_bytes.map(format_size));
}

fn healthcheck(fields: &mut SpecFields, check: &HealthCheck) {
    let HealthCheck {
        test,
        interval_ms,
        timeout_ms,
        start_period_ms,
        start_interval_ms,
        retries,
    } = check;
    fields.optional(
        "healthcheck.test",
        (!test.is_empty()).then(|| format_args_json(test)),
    );
    let durations = [
        ("healthcheck.interval", interval_ms),
        ("healthcheck.timeout", timeout_ms),
        ("healthcheck.start_period", start_period_ms),
        ("healthcheck.start_interval", start_interval_ms),
    ];
    for (field, duration_ms) in durations {
        fields.optional(field, (*duration_ms != 0).then(|| format_duration(*duration_ms)));
    }
    fields.number("healthcheck.retries", u64::from(*retries));
}

/// Adds a secret or config with its version, target path, mode and owner.
fn content(
    fields: &mut SpecFields,
    (kind, name): (&str, &str),
    (version, file): (Option<VersionId>, &FileTarget),
    names: &SpecNames,
) {
    let FileTarget { path, uid, gid, mode } = file;
    let version = match version.map(|version| version.to_string()) {
        None => "latest version".to_owned(),
        Some(id) => match names.versions.get(&id) {
            Some(number) => format!("version {number}"),
            None => format!("version {id}"),
        },
    };
    let mut text = format!("{version} at {path}, mode {mode:o}");
    for (label, owner) in [("uid", uid), ("gid", gid)] {
        if !owner.is_empty() && owner != "0" {
            write!(text, ", {label} {owner}").expect("writing to a String cannot fail");
        }
    }
    fields.entry(&format!("{kind}.{name}"), path, text);
}

fn mount(mount: &Mount) -> String {
    let mut text = match &mount.kind {
        MountKind::Bind {
            source,
            propagation,
            create,
            recursion,
        } => {
            let recursion_note = match recursion {
                BindRecursion::Enabled => "",
                BindRecursion::Disabled => ", without submounts",
                BindRecursion::Writable => ", submounts writable",
                BindRecursion::ReadOnly => ", submounts read-only",
            };
            let create_note = if *create { ", created if missing" } else { "" };
            let separator = if propagation.is_empty() { "" } else { ", " };
            format!(
                "bind {source}:{}{separator}{propagation}{create_note}{recursion_note}",
                mount.destination
            )
        }
        MountKind::Volume {
            name,
            driver,
            driver_options,
            labels,
            no_copy,
            subpath,
        } => {
            let mut text = format!("volume {name}:{}", mount.destination);
            for (label, value) in [("driver", driver), ("subpath", subpath)] {
                if !value.is_empty() {
                    write!(text, ", {label} {value}").expect("writing to a String cannot fail");
                }
            }
            for (label, map) in [("option", driver_options), ("label", labels)] {
                for (key, value) in map {
                    write!(text, ", {label} {key}={value}").expect("writing to a String cannot fail");
                }
            }
            text + if *no_copy { ", nocopy" } else { "" }
        }
        MountKind::Image { image, subpath } => {
            format!("/{subpath} of image {image} at {}", mount.destination)
        }
        MountKind::Tmpfs {
            size_bytes,
            mode,
            options,
        } => {
            let mut text = format!("tmpfs {}", mount.destination);
            if *size_bytes != 0 {
                write!(text, ", size {}", format_size(*size_bytes)).expect("writing to a String cannot fail");
            }
            if *mode != 0 {
                write!(text, ", mode {mode:o}").expect("writing to a String cannot fail");
            }
            if !options.is_empty() {
                write!(text, ", {options}").expect("writing to a String cannot fail");
            }
            text
        }
    };
    if mount.read_only {
        text.push_str(", read-only");
    }
    text
}

fn format_args_json(args: impl AsRef<[String]>) -> String {
    serde_json::to_string(args.as_ref()).expect("a list of strings serializes to JSON")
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
