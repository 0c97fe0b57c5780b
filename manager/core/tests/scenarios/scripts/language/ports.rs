//! The script commands and settings for the ports on which tasks are reached.

use shoal_core::dispatcher::view::{routes_to, view_for};
use shoal_proto::id::ServiceId;
use shoal_proto::net::view::View;
use shoal_proto::object::service::ServiceSettings;
use shoal_proto::object::target::Frontend;
use shoal_proto::spec::route::Route;

use super::Scenario;
use crate::world::net;

impl Scenario {
    /// Prints each published port and route, with the image and port of every ready task that `n1` has for it.
    pub(super) fn show_targets(&mut self, name: &str) {
        let id = self.service_id(name);
        let view = view_for(&self.world.state, self.world.node_named("n1").id);
        let Some(service) = view.services.get(&id) else {
            return;
        };
        let ports = service
            .ports
            .iter()
            .map(|port| self.describe_targets(&view, id, port));
        let routes = service
            .routes
            .iter()
            .map(|route| self.describe_targets(&view, id, route));
        self.world.log = ports.chain(routes).collect();
    }

    /// Prints each route of the cluster with the clients that it allows, and why the stacks' deploys failed.
    pub(super) fn show_access(&mut self) {
        let state = &self.world.state;
        let routes = state.routes().map(|(service, route)| {
            format!("{route} -> {}:{} for {:?}", service.name, route.port, route.allow)
        });
        let revisions = state.stacks().flat_map(|stack| &stack.revisions);
        let failures = revisions.filter_map(|revision| {
            let (service, reason) = revision.outcome.as_ref()?.failure.as_ref()?;
            Some(format!(
                "deploy {} failed in {service}: {reason}",
                revision.number
            ))
        });
        self.world.log = routes.chain(failures).collect();
    }

    fn describe_targets(&self, view: &View, service: ServiceId, frontend: &impl Frontend) -> String {
        let state = &self.world.state;
        let ready = state
            .tasks_of_service(service)
            .filter(|task| routes_to(view, task.id));
        let targets = ready.filter_map(|task| {
            let endpoint = &view.endpoints[&task.id];
            let port = endpoint
                .mesh
                .and(view.services[&service].targets(endpoint).port(frontend))?;
            let role = if endpoint.is_preview { " (preview)" } else { "" };
            Some(format!(
                "{} on {port}{role}",
                state.template_of(task)?.container.image
            ))
        });
        let mut targets: Vec<_> = targets.collect();
        targets.sort();
        format!("{} -> {}", frontend.frontend_name(), targets.join(", "))
    }
}

/// Applies `expose=8080:80,a.test/api:81`, which replaces the published ports and the routes, or
/// `allow=a.test/api@10.0.0.0/8`, which restricts one of those routes.
pub(super) fn apply_setting(settings: &mut ServiceSettings, key: &str, value: &str) -> bool {
    if key == "allow" {
        let (name, range) = value.split_once('@').expect("route@range");
        let route = settings.routes.iter_mut().find(|route| route.to_string() == name);
        route.expect("a route").allow = vec![range.to_owned()];
        return true;
    }
    if key != "expose" {
        return false;
    }
    (settings.ingress_ports, settings.routes) = Default::default();
    for (frontend, target) in value.split(',').filter_map(|entry| entry.split_once(':')) {
        let target = target.parse().expect("a port");
        if frontend.contains('.') {
            let (host, path) = frontend.split_once('/').unwrap_or((frontend, ""));
            settings.routes.push(Route {
                path: format!("/{path}"),
                ..Route::new(host, target)
            });
        } else {
            settings
                .ingress_ports
                .push(net::published(frontend).with_target(target));
        }
    }
    true
}
