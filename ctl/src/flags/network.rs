//! Flags for networks, published ports, extra hosts and DNS.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use anyhow::{Context as _, anyhow, bail};
use shoal_compose::short_syntax::{self, ShortPort};
use shoal_proto::object::service::{
    IngressPort, NetworkTarget, Protocol, RoutingPreference, ServiceSpec, TaskNetwork,
};
use shoal_proto::suggest::suggest_names;
use shoal_text::values::{self, network_target, parse_endpoint_mode};

use super::FlagAction::Set;
use super::container::container;
use super::csv::CsvFields;
use super::{Flag, insert, push, remove, remove_if, set};

const PUBLISH_HELP: &str = "Publish a port: [[ADDRESS:]PUBLISHED:]PORT[/PROTOCOL], or \
     published=,target=,protocol=,mode=ingress|host,host_ip=,prefer=local (a node with ready tasks routes \
     only to its own)";

/// Each entry has a name, a value name and example, help text and an action that applies `v` to spec `s`.
pub(super) static FLAGS: &[Flag] = &[
    Flag::update(
        "network-rm",
        ("NAME", "back"),
        "Detach the tasks from a network",
        Set(|s, v| remove_network(&mut s.template.networks, v)),
    ),
    Flag::create(
        "network",
        ("NETWORK", "name=back,alias=db"),
        "Attach the tasks to a network",
        Set(network_add),
    )
    .on_update("network-add"),
    Flag::update(
        "publish-rm",
        ("PORT", "80"),
        "Stop publishing this container port",
        Set(publish_rm),
    ),
    Flag::create("publish", ("PORT", "8080:80"), PUBLISH_HELP, Set(publish_add))
        .short('p')
        .on_update("publish-add"),
    Flag::new(
        "endpoint-mode",
        ("MODE", "dnsrr"),
        "Endpoint mode: vip or dnsrr",
        Set(|s, v| set(&mut s.settings.endpoint, parse_endpoint_mode(v))),
    ),
    Flag::update(
        "host-rm",
        ("NAME:IP", "db:10.0.0.9"),
        "Remove a line from the hosts file",
        Set(|s, v| {
            let line = host_line(v)?;
            remove_if(&mut container(s).hosts, "host", v, |h| *h == line)
        }),
    ),
    Flag::create(
        "host",
        ("NAME:IP", "db:10.0.0.9"),
        "Add a line to the hosts file",
        Set(|s, v| push(&mut container(s).hosts, &host_line(v)?)),
    )
    .on_update("host-add"),
    Flag::update(
        "dns-rm",
        ("IP", "10.0.0.2"),
        "Remove a DNS server",
        Set(|s, v| remove(&mut container(s).dns.nameservers, "DNS server", v)),
    ),
    Flag::create(
        "dns",
        ("IP", "10.0.0.2"),
        "Add a DNS server",
        Set(|s, v| parse_address(v).and_then(|_| push(&mut container(s).dns.nameservers, v))),
    )
    .on_update("dns-add"),
    Flag::update(
        "dns-search-rm",
        ("DOMAIN", "example.org"),
        "Remove a DNS search domain",
        Set(|s, v| remove(&mut container(s).dns.search, "search domain", v)),
    ),
    Flag::create(
        "dns-search",
        ("DOMAIN", "example.org"),
        "Add a DNS search domain",
        Set(|s, v| push(&mut container(s).dns.search, v)),
    )
    .on_update("dns-search-add"),
    Flag::update(
        "dns-option-rm",
        ("OPTION", "ndots:2"),
        "Remove a DNS resolver option",
        Set(|s, v| remove(&mut container(s).dns.options, "resolver option", v)),
    ),
    Flag::create(
        "dns-option",
        ("OPTION", "ndots:2"),
        "Add a DNS resolver option",
        Set(|s, v| push(&mut container(s).dns.options, v)),
    )
    .on_update("dns-option-add"),
];

fn network_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let mut driver_options = BTreeMap::new();
    let (name, aliases) = if text.contains('=') {
        let mut fields = CsvFields::parse(text)?;
        let name = fields.require(&["name"], "the network's name")?;
        let aliases = fields.take_all(&["alias"]);
        for option in fields.take_all(&["driver-opt"]) {
            insert(&mut driver_options, &option)?;
        }
        fields.finish("name, alias, driver-opt")?;
        (name, aliases)
    } else {
        (text.to_owned(), Vec::new())
    };
    let network = network_target(&name);
    if spec.template.networks.iter().any(|n| n.network == network) {
        bail!("the service is already attached to network {name}");
    }
    spec.template.networks.push(TaskNetwork {
        network,
        aliases,
        driver_options,
    });
    Ok(())
}

