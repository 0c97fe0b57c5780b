//! Keeps a rollback from opening a route, or a published port to more addresses. `bypass` covers the ports
//! that a restricted route has replaced, and `published` applies the rules for ports to both of their modes.
//!
//! A route's *restrictions* are its password and its list of allowed addresses. A request belongs to the route with the
//! longest matching path, so a rollback could open a location in three ways:
//!
//! ```text
//! before the rollback        the earlier routes    after it
//! / with a password          /                     / with the password
//! /, /admin with a password  /                     /, /admin with the password and the port of /
//! / with a password          /, /api               / and /api, both with the password
//! ```
//!
//! Of two passwords the newer one stays, and of two lists the addresses that are on both.

mod bypass;
mod published;

use shoal_proto::object::service::{IngressPort, Service, ServiceSettings};
use shoal_proto::spec::route::{ADDRESS_RANGES_MAX, Route, parse_address_range};
use shoal_proto::time::Timestamp;

pub use self::bypass::{keep_closed, keep_replaced};
pub use self::published::{keep_ports, port_notes};
use super::{AUTOMATIC_WRITER, replace};
use crate::state::State;

/// The routes of one service, before and after a rollback.
#[derive(Debug, Clone, Default)]
pub struct Rerouting {
    pub before: Vec<Route>,
    pub after: Vec<Route>,
}

/// Restricts the routes after a rollback as far as their locations were restricted before it. `others` are the routes of
/// the services that do not roll back. Returns a note for each route that it changes or adds.
pub fn keep(services: &mut [Rerouting], others: &[&Route]) -> Vec<String> {
    let before: Vec<(usize, Route)> = services
        .iter()
        .enumerate()
        .flat_map(|(owner, service)| service.before.iter().map(move |route| (owner, route.clone())))
        .collect();
    let all_before = || {
        before
            .iter()
            .map(|(_, route)| route)
            .chain(others.iter().copied())
    };
    if !all_before().any(Route::is_restricted) {
        return Vec::new();
    }
    let mut notes = Vec::new();
    for route in services.iter_mut().flat_map(|service| &mut service.after) {
        let guard = all_before().filter(|guard| covers(guard, route));
        let guard = guard.max_by_key(|guard| guard.path.len());
        if let Some(restricted) = guard.and_then(|guard| restricted_like(route, guard)) {
            notes.push(note(&restricted));
            *route = restricted;
        }
    }
    // The requests of a route that goes fall to the route above it.
    let mut guards: Vec<_> = before.iter().filter(|(_, route)| route.is_restricted()).collect();
    guards.sort_by_key(|(_, route)| route.path.len());
    for (owner, guard) in guards {
        let after = services
            .iter()
            .enumerate()
            .flat_map(|(index, service)| service.after.iter().map(move |route| (Some(index), route)));
        let heirs = after.chain(others.iter().map(|route| (None, *route)));
        let heir = heirs
            .filter(|(_, heir)| covers(heir, guard))
            .max_by_key(|(_, heir)| heir.path.len());
        let Some((index, restricted)) = heir
            .filter(|(_, heir)| heir.key() != guard.key())
            .and_then(|(index, heir)| Some((index, restricted_like(heir, guard)?)))
        else {
            continue;
        };
        let route = match index {
            Some(_) => Route {
                path: guard.path.clone(),
                strip_prefix: false,
                redirect_from: Vec::new(),
                ..restricted
            },
            // The heir's service must not change, so the route stays where it is.
            None => guard.clone(),
        };
        notes.push(note(&route));
        let routes = &mut services[index.unwrap_or(*owner)].after;
        routes.push(route);
        routes.sort();
    }
    notes
}

/// Applies all rules to `restored`, which are stored services with the settings that a rollback gives them.
pub fn keep_in(state: &State, restored: &mut [Service], now: Timestamp) -> Vec<String> {
    let rerouting = |service: &Service| Rerouting {
        before: state
            .service(service.id)
            .map(|stored| stored.settings.routes.clone())
            .unwrap_or_default(),
        after: service.settings.routes.clone(),
    };
    let mut reroutings: Vec<_> = restored.iter().map(rerouting).collect();
    let others = state
        .routes()
        .filter(|(owner, _)| restored.iter().all(|service| service.id != owner.id));
    let others: Vec<_> = others.map(|(_, route)| route).collect();
    let mut notes = keep(&mut reroutings, &others);
    let taken = reroutings.iter().flat_map(|rerouting| &rerouting.after);
    let taken: Vec<_> = taken.chain(others).collect();
    for (service, rerouting) in restored.iter_mut().zip(&reroutings) {
        let mut settings = ServiceSettings {
            routes: rerouting.after.clone(),
            ..service.settings.clone()
        };
        if let Some(before) = state.service(service.id) {
            notes.extend(keep_closed(&before.settings, &mut settings, &taken));
            set_frontends(service, &settings, now);
            notes.extend(keep_addresses(
                &before.settings.ingress_ports,
                &mut service.settings.ingress_ports,
            ));
        }
    }
    notes
}

