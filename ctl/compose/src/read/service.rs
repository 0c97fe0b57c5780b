//! Reads the container-level keys of a service. Replicas, placement and update settings are read in `deploy`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use shoal_proto::object::network::OPTION_INTERFACE;
use shoal_proto::object::service::{NetworkTarget, Platform, ServiceSettings, TaskTemplate};
use shoal_proto::spec::container::{ContainerSpec, Device, DnsConfig, HealthCheck, LogDriver, Ulimit};
use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_proto::spec::option::{OptionKind, PLAIN_OPTIONS};
use shoal_proto::value::InvalidValue;
use shoal_text::values::{normalize_capability, parse_ulimit, split_command};

use super::{
    ModelReader, Section, deploy, engine, environment, hook, mount, port, pull, reference, security,
};
use crate::model::{NetworkAttachment, Service, Spanned};
use crate::short_syntax;
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::{Entry, Node, Value};

pub(super) fn read(reader: &mut ModelReader<'_>, entry: &Entry, path: KeyPath<'_>) -> Option<Service> {
    let span = entry.span;
    if entry.value.is_null() {
        return reader.reject(span, path, "the service has no body; expected at least image:");
    }
    let section = &reader.as_section(&entry.value, path)?;
    let mut service = Service {
        span,
        settings: ServiceSettings::default(),
        template: TaskTemplate {
            container: container(reader, section),
            log_driver: logging(reader, section),
            ..TaskTemplate::default()
        },
        image: reader.spanned_text(section, "image"),
        build: section.key_span("build"),
        dnsrr: None,
        strategy: None,
        restart: None,
        mounts: mount::read(reader, section),
        secrets: reader.list(section, "secrets", reference::read),
        secret_env: BTreeMap::new(),
        configs: reader.list(section, "configs", reference::read),
        ports: port::read(reader, section, "ports"),
        apart_from: Vec::new(),
        routes: Vec::new(),
        backups: Vec::new(),
        network_mode: network_mode(reader, section),
        networks: by_name(reader, section, "networks", attachment),
        depends_on: by_name(reader, section, "depends_on", dependency),
        container_name: reader
            .text(section, "container_name")
            .filter(|name| !name.is_empty()),
        profiles: reader.texts(section, "profiles"),
    };
    service.settings.declares_port = port::exposes_tcp(reader, section);
    deploy::read(reader, section, &mut service);
    engine::check(reader, section, &service);
    Some(service)
}

