//! Validates published ports: they must not conflict, and an ingress port needs a service address to forward
//! to.

use std::collections::BTreeMap;

use shoal_proto::object::service::{EndpointMode, addresses_overlap};

use crate::compose::finding::{Finding, Findings};
use crate::compose::model::{ComposeModel, NetworkMode, Ownership, Port, PortMode, Service, Spanned};
use crate::compose::source::SourceSpan;

/// A service name and one of its published ports.
type PublishedPort<'a> = (&'a str, &'a Spanned<Port>);

/// Reports unusable ingress ports and conflicts between published ports.
pub(super) fn check(model: &ComposeModel, findings: &mut Findings) {
    let mut seen: BTreeMap<(u16, String), Vec<PublishedPort<'_>>> = BTreeMap::new();
    for (name, service) in &model.services {
        reject_dnsrr_ingress(name, service, findings);
        for port in &service.ports {
            let Some(published) = port.value.published else {
                continue;
            };
            let others = seen
                .entry((published, port.value.protocol.to_string()))
                .or_default();
            if let Some((other, first)) = others
                .iter()
                .find(|(other, first)| conflicts(name, port, other, first))
            {
                let message = format!(
                    "port {published}/{} is already published by {}",
                    port.value.protocol,
                    if *other == name { "this service" } else { other }
                );
                let finding = Finding::error(format!("services.{name}.ports"), message).at(port.span);
                findings.push(finding.with_related(first.span, "published here"));
            }
            others.push((name, port));
        }
    }
}

/// Rejects the ingress ports of a `dnsrr` service. The routing mesh forwards to the service's virtual IP, and
/// such a service has none.
fn reject_dnsrr_ingress(name: &str, service: &Service, findings: &mut Findings) {
    let Some(dnsrr) = service
        .deploy
        .endpoint
        .as_ref()
        .filter(|mode| mode.value == EndpointMode::DnsRoundRobin)
    else {
        return;
    };
    for port in service
        .ports
        .iter()
        .filter(|port| port.value.mode == PortMode::Ingress)
    {
        let message = "a dnsrr service has no virtual IP, so it cannot publish ingress ports; use mode: host";
        let finding = Finding::error(format!("services.{name}.ports"), message).at(port.span);
        findings.push(finding.with_related(dnsrr.span, "dnsrr is set here"));
    }
}

/// Removes the ingress ports of services that use the `host` or `none` network, as Compose does.
pub(super) fn drop_unreachable(model: &mut ComposeModel, findings: &mut Findings) {
    let modes: Vec<_> = model
        .services
        .values()
        .map(|service| special_network_mode(model, service))
        .collect();
    for ((name, service), mode) in model.services.iter_mut().zip(modes) {
        let Some((mode, span)) = mode else { continue };
        let message = match mode {
            NetworkMode::Host => {
                "is ignored: the tasks use the host network and listen directly on their own ports"
            }
            NetworkMode::None => "is ignored: the tasks have no network",
        };
        for port in service
            .ports
            .extract_if(.., |port| port.value.mode == PortMode::Ingress)
        {
            let finding = Finding::warning(format!("services.{name}.ports"), message).at(port.span);
            findings.push(finding.with_related(span, "network is set here"));
        }
    }
}

/// Returns the service's `host` or `none` network mode, if any. It is set by `network_mode:` or by an
/// external network of that name.
fn special_network_mode(model: &ComposeModel, service: &Service) -> Option<(NetworkMode, SourceSpan)> {
    if let Some(mode) = &service.network_mode {
        return Some((mode.value, mode.span));
    }
    service.networks.iter().find_map(|(key, attachment)| {
        let network = model.networks.get(key)?;
        let name = network.name.as_deref().unwrap_or(key);
        let mode = match name {
            "host" => NetworkMode::Host,
            "none" => NetworkMode::None,
            _ => return None,
        };
        (network.owner == Ownership::External).then_some((mode, attachment.span))
    })
}

/// Returns whether two entries with the same published port and protocol conflict. Host-mode ports of
/// different services do not, because the scheduler places those tasks on different nodes.
fn conflicts(name: &str, port: &Spanned<Port>, other: &str, first: &Spanned<Port>) -> bool {
    let same_address = addresses_overlap(port.value.host_ip, first.value.host_ip);
    let both_host = port.value.mode == PortMode::Host && first.value.mode == PortMode::Host;
    let is_repeated = name == other && port.value == first.value;
    same_address && !is_repeated && (name == other || !both_host)
}