/// Keeps a port on its one address if a rollback would publish it on all, and on loopback if it would publish it on
/// any other. Returns a note for each such port.
pub fn keep_addresses(before: &[IngressPort], restored: &mut [IngressPort]) -> Vec<String> {
    // The address of a port, ordered from the widest reach to the narrowest.
    let limit = |port: &IngressPort| {
        let address = port.host_ip.filter(|address| !address.is_unspecified())?;
        Some((address.is_loopback(), address))
    };
    // A port that has no number is known by its target.
    let key = |port: &IngressPort| {
        let target = (port.published_port == 0).then_some(port.container_port);
        (port.published_port, port.protocol, target)
    };
    let mut notes = Vec::new();
    for port in restored {
        let current = before.iter().filter(|other| key(other) == key(port));
        if let Some(Some((is_local, address))) = current.map(limit).min()
            && limit(port).is_none_or(|(was_local, _)| is_local && !was_local)
        {
            port.host_ip = Some(address);
            notes.push(format!(
                "the address of port {} was not restored, because a rollback never opens it beyond {address}",
                port.published_port
            ));
        }
    }
    notes
}

/// Gives a service the routes and the published ports of `chosen`.
pub fn set_frontends(service: &mut Service, chosen: &ServiceSettings, now: Timestamp) {
    let settings = ServiceSettings {
        routes: chosen.routes.clone(),
        ingress_ports: chosen.ingress_ports.clone(),
        ..service.settings.clone()
    };
    replace(service, settings, AUTOMATIC_WRITER, now);
}

/// Returns the `earlier` settings with the restrictions that `service` has, and a note for each route or port that this
/// changes.
pub fn applied_to(
    earlier: &ServiceSettings,
    service: &Service,
    others: &[&Route],
) -> (ServiceSettings, Vec<String>) {
    let mut services = [Rerouting {
        before: service.settings.routes.clone(),
        after: earlier.routes.clone(),
    }];
    let mut notes = keep(&mut services, others);
    let [Rerouting { after, .. }] = services;
    let mut settings = ServiceSettings {
        routes: after,
        ..earlier.clone()
    };
    notes.extend(keep_closed(&service.settings, &mut settings, others));
    (settings, notes)
}

fn note(route: &Route) -> String {
    format!("route {route} stays restricted, because a rollback never opens a route")
}

/// Returns whether `outer` matches all requests of `inner`.
fn covers(outer: &Route, inner: &Route) -> bool {
    let rest = inner.path.strip_prefix(outer.path.trim_end_matches('/'));
    outer.host == inner.host && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns `route` with the restrictions of `guard`, or `None` if it is already as strict.
fn restricted_like(route: &Route, guard: &Route) -> Option<Route> {
    let restricted = Route {
        basic_auth: guard.basic_auth.clone().or_else(|| route.basic_auth.clone()),
        // A password that was only sent over HTTPS must not travel in the clear.
        plain_http: route.plain_http && (guard.plain_http || guard.basic_auth.is_none()),
        allow: common_addresses(&route.allow, &guard.allow),
        ..route.clone()
    };
    (restricted != *route).then_some(restricted)
}

/// Returns the addresses that both lists allow, or else the `newer` list, because an empty one would allow all.
fn common_addresses(older: &[String], newer: &[String]) -> Vec<String> {
    let is_within = |range: &String, list: &[String]| {
        let mut outers = list.iter().filter_map(|outer| parse_address_range(outer).ok());
        parse_address_range(range).is_ok_and(|range| outers.any(|outer| outer.contains(&range)))
    };
    if newer.is_empty() {
        return older.to_vec();
    }
    let mut common: Vec<String> = older
        .iter()
        .filter(|range| is_within(range, newer))
        .cloned()
        .collect();
    for range in newer {
        if is_within(range, older) && !is_within(range, &common) {
            common.push(range.clone());
        }
    }
    match common.len() {
        1..=ADDRESS_RANGES_MAX => common,
        _ => newer.to_vec(),
    }
}

#[cfg(test)]
mod tests;
