//! Names the services that a deploy leaves in the stack although the file no longer has them.

use shoal_client::api::ServiceRow;
use shoal_compose::LoadedStack;
use shoal_proto::object::service::Service;
use shoal_proto::object::stack::StackSpec;

/// Returns a warning for each of the stack's services that is neither in `spec` nor in an inactive profile.
pub(super) fn warnings(loaded: &LoadedStack, spec: &StackSpec, stored: &[ServiceRow]) -> Vec<String> {
    let inactive = loaded.model.inactive.keys();
    let inactive = inactive.map(|name| format!("{}_{name}", loaded.stack));
    let active = spec.services.iter().map(|service| service.name.clone());
    let declared: Vec<String> = active.chain(inactive).collect();
    let services = stored.iter().map(|row| &row.service);
    services
        .filter(|service| {
            !declared
                .iter()
                .any(|name| name.eq_ignore_ascii_case(&service.name))
        })
        .map(warning)
        .collect()
}

fn warning(Service { name, settings, .. }: &Service) -> String {
    let ports = settings.ingress_ports.iter();
    let ports = ports.map(|port| format!("port {}", port.published_port));
    let published = Vec::from_iter(ports.chain(settings.routes.iter().map(|route| route.host.clone())));
    let effect = match published.as_slice() {
        [] => "stays in the stack".to_owned(),
        published => format!("keeps publishing {}", published.join(", ")),
    };
    format!("service {name} is not in the file, but {effect}: remove it with --prune")
}