fn remove_network(networks: &mut Vec<TaskNetwork>, name: &str) -> anyhow::Result<()> {
    let target = network_target(name);
    remove_if(networks, "network", name, |attached| attached.network == target).map_err(|error| {
        let names = networks.iter().filter_map(|attached| match &attached.network {
            NetworkTarget::Named(name) => Some(name),
            _ => None,
        });
        anyhow!("{error}{}", suggest_names(name, names))
    })
}

/// Converts `NAME:IP` to the hosts file format, `IP NAME`.
fn host_line(text: &str) -> anyhow::Result<String> {
    let (name, address) = text
        .split_once(':')
        .ok_or_else(|| anyhow!("expected NAME:IP, such as db:10.0.0.9"))?;
    Ok(format!("{} {name}", parse_address(address)?))
}

fn parse_address(text: &str) -> anyhow::Result<IpAddr> {
    text.parse()
        .with_context(|| format!("{text:?} is not an IP address"))
}

fn protocol(text: &str) -> anyhow::Result<Protocol> {
    match text {
        "" => Ok(Protocol::Tcp),
        text => Ok(values::parse_protocol(text)?),
    }
}

fn port_range(text: &str) -> anyhow::Result<RangeInclusive<u16>> {
    Ok(values::parse_port_range(text)?)
}

/// Parses the short syntax (`8080:80`) or the long one (`published=8080,target=80`). Returns the port, its publish
/// mode and its routing preference.
fn parse_port(text: &str) -> anyhow::Result<(ShortPort, String, Option<RoutingPreference>)> {
    if !text.contains('=') {
        return Ok((short_syntax::port(text), "ingress".to_owned(), None));
    }
    let mut fields = CsvFields::parse(text)?;
    let parts = ShortPort {
        target: fields.require(&["target"], "the container's port")?,
        published: fields.take(&["published"])?.unwrap_or_default(),
        protocol: fields.take(&["protocol"])?.unwrap_or_default(),
        host_ip: fields.take(&["host_ip", "host-ip"])?.unwrap_or_default(),
    };
    let mode = fields.take(&["mode"])?.unwrap_or_else(|| "ingress".to_owned());
    let prefer = match fields.take(&["prefer"])?.as_deref() {
        None => None,
        Some("local") if mode == "ingress" => Some(RoutingPreference::Local),
        Some("local") => {
            bail!("prefer=local requires mode=ingress: host-mode ports are always local to their node")
        }
        Some(other) => bail!("invalid routing preference prefer={other}: use local, or omit it"),
    };
    fields.finish("target, published, protocol, mode, host_ip, prefer")?;
    Ok((parts, mode, prefer))
}

/// Adds a port, or each port of a range. `0.0.0.0` and `::` bind all addresses of one family, and no address
/// binds both families.
pub(super) fn publish_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let (parts, mode, prefer) = parse_port(text)?;
    let protocol = protocol(&parts.protocol)?;
    let host_ip = Some(parts.host_ip.as_str()).filter(|text| !text.is_empty());
    let host_ip = host_ip.map(parse_address).transpose()?;
    let targets = port_range(&parts.target)?;
    let published = match parts.published.as_str() {
        // Published port 0 means that a free port is assigned.
        "" | "0" => vec![0; targets.len()],
        text => port_range(text)?.collect(),
    };
    if published.len() != targets.len() {
        bail!("the two ranges have different lengths");
    }
    for (container_port, published_port) in targets.zip(published) {
        let port = IngressPort {
            protocol,
            host_ip,
            prefer,
            ..IngressPort::tcp(published_port, container_port)
        };
        match mode.as_str() {
            "ingress" => spec.settings.ingress_ports.push(port),
            "host" => spec.template.host_ports.push(values::to_host_port(&port)),
            other => bail!("invalid publish mode {other}: use ingress or host"),
        }
    }
    Ok(())
}

/// Removes the ingress and host-mode ports with this container port and protocol. The other parts of
/// `text`, such as the published port, are ignored.
pub(super) fn publish_rm(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let (short, ..) = parse_port(text)?;
    let port_protocol = protocol(&short.protocol)?;
    let (ingress, host) = (&mut spec.settings.ingress_ports, &mut spec.template.host_ports);
    for port in port_range(&short.target)? {
        let count_before = ingress.len() + host.len();
        ingress.retain(|p| (p.container_port, p.protocol) != (port, port_protocol));
        host.retain(|p| (p.container_port, p.protocol) != (port, port_protocol));
        if ingress.len() + host.len() == count_before {
            bail!(
                "the service does not publish container port {port}/{port_protocol}: specify the port inside \
                 the container, such as 80 for 8080:80"
            );
        }
    }
    Ok(())
}
