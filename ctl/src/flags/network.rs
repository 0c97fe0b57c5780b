//! Flags for networks, published ports, extra hosts and DNS.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context as _, anyhow, bail};
use shoal_proto::object::service::{
    EndpointMode, HostPort, IngressPort, NetworkTarget, Protocol, RoutingPreference, ServiceSpec, TaskNetwork,
};

use super::FlagAction::Set;
use super::FlagScope::{Both, Create, Update};
use super::csv::CsvFields;
use super::{Flag, parse_key_value, remove_from};
use crate::compose::short_syntax;

const NETWORK_HELP: &str = "Attach the tasks to a network";
const PUBLISH_HELP: &str = "Publish a port: [[ADDRESS:]PUBLISHED:]PORT[/PROTOCOL], or \
     published=,target=,protocol=,mode=ingress|host,host_ip=,prefer=local (a node with ready tasks routes \
     only to its own)";

pub(super) static FLAGS: &[&[Flag]] = &[NETWORKING, DNS];

static NETWORKING: &[Flag] = &[
    Flag::new(
        "network",
        Create,
        "name=back,alias=db",
        NETWORK_HELP,
        Set(network_add),
    ),
    Flag::new(
        "network-rm",
        Update,
        "back",
        "Detach the tasks from a network",
        Set(|s, v| {
            remove_from(&mut s.template.networks, &format!("network {v}"), |n| {
                n.network == network_target(v)
            })
        }),
    ),
    Flag::new(
        "network-add",
        Update,
        "name=back,alias=db",
        NETWORK_HELP,
        Set(network_add),
    ),
    Flag::new("publish", Create, "8080:80", PUBLISH_HELP, Set(publish_add)).short('p'),
    Flag::new(
        "publish-rm",
        Update,
        "80",
        "Stop publishing this container port",
        Set(publish_rm),
    ),
    Flag::new("publish-add", Update, "8080:80", PUBLISH_HELP, Set(publish_add)),
    Flag::new(
        "endpoint-mode",
        Both,
        "dnsrr",
        "Endpoint mode: vip or dnsrr",
        Set(|s, v| {
            s.settings.endpoint = match v {
                "vip" => EndpointMode::Vip,
                "dnsrr" => EndpointMode::DnsRoundRobin,
                other => bail!("{other:?} is not an endpoint mode: use vip or dnsrr"),
            };
            Ok(())
        }),
    ),
    Flag::new(
        "host",
        Create,
        "db:10.0.0.9",
        "Add a line to the hosts file, NAME:IP",
        Set(host_add),
    ),
    Flag::new(
        "host-rm",
        Update,
        "db:10.0.0.9",
        "Remove a line from the hosts file",
        Set(|s, v| {
            let line = host_line(v)?;
            remove_from(&mut s.template.container.hosts, &format!("host {v}"), |h| {
                *h == line
            })
        }),
    ),
    Flag::new(
        "host-add",
        Update,
        "db:10.0.0.9",
        "Add a line to the hosts file, NAME:IP",
        Set(host_add),
    ),
];

static DNS: &[Flag] = &[
    Flag::new("dns", Create, "10.0.0.2", "Add a DNS server", Set(nameserver_add)),
    Flag::new(
        "dns-rm",
        Update,
        "10.0.0.2",
        "Remove a DNS server",
        Set(|s, v| {
            remove_from(
                &mut s.template.container.dns.nameservers,
                &format!("DNS server {v}"),
                |n| n == v,
            )
        }),
    ),
    Flag::new(
        "dns-add",
        Update,
        "10.0.0.2",
        "Add a DNS server",
        Set(nameserver_add),
    ),
    Flag::new(
        "dns-search",
        Create,
        "example.org",
        "Add a DNS search domain",
        Set(search_domain_add),
    ),
    Flag::new(
        "dns-search-rm",
        Update,
        "example.org",
        "Remove a DNS search domain",
        Set(|s, v| {
            remove_from(
                &mut s.template.container.dns.search,
                &format!("search domain {v}"),
                |n| n == v,
            )
        }),
    ),
    Flag::new(
        "dns-search-add",
        Update,
        "example.org",
        "Add a DNS search domain",
        Set(search_domain_add),
    ),
    Flag::new(
        "dns-option",
        Create,
        "ndots:2",
        "Add a DNS resolver option",
        Set(resolver_option_add),
    ),
    Flag::new(
        "dns-option-rm",
        Update,
        "ndots:2",
        "Remove a DNS resolver option",
        Set(|s, v| {
            remove_from(
                &mut s.template.container.dns.options,
                &format!("resolver option {v}"),
                |n| n == v,
            )
        }),
    ),
    Flag::new(
        "dns-option-add",
        Update,
        "ndots:2",
        "Add a DNS resolver option",
        Set(resolver_option_add),
    ),
];

fn nameserver_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let _: IpAddr = text
        .parse()
        .with_context(|| format!("{text:?} is not an IP address"))?;
    spec.template.container.dns.nameservers.push(text.to_owned());
    Ok(())
}

fn search_domain_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    spec.template.container.dns.search.push(text.to_owned());
    Ok(())
}

fn resolver_option_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    spec.template.container.dns.options.push(text.to_owned());
    Ok(())
}

fn network_target(name: &str) -> NetworkTarget {
    match name {
        "host" => NetworkTarget::Host,
        "none" => NetworkTarget::None,
        other => NetworkTarget::Named(other.to_owned()),
    }
}

