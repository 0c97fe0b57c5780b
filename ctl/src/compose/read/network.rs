//! Reads the top-level `networks:` and `volumes:`.

use shoal_proto::object::network::{ENCRYPTED_OPTION, OPTION_MTU, is_truthy};

use super::{ModelReader, Section};
use crate::compose::model::{Network, Ownership, Volume};
use crate::compose::source::SourceSpan;
use crate::compose::yaml::key_path::KeyPath;
use crate::compose::yaml::tree::Node;

pub(super) fn read(
    reader: &mut ModelReader<'_>,
    span: SourceSpan,
    node: &Node,
    path: KeyPath<'_>,
) -> Network {
    let mut network = Network {
        span: Some(span),
        name: None,
        owner: Ownership::Stack,
        driver: String::new(),
        driver_options: Default::default(),
        labels: Default::default(),
        internal: false,
        attachable: false,
        subnet: String::new(),
        gateway: String::new(),
        ipv6: false,
    };
    if node.is_null() {
        return network;
    }
    let Some(section) = reader.as_section(node, path) else {
        return network;
    };
    (network.owner, network.name) = owner(
        reader,
        &section,
        &[
            "driver",
            "driver_opts",
            "enable_ipv6",
            "encrypted",
            "ipam",
            "internal",
            "labels",
        ],
    );
    if network.owner == Ownership::External {
        return network;
    }
    let driver = reader.parse_key(&section, "driver", |text| match text {
        "overlay" | "bridge" | "default" | "" => Ok(text.to_owned()),
        "host" | "none" => Err(format!(
            "cannot create a network with driver {text}; set network_mode: {text} on the service instead"
        )),
        _ => Err(format!("{text:?} is not a driver; expected overlay or bridge")),
    });
    network.driver = driver
        .map(|at| at.value)
        .filter(|driver| driver != "default")
        .unwrap_or_default();
    network.driver_options = reader.text_map(&section, "driver_opts");
    warn_overlay_options(reader, &section, &network);
    encrypted(reader, &section, &mut network);
    network.labels = reader.text_map(&section, "labels");
    network.internal = reader.flag(&section, "internal").unwrap_or_default();
    network.attachable = reader.flag(&section, "attachable").unwrap_or_default();
    network.ipv6 = reader.flag(&section, "enable_ipv6").unwrap_or_default();
    warn_ipv4_disabled(reader, &section);
    ipam(reader, &section, &mut network);
    network
}

/// Warning for an IPv6 subnet in `ipam.config`.
const IPV6_SUBNET_WARNING: &str = "is ignored: IPv6 addresses come from the cluster's own fd…/96, with \
                           enable_ipv6: true";

/// Warns about overlay driver options that have no effect. Every network is implemented as a bridge on each
/// node, so only bridge options can be passed on.
fn warn_overlay_options(reader: &mut ModelReader<'_>, section: &Section<'_, '_>, network: &Network) {
    let Some(options) = reader.section(section, "driver_opts") else {
        return;
    };
    for entry in &options.map.entries {
        let path = options.path.key(&entry.key);
        match entry.key.as_str() {
            ENCRYPTED_OPTION | OPTION_MTU => {}
            _ if network.driver == "bridge" => {}
            _ => reader.warning(
                entry.span,
                path,
                "this option has no effect on an overlay network; with driver: bridge it is passed to the \
                 node's bridge",
            ),
        }
    }
}

/// Reads `encrypted:`, a shorthand for `driver_opts.encrypted`. It is an error if the two disagree.
fn encrypted(reader: &mut ModelReader<'_>, section: &Section<'_, '_>, network: &mut Network) {
    let Some(entry) = section.map.entries.iter().find(|entry| entry.key == "encrypted") else {
        return;
    };
    let span = entry.span;
    let Some(enabled) = reader.flag(section, "encrypted") else {
        return;
    };
    let option = network.driver_options.get(ENCRYPTED_OPTION);
    if option.is_some_and(|option| is_truthy(option) != enabled) {
        let message = "conflicts with driver_opts.encrypted; remove one of them";
        reader.error(span, section.path.key("encrypted"), message);
    } else if enabled {
        let options = &mut network.driver_options;
        options.entry(ENCRYPTED_OPTION.to_owned()).or_default();
    }
}

/// Warns about `enable_ipv4: false`. Every network has IPv4 addresses, and IPv6 is only added to them.
fn warn_ipv4_disabled(reader: &mut ModelReader<'_>, section: &Section<'_, '_>) {
    let Some(entry) = section
        .map
        .entries
        .iter()
        .find(|entry| entry.key == "enable_ipv4")
    else {
        return;
    };
    let span = entry.span;
    if reader.flag(section, "enable_ipv4") == Some(false) {
        let message = "is ignored: every network has IPv4 addresses, and enable_ipv6: true adds IPv6 ones";
        reader.warning(span, section.path.key("enable_ipv4"), message);
    }
}

