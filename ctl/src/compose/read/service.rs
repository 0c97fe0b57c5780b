//! Reads the container-level keys of a service. Replicas, placement and update settings are read in `deploy`.

use std::collections::BTreeMap;

use shoal_proto::object::network::OPTION_INTERFACE;
use shoal_proto::object::service::Platform;
use shoal_proto::spec::container::{Device, DnsConfig, HealthCheck, LogDriver, Ulimit};

use super::{
    ModelReader, Section, deploy, engine, environment, hook, mount, port, pull, reference, security,
    shell_words,
};
use crate::compose::model::{
    ContainerFlags, Dependency, DependencyCondition, NetworkAttachment, NetworkMode, Requirement, Service,
    Spanned,
};
use crate::compose::short_syntax;
use crate::compose::source::SourceSpan;
use crate::compose::yaml::key_path::KeyPath;
use crate::compose::yaml::tree::{Node, Value};

pub(super) fn read(
    reader: &mut ModelReader<'_>,
    place: SourceSpan,
    node: &Node,
    path: KeyPath<'_>,
) -> Option<Service> {
    if node.is_null() {
        reader.error(place, path, "the service has no body; expected at least image:");
        return None;
    }
    let s = &reader.as_section(node, path)?;
    let mut labels = environment::labels(reader, s);
    labels.extend(reader.text_map(s, "labels"));
    let (network_mode, networks) = (network_mode(reader, s), networks(reader, s));
    let service = Service {
        span: place,
        image: reader.spanned_text(s, "image"),
        build: s
            .map
            .entry("build")
            .filter(|entry| !entry.value.is_null())
            .map(|entry| entry.span),
        command: command(reader, s, "command"),
        entrypoint: command(reader, s, "entrypoint").map(normalize_entrypoint),
        environment: environment::variables(reader, s),
        labels,
        hostname: hostname(reader, s),
        working_dir: reader.text(s, "working_dir"),
        user: reader.text(s, "user").filter(|user| !user.is_empty()),
        groups: reader.texts(s, "group_add"),
        flags: switches(reader, s),
        stop_signal: reader
            .parse_key(s, "stop_signal", parse_signal)
            .map(|at| at.value),
        stop_grace_ms: reader.duration_ms(s, "stop_grace_period"),
        health: health(reader, s),
        mounts: mount::read(reader, s),
        secrets: reference::read(reader, s, "secrets"),
        configs: reference::read(reader, s, "configs"),
        extra_hosts: hosts(reader, s),
        dns: dns(reader, s),
        cap_add: reader.texts(s, "cap_add"),
        cap_drop: reader.texts(s, "cap_drop"),
        security_opt: security::read(reader, s),
        sysctls: reader.text_map(s, "sysctls"),
        ulimits: ulimits(reader, s),
        devices: devices(reader, s),
        shm_bytes: reader.bytes(s, "shm_size"),
        oom_score_adj: reader
            .parse_key(s, "oom_score_adj", parse_oom_score)
            .map(|at| at.value),
        engine: engine::read(reader, s),
        hooks: hook::read(reader, s),
        pull: pull::read(reader, s),
        platform: reader.parse_key(s, "platform", parse_platform).map(|at| at.value),
        logging: logging(reader, s),
        ports: port::read(reader, s),
        networks,
        network_mode,
        depends_on: depends_on(reader, s),
        container_name: reader.text(s, "container_name").filter(|name| !name.is_empty()),
        profiles: reader.texts(s, "profiles"),
        deploy: deploy::read(reader, s),
    };
    engine::check(reader, s, &service);
    Some(service)
}

/// Reads a command. A list is used as is; a string is split by shell quoting rules.
pub(super) fn command(reader: &mut ModelReader<'_>, s: &Section<'_, '_>, key: &str) -> Option<Vec<String>> {
    let (node, _) = s.get(key).filter(|(node, _)| !node.is_null())?;
    match &node.value {
        Value::Scalar(_) => reader.parse_key(s, key, shell_words::split).map(|at| at.value),
        Value::List(_) | Value::Map(_) => Some(reader.texts(s, key)),
    }
}

/// Converts an empty entrypoint to `[""]`, which the Engine requires in order to clear the image's
/// entrypoint.
fn normalize_entrypoint(entrypoint: Vec<String>) -> Vec<String> {
    if entrypoint.is_empty() {
        vec![String::new()]
    } else {
        entrypoint
    }
}

