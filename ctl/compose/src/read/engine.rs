//! Reads the service keys that are passed through to the Docker Engine: namespace modes, cgroup settings, CPU
//! shares and block I/O limits.

use shoal_proto::spec::engine::{self, BlockIo, DeviceRate, EngineOptions, IpcMode, NamespaceMode};
use shoal_proto::value::InvalidValue;
use shoal_text::values::parse_bytes;

use super::{ModelReader, Section};
use crate::model::Service;

/// Reads the Engine options of one service, except those in `PLAIN_OPTIONS`.
pub(super) fn read(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> EngineOptions {
    let cgroup = reader.parse(service, "cgroup", parse_namespace_mode);
    let legacy_cgroup = reader.parse(service, "cgroupns_mode", parse_namespace_mode);
    EngineOptions {
        ipc: reader.parse(service, "ipc", parse_ipc_mode).unwrap_or_default(),
        pid: reader
            .parse(service, "pid", parse_namespace_mode)
            .unwrap_or_default(),
        uts: reader
            .parse(service, "uts", parse_namespace_mode)
            .unwrap_or_default(),
        users: reader
            .parse(service, "userns_mode", parse_namespace_mode)
            .unwrap_or_default(),
        cgroup: cgroup.or(legacy_cgroup).unwrap_or_default(),
        cpu_shares: reader.number(service, "cpu_shares").unwrap_or_default(),
        memory_swap_bytes: reader
            .parse(service, "memswap_limit", swap)
            .filter(|bytes| *bytes != 0),
        swappiness: reader.parse(service, "mem_swappiness", |text| {
            engine::validate_swappiness(number(text)?)
        }),
        block_io: block_io(reader, service),
        device_rules: reader.parse_texts(service, "device_cgroup_rules", |_, rule| {
            engine::validate_device_rule(rule)
        }),
        storage: reader.text_map(service, "storage_opt"),
        annotations: reader.text_map(service, "annotations"),
        // If `hostname` is set, `domainname` is read as part of the host name instead.
        domain_name: match reader.text(service, "hostname") {
            Some(_) => String::new(),
            None => reader.text(service, "domainname").unwrap_or_default(),
        },
        ..EngineOptions::default()
    }
}

/// Reports incompatible Engine options at the conflicting key.
pub(super) fn check(reader: &mut ModelReader<'_>, section: &Section<'_, '_>, service: &Service) {
    let container = &service.template.container;
    let memory_bytes = service.template.resources.limits.memory_bytes;
    if let Some((key, reason)) = container
        .engine
        .conflict(container.hostname.as_deref(), memory_bytes)
    {
        reader.error(
            section.key_span(key).unwrap_or(service.span),
            section.path.key(key),
            reason,
        );
    }
}

fn parse_namespace_mode(text: &str) -> Result<NamespaceMode, InvalidValue> {
    match text {
        "private" => Ok(NamespaceMode::Private),
        "host" => Ok(NamespaceMode::Host),
        _ => Err(invalid_mode(text, "host or private")),
    }
}

fn parse_ipc_mode(text: &str) -> Result<IpcMode, InvalidValue> {
    match text {
        "none" => Ok(IpcMode::None),
        "private" => Ok(IpcMode::Private),
        "shareable" => Ok(IpcMode::Shareable),
        "host" => Ok(IpcMode::Host),
        _ => Err(invalid_mode(text, "none, private, shareable or host")),
    }
}

/// Returns the error for a namespace mode. The `service:` and `container:` modes cannot work across nodes.
fn invalid_mode(text: &str, expected: &str) -> InvalidValue {
    if text.starts_with("service:") || text.starts_with("container:") {
        let problem = "shares the namespace of another container, which may be on another node";
        return InvalidValue(format!("{text:?} {problem}; expected {expected}"));
    }
    InvalidValue(format!("invalid value {text:?}; expected {expected}"))
}

fn number(text: &str) -> Result<u32, InvalidValue> {
    text.parse()
        .map_err(|_| InvalidValue(format!("{text:?} is not a number")))
}

/// Parses `memswap_limit`, the total of memory and swap in bytes. -1 means unlimited swap.
fn swap(text: &str) -> Result<i64, InvalidValue> {
    if text == "-1" {
        return Ok(-1);
    }
    let bytes = parse_bytes(text)?;
    i64::try_from(bytes).map_err(|_| InvalidValue(format!("{text:?} is too large")))
}

/// Reads `blkio_config:`.
fn block_io(reader: &mut ModelReader<'_>, service_section: &Section<'_, '_>) -> BlockIo {
    let io = &reader.section_or_empty(service_section, "blkio_config");
    let weight = |text: &str| engine::validate_weight(number(text)?);
    let count = |text: &str| {
        let number = text.parse::<u64>();
        number.map_err(|_| InvalidValue(format!("{text:?} is not a number of operations per second")))
    };
    BlockIo {
        weight: reader.parse(io, "weight", weight).unwrap_or_default(),
        device_weights: rates(reader, io, "weight_device", "weight", |text| {
            weight(text).map(u64::from)
        }),
        read_bps: rates(reader, io, "device_read_bps", "rate", parse_bytes),
        write_bps: rates(reader, io, "device_write_bps", "rate", parse_bytes),
        read_iops: rates(reader, io, "device_read_iops", "rate", count),
        write_iops: rates(reader, io, "device_write_iops", "rate", count),
    }
}

/// Reads the per-device limits under `key`, such as `[{path: /dev/sda, rate: 1m}]`. `value_key` is `rate` or
/// `weight`.
fn rates(
    reader: &mut ModelReader<'_>,
    io: &Section<'_, '_>,
    key: &str,
    value_key: &str,
    read: impl Fn(&str) -> Result<u64, InvalidValue>,
) -> Vec<DeviceRate> {
    reader.list(io, key, |reader, item, path| {
        let section = reader.as_section(item, path)?;
        let device = reader.text(&section, "path").unwrap_or_default();
        let rate = reader.parse(&section, value_key, &read);
        if !device.starts_with('/') {
            let message = format!(
                "invalid device path {device:?}; expected path: with an absolute path such as /dev/sda"
            );
            return reader.reject(item.span, path, message);
        }
        if section.get(value_key).is_none() {
            reader.error(item.span, path, format!("{value_key}: is required with path:"));
        }
        rate.map(|rate| DeviceRate { path: device, rate })
    })
}
