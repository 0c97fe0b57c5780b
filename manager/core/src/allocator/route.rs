//! Finds conflicts over hostnames, routes and the ingress proxy's ports.

use shoal_proto::object::service::{Protocol, Service, ServiceSettings, TaskTemplate};
use shoal_proto::spec::constraint;
use shoal_proto::spec::route::{Route, parse_passwords};

use crate::state::State;

const PASSWORD_FILE_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteConflict {
    #[error("hostname {host} belongs to {owner}: remove its routes there first, or choose another hostname")]
    HostOwned { host: String, owner: String },
    #[error(
        "route {route} already leads to service {service}: remove it there first, or choose another path"
    )]
    RouteTaken { route: String, service: String },
    #[error(
        "service {publisher} publishes port {port}, which the ingress needs for the routes of service {routed}: \
         remove that service or its port, or move the ingress with `shoal ingress update --http-port PORT --https-port PORT`"
    )]
    Port {
        port: u16,
        publisher: String,
        routed: String,
    },
    #[error("secret {secret} cannot be the password file of route {route}: {problem}")]
    PasswordFile {
        secret: String,
        route: String,
        problem: String,
    },
}

/// Checks that `service` may have these routes beside the other services.
pub fn check_routes(state: &State, service: &Service, routes: &[Route]) -> Result<(), RouteConflict> {
    for route in routes {
        route
            .hosts()
            .try_for_each(|host| check_host(state, service, route, host))?;
        check_password_file(state, route)?;
    }
    Ok(())
}

fn check_host(state: &State, service: &Service, route: &Route, host: &str) -> Result<(), RouteConflict> {
    for other in state
        .services_of_host(host)
        .filter(|other| other.id != service.id)
    {
        if other.stack != service.stack {
            let owner = match other.stack.and_then(|id| state.stack(id)) {
                Some(stack) => format!("stack {} (service {})", stack.name, other.name),
                None => format!("service {}, which is in no stack", other.name),
            };
            let host = host.to_owned();
            return Err(RouteConflict::HostOwned { host, owner });
        }
        let mut taken = other.settings.routes.iter().flat_map(Route::keys);
        if taken.any(|key| key == (host, &route.path)) {
            return Err(RouteConflict::RouteTaken {
                route: route.location(host),
                service: other.name.clone(),
            });
        }
    }
    Ok(())
}

pub fn check_password_file(state: &State, route: &Route) -> Result<(), RouteConflict> {
    let Some(secret) = &route.basic_auth else {
        return Ok(());
    };
    let checked = match state.password_file(secret).map(str::from_utf8) {
        Some(Ok(file)) if file.len() <= PASSWORD_FILE_BYTES_MAX => {
            parse_passwords(file).map(drop).map_err(|error| error.to_string())
        }
        Some(_) => Err(format!(
            "expected at most {} KiB of UTF-8 text",
            PASSWORD_FILE_BYTES_MAX / 1024
        )),
        // A dry run uploads no content.
        None if state.secret_named(secret).is_some() => Ok(()),
        None => Err("it does not exist, so create it with `shoal secret create`".to_owned()),
    };
    checked.map_err(|problem| RouteConflict::PasswordFile {
        secret: secret.clone(),
        route: route.to_string(),
        problem,
    })
}

/// Checks that no service besides `routed` publishes a port of the proxy.
pub fn check_proxy_ports(state: &State, routed: &Service) -> Result<(), RouteConflict> {
    let mut others = state
        .services()
        .filter(|other| other.removed_at.is_none() && other.id != routed.id);
    others.try_for_each(|other| check_publisher(state, other, routed))
}

/// Checks that `publisher` leaves the proxy's ports to the routes of `routed`.
pub fn check_publisher(state: &State, publisher: &Service, routed: &Service) -> Result<(), RouteConflict> {
    let revision = state.revision(publisher.revision);
    match revision.and_then(|revision| published_proxy_port(state, &publisher.settings, &revision.template)) {
        Some(port) => Err(RouteConflict::Port {
            port,
            publisher: publisher.name.clone(),
            routed: routed.name.clone(),
        }),
        None => Ok(()),
    }
}

/// Returns a port of the proxy that a service with this spec would take on a node with a proxy.
pub fn published_proxy_port(
    state: &State,
    settings: &ServiceSettings,
    template: &TaskTemplate,
) -> Option<u16> {
    let ingress = state.ingress_settings();
    let of_proxy =
        |protocol, port| (protocol == Protocol::Tcp && ingress.proxy.ports().contains(&port)).then_some(port);
    let shares_a_node = || {
        let constraints = constraint::parse_all(&template.placement.constraints).unwrap_or_default();
        ingress.constraints.is_empty()
            || state
                .ingress_nodes()
                .any(|node| constraints.iter().all(|constraint| constraint.matches(node)))
    };
    let everywhere = settings
        .ingress_ports
        .iter()
        .find_map(|port| of_proxy(port.protocol, port.published_port));
    let on_host = template
        .host_ports
        .iter()
        .find_map(|port| of_proxy(port.protocol, port.published_port));
    everywhere.or(on_host.filter(|_| shares_a_node()))
}
