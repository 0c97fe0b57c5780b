//! Reads `ports:` in the short and long syntax, and expands ranges into single ports.

use std::net::IpAddr;

use shoal_proto::object::service::{Protocol, RoutingPreference};

use super::{ModelReader, Section};
use crate::compose::model::{Port, PortMode, Spanned};
use crate::compose::short_syntax::{self, ShortPort};
use crate::compose::yaml::key_path::KeyPath;
use crate::compose::yaml::tree::Node;

/// Maximum number of published ports per service.
const MAX_PORTS: usize = 1_000;

/// A port entry in either syntax, before its numbers, address and protocol are parsed.
struct RawPort {
    name: String,
    parts: ShortPort,
    mode: PortMode,
    prefer: Option<RoutingPreference>,
}

pub(super) fn read(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> Vec<Spanned<Port>> {
    let items = reader.items(service, "ports");
    let list = service.path.key("ports");
    let mut out = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let path = list.item(index);
        let Some(raw) = read_raw_port(reader, item, path) else {
            continue;
        };
        match expand(&raw) {
            Ok(ports) => {
                if ports.len() > 1 && !raw.parts.target.contains('-') {
                    let message = format!(
                        "all {} ports in the range map to target port {}",
                        ports.len(),
                        raw.parts.target
                    );
                    reader.warning(item.span, path, message);
                }
                out.extend(ports.into_iter().map(|value| Spanned {
                    value,
                    span: item.span,
                }));
            }
            Err(message) => reader.error(item.span, path, message),
        }
        if out.len() > MAX_PORTS {
            reader.error(
                item.span,
                path,
                format!("more than {MAX_PORTS} ports in one service"),
            );
            break;
        }
    }
    out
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
        reader.error(item.span, path, "expected target: and the port of the container");
        return None;
    };
    let mode = reader.parse_key(&section, "mode", |text| match text {
        "ingress" => Ok(PortMode::Ingress),
        "host" => Ok(PortMode::Host),
        _ => Err(format!("{text:?} is not a mode; expected ingress or host")),
    });
    let mode = mode.map_or_else(PortMode::default, |at| at.value);
    let prefer = prefer(reader, &section, mode);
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

/// Reads `x-shoal: {prefer: local}`, which is valid only for ingress ports.
fn prefer(reader: &mut ModelReader<'_>, port: &Section<'_, '_>, mode: PortMode) -> Option<RoutingPreference> {
    let extension = reader.section(port, "x-shoal")?;
    let prefer = reader.parse_key(&extension, "prefer", |text| match (text, mode) {
        ("local", PortMode::Ingress) => Ok(RoutingPreference::Local),
        ("local", PortMode::Host) => {
            Err("requires mode: ingress; a host-mode port is served only by its own node".to_owned())
        }
        _ => Err(format!("{text:?} is not a preference; expected local")),
    });
    prefer.map(|at| at.value)
}

fn expand(raw: &RawPort) -> Result<Vec<Port>, String> {
    let parts = &raw.parts;
    let protocol = match parts.protocol.to_ascii_lowercase().as_str() {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        other => return Err(format!("{other:?} is not a protocol; expected tcp, udp or sctp")),
    };
    let host_ip = match parts.host_ip.as_str() {
        "" => None,
        text => Some(text.parse::<IpAddr>().map_err(|_| {
            format!("{text:?} is not an address; expected [address:][published:]target[/protocol]")
        })?),
    };
    let targets = parse_range(&parts.target, parts)?;
    let published: Vec<Option<u16>> = match parts.published.as_str() {
        "" | "0" => vec![None; targets.len()],
        text => parse_range(text, parts)?.into_iter().map(Some).collect(),
    };
    let targets = match (targets.as_slice(), published.len()) {
        ([target], count) => vec![*target; count],
        (targets, count) if targets.len() == count => targets.to_vec(),
        (targets, count) => {
            return Err(format!(
                "cannot map a range of {count} ports to a range of {}",
                targets.len()
            ));
        }
    };
    let port = |(target, published)| Port {
        name: raw.name.clone(),
        host_ip,
        published,
        target,
        protocol,
        mode: raw.mode,
        prefer: raw.prefer,
    };
    Ok(targets.into_iter().zip(published).map(port).collect())
}

/// Parses a port (`80`) or a range (`80-82`). `port` is only used for the error message.
fn parse_range(text: &str, port: &ShortPort) -> Result<Vec<u16>, String> {
    let number = |text: &str| match text.trim().parse::<u16>() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(format!(
            "{text:?} is not a port; expected a number from 1 to 65535"
        )),
    };
    let Some((first, last)) = text.split_once('-') else {
        return Ok(vec![number(text)?]);
    };
    let (first, last) = (number(first)?, number(last)?);
    if first > last {
        return Err(format!("the range {text} ends before it begins"));
    }
    if usize::from(last - first) >= MAX_PORTS {
        return Err(range_too_large(text, port));
    }
    Ok((first..=last).collect())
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
