//! Reads `ports:` in the short and long syntax, and expands ranges into single ports.

use std::net::IpAddr;

use shoal_proto::object::service::{IngressPort, RoutingPreference};
use shoal_proto::value::InvalidValue;
use shoal_text::values;

use super::{ModelReader, Section};
use crate::model::{Port, PortMode, Spanned};
use crate::short_syntax::{self, ShortPort};
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::Node;

/// Maximum number of published ports per service.
const MAX_PORTS: usize = 1_000;

/// A port entry in either syntax, before its numbers, address and protocol are parsed.
struct RawPort {
    name: String,
    parts: ShortPort,
    mode: PortMode,
    prefer: Option<RoutingPreference>,
}

/// Reads the list of ports at `key`.
pub(super) fn read(reader: &mut ModelReader<'_>, parent: &Section<'_, '_>, key: &str) -> Vec<Spanned<Port>> {
    let mut out = Vec::new();
    let Some((node, list_path)) = parent.get(key) else {
        return out;
    };
    for (index, item) in reader.items(node, list_path).iter().enumerate() {
        let path = list_path.item(index);
        let Some(raw) = read_raw_port(reader, item, path) else {
            continue;
        };
        match expand(&raw) {
            Ok(ports) => {
                let (count, target) = (ports.len(), &raw.parts.target);
                if count > 1 && !target.contains('-') {
                    let message = format!("all {count} ports in the range map to target port {target}");
                    reader.warning(item.span, path, message);
                }
                out.extend(ports.into_iter().map(|port| item.span.wrap(port)));
            }
            Err(message) => reader.error(item.span, path, message),
        }
        if out.len() > MAX_PORTS {
            let message = format!("more than {MAX_PORTS} ports in one service");
            reader.error(item.span, path, message);
            break;
        }
    }
    out
}

/// Returns whether `expose:` has a TCP port. The numbers have no effect, so they are not checked.
pub(super) fn exposes_tcp(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> bool {
    let is_tcp = |port: &String| match port.split_once('/') {
        Some((_, protocol)) => protocol.eq_ignore_ascii_case("tcp"),
        None => !port.is_empty(),
    };
    reader.texts(service, "expose").iter().any(is_tcp)
}

fn read_raw_port(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<RawPort> {
    if let Some(scalar) = item.as_scalar() {
        return Some(RawPort {
            name: String::new(),
            parts: short_syntax::port(&scalar.text),
            mode: PortMode::Ingress,
            prefer: None,
        });
    }
    let section = reader.as_section(item, path)?;
    let Some(target) = reader.text(&section, "target") else {
        return reader.reject(item.span, path, "expected target: and the port of the container");
    };
    let mode = reader.parse(&section, "mode", |text| match text {
        "ingress" => Ok(PortMode::Ingress),
        "host" => Ok(PortMode::Host),
        _ => Err(format!("{text:?} is not a mode; expected ingress or host")),
    });
    let mode = mode.unwrap_or_default();
    let extension = reader.section_or_empty(&section, "x-shoal");
    let prefer = preference(reader, &extension, mode);
    Some(RawPort {
        name: reader.text(&section, "name").unwrap_or_default(),
        parts: ShortPort {
            host_ip: reader.text(&section, "host_ip").unwrap_or_default(),
            published: reader.text(&section, "published").unwrap_or_default(),
            target,
            protocol: reader
                .text(&section, "protocol")
                .unwrap_or_else(|| "tcp".to_owned()),
        },
        mode,
        prefer,
    })
}

/// Reads `prefer: local`, which is valid only for ingress ports.
pub(super) fn preference(
    reader: &mut ModelReader<'_>,
    extension: &Section<'_, '_>,
    mode: PortMode,
) -> Option<RoutingPreference> {
    reader.parse(extension, "prefer", |text| match (text, mode) {
        ("local", PortMode::Ingress) => Ok(RoutingPreference::Local),
        ("local", PortMode::Host) => {
            Err("requires mode: ingress; a host-mode port is served only by its own node".to_owned())
        }
        _ => Err(format!("{text:?} is not a preference; expected local")),
    })
}

/// Parses an entry into one port for each published port. A published range maps either to a target range of
/// the same length or to a single target port. Published port 0 means automatic allocation.
fn expand(raw: &RawPort) -> Result<Vec<Port>, InvalidValue> {
    let parts = &raw.parts;
    let protocol = values::parse_protocol(&parts.protocol)?;
    let host_ip = match parts.host_ip.as_str() {
        "" => None,
        text => Some(text.parse::<IpAddr>().map_err(|_| {
            InvalidValue(format!(
                "{text:?} is not an address; expected [address:][published:]target[/protocol]"
            ))
        })?),
    };
    let targets = parse_range(&parts.target, parts)?;
    let published = match parts.published.as_str() {
        "" | "0" => vec![0; targets.len()],
        text => parse_range(text, parts)?,
    };
    let (published_count, target_count) = (published.len(), targets.len());
    if target_count != 1 && target_count != published_count {
        return Err(InvalidValue(format!(
            "cannot map a range of {published_count} ports to a range of {target_count}"
        )));
    }
    let port = |(published_port, container_port)| Port {
        mode: raw.mode,
        spec: IngressPort {
            name: raw.name.clone(),
            protocol,
            container_port,
            published_port,
            host_ip,
            prefer: raw.prefer,
            preview: false,
        },
    };
    let pairs = published.into_iter().zip(targets.into_iter().cycle());
    Ok(pairs.map(port).collect())
}

/// Parses a port (`80`) or a range (`80-82`). `port` is only used for the error message.
fn parse_range(text: &str, port: &ShortPort) -> Result<Vec<u16>, InvalidValue> {
    let range = values::parse_port_range(text)?;
    if range.len() > MAX_PORTS {
        return Err(InvalidValue(range_too_large(text, port)));
    }
    Ok(range.collect())
}

fn range_too_large(range_text: &str, port: &ShortPort) -> String {
    let target = &port.target;
    if target.contains('-') {
        return format!("the range {range_text} has more than {MAX_PORTS} ports");
    }
    format!(
        "the Compose Specification publishes one free port in {range_text}, but Shoal maps every port in a \
         range to {target}, up to a limit of {MAX_PORTS} ports; write only {target} to have a free port \
         assigned, or specify one, such as {}:{target}",
        range_text.split('-').next().unwrap_or_default()
    )
}
