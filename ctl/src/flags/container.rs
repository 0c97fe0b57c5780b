//! Flags for the container's process, environment and privileges.

use anyhow::{Context as _, bail};
use shoal_compose::source::MAX_FILE_BYTES;
use shoal_proto::limits::LIST_ENTRIES_MAX;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::{ContainerSpec, Ulimit};
use shoal_proto::spec::docker_api::DockerApi;
use shoal_text::values::{env_file_text, normalize_capability, parse_duration_ms};

use super::FlagAction::{Set, Switch, Unsupported};
use super::{Flag, insert, parse_key_value, remove, remove_by, remove_key, set};
use crate::input::read_text;

pub(super) fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    &mut spec.template.container
}

/// Each entry has a name, a value name and example, help text and an action that applies `v` to spec `s`.
pub(super) static PROCESS_FLAGS: &[Flag] = &[
    Flag::update(
        "image",
        ("IMAGE", "nginx:1.27"),
        "Image to run",
        Set(|s, v| {
            container(s).image = v.to_owned();
            container(s).image_digest = None;
            Ok(())
        }),
    ),
    Flag::update(
        "args",
        ("ARGS", "httpd -f"),
        "Command arguments, split using shell rules",
        Set(|s, v| set(&mut container(s).command, split_arguments(v))),
    ),
    Flag::new(
        "entrypoint",
        ("COMMAND", "/bin/start -v"),
        "Replace the image's entrypoint",
        Set(|s, v| set(&mut container(s).entrypoint, split_arguments(v))),
    ),
    Flag::new(
        "hostname",
        ("NAME", "web-{{.Task.Slot}}"),
        "Hostname of the container",
        Set(|s, v| set_text(&mut container(s).hostname, v)),
    ),
    Flag::new(
        "workdir",
        ("DIR", "/srv"),
        "Working directory",
        Set(|s, v| set_text(&mut container(s).dir, v)),
    )
    .short('w'),
    Flag::new(
        "user",
        ("USER", "1000:1000"),
        "User to run as, USER[:GROUP]",
        Set(|s, v| set_text(&mut container(s).user, v)),
    )
    .short('u'),
    Flag::update(
        "group-rm",
        ("GROUP", "audio"),
        "Remove a supplementary group",
        Set(|s, v| remove(&mut container(s).groups, "group", v)),
    ),
    Flag::create(
        "group",
        ("GROUP", "audio"),
        "Add a supplementary group",
        Set(|s, v| push_unique(&mut container(s).groups, v)),
    )
    .on_update("group-add"),
    Flag::new(
        "tty",
        ("BOOL", "true"),
        "Allocate a terminal",
        Switch(|s, v| container(s).tty = v),
    )
    .short('t'),
    Flag::new(
        "read-only",
        ("BOOL", "true"),
        "Make the root file system read-only",
        Switch(|s, v| container(s).read_only = v),
    ),
    Flag::new(
        "init",
        ("BOOL", "true"),
        "Run an init as PID 1",
        Switch(|s, v| container(s).init = Some(v)),
    ),
    Flag::new(
        "stop-signal",
        ("SIGNAL", "SIGINT"),
        "Signal that stops the container",
        Set(|s, v| set_text(&mut container(s).stop_signal, v)),
    ),
    Flag::new(
        "stop-grace-period",
        ("DURATION", "30s"),
        "Time to wait before killing a stopping container (default 10s)",
        Set(|s, v| set(&mut container(s).stop_grace_ms, parse_duration_ms(v))),
    ),
];

