//! Applies the rules for a rollback's published ports to all ports of a service, whatever their mode.
//!
//! A port with `mode: host` belongs to the task template. The rules see it as one more ingress port, so they also hold
//! if the update has changed a port's mode.

use shoal_proto::object::service::{HostPort, IngressPort, Service, ServiceSettings, TaskTemplate};
use shoal_proto::time::Timestamp;

use super::{keep_addresses, keep_closed, keep_replaced, set_frontends};
use crate::state::State;

/// Closes or limits the ports that a rollback of `before` to `restored` and `template` would open. Returns a note for
/// each of them.
pub fn keep_ports(
    state: &State,
    before: &Service,
    restored: &mut Service,
    template: &mut TaskTemplate,
    now: Timestamp,
) -> Vec<String> {
    let mut settings = restored.settings.clone();
    let notes = restrict(state, before, &mut settings, &mut template.host_ports);
    set_frontends(restored, &settings, now);
    notes
}

/// Returns the notes of [`keep_ports`] for a planned rollback from `before` to `after`, given the ports that the
/// service had earlier.
pub fn port_notes(
    state: &State,
    before: &Service,
    after: &Service,
    earlier: &ServiceSettings,
    template: &TaskTemplate,
) -> Vec<String> {
    let mut settings = ServiceSettings {
        ingress_ports: earlier.ingress_ports.clone(),
        ..after.settings.clone()
    };
    restrict(state, before, &mut settings, &mut template.host_ports.clone())
}

fn restrict(
    state: &State,
    before: &Service,
    settings: &mut ServiceSettings,
    host_ports: &mut Vec<HostPort>,
) -> Vec<String> {
    let current = state.revision(before.revision);
    let open = with_host_ports(
        &before.settings,
        current.map_or(&[], |it| &it.template.host_ports),
    );
    let others = state.routes().filter(|(owner, _)| owner.id != before.id);
    let others: Vec<_> = others.map(|(_, route)| route).collect();
    let mut all = with_host_ports(settings, host_ports);
    let mut notes = keep_closed(&open, &mut all, &others);
    notes.extend(keep_replaced(state, before, &open, &mut all));
    settings.routes = all.routes;
    settings
        .ingress_ports
        .retain(|port| all.ingress_ports.contains(port));
    host_ports.retain(|port| all.ingress_ports.contains(&as_ingress(port)));
    notes.extend(keep_addresses(&open.ingress_ports, &mut settings.ingress_ports));
    for port in host_ports.iter_mut() {
        let mut limited = [as_ingress(port)];
        notes.extend(keep_addresses(&open.ingress_ports, &mut limited));
        port.host_ip = limited[0].host_ip;
    }
    // A port that was published on several addresses may now have the same one twice.
    host_ports.dedup();
    settings.ingress_ports.dedup();
    notes
}

/// Returns the settings with `host_ports` among their ingress ports.
pub(super) fn with_host_ports(settings: &ServiceSettings, host_ports: &[HostPort]) -> ServiceSettings {
    let mut all = settings.clone();
    all.ingress_ports.extend(host_ports.iter().map(as_ingress));
    all
}

fn as_ingress(port: &HostPort) -> IngressPort {
    IngressPort {
        protocol: port.protocol,
        host_ip: port.host_ip,
        ..IngressPort::tcp(port.published_port, port.container_port)
    }
}
