//! Reads the service keys that are passed through to the Engine: namespace modes, cgroup settings, CPU shares
//! and block I/O limits.

use shoal_proto::spec::engine::{self, BlockIo, DeviceRate, EngineOptions, IpcMode, NamespaceMode};

use super::{ModelReader, Section};
use crate::compose::model::Service;

/// Error text for `service:` and `container:` namespace modes, which cannot work across nodes.
const SHARED_NAMESPACE_ERROR: &str =
    "shares the namespace of another container, which may be on another node";

pub(super) fn read(reader: &mut ModelReader<'_>, service_section: &Section<'_, '_>) -> EngineOptions {
    let cgroup = namespace_mode(reader, service_section, "cgroup");
    let legacy_cgroup = namespace_mode(reader, service_section, "cgroupns_mode");
    EngineOptions {
        ipc: reader
            .parse_key(service_section, "ipc", ipc)
            .map(|at| at.value)
            .unwrap_or_default(),
        pid: namespace_mode(reader, service_section, "pid"),
        uts: namespace_mode(reader, service_section, "uts"),
        users: namespace_mode(reader, service_section, "userns_mode"),
        cgroup: if cgroup == NamespaceMode::Engine {
            legacy_cgroup
        } else {
            cgroup
        },
        cgroup_parent: reader.text(service_section, "cgroup_parent").unwrap_or_default(),
        cpuset: text(reader, service_section, "cpuset", engine::cpuset),
        cpu_shares: reader.number(service_section, "cpu_shares").unwrap_or_default(),
        memory_swap_bytes: reader
            .parse_key(service_section, "memswap_limit", swap)
            .and_then(|at| (at.value != 0).then_some(at.value)),
        swappiness: reader
            .parse_key(service_section, "mem_swappiness", |text| {
                engine::swappiness(number(text)?)
            })
            .map(|at| at.value),
        oom_kill_disable: reader
            .flag(service_section, "oom_kill_disable")
            .unwrap_or_default(),
        block_io: block_io(reader, service_section),
        device_rules: device_rules(reader, service_section),
        storage: reader.text_map(service_section, "storage_opt"),
        runtime: text(reader, service_section, "runtime", engine::runtime),
        annotations: reader.text_map(service_section, "annotations"),
        domain_name: match reader.text(service_section, "hostname") {
            Some(_) => String::new(),
            None => reader.text(service_section, "domainname").unwrap_or_default(),
        },
    }
}

/// Reports incompatible Engine options at the conflicting key.
pub(super) fn check(reader: &mut ModelReader<'_>, service_section: &Section<'_, '_>, service: &Service) {
    let memory_bytes = service.deploy.limits.memory_bytes;
    let Some((key, reason)) = service.engine.conflict(service.hostname.as_deref(), memory_bytes) else {
        return;
    };
    let span = service_section
        .map
        .entry(key)
        .map_or(service.span, |entry| entry.span);
    reader.error(span, service_section.path.key(key), reason);
}

fn text(
    reader: &mut ModelReader<'_>,
    service_section: &Section<'_, '_>,
    key: &str,
    read: fn(&str) -> Result<String, String>,
) -> String {
    let read = |text: &str| {
        if text.is_empty() {
            Ok(String::new())
        } else {
            read(text)
        }
    };
    reader
        .parse_key(service_section, key, read)
        .map(|at| at.value)
        .unwrap_or_default()
}

fn namespace_mode(
    reader: &mut ModelReader<'_>,
    service_section: &Section<'_, '_>,
    key: &str,
) -> NamespaceMode {
    let read = |text: &str| match text {
        "" => Ok(NamespaceMode::Engine),
        "private" => Ok(NamespaceMode::Private),
        "host" => Ok(NamespaceMode::Host),
        _ if refers_to_another_container(text) => Err(format!(
            "{text:?} {SHARED_NAMESPACE_ERROR}; expected host or private"
        )),
        _ => Err(format!("invalid value {text:?}; expected host or private")),
    };
    reader
        .parse_key(service_section, key, read)
        .map(|at| at.value)
        .unwrap_or_default()
}