fn network_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let mut driver_options = BTreeMap::new();
    let (name, aliases) = if text.contains('=') {
        let mut fields = CsvFields::parse(text)?;
        let name = fields
            .take(&["name"])?
            .ok_or_else(|| anyhow!("name= is required: the network's name"))?;
        let aliases = fields.take_all(&["alias"]);
        for option in fields.take_all(&["driver-opt"]) {
            driver_options.extend([parse_key_value(&option)?]);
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

/// Converts `NAME:IP` to the hosts file format, `IP NAME`.
fn host_line(text: &str) -> anyhow::Result<String> {
    let (name, address) = text
        .split_once(':')
        .ok_or_else(|| anyhow!("expected NAME:IP, such as db:10.0.0.9"))?;
    let address: IpAddr = address
        .parse()
        .with_context(|| format!("{address:?} is not an IP address"))?;
    Ok(format!("{address} {name}"))
}

fn host_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    spec.template.container.hosts.push(host_line(text)?);
    Ok(())
}

fn protocol(text: &str) -> anyhow::Result<Protocol> {
    Ok(match text {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        other => bail!("{other:?} is not a protocol: use tcp, udp or sctp"),
    })
}

/// Parses a port or a range into its first and last port.
fn parse_port_range(text: &str) -> anyhow::Result<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let number = |n: &str| {
        n.parse::<u16>()
            .ok()
            .filter(|n| *n > 0)
            .ok_or_else(|| anyhow!("{n:?} is not a port: expected a number from 1 to 65535"))
    };
    let (first, last) = (number(first)?, number(last)?);
    if last < first {
        Err(anyhow!(
            "{text} is not a range: the first port is larger than the last"
        ))
    } else {
        Ok((first, last))
    }
}

fn publish_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    if text.contains('=') {
        let mut fields = CsvFields::parse(text)?;
        let target = fields
            .take(&["target"])?
            .ok_or_else(|| anyhow!("target= is required: the container's port"))?;
        let published = fields.take(&["published"])?.unwrap_or_default();
        let protocol = protocol(&fields.take(&["protocol"])?.unwrap_or_default())?;
        let mode = fields.take(&["mode"])?.unwrap_or_else(|| "ingress".to_owned());
        let host_ip = address(&fields.take(&["host_ip", "host-ip"])?.unwrap_or_default())?;
        let prefer = match fields.take(&["prefer"])?.as_deref() {
            None => None,
            Some("local") if mode == "ingress" => Some(RoutingPreference::Local),
            Some("local") => {
                bail!("prefer=local requires mode=ingress: host-mode ports are always local to their node")
            }
            Some(other) => bail!("invalid routing preference prefer={other}: use local, or omit it"),
        };
        fields.finish("target, published, protocol, mode, host_ip, prefer")?;
        let options = PublishOptions {
            protocol,
            mode: &mode,
            host_ip,
            prefer,
        };
        return publish(spec, (&published, &target), &options);
    }
    let short = short_syntax::port(text);
    let options = PublishOptions {
        protocol: protocol(&short.protocol)?,
        mode: "ingress",
        host_ip: address(&short.host_ip)?,
        prefer: None,
    };
    publish(spec, (&short.published, &short.target), &options)
}

/// Settings shared by all ports of one `--publish` value.
struct PublishOptions<'a> {
    protocol: Protocol,
    mode: &'a str,
    host_ip: Option<IpAddr>,
    prefer: Option<RoutingPreference>,
}

/// Parses the node address to publish on. `0.0.0.0` and `::` bind all addresses of one family. An empty
/// string returns `None`, which binds both families.
fn address(text: &str) -> anyhow::Result<Option<IpAddr>> {
    if text.is_empty() {
        return Ok(None);
    }
    let address: IpAddr = text
        .parse()
        .with_context(|| format!("{text:?} is not an IP address to publish on"))?;
    Ok(Some(address))
}

fn publish(
    spec: &mut ServiceSpec,
    (published, target): (&str, &str),
    options: &PublishOptions<'_>,
) -> anyhow::Result<()> {
    let (protocol, host_ip) = (options.protocol, options.host_ip);
    let target = parse_port_range(target)?;
    let published = match published {
        "" | "0" => None,
        text => Some(parse_port_range(text)?),
    };
    if published.is_some_and(|p| p.1 - p.0 != target.1 - target.0) {
        bail!("the two ranges have different lengths");
    }
    for offset in 0..=(target.1 - target.0) {
        let container_port = target.0 + offset;
        let published_port = published.map_or(0, |p| p.0 + offset);
        match options.mode {
            "ingress" => spec.settings.ingress_ports.push(IngressPort {
                name: String::new(),
                protocol,
                container_port,
                published_port,
                host_ip,
                prefer: options.prefer,
            }),
            "host" => spec.template.host_ports.push(HostPort {
                protocol,
                container_port,
                published_port,
                host_ip,
            }),
            other => bail!("invalid publish mode {other}: use ingress or host"),
        }
    }
    Ok(())
}

pub(super) fn publish_rm(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let short = short_syntax::port(text);
    let ((first, last), wanted) = (parse_port_range(&short.target)?, protocol(&short.protocol)?);
    for port in first..=last {
        let before = spec.settings.ingress_ports.len() + spec.template.host_ports.len();
        spec.settings
            .ingress_ports
            .retain(|p| (p.container_port, p.protocol) != (port, wanted));
        spec.template
            .host_ports
            .retain(|p| (p.container_port, p.protocol) != (port, wanted));
        if spec.settings.ingress_ports.len() + spec.template.host_ports.len() == before {
            bail!("the service does not publish its port {port}/{wanted}");
        }
    }
    Ok(())
}
