//! Reads the top-level `networks:` and `volumes:`.

use shoal_proto::object::network::{ENCRYPTED_OPTION, NetworkSpec, OPTION_MTU, is_truthy};
use shoal_proto::value::InvalidValue;

use super::{ModelReader, Section, schedule};
use crate::model::{Network, Ownership, Volume};
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::Entry;

/// The keys that have no effect on an external network.
const NETWORK_SETTINGS: &[&str] = &[
    "driver",
    "driver_opts",
    "enable_ipv6",
    "encrypted",
    "ipam",
    "internal",
    "labels",
];

pub(super) fn read(reader: &mut ModelReader<'_>, entry: &Entry, path: KeyPath<'_>) -> Network {
    let section = reader.as_section_or_empty(Some(&entry.value), path);
    let (owner, name) = owner(reader, &section, NETWORK_SETTINGS);
    let spec = match owner {
        Ownership::Stack => read_spec(reader, &section),
        Ownership::External => NetworkSpec::default(),
    };
    Network {
        span: entry.span,
        name,
        owner,
        spec,
    }
}

fn read_spec(reader: &mut ModelReader<'_>, section: &Section<'_, '_>) -> NetworkSpec {
    let driver = reader.parse(section, "driver", |text| match text {
        "overlay" | "bridge" => Ok(text.to_owned()),
        "default" => Ok(String::new()),
        "host" | "none" => Err(format!(
            "cannot create a network with driver {text}; set network_mode: {text} on the service instead"
        )),
        _ => Err(format!("{text:?} is not a driver; expected overlay or bridge")),
    });
    let mut network = NetworkSpec {
        driver: driver.unwrap_or_default(),
        driver_options: reader.text_map(section, "driver_opts"),
        labels: reader.text_map(section, "labels"),
        internal: reader.is_true(section, "internal"),
        attachable: reader.is_true(section, "attachable"),
        ipv6: reader.is_true(section, "enable_ipv6"),
        ..NetworkSpec::default()
    };
    if network.driver != "bridge" {
        warn_overlay_options(reader, section);
    }
    if reader.flag(section, "enable_ipv4") == Some(false)
        && let Some(span) = section.key_span("enable_ipv4")
    {
        let message = "is ignored: every network has IPv4 addresses, and enable_ipv6: true adds IPv6 ones";
        reader.warning(span, section.path.key("enable_ipv4"), message);
    }
    encrypted(reader, section, &mut network);
    ipam(reader, section, &mut network);
    network
}

/// Warning for an IPv6 subnet in `ipam.config`.
const IPV6_SUBNET_WARNING: &str = "is ignored: IPv6 addresses come from the cluster's own fd…/96, with \
                           enable_ipv6: true";

/// Warns about overlay driver options that have no effect. Every network is implemented as a bridge on each
/// node, so only bridge options can be passed on.
fn warn_overlay_options(reader: &mut ModelReader<'_>, section: &Section<'_, '_>) {
    let options = reader.section_or_empty(section, "driver_opts");
    for entry in &options.map.entries {
        if !matches!(entry.key.as_str(), ENCRYPTED_OPTION | OPTION_MTU) {
            let message = "this option has no effect on an overlay network; with driver: bridge it is passed to \
                 the node's bridge";
            reader.warning(entry.span, options.path.key(&entry.key), message);
        }
    }
}

/// Reads `encrypted:`, a shorthand for `driver_opts.encrypted`. It is an error if the two disagree.
fn encrypted(reader: &mut ModelReader<'_>, section: &Section<'_, '_>, network: &mut NetworkSpec) {
    let (Some(span), Some(enabled)) = (section.key_span("encrypted"), reader.flag(section, "encrypted"))
    else {
        return;
    };
    let option = network.driver_options.get(ENCRYPTED_OPTION);
    if option.is_some_and(|option| is_truthy(option) != enabled) {
        let message = "conflicts with driver_opts.encrypted; remove one of them";
        reader.error(span, section.path.key("encrypted"), message);
    } else if enabled {
        let options = &mut network.driver_options;
        // As in Docker, an empty value turns the option on.
        options.entry(ENCRYPTED_OPTION.to_owned()).or_default();
    }
}