pub(super) static ENVIRONMENT_FLAGS: &[Flag] = &[
    Flag::new(
        "docker-api",
        ("ACCESS", "read-only"),
        "Access to Shoal's Docker API: read-only (on any node), limited (a mount that only reads), node-info (on workers), off, or auto (by a socket mount)",
        Set(|s, v| match v {
            "auto" => set(&mut s.template.docker_api, anyhow::Ok(None)),
            access => set(&mut s.template.docker_api, access.parse::<DockerApi>()),
        }),
    ),
    Flag::new(
        "isolation",
        ("MODE", "default"),
        "Isolation technology",
        Unsupported("isolation applies only to Windows containers, which are not supported: remove the flag"),
    ),
    Flag::new(
        "credential-spec",
        ("SPEC", "file://x"),
        "Windows credential spec",
        Unsupported(
            "credential specs apply only to Windows containers, which are not supported: remove the flag",
        ),
    ),
    Flag::update(
        "force",
        ("BOOL", "true"),
        "Replace all tasks even if nothing changed",
        Switch(|s, v| s.template.force_update += u64::from(v)),
    ),
    Flag::create(
        "env-file",
        ("FILE", "prod.env"),
        "Read environment variables from a file",
        Set(|s, v| set_env_from_file(&mut container(s).env, v)),
    ),
    Flag::update(
        "env-rm",
        ("NAME", "COLOR"),
        "Remove an environment variable",
        Set(|s, v| remove_by(&mut container(s).env, "environment variable", v, |e| key_of(e))),
    ),
    Flag::create(
        "env",
        ("KEY=VALUE", "COLOR=blue"),
        "Set an environment variable; a name alone takes its value from the local environment",
        Set(|s, v| set_env(&mut container(s).env, v)),
    )
    .short('e'),
    Flag::update(
        "env-add",
        ("KEY=VALUE", "COLOR=blue"),
        "Set an environment variable",
        Set(|s, v| set_env(&mut container(s).env, v)),
    ),
    Flag::update(
        "container-label-rm",
        ("KEY", "tier"),
        "Remove a container label",
        Set(|s, v| remove_key(&mut container(s).labels, "container label", v)),
    ),
    Flag::create(
        "container-label",
        ("KEY=VALUE", "tier=front"),
        "Set a container label",
        Set(|s, v| insert(&mut container(s).labels, v)),
    )
    .on_update("container-label-add"),
    Flag::new(
        "cap-add",
        ("CAPABILITY", "CAP_NET_ADMIN"),
        "Add a capability; RESET clears the previously added ones",
        Set(|s, v| {
            let container = container(s);
            move_capability(v, &mut container.cap_drop, &mut container.cap_add)
        }),
    ),
    Flag::new(
        "cap-drop",
        ("CAPABILITY", "CAP_CHOWN"),
        "Drop a capability; RESET clears the previously dropped ones",
        Set(|s, v| {
            let container = container(s);
            move_capability(v, &mut container.cap_add, &mut container.cap_drop)
        }),
    ),
    Flag::update(
        "sysctl-rm",
        ("KEY", "net.core.somaxconn"),
        "Remove a kernel parameter (sysctl)",
        Set(|s, v| remove_key(&mut container(s).sysctls, "sysctl", v)),
    ),
    Flag::create(
        "sysctl",
        ("KEY=VALUE", "net.core.somaxconn=1024"),
        "Set a kernel parameter (sysctl) in the container",
        Set(|s, v| insert(&mut container(s).sysctls, v)),
    )
    .on_update("sysctl-add"),
    Flag::update(
        "ulimit-rm",
        ("NAME", "nofile"),
        "Remove a ulimit",
        Set(|s, v| remove_by(&mut container(s).ulimits, "ulimit", v, |u| &u.name)),
    ),
    Flag::create(
        "ulimit",
        ("NAME=SOFT[:HARD]", "nofile=1024:2048"),
        "Set a ulimit",
        Set(ulimit_add),
    )
    .on_update("ulimit-add"),
];

/// Sets an optional string. An empty value clears it.
fn set_text(field: &mut Option<String>, value: &str) -> anyhow::Result<()> {
    *field = (!value.is_empty()).then(|| value.to_owned());
    Ok(())
}

fn push_unique(list: &mut Vec<String>, value: &str) -> anyhow::Result<()> {
    if !list.iter().any(|v| v == value) {
        list.push(value.to_owned());
    }
    Ok(())
}