fn ipc(text: &str) -> Result<IpcMode, String> {
    const EXPECTED: &str = "expected none, private, shareable or host";
    match text {
        "" => Ok(IpcMode::Engine),
        "none" => Ok(IpcMode::None),
        "private" => Ok(IpcMode::Private),
        "shareable" => Ok(IpcMode::Shareable),
        "host" => Ok(IpcMode::Host),
        _ if refers_to_another_container(text) => {
            Err(format!("{text:?} {SHARED_NAMESPACE_ERROR}; {EXPECTED}"))
        }
        _ => Err(format!("invalid value {text:?}; {EXPECTED}")),
    }
}

fn refers_to_another_container(text: &str) -> bool {
    text.starts_with("service:") || text.starts_with("container:")
}

fn number(text: &str) -> Result<u32, String> {
    text.parse().map_err(|_| format!("{text:?} is not a number"))
}

/// Parses `memswap_limit`, the total of memory and swap in bytes. -1 means unlimited swap.
fn swap(text: &str) -> Result<i64, String> {
    if text == "-1" {
        return Ok(-1);
    }
    let bytes = crate::values::parse_bytes(text).map_err(|error| error.to_string())?;
    i64::try_from(bytes).map_err(|_| format!("{text:?} is too large"))
}

fn device_rules(reader: &mut ModelReader<'_>, service_section: &Section<'_, '_>) -> Vec<String> {
    let mut rules = Vec::new();
    for rule in reader.spanned_texts(service_section, "device_cgroup_rules") {
        match engine::validate_device_rule(&rule.value) {
            Ok(rule) => rules.push(rule),
            Err(reason) => reader.error(rule.span, service_section.path.key("device_cgroup_rules"), reason),
        }
    }
    rules
}

fn block_io(reader: &mut ModelReader<'_>, service_section: &Section<'_, '_>) -> BlockIo {
    let Some(io) = &reader.section(service_section, "blkio_config") else {
        return BlockIo::default();
    };
    let weight = |text: &str| engine::weight(number(text)?);
    let bytes = |text: &str| crate::values::parse_bytes(text).map_err(|error| error.to_string());
    let count = |text: &str| {
        let number = text.parse::<u64>();
        number.map_err(|_| format!("{text:?} is not a number of operations per second"))
    };
    BlockIo {
        weight: reader
            .parse_key(io, "weight", weight)
            .map(|at| at.value)
            .unwrap_or_default(),
        device_weights: rates(reader, io, ("weight_device", "weight"), |text| {
            weight(text).map(u64::from)
        }),
        read_bps: rates(reader, io, ("device_read_bps", "rate"), bytes),
        write_bps: rates(reader, io, ("device_write_bps", "rate"), bytes),
        read_iops: rates(reader, io, ("device_read_iops", "rate"), count),
        write_iops: rates(reader, io, ("device_write_iops", "rate"), count),
    }
}

/// Reads a list of per-device limits, such as `[{path: /dev/sda, rate: 1m}]`.
fn rates(
    reader: &mut ModelReader<'_>,
    io: &Section<'_, '_>,
    (key, amount): (&str, &str),
    read: impl Fn(&str) -> Result<u64, String>,
) -> Vec<DeviceRate> {
    let list = io.path.key(key);
    let mut out = Vec::new();
    for (index, item) in reader.items(io, key).iter().enumerate() {
        let path = list.item(index);
        let Some(section) = reader.as_section(item, path) else {
            continue;
        };
        let device = reader.text(&section, "path").unwrap_or_default();
        let rate = reader.parse_key(&section, amount, &read);
        if !device.starts_with('/') {
            let message = format!(
                "invalid device path {device:?}; expected path: with an absolute path such as /dev/sda"
            );
            reader.error(item.span, path, message);
        } else if let Some(rate) = rate {
            out.push(DeviceRate {
                path: device,
                rate: rate.value,
            });
        } else if section.get(amount).is_none_or(|(node, _)| node.is_null()) {
            reader.error(item.span, path, format!("{amount}: is required with path:"));
        }
    }
    out
}