/// Reads `ipam:`. Only the first IPv4 subnet and its gateway are used.
fn ipam(reader: &mut ModelReader<'_>, section: &Section<'_, '_>, network: &mut NetworkSpec) {
    let ipam = reader.section_or_empty(section, "ipam");
    // The driver is only validated.
    reader.parse(&ipam, "driver", |text| match text {
        "default" | "" => Ok(()),
        _ => Err(format!("unsupported IPAM driver {text:?}; expected default")),
    });
    reader.list(&ipam, "config", |reader, item, path| {
        let config = reader.as_section(item, path)?;
        let subnet = reader.parse_spanned(&config, "subnet", subnet);
        let gateway = reader.parse_spanned(&config, "gateway", |text| {
            match text.parse::<std::net::IpAddr>() {
                Ok(_) => Ok(text.to_owned()),
                Err(_) => Err(format!("{text:?} is not an address")),
            }
        });
        let Some(subnet) = subnet else {
            if let Some(gateway) = gateway
                && config.map.get("subnet").is_none()
            {
                let message = "is ignored without subnet:";
                reader.warning(gateway.span, config.path.key("gateway"), message);
            }
            return None;
        };
        if subnet.value.contains(':') {
            reader.warning(subnet.span, config.path.key("subnet"), IPV6_SUBNET_WARNING);
        } else if network.subnet.is_empty() {
            network.subnet = subnet.value;
            network.gateway = gateway.map(|spanned| spanned.value).unwrap_or_default();
        } else {
            let message = "is ignored: a network has one subnet, so make the first one larger";
            reader.warning(subnet.span, path, message);
        }
        Some(())
    });
}

/// Validates a subnet in CIDR notation, such as `10.1.0.0/24`.
fn subnet(text: &str) -> Result<String, InvalidValue> {
    let invalid = || {
        InvalidValue(format!(
            "{text:?} is not a subnet; expected one such as 10.1.0.0/24"
        ))
    };
    let (address, bits) = text.split_once('/').ok_or_else(invalid)?;
    let address: std::net::IpAddr = address.parse().map_err(|_| invalid())?;
    let bits: u8 = bits.parse().map_err(|_| invalid())?;
    let max_prefix_len = if address.is_ipv4() { 30 } else { 126 };
    if bits == 0 || bits > max_prefix_len {
        return Err(invalid());
    }
    Ok(text.to_owned())
}

pub(super) fn read_volume(reader: &mut ModelReader<'_>, entry: &Entry, path: KeyPath<'_>) -> Volume {
    let section = &reader.as_section_or_empty(Some(&entry.value), path);
    let (owner, name) = owner(reader, section, &["driver", "driver_opts", "labels"]);
    Volume {
        span: entry.span,
        name,
        owner,
        driver: reader.text(section, "driver").unwrap_or_default(),
        driver_options: reader.text_map(section, "driver_opts"),
        labels: reader.text_map(section, "labels"),
        backup: schedule::read_backup(reader, section),
    }
}

/// Reads an object's `external:` and `name:`. `ignored_keys` lists the keys that have no effect on an
/// external object and produce a warning.
pub(super) fn owner(
    reader: &mut ModelReader<'_>,
    section: &Section<'_, '_>,
    ignored_keys: &[&str],
) -> (Ownership, Option<String>) {
    let name = reader
        .spanned_text(section, "name")
        .filter(|name| !name.value.is_empty());
    // The deprecated form is `external: {name: NAME}`.
    let legacy = section.map.get("external").and_then(|node| node.as_map());
    let path = section.path.key("external");
    let (owner, legacy_name) = match legacy {
        Some(map) => (
            Ownership::External,
            reader.spanned_text(&Section { map, path }, "name"),
        ),
        None if reader.is_true(section, "external") => (Ownership::External, None),
        None => (Ownership::Stack, None),
    };
    if let (Some(name), Some(legacy)) = (&name, &legacy_name)
        && name.value != legacy.value
    {
        reader.error(legacy.span, path, "name and external.name differ; keep name:");
    }
    if owner == Ownership::External {
        for key in ignored_keys {
            if let Some(span) = section.key_span(key) {
                let message = format!("{key}: has no effect on an external object");
                reader.warning(span, section.path.key(key), message);
            }
        }
    }
    (owner, name.or(legacy_name).map(|spanned| spanned.value))
}