pub(super) fn is_reset(capability: &str) -> bool {
    capability.eq_ignore_ascii_case("RESET")
}

/// Moves a capability to the list `to`. As in Docker, the name `RESET` empties that list instead.
fn move_capability(name: &str, from: &mut Vec<String>, to: &mut Vec<String>) -> anyhow::Result<()> {
    if is_reset(name) {
        to.clear();
        return Ok(());
    }
    let capability = normalize_capability(name);
    from.retain(|other| *other != capability);
    push_unique(to, &capability)
}

fn key_of(entry: &str) -> &str {
    entry.split_once('=').map_or(entry, |(key, _)| key)
}

/// Sets `NAME=value` in `list`, replacing any existing entry. A bare `NAME` takes its value from the CLI's
/// environment, or removes the entry if the variable is unset there.
pub(crate) fn set_env(list: &mut Vec<String>, entry: &str) -> anyhow::Result<()> {
    let key = key_of(entry).to_owned();
    if key.is_empty() {
        bail!("a variable name is required before the =");
    }
    let entry = if entry.contains('=') {
        Some(entry.to_owned())
    } else {
        std::env::var(&key).ok().map(|v| format!("{key}={v}"))
    };
    match (list.iter().position(|e| key_of(e) == key), entry) {
        (Some(index), Some(entry)) => list[index] = entry,
        (None, Some(entry)) => list.push(entry),
        (Some(index), None) => drop(list.remove(index)),
        (None, None) => {}
    }
    Ok(())
}

/// Applies [`set_env`] to each line of a file, skipping blank lines and comments.
pub(crate) fn set_env_from_file(list: &mut Vec<String>, path: &str) -> anyhow::Result<()> {
    let cannot_read = || format!("cannot read {path}");
    let content = std::fs::File::open(path)
        .and_then(|file| read_text(file, MAX_FILE_BYTES))
        .with_context(cannot_read)?;
    let text = env_file_text(&content).with_context(cannot_read)?;
    for line in text
        .lines()
        .map(str::trim_start)
        .filter(|l| !l.is_empty() && !l.starts_with('#'))
    {
        set_env(list, line)?;
        if list.len() > LIST_ENTRIES_MAX {
            bail!("{path} sets too many variables, the limit is {LIST_ENTRIES_MAX}");
        }
    }
    Ok(())
}

/// Applies `NAME=SOFT[:HARD]`, replacing any ulimit of that name.
fn ulimit_add(spec: &mut ServiceSpec, entry: &str) -> anyhow::Result<()> {
    let (name, limits) = parse_key_value(entry)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((&limits, &limits));
    let limit = |text: &str| match text {
        "unlimited" => Ok(-1),
        _ => text
            .parse()
            .context("expected name=soft:hard, such as nofile=1024:2048"),
    };
    let (soft, hard) = (limit(soft)?, limit(hard)?);
    container(spec).ulimits.retain(|u| u.name != name);
    container(spec).ulimits.push(Ulimit { name, soft, hard });
    Ok(())
}

/// Splits a command line at whitespace, honouring shell quotes and backslashes. Performs no expansion.
/// As in Docker's flags, and unlike in a shell or a Compose file, a backslash inside double quotes escapes any
/// character.
fn split_arguments(text: &str) -> anyhow::Result<Vec<String>> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote: Option<char> = None;
    let mut chars = text.chars();
    while let Some(character) = chars.next() {
        match (quote, character) {
            (Some(open), close) if open == close => quote = None,
            (Some('"') | None, '\\') => word.get_or_insert_default().extend(chars.next()),
            (None, open @ ('"' | '\'')) => {
                quote = Some(open);
                word.get_or_insert_default();
            }
            (None, blank) if blank.is_whitespace() => words.extend(word.take()),
            (_, other) => word.get_or_insert_default().push(other),
        }
    }
    if quote.is_some() {
        bail!("{text:?} has an unclosed quote");
    }
    words.extend(word);
    Ok(words)
}