/// Reads `hostname:` and appends `domainname:`, if set, to form the fully qualified name.
fn hostname(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> Option<String> {
    let hostname = reader.text(s, "hostname")?;
    Some(match reader.text(s, "domainname") {
        Some(domain) => format!("{hostname}.{domain}"),
        None => hostname,
    })
}

fn switches(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> ContainerFlags {
    ContainerFlags {
        tty: reader.flag(s, "tty").unwrap_or_default(),
        stdin_open: reader.flag(s, "stdin_open").unwrap_or_default(),
        read_only: reader.flag(s, "read_only").unwrap_or_default(),
        privileged: reader.flag(s, "privileged").unwrap_or_default(),
        init: reader.flag(s, "init"),
    }
}

fn parse_signal(text: &str) -> Result<String, String> {
    let upper = text.to_ascii_uppercase();
    let text = if upper.starts_with("SIG") { &upper } else { text };
    let name = text.strip_prefix("SIG").unwrap_or(text);
    let number = text.parse::<u8>().is_ok_and(|number| (1..=64).contains(&number));
    let is_valid = name
        .chars()
        .all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || matches!(c, '+' | '-'));
    if number || (is_valid && name.starts_with(|c: char| c.is_ascii_uppercase())) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "{text:?} is not a signal; expected a name such as SIGTERM"
    ))
}

fn parse_oom_score(text: &str) -> Result<i64, String> {
    match text.parse::<i64>() {
        Ok(score) if (-1000..=1000).contains(&score) => Ok(score),
        _ => Err(format!(
            "{text:?} is not a score; expected a number from -1000 to 1000"
        )),
    }
}

pub(super) fn parse_platform(text: &str) -> Result<Platform, String> {
    if ["amd64", "x86_64", "arm64", "aarch64", "arm"].contains(&text) {
        return parse_platform(&format!("linux/{text}"));
    }
    let mut parts = text.split('/');
    let os = parts.next().unwrap_or_default().to_owned();
    let arch = parts.next().unwrap_or_default().to_owned();
    if os != "linux" {
        return Err(format!(
            "unsupported platform {text:?}; expected a Linux platform such as linux/amd64"
        ));
    }
    Ok(Platform { os, arch })
}