/// Reads the container spec. `convert` adds the image, mounts, secrets and configs.
fn container(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> ContainerSpec {
    let mut labels = environment::labels(reader, service);
    labels.extend(reader.text_map(service, "labels"));
    let hosts = hosts(reader, service).into_iter();
    let cap_add = capabilities(reader, service, "cap_add");
    // A capability in both lists is added.
    let cap_drop = &capabilities(reader, service, "cap_drop") - &cap_add;
    let mut spec = ContainerSpec {
        entrypoint: command(reader, service, "entrypoint").map(normalize_entrypoint),
        command: command(reader, service, "command"),
        env: environment::entries(environment::variables(reader, service)),
        labels,
        hostname: hostname(reader, service),
        dir: reader.text(service, "working_dir"),
        user: reader.text(service, "user").filter(|user| !user.is_empty()),
        groups: reader.texts(service, "group_add"),
        tty: reader.is_true(service, "tty"),
        open_stdin: reader.is_true(service, "stdin_open"),
        read_only: reader.is_true(service, "read_only"),
        init: reader.flag(service, "init"),
        stop_signal: reader.parse(service, "stop_signal", parse_signal),
        stop_grace_ms: reader.duration_ms(service, "stop_grace_period"),
        health: health(reader, service),
        hosts: hosts.map(|(name, address)| format!("{address} {name}")).collect(),
        dns: dns(reader, service),
        cap_add: cap_add.into_iter().collect(),
        cap_drop: cap_drop.into_iter().collect(),
        privileged: reader.is_true(service, "privileged"),
        security_opt: reader.parse_texts(service, "security_opt", security::normalize),
        sysctls: reader.text_map(service, "sysctls"),
        ulimits: ulimits(reader, service),
        devices: reader.list(service, "devices", device),
        shm_bytes: reader.bytes(service, "shm_size"),
        pull: pull::read(reader, service),
        engine: engine::read(reader, service),
        hooks: hook::read(reader, service),
        ..ContainerSpec::default()
    };
    plain_options(reader, service, &mut spec);
    spec
}

fn plain_options(reader: &mut ModelReader<'_>, service: &Section<'_, '_>, spec: &mut ContainerSpec) {
    for option in PLAIN_OPTIONS {
        let key = option.compose_key;
        match &option.kind {
            OptionKind::Switch(field) => (field.set)(spec, reader.is_true(service, key)),
            OptionKind::Integer(field, range, noun) => {
                let (min, max) = (range.start(), range.end());
                let parse = |text: &str| match text.parse::<i64>() {
                    Ok(number) if range.contains(&number) => Ok(number),
                    _ => Err(format!(
                        "{text:?} is not {noun}; expected a number from {min} to {max}"
                    )),
                };
                (field.set)(spec, reader.parse(service, key, parse));
            }
            OptionKind::Text(field, validate) => {
                (field.set)(spec, reader.parse(service, key, validate).unwrap_or_default());
            }
        }
    }
}

/// Reads a list of capabilities as normalised names. `ALL` replaces the rest of the list.
fn capabilities(reader: &mut ModelReader<'_>, service: &Section<'_, '_>, key: &str) -> BTreeSet<String> {
    let names = reader.texts(service, key);
    let mut names: BTreeSet<String> = names.iter().map(|name| normalize_capability(name)).collect();
    if names.contains("ALL") {
        names.retain(|name| name == "ALL");
    }
    names
}

/// Reads a command. A list is used as is; a string is split by shell quoting rules.
pub(super) fn command(
    reader: &mut ModelReader<'_>,
    parent: &Section<'_, '_>,
    key: &str,
) -> Option<Vec<String>> {
    match parent.get(key)?.0.value {
        Value::Scalar(_) => reader.parse(parent, key, split_command),
        Value::List(_) | Value::Map(_) => Some(reader.texts(parent, key)),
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
fn hostname(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> Option<String> {
    let hostname = reader.text(service, "hostname")?;
    Some(match reader.text(service, "domainname") {
        Some(domain) => format!("{hostname}.{domain}"),
        None => hostname,
    })
}

/// Accepts a signal number from 1 to 64, or anything that looks like a signal name, such as `SIGRTMIN+3`.
fn parse_signal(text: &str) -> Result<String, InvalidValue> {
    let upper = text.to_ascii_uppercase();
    let text = if upper.starts_with("SIG") { &upper } else { text };
    let name = text.strip_prefix("SIG").unwrap_or(text);
    let is_number = text.parse::<u8>().is_ok_and(|number| (1..=64).contains(&number));
    let has_name_chars = name
        .chars()
        .all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || matches!(c, '+' | '-'));
    if is_number || (has_name_chars && name.starts_with(|c: char| c.is_ascii_uppercase())) {
        return Ok(text.to_owned());
    }
    Err(InvalidValue(format!(
        "{text:?} is not a signal; expected a name such as SIGTERM"
    )))
}

/// Parses `os/arch` and ignores any variant. A bare common architecture, such as `arm64`, implies Linux.
pub(super) fn parse_platform(text: &str) -> Result<Platform, InvalidValue> {
    if ["amd64", "x86_64", "arm64", "aarch64", "arm"].contains(&text) {
        return parse_platform(&format!("linux/{text}"));
    }
    let mut parts = text.split('/');
    let os = parts.next().unwrap_or_default().to_owned();
    let arch = parts.next().unwrap_or_default().to_owned();
    if os != "linux" {
        return Err(InvalidValue(format!(
            "unsupported platform {text:?}; expected a Linux platform such as linux/amd64"
        )));
    }
    Ok(Platform { os, arch })
}

fn health(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> Option<HealthCheck> {
    let section = reader.section(service, "healthcheck")?;
    let mut test = health_test(reader, &section).unwrap_or_default();
    if let Some(span) = section.key_span("disable")
        && reader.is_true(&section, "disable")
    {
        if test.first().is_some_and(|first| first != "NONE") {
            let message = "a disabled health check cannot have a test; remove disable or test";
            reader.error(span, section.path.key("disable"), message);
        }
        test = vec!["NONE".to_owned()];
    }
    Some(HealthCheck {
        test,
        interval_ms: reader.duration_ms(&section, "interval").unwrap_or_default(),
        timeout_ms: reader.duration_ms(&section, "timeout").unwrap_or_default(),
        start_period_ms: reader.duration_ms(&section, "start_period").unwrap_or_default(),
        start_interval_ms: reader.duration_ms(&section, "start_interval").unwrap_or_default(),
        retries: reader.number(&section, "retries").unwrap_or_default(),
    })
}

/// Reads a health check command and normalises it to match the Engine, which ignores the arguments after `NONE`
/// and passes extra arguments after a `CMD-SHELL` script to the shell.
fn health_test(reader: &mut ModelReader<'_>, section: &Section<'_, '_>) -> Option<Vec<String>> {
    let (node, path) = section.get("test")?;
    let mut args = match &node.value {
        Value::Scalar(scalar) => vec!["CMD-SHELL".to_owned(), scalar.text.clone()],
        Value::List(_) => reader.texts(section, "test"),
        Value::Map(_) => {
            reader.type_error(node, path, "a command");
            return None;
        }
    };
    match args.first()?.as_str() {
        "NONE" => args.truncate(1),
        // Spell out the shell: `[CMD-SHELL, script, arg]` becomes `[CMD, /bin/sh, -c, script, arg]`.
        "CMD-SHELL" if args.len() > 2 => drop(args.splice(..1, ["CMD", "/bin/sh", "-c"].map(str::to_owned))),
        "CMD" | "CMD-SHELL" => {}
        _ => {
            let message = "the list must begin with NONE, CMD or CMD-SHELL; or give the command as a string";
            reader.error(node.span, path, message);
        }
    }
    Some(args)
}

/// Reads `extra_hosts:` as `(name, address)` pairs.
pub(super) fn hosts(reader: &mut ModelReader<'_>, parent: &Section<'_, '_>) -> Vec<(String, String)> {
    let section = reader.section_or_empty(parent, "extra_hosts");
    let mut out = Vec::new();
    for entry in &section.map.entries {
        let path = section.path.key(&entry.key);
        for address in reader.list_of(&entry.value, path, ModelReader::as_text) {
            let text = address.value.trim_start_matches('[').trim_end_matches(']');
            if text == "host-gateway" || text.parse::<IpAddr>().is_ok() {
                out.push((entry.key.clone(), text.to_owned()));
            } else {
                let message = format!("{text:?} is not an address; expected an IP address or host-gateway");
                reader.error(address.span, path, message);
            }
        }
    }
    out
}

fn dns(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> DnsConfig {
    let mut nameservers = reader.parse_texts(service, "dns", |_, text| match text.parse::<IpAddr>() {
        Err(_) if !text.is_empty() => Err(format!("{text:?} is not an address")),
        _ => Ok(text.to_owned()),
    });
    nameservers.retain(|server| !server.is_empty());
    DnsConfig {
        nameservers,
        search: reader.texts(service, "dns_search"),
        options: reader.texts(service, "dns_opt"),
    }
}

/// Reads `ulimits:`. A single value sets both the soft and the hard limit, and -1 means unlimited.
pub(super) fn ulimits(reader: &mut ModelReader<'_>, parent: &Section<'_, '_>) -> Vec<Ulimit> {
    let section = reader.section_or_empty(parent, "ulimits");
    let ulimit = |entry: &Entry| {
        let (name, path) = (entry.key.clone(), section.path.key(&entry.key));
        let (soft, hard) = match entry.value.as_map() {
            None => (Some(reader.value(&entry.value, path, parse_ulimit)?.value), None),
            Some(map) => (
                reader.parse(&Section { map, path }, "soft", parse_ulimit),
                reader.parse(&Section { map, path }, "hard", parse_ulimit),
            ),
        };
        // A missing limit defaults to the other one.
        let (soft, hard) = (soft.or(hard)?, hard.or(soft)?);
        if hard != -1 && (soft == -1 || soft > hard) {
            return reader.reject(entry.span, path, "the soft limit is above the hard one");
        }
        Some(Ulimit { name, soft, hard })
    };
    section.map.entries.iter().filter_map(ulimit).collect()
}

fn device(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<Device> {
    let device = match item.as_scalar() {
        Some(scalar) => short_syntax::device(&scalar.text).map(|(host, container, permissions)| Device {
            host: host.to_owned(),
            container: container.to_owned(),
            permissions: permissions.to_owned(),
        }),
        None => reader.as_section(item, path).and_then(|section| {
            let host = reader.text(&section, "source")?;
            Some(Device {
                container: reader.text(&section, "target").unwrap_or_else(|| host.clone()),
                permissions: reader
                    .text(&section, "permissions")
                    .unwrap_or_else(|| "rwm".to_owned()),
                host,
            })
        }),
    };
    let message = match device {
        Some(device) if device.host.starts_with('/') => return Some(device),
        Some(Device { host, .. }) => {
            format!("{host:?} is not a host path; named devices are not supported yet")
        }
        None => "expected host[:container[:permissions]]".to_owned(),
    };
    reader.reject(item.span, path, message)
}

fn logging(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> Option<LogDriver> {
    let section = reader.section(service, "logging")?;
    Some(LogDriver {
        name: reader.text(&section, "driver").unwrap_or_default(),
        options: reader.text_map(&section, "options"),
    })
}

/// Reads `network_mode:`. Returns `None` unless it is `host` or `none` and `networks:` is absent.
fn network_mode(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> Option<Spanned<NetworkTarget>> {
    let (node, path) = service.get("network_mode")?;
    let mode = match node.as_scalar().map(|scalar| scalar.text.as_str()) {
        Some("host") => NetworkTarget::Host,
        Some("none") => NetworkTarget::None,
        Some("") => return None,
        Some(mode) if !mode.contains(':') => {
            let message = format!(
                "{mode} is ignored, as in Swarm; the service uses the networks under networks:, or the \
                 stack's default network"
            );
            reader.warning(node.span, path, message);
            return None;
        }
        _ => {
            let expected = "a supported network mode; expected host or none, or use networks:";
            reader.type_error(node, path, expected);
            return None;
        }
    };
    if let Some(span) = service.key_span("networks") {
        let message = "network_mode: is ignored when networks: is set, as in Swarm";
        reader.warning(span, service.path.key("networks"), message);
        return None;
    }
    Some(node.span.wrap(mode))
}

/// Reads a mapping from names to optional settings, such as `networks:`.
fn by_name<T>(
    reader: &mut ModelReader<'_>,
    service: &Section<'_, '_>,
    key: &str,
    read: fn(&mut ModelReader<'_>, &str, &Section<'_, '_>) -> T,
) -> BTreeMap<String, Spanned<T>> {
    let section = reader.section_or_empty(service, key);
    let mut out = BTreeMap::new();
    for Entry { key, span, value } in &section.map.entries {
        let settings = reader.as_section_or_empty(Some(value), section.path.key(key));
        out.insert(key.clone(), span.wrap(read(reader, key, &settings)));
    }
    out
}

/// Reads the settings of one entry of a service's `networks:`.
fn attachment(reader: &mut ModelReader<'_>, _network: &str, section: &Section<'_, '_>) -> NetworkAttachment {
    let mut driver_options = reader.text_map(section, "driver_opts");
    let name = reader.parse(section, "interface_name", |text| {
        let is_allowed = |c: char| !c.is_whitespace() && !matches!(c, '/' | ':');
        match (1..=15).contains(&text.len()) && text.chars().all(is_allowed) {
            true => Ok(text.to_owned()),
            false => Err(format!(
                "invalid interface name {text:?}; expected 1 to 15 characters, such as eth5"
            )),
        }
    });
    if let Some(name) = name {
        driver_options.insert(OPTION_INTERFACE.to_owned(), name);
    }
    NetworkAttachment {
        aliases: reader.texts(section, "aliases"),
        aliases_only: reader.flag(section, "use_service_name_alias") == Some(false),
        driver_options,
    }
}

/// Reads the settings of one entry of `depends_on:`.
fn dependency(reader: &mut ModelReader<'_>, service: &str, section: &Section<'_, '_>) -> Dependency {
    let condition = reader.parse(section, "condition", |text| match text {
        "service_started" => Ok(Condition::Started),
        "service_healthy" => Ok(Condition::Healthy),
        "service_completed_successfully" => Ok(Condition::Completed),
        _ => Err(format!(
            "{text:?} is not a condition; expected service_started, service_healthy or \
             service_completed_successfully"
        )),
    });
    Dependency {
        service: service.to_owned(),
        condition: condition.unwrap_or_default(),
        required: reader.flag(section, "required").unwrap_or(true),
        restart: reader.is_true(section, "restart"),
    }
}