fn ipam(reader: &mut ModelReader<'_>, section: &Section<'_, '_>, network: &mut Network) {
    let Some(ipam) = reader.section(section, "ipam") else {
        return;
    };
    reader.parse_key(&ipam, "driver", |text| match text {
        "default" | "" => Ok(()),
        _ => Err(format!("unsupported IPAM driver {text:?}; expected default")),
    });
    let items = reader.items(&ipam, "config");
    let list = ipam.path.key("config");
    for (index, item) in items.iter().enumerate() {
        let path = list.item(index);
        let Some(config) = reader.as_section(item, path) else {
            continue;
        };
        let subnet = reader.parse_key(&config, "subnet", subnet);
        let gateway = reader.parse_key(&config, "gateway", |text| {
            match text.parse::<std::net::IpAddr>() {
                Ok(_) => Ok(text.to_owned()),
                Err(_) => Err(format!("{text:?} is not an address")),
            }
        });
        let Some(subnet) = subnet else {
            if let Some(gateway) = gateway.filter(|_| config.map.get("subnet").is_none()) {
                let message = "is ignored without subnet:";
                reader.warning(gateway.span, config.path.key("gateway"), message);
            }
            continue;
        };
        if subnet.value.contains(':') {
            reader.warning(subnet.span, config.path.key("subnet"), IPV6_SUBNET_WARNING);
        } else if network.subnet.is_empty() {
            network.subnet = subnet.value;
            network.gateway = gateway.map(|at| at.value).unwrap_or_default();
        } else {
            reader.warning(
                subnet.span,
                path,
                "is ignored: a network has one subnet, so make the first one larger",
            );
        }
    }
}

/// Validates a subnet in CIDR notation, such as `10.1.0.0/24`.
fn subnet(text: &str) -> Result<String, String> {
    let invalid = || format!("{text:?} is not a subnet; expected one such as 10.1.0.0/24");
    let (address, bits) = text.split_once('/').ok_or_else(invalid)?;
    let address: std::net::IpAddr = address.parse().map_err(|_| invalid())?;
    let bits: u8 = bits.parse().map_err(|_| invalid())?;
    let max_prefix_len = if address.is_ipv4() { 30 } else { 126 };
    if bits == 0 || bits > max_prefix_len {
        return Err(invalid());
    }
    Ok(text.to_owned())
}

pub(super) fn read_volume(
    reader: &mut ModelReader<'_>,
    span: SourceSpan,
    node: &Node,
    path: KeyPath<'_>,
) -> Volume {
    let mut volume = Volume {
        span,
        name: None,
        owner: Ownership::Stack,
        driver: String::new(),
        driver_options: Default::default(),
        labels: Default::default(),
    };
    if node.is_null() {
        return volume;
    }
    let Some(section) = reader.as_section(node, path) else {
        return volume;
    };
    (volume.owner, volume.name) = owner(reader, &section, &["driver", "driver_opts", "labels"]);
    volume.driver = reader.text(&section, "driver").unwrap_or_default();
    volume.driver_options = reader.text_map(&section, "driver_opts");
    volume.labels = reader.text_map(&section, "labels");
    volume
}

/// Reads an object's `external:` and `name:`. `conflicts` lists the keys that have no effect on an external
/// object and produce a warning.
pub(super) fn owner(
    reader: &mut ModelReader<'_>,
    section: &Section<'_, '_>,
    conflicts: &[&str],
) -> (Ownership, Option<String>) {
    let name = reader
        .spanned_text(section, "name")
        .filter(|name| !name.value.is_empty());
    let legacy = section
        .get("external")
        .filter(|(node, _)| node.as_map().is_some());
    let (owner, legacy_name) = match legacy {
        Some((node, path)) => {
            let external = reader.as_section(node, path);
            (
                Ownership::External,
                external.and_then(|external| reader.spanned_text(&external, "name")),
            )
        }
        None if reader.flag(section, "external") == Some(true) => (Ownership::External, None),
        None => (Ownership::Stack, None),
    };
    if let (Some(name), Some(legacy)) = (&name, &legacy_name)
        && name.value != legacy.value
    {
        reader.error(
            legacy.span,
            section.path.key("external"),
            "name and external.name differ; keep name:",
        );
    }
    if owner == Ownership::External {
        for key in conflicts {
            if let Some(entry) = section.map.entry(key).filter(|entry| !entry.value.is_null()) {
                let message = format!("{key}: has no effect on an external object");
                reader.warning(entry.span, section.path.key(key), message);
            }
        }
    }
    (owner, name.or(legacy_name).map(|at| at.value))
}
