//! Allocates ingress ports, which every node publishes. Each protocol and port pair belongs to at most one
//! service.
//!
//! The services themselves are the only record of an allocation. A guard prevents two writers from taking the
//! same port.

use std::collections::BTreeSet;

use shoal_proto::id::ServiceId;
use shoal_proto::service::{HostPort, IngressPort, Protocol, TaskTemplate, share_an_address};

use crate::state::State;

/// First port of the range for automatic allocation, as in Swarm.
pub const AUTOMATIC_FIRST: u16 = 30_000;

/// Last port of the range for automatic allocation, as in Swarm.
pub const AUTOMATIC_LAST: u16 = 32_767;

/// The reason that a service cannot publish its ports.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// Another service already publishes the port.
    #[error("port {port}/{protocol} is published already by service {name} ({holder}): choose another")]
    Taken {
        /// The published port.
        port: u16,
        /// The port's protocol.
        protocol: Protocol,
        /// The service that publishes the port.
        holder: ServiceId,
        /// That service's name.
        name: String,
    },
    /// The service lists the port twice.
    #[error("port {port}/{protocol} is published twice: name it once")]
    Twice {
        /// The published port.
        port: u16,
        /// The port's protocol.
        protocol: Protocol,
    },
    /// One service publishes the port in ingress mode and the other in host mode.
    #[error(
        "port {port}/{protocol} is published {how} by service {name}: a node has it once, so choose another number"
    )]
    OnNodes {
        /// The published port.
        port: u16,
        /// The port's protocol.
        protocol: Protocol,
        /// The other service's publish mode, as a phrase for the message.
        how: &'static str,
        /// The other service's name.
        name: String,
    },
    /// The range for automatic allocation has no free port.
    #[error(
        "no {protocol} port from {AUTOMATIC_FIRST} to {AUTOMATIC_LAST} is free: name one, or remove a service"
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
/// # Errors
/// Fails if a port is in use or listed twice, or if the automatic range is exhausted.
pub fn allocate(
    state: &State,
    service: ServiceId,
    asked: &[IngressPort],
    before: &[IngressPort],
) -> Result<Vec<IngressPort>, PortError> {
    let mut mine = BTreeSet::new();
    for port in asked.iter().filter(|port| port.published_port != 0) {
        let (protocol, number) = (port.protocol, port.published_port);
        if !mine.insert((protocol, number)) {
            return Err(PortError::Twice {
                port: number,
                protocol,
            });
        }
        if let Some(holder) = other_holder(state, service, protocol, number) {
            let name = state
                .service(holder)
                .map(|service| service.name.clone())
                .unwrap_or_default();
            return Err(PortError::Taken {
                port: number,
                protocol,
                holder,
                name,
            });
        }
    }
    let mut ports = Vec::with_capacity(asked.len());
    for port in asked {
        let published_port = match port.published_port {
            0 => automatic(state, service, &mine, kept(before, port), port.protocol)?,
            named => named,
        };
        mine.insert((port.protocol, published_port));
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
/// # Errors
/// Fails with the name of the conflicting service.
pub fn check_host_mode(
    state: &State,
    service: ServiceId,
    every_node: &[IngressPort],
    template: &TaskTemplate,
) -> Result<(), PortError> {
    let named = template.host_ports.iter().filter(|port| port.published_port != 0);
    for port in named {
        let holders = state.port_holders(port.protocol, port.published_port);
        let others = holders.filter(|holder| *holder != service);
        let other = others.filter_map(|id| state.service(id)).find(|other| {
            let ports = other.settings.ingress_ports.iter();
            ports.into_iter().any(|ingress| clash(ingress, port))
        });
        if let Some(other) = other {
            return Err(on_nodes(port, "on every node", &other.name));
        }
    }
    if every_node.is_empty() {
        return Ok(());
    }
    let others = state
        .services()
        .filter(|other| other.id != service && other.removed_at.is_none());
    for other in others {
        let host = state
            .revision(other.revision)
            .map(|found| &found.template.host_ports);
        let mut host = host.into_iter().flatten();
        let taken = host.find(|port| every_node.iter().any(|ingress| clash(ingress, port)));
        if let Some(port) = taken {
            return Err(on_nodes(port, "in host mode", &other.name));
        }
    }
    Ok(())
}

/// Returns whether any two services need the same port. Scans the services and does not rely on the port
/// index.
#[must_use]
pub fn has_conflict(state: &State) -> bool {
    let mut published = BTreeSet::new();
    state
        .services()
        .filter(|service| service.removed_at.is_none())
        .any(|service| {
            let ports = &service.settings.ingress_ports;
            !ports
                .iter()
                .all(|port| published.insert((port.protocol, port.published_port)))
                || check_host_mode(state, service.id, ports, &TaskTemplate::default()).is_err()
        })
}

fn on_nodes(port: &HostPort, how: &'static str, name: &str) -> PortError {
    PortError::OnNodes {
        port: port.published_port,
        protocol: port.protocol,
        how,
        name: name.to_owned(),
    }
}

/// Returns whether the two ports would conflict on a node.
fn clash(ingress: &IngressPort, host: &HostPort) -> bool {
    let same = ingress.protocol == host.protocol && ingress.published_port == host.published_port;
    same && share_an_address(ingress.host_ip, host.host_ip)
}

/// Returns the automatic ports in `before` that map to the same protocol and container port as `port`.
fn kept(before: &[IngressPort], port: &IngressPort) -> impl Iterator<Item = u16> {
    before
        .iter()
        .filter(|old| old.protocol == port.protocol && old.container_port == port.container_port)
        .map(|old| old.published_port)
        .filter(|number| (AUTOMATIC_FIRST..=AUTOMATIC_LAST).contains(number))
}

fn automatic(
    state: &State,
    service: ServiceId,
    mine: &BTreeSet<(Protocol, u16)>,
    kept: impl Iterator<Item = u16>,
    protocol: Protocol,
) -> Result<u16, PortError> {
    kept.chain(AUTOMATIC_FIRST..=AUTOMATIC_LAST)
        .find(|number| {
            !mine.contains(&(protocol, *number)) && other_holder(state, service, protocol, *number).is_none()
        })
        .ok_or(PortError::Exhausted { protocol })
}

fn other_holder(state: &State, service: ServiceId, protocol: Protocol, port: u16) -> Option<ServiceId> {
    state
        .port_holders(protocol, port)
        .find(|holder| *holder != service)
}

#[cfg(test)]
#[path = "port_test.rs"]
mod tests;