fn health(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> Option<HealthCheck> {
    let section = reader.section(s, "healthcheck")?;
    let disabled = reader.flag(&section, "disable").unwrap_or_default();
    let test = section
        .get("test")
        .filter(|(node, _)| !node.is_null())
        .and_then(|(node, path)| match &node.value {
            Value::Scalar(scalar) => Some(vec!["CMD-SHELL".to_owned(), scalar.text.clone()]),
            Value::List(_) => {
                let args = reader.texts(&section, "test");
                let is_valid = matches!(
                    args.first().map(String::as_str),
                    None | Some("NONE" | "CMD" | "CMD-SHELL")
                );
                if !is_valid {
                    reader.error(
                        node.span,
                        path,
                        "the list must begin with NONE, CMD or CMD-SHELL; or give the command as a string",
                    );
                }
                Some(normalize_health_test(args))
            }
            Value::Map(_) => {
                reader.type_error(node, path, "a command");
                None
            }
        });
    if disabled
        && test
            .as_ref()
            .and_then(|test| test.first())
            .is_some_and(|first| first != "NONE")
    {
        let place = section
            .map
            .entry("disable")
            .map_or(s.map.entries[0].span, |entry| entry.span);
        reader.error(
            place,
            section.path.key("disable"),
            "a disabled health check cannot have a test; remove disable or test",
        );
    }
    Some(HealthCheck {
        test: if disabled {
            vec!["NONE".to_owned()]
        } else {
            test.unwrap_or_default()
        },
        interval_ms: reader.duration_ms(&section, "interval").unwrap_or_default(),
        timeout_ms: reader.duration_ms(&section, "timeout").unwrap_or_default(),
        start_period_ms: reader.duration_ms(&section, "start_period").unwrap_or_default(),
        start_interval_ms: reader.duration_ms(&section, "start_interval").unwrap_or_default(),
        retries: reader.number(&section, "retries").unwrap_or_default(),
    })
}

/// Normalises a health check command to match the Engine, which ignores the arguments after `NONE` and passes
/// extra arguments after a `CMD-SHELL` script to the shell.
fn normalize_health_test(mut args: Vec<String>) -> Vec<String> {
    match args.first().map(String::as_str) {
        Some("NONE") => args.truncate(1),
        Some("CMD-SHELL") if args.len() > 2 => {
            drop(args.splice(..1, ["CMD", "/bin/sh", "-c"].map(str::to_owned)))
        }
        _ => {}
    }
    args
}

pub(super) fn hosts(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> Vec<(String, String)> {
    let Some(section) = reader.section(s, "extra_hosts") else {
        return Vec::new();
    };
    let mut out = Vec::new();
    for entry in &section.map.entries {
        for address in reader.spanned_texts_of(&entry.value, section.path.key(&entry.key)) {
            let text = address.value.trim_start_matches('[').trim_end_matches(']');
            if text != "host-gateway" && text.parse::<std::net::IpAddr>().is_err() {
                let message = format!("{text:?} is not an address; expected an IP address or host-gateway");
                reader.error(address.span, section.path.key(&entry.key), message);
                continue;
            }
            out.push((entry.key.clone(), text.to_owned()));
        }
    }
    out
}

fn dns(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> DnsConfig {
    let mut nameservers = Vec::new();
    for server in reader
        .spanned_texts(s, "dns")
        .into_iter()
        .filter(|server| !server.value.is_empty())
    {
        match server.value.parse::<std::net::IpAddr>() {
            Ok(_) => nameservers.push(server.value),
            Err(_) => reader.error(
                server.span,
                s.path.key("dns"),
                format!("{:?} is not an address", server.value),
            ),
        }
    }
    DnsConfig {
        nameservers,
        search: reader.texts(s, "dns_search"),
        options: reader.texts(s, "dns_opt"),
    }
}

pub(super) fn ulimits(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> Vec<Ulimit> {
    let Some(section) = reader.section(s, "ulimits") else {
        return Vec::new();
    };
    let read = |text: &str| match text {
        "unlimited" => Ok(-1),
        _ => text
            .parse::<i64>()
            .ok()
            .filter(|number| *number >= -1)
            .ok_or_else(|| format!("{text:?} is not a limit; expected a number, or -1 for none")),
    };
    let mut out = Vec::new();
    for entry in &section.map.entries {
        let name = entry.key.clone();
        let limit = match entry.value.as_map() {
            None => reader
                .value(&entry.value, section.path.key(&entry.key), read)
                .map(|at| (at.value, at.value)),
            Some(map) => {
                let limits = Section {
                    map,
                    path: section.path.key(&entry.key),
                };
                let soft = reader.parse_key(&limits, "soft", read).map(|at| at.value);
                let hard = reader.parse_key(&limits, "hard", read).map(|at| at.value);
                match (soft, hard) {
                    (Some(soft), hard) => Some((soft, hard.unwrap_or(soft))),
                    (None, Some(hard)) => Some((hard, hard)),
                    (None, None) => None,
                }
            }
        };
        match limit {
            Some((soft, hard)) if hard != -1 && (soft == -1 || soft > hard) => {
                reader.error(
                    entry.span,
                    section.path.key(&entry.key),
                    "the soft limit is above the hard one",
                );
            }
            Some((soft, hard)) => out.push(Ulimit { name, soft, hard }),
            None => {}
        }
    }
    out
}

fn devices(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> Vec<Device> {
    let items = reader.items(s, "devices");
    let list = s.path.key("devices");
    let mut out = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let device = match item.as_scalar() {
            Some(scalar) => short_syntax::device(&scalar.text).map(|(host, container, permissions)| Device {
                host: host.to_owned(),
                container: container.to_owned(),
                permissions: permissions.to_owned(),
            }),
            None => reader.as_section(item, list.item(index)).and_then(|section| {
                let host = reader.text(&section, "source")?;
                let container = reader.text(&section, "target").unwrap_or_else(|| host.clone());
                let permissions = reader
                    .text(&section, "permissions")
                    .unwrap_or_else(|| "rwm".to_owned());
                Some(Device {
                    host,
                    container,
                    permissions,
                })
            }),
        };
        match device {
            Some(device) if device.host.starts_with('/') => out.push(device),
            Some(device) => {
                let message = format!(
                    "{:?} is not a host path; named devices are not supported yet",
                    device.host
                );
                reader.error(item.span, list.item(index), message);
            }
            None => reader.error(
                item.span,
                list.item(index),
                "expected host[:container[:permissions]]",
            ),
        }
    }
    out
}

fn logging(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> Option<LogDriver> {
    let section = reader.section(s, "logging")?;
    Some(LogDriver {
        name: reader.text(&section, "driver").unwrap_or_default(),
        options: reader.text_map(&section, "options"),
    })
}

fn network_mode(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> Option<Spanned<NetworkMode>> {
    let (node, path) = s.get("network_mode").filter(|(node, _)| !node.is_null())?;
    let mode = match node.as_scalar().map(|scalar| scalar.text.as_str()) {
        Some("host") => NetworkMode::Host,
        Some("none") => NetworkMode::None,
        Some("") => return None,
        Some(mode) if !mode.contains(':') => {
            reader.warning(
                node.span,
                path,
                format!(
                    "{mode} is ignored, as in Swarm; the service uses the networks under networks:, or the \
                 stack's default network"
                ),
            );
            return None;
        }
        _ => {
            reader.type_error(
                node,
                path,
                "a supported network mode; expected host or none, or use networks:",
            );
            return None;
        }
    };
    if let Some(networks) = s.map.entry("networks").filter(|entry| !entry.value.is_null()) {
        reader.warning(
            networks.span,
            s.path.key("networks"),
            "network_mode: is ignored when networks: is set, as in Swarm",
        );
        return None;
    }
    Some(Spanned {
        value: mode,
        span: node.span,
    })
}

fn networks(
    reader: &mut ModelReader<'_>,
    s: &Section<'_, '_>,
) -> BTreeMap<String, Spanned<NetworkAttachment>> {
    let mut out = BTreeMap::new();
    let Some(section) = reader.section(s, "networks") else {
        return out;
    };
    for entry in &section.map.entries {
        let value = match reader.entry_section(&section, entry) {
            Some(attachment) => self::attachment(reader, &attachment),
            None => NetworkAttachment::default(),
        };
        out.insert(
            entry.key.clone(),
            Spanned {
                value,
                span: entry.span,
            },
        );
    }
    out
}

fn attachment(reader: &mut ModelReader<'_>, section: &Section<'_, '_>) -> NetworkAttachment {
    let mut driver_options = reader.text_map(section, "driver_opts");
    let name = reader.parse_key(section, "interface_name", |text| {
        let is_allowed = |c: char| !c.is_whitespace() && !matches!(c, '/' | ':');
        match (1..=15).contains(&text.len()) && text.chars().all(is_allowed) {
            true => Ok(text.to_owned()),
            false => Err(format!(
                "invalid interface name {text:?}; expected 1 to 15 characters, such as eth5"
            )),
        }
    });
    if let Some(name) = name {
        driver_options.insert(OPTION_INTERFACE.to_owned(), name.value);
    }
    NetworkAttachment {
        aliases: reader.texts(section, "aliases"),
        aliases_only: reader.flag(section, "use_service_name_alias") == Some(false),
        driver_options,
    }
}

fn depends_on(reader: &mut ModelReader<'_>, s: &Section<'_, '_>) -> BTreeMap<String, Spanned<Dependency>> {
    let mut out = BTreeMap::new();
    let Some(section) = reader.section(s, "depends_on") else {
        return out;
    };
    for entry in &section.map.entries {
        let mut dependency = Dependency {
            condition: DependencyCondition::Started,
            requirement: Requirement::Required,
            restart: false,
        };
        if let Some(details) = reader.entry_section(&section, entry) {
            let condition = reader.parse_key(&details, "condition", |text| match text {
                "service_started" => Ok(DependencyCondition::Started),
                "service_healthy" => Ok(DependencyCondition::Healthy),
                "service_completed_successfully" => Ok(DependencyCondition::Completed),
                _ => Err(format!(
                    "{text:?} is not a condition; expected service_started, service_healthy or \
                     service_completed_successfully"
                )),
            });
            dependency.condition = condition.map(|at| at.value).unwrap_or_default();
            if reader.flag(&details, "required") == Some(false) {
                dependency.requirement = Requirement::Optional;
            }
            dependency.restart = reader.flag(&details, "restart") == Some(true);
        }
        out.insert(
            entry.key.clone(),
            Spanned {
                value: dependency,
                span: entry.span,
            },
        );
    }
    out
}
