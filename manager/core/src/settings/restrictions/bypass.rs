//! Keeps a rollback from publishing a port that would bypass a restricted route.
//!
//! ```text
//! the earlier version    before the rollback            after it
//! 8080 → 80              a.test with a password → 90    a.test with the password → 80
//! 8080 → 80              9090 → 90                      8080 → 80
//! 8080 → 80              nothing                        8080 → 80
//! ```
//!
//! The route that replaced the port stays, so the earlier version remains reachable for the clients that it admits.
//!
//! The route may also belong to another service of the stack, such as a gateway. Shoal cannot see where that service
//! forwards to, so it assumes that a deploy which closes a port and restricts such a route replaces one with the other.

use shoal_proto::object::service::{IngressPort, Protocol, Service, ServiceSettings};
use shoal_proto::object::stack::StackRevision;
use shoal_proto::object::target::Frontend as _;
use shoal_proto::spec::route::Route;

use super::covers;
use super::published::with_host_ports;
use crate::state::State;

/// Removes each port from `restored` that `before` has replaced with a restricted route, and keeps that route unless
/// it is among the `taken` ones of other services. Returns a note for each removed port.
pub fn keep_closed(
    before: &ServiceSettings,
    restored: &mut ServiceSettings,
    taken: &[&Route],
) -> Vec<String> {
    let mut notes = Vec::new();
    let earlier = restored.clone();
    for port in earlier
        .ingress_ports
        .iter()
        .filter(|port| is_reopened(before, port))
    {
        let mut guards = before.routes.iter().filter(|route| is_only_way_in(before, route));
        let Some(guard) = guards.find(|guard| leads_to(guard, port, before, &earlier)) else {
            continue;
        };
        restored.ingress_ports.retain(|other| other != port);
        for route in before.routes.iter().filter(|route| route.port == guard.port) {
            let is_served = earlier.routes.iter().any(|outer| covers(outer, route));
            let mut present = restored.routes.iter().chain(taken.iter().copied());
            if !is_served && !present.any(|other| other.key() == route.key()) {
                restored.routes.push(Route {
                    port: port.container_port,
                    ..route.clone()
                });
            }
        }
        restored.routes.sort();
        notes.push(note(port, guard));
    }
    notes
}

/// Removes each port from `restored` that a deploy has replaced with a restricted route of another service. `before` has
/// the ports that are open now. Returns a note for each removed port.
pub fn keep_replaced(
    state: &State,
    service: &Service,
    before: &ServiceSettings,
    restored: &mut ServiceSettings,
) -> Vec<String> {
    let mut notes = Vec::new();
    restored.ingress_ports.retain(|port| {
        let guard = is_reopened(before, port).then(|| replacing_route(state, service, port));
        notes.extend(guard.flatten().map(|guard| note(port, guard)));
        guard.flatten().is_none()
    });
    notes
}

/// Returns a route of another service that became restricted in the deploy which last closed `port`, and still is in the
/// newest deploy.
fn replacing_route<'s>(state: &'s State, service: &Service, port: &IngressPort) -> Option<&'s Route> {
    let stack = state.stack(service.stack?)?;
    let deploys = stack.revisions.iter().filter(|deploy| deploy.restores.is_none());
    let deploys: Vec<&StackRevision> = deploys.collect();
    let public_ports = |deploy: &StackRevision| {
        let revision = state.revision(*deploy.services.get(&service.id)?)?;
        let mut ports =
            with_host_ports(deploy.settings.get(&service.id)?, &revision.template.host_ports).ingress_ports;
        ports.retain(is_public);
        Some(ports)
    };
    let has_target =
        |ports: &[IngressPort], of: &IngressPort| ports.iter().any(|it| it.target() == of.target());
    let last_open = deploys
        .iter()
        .rposition(|deploy| public_ports(deploy).is_some_and(|ports| has_target(&ports, port)))?;
    let (earlier, closing) = (deploys[last_open], *deploys.get(last_open + 1)?);
    let (old, new) = public_ports(earlier).zip(public_ports(closing))?;
    // A port with a new target shows that the program has moved to it.
    if new.iter().any(|added| !has_target(&old, added)) {
        return None;
    }
    let restricts = |deploy: &StackRevision, route: &Route| {
        let mut routes = deploy.settings.values().flat_map(|settings| &settings.routes);
        routes.any(|other| other.key() == route.key() && other.is_restricted())
    };
    let newest = *deploys.last()?;
    let others = closing.settings.iter().filter(|(id, _)| **id != service.id);
    let mut routes = others.flat_map(|(_, settings)| &settings.routes);
    routes.find(|route| route.is_restricted() && !restricts(earlier, route) && restricts(newest, route))
}

fn note(port: &IngressPort, guard: &Route) -> String {
    format!(
        "port {} was not restored, because it would bypass the restrictions of route {guard}",
        port.published_port
    )
}

/// Returns whether other hosts can send HTTP requests to the port.
fn is_public(port: &IngressPort) -> bool {
    port.protocol == Protocol::Tcp && port.host_ip.is_none_or(|address| !address.is_loopback())
}

fn is_reopened(before: &ServiceSettings, port: &IngressPort) -> bool {
    let mut open = before.ingress_ports.iter();
    is_public(port) && !open.any(|open| open.frontend_name() == port.frontend_name())
}

/// Returns whether a route is restricted, and no published port bypasses it yet.
fn is_only_way_in(settings: &ServiceSettings, route: &Route) -> bool {
    let mut ports = settings.ingress_ports.iter();
    route.is_restricted() && !ports.any(|port| is_public(port) && port.container_port == route.port)
}

/// Returns whether the requests of `guard`, a route in `before`, belong to the target of `port` in the `earlier` settings.
fn leads_to(guard: &Route, port: &IngressPort, before: &ServiceSettings, earlier: &ServiceSettings) -> bool {
    let heirs = earlier.routes.iter().filter(|outer| covers(outer, guard));
    if let Some(heir) = heirs.max_by_key(|outer| outer.path.len()) {
        return heir.port == port.container_port;
    }
    let has_target = |settings: &ServiceSettings, target: u16| {
        settings.routes.iter().any(|route| route.port == target)
            || (settings.ingress_ports.iter()).any(|port| port.target() == (Protocol::Tcp, target))
    };
    // One target has gone and another has come, so the program has changed its port.
    let has_moved = !has_target(before, port.container_port) && !has_target(earlier, guard.port);
    guard.port == port.container_port || has_moved
}
