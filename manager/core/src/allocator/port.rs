//! Allocates ingress ports, which every node publishes. Each protocol and port pair belongs to at most one
//! service.
//!
//! The services themselves are the only record of an allocation. A guard prevents two writers from taking the
//! same port.

use std::collections::BTreeSet;

use shoal_proto::id::ServiceId;
use shoal_proto::object::service::{HostPort, IngressPort, Protocol, TaskTemplate, addresses_overlap};

use crate::state::State;

/// First port of the range for automatic allocation, as in Swarm.
pub const AUTOMATIC_FIRST: u16 = 30_000;

/// Last port of the range for automatic allocation, as in Swarm.
pub const AUTOMATIC_LAST: u16 = 32_767;

/// The reason that a service cannot publish its ports.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    #[error("port {port}/{protocol} is already published by service {name}: choose another port")]
    InUse {
        /// The published port.
        port: u16,
        protocol: Protocol,
        /// The name of the service that publishes the port.
        name: String,
    },
    /// The service lists the port twice.
    #[error("port {port}/{protocol} is published twice: remove the duplicate")]
    Duplicate {
        /// The published port.
        port: u16,
        protocol: Protocol,
    },
    /// One service publishes the port in ingress mode and the other in host mode.
    #[error(
        "port {port}/{protocol} is already published {mode} by service {name}: ingress and host mode \
         cannot share a port; choose another port"
    )]
    ModeConflict {
        /// The published port.
        port: u16,
        protocol: Protocol,
        /// The other service's publish mode, as a phrase for the message.
        mode: &'static str,
        /// The other service's name.
        name: String,
    },
    /// The range for automatic allocation has no free port.
    #[error(
        "no {protocol} port from {AUTOMATIC_FIRST} to {AUTOMATIC_LAST} is free: specify a published port, \
         or remove a service"
    )]
    Exhausted {
        /// The protocol for which the range is full.
        protocol: Protocol,
    },
}

/// Returns the requested ports with every published port filled in. A port without a number keeps the
/// automatic number that `before` has for the same protocol and container port, or else gets the lowest free
/// one.
///
/// Fails if a port is in use or listed twice, or if the automatic range is exhausted.
pub fn allocate(
    state: &State,
    service: ServiceId,
    requested: &[IngressPort],
    before: &[IngressPort],
) -> Result<Vec<IngressPort>, PortError> {
    // Claim the explicit ports first, so that no automatic port takes one of them.
    let mut claimed = BTreeSet::new();
    for port in requested.iter().filter(|port| port.published_port != 0) {
        let (protocol, number) = (port.protocol, port.published_port);
        if !claimed.insert((protocol, number)) {
            return Err(PortError::Duplicate {
                port: number,
                protocol,
            });
        }
        if let Some(holder) = other_holder(state, service, protocol, number) {
            let name = state
                .service(holder)
                .map(|service| service.name.clone())
                .unwrap_or_default();
            return Err(PortError::InUse {
                port: number,
                protocol,
                name,
            });
        }
    }
    let mut ports = Vec::with_capacity(requested.len());
    for port in requested {
        let published_port = match port.published_port {
            0 => allocate_automatic(
                state,
                service,
                &claimed,
                previous_ports(before, port),
                port.protocol,
            )?,
            explicit => explicit,
        };
        claimed.insert((port.protocol, published_port));
        ports.push(IngressPort {
            published_port,
            ..port.clone()
        });
    }
    Ok(ports)
}

/// Validates that no port is published in ingress mode by one service and in host mode by another. The
/// scheduler handles conflicts between two host-mode ports.
///
/// Fails with the name of the conflicting service.
pub fn validate_host_mode(
    state: &State,
    service: ServiceId,
    ingress_ports: &[IngressPort],
    template: &TaskTemplate,
) -> Result<(), PortError> {
    // Check this service's host-mode ports against the ingress ports of other services.
    let explicit = template.host_ports.iter().filter(|port| port.published_port != 0);
    for port in explicit {
        let holders = state.port_holders(port.protocol, port.published_port);
        let others = holders.filter(|holder| *holder != service);
        let other = others.filter_map(|id| state.service(id)).find(|other| {
            let mut ports = other.settings.ingress_ports.iter();
            ports.any(|ingress| conflicts(ingress, port))
        });
        if let Some(other) = other {
            return Err(mode_conflict(port, "on every node", &other.name));
        }
    }

    // Check this service's ingress ports against the host-mode ports of other services.
    if ingress_ports.is_empty() {
        return Ok(());
    }
    let others = state
        .services()
        .filter(|other| other.id != service && other.removed_at.is_none());
    for other in others {
        let host_ports = state
            .revision(other.revision)
            .map(|revision| &revision.template.host_ports);
        let mut host_ports = host_ports.into_iter().flatten();
        let conflicting =
            host_ports.find(|port| ingress_ports.iter().any(|ingress| conflicts(ingress, port)));
        if let Some(port) = conflicting {
            return Err(mode_conflict(port, "in host mode", &other.name));
        }
    }
    Ok(())
}

/// Returns whether any two services need the same port. Scans the services and does not rely on the port
/// index.
pub fn has_conflict(state: &State) -> bool {
    let mut published = BTreeSet::new();
    state
        .services()
        .filter(|service| service.removed_at.is_none())
        .any(|service| {
            let ports = &service.settings.ingress_ports;
            let has_duplicate = ports
                .iter()
                .any(|port| !published.insert((port.protocol, port.published_port)));
            has_duplicate || validate_host_mode(state, service.id, ports, &TaskTemplate::default()).is_err()
        })
}

fn mode_conflict(port: &HostPort, mode: &'static str, name: &str) -> PortError {
    PortError::ModeConflict {
        port: port.published_port,
        protocol: port.protocol,
        mode,
        name: name.to_owned(),
    }
}

/// Returns whether the two ports would conflict on a node.
fn conflicts(ingress: &IngressPort, host: &HostPort) -> bool {
    let same = ingress.protocol == host.protocol && ingress.published_port == host.published_port;
    same && addresses_overlap(ingress.host_ip, host.host_ip)
}

/// Returns the automatic ports in `before` that map to the same protocol and container port as `port`.
fn previous_ports(before: &[IngressPort], port: &IngressPort) -> impl Iterator<Item = u16> {
    before
        .iter()
        .filter(|old| old.protocol == port.protocol && old.container_port == port.container_port)
        .map(|old| old.published_port)
        .filter(|number| (AUTOMATIC_FIRST..=AUTOMATIC_LAST).contains(number))
}

/// Returns the first free port among `previous_ports`, or else the lowest free one in the automatic range.
fn allocate_automatic(
    state: &State,
    service: ServiceId,
    claimed: &BTreeSet<(Protocol, u16)>,
    previous_ports: impl Iterator<Item = u16>,
    protocol: Protocol,
) -> Result<u16, PortError> {
    previous_ports
        .chain(AUTOMATIC_FIRST..=AUTOMATIC_LAST)
        .find(|number| {
            !claimed.contains(&(protocol, *number))
                && other_holder(state, service, protocol, *number).is_none()
        })
        .ok_or(PortError::Exhausted { protocol })
}

/// Returns a service other than `service` that publishes the port.
fn other_holder(state: &State, service: ServiceId, protocol: Protocol, port: u16) -> Option<ServiceId> {
    state
        .port_holders(protocol, port)
        .find(|holder| *holder != service)
}

#[cfg(test)]
mod tests;
