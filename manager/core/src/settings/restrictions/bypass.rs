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

use shoal_proto::object::service::{IngressPort, Protocol, ServiceSettings};
use shoal_proto::object::target::Frontend as _;
use shoal_proto::spec::route::Route;

use super::covers;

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
        notes.push(format!(
            "port {} was not restored, because it would bypass the restrictions of route {guard}",
            port.published_port
        ));
    }
    notes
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
