//! The services that the ingress proxy serves, and their tasks, as a view describes them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_proto::ingress::proxy::{RoutedService, RoutedTask};

use super::view::{self, Endpoint, ReplicaRole, View, ViewService};

pub type RoutedServices = Arc<Vec<RoutedService>>;

/// Returns the address at which proxies reach a task.
pub fn address(endpoint: &Endpoint) -> Option<Ipv4Addr> {
    endpoint.addresses.get(&endpoint.mesh?).copied()
}

/// Returns the container ports on which a task serves its service's routes.
pub fn ports(service: &ViewService, endpoint: &Endpoint) -> BTreeSet<u16> {
    let targets = service.targets(endpoint);
    service
        .routes
        .iter()
        .filter_map(|route| targets.port(route))
        .collect()
}

/// Returns the services with routes, and their ready tasks.
pub fn services(view: &View) -> Vec<RoutedService> {
    let mut services = BTreeMap::new();
    for (id, service) in view
        .services
        .iter()
        .filter(|(_, service)| !service.routes.is_empty())
    {
        let routed = RoutedService {
            id: *id,
            name: service.name.clone(),
            routes: service.routes.clone(),
            live: Vec::new(),
            preview: Vec::new(),
            preview_weight: service.preview.map_or(0, |preview| preview.weight),
            earlier_ports: service.earlier_ports.clone(),
        };
        services.insert(*id, routed);
    }
    for (id, endpoint) in view
        .endpoints
        .iter()
        .filter(|(_, endpoint)| view::is_ready(endpoint))
    {
        let Some(service) = services.get_mut(&endpoint.service) else {
            continue;
        };
        let task = address(endpoint).map(|address| RoutedTask {
            id: *id,
            address,
            earlier_ports: endpoint.earlier_ports,
        });
        match view::role(endpoint) {
            ReplicaRole::Live => service.live.extend(task),
            ReplicaRole::Preview => service.preview.extend(task),
            ReplicaRole::Standby => {}
        }
    }
    services.into_values().collect()
}

/// Returns the services of a view that the kernel has rejected: tasks may leave, but none may join `previous`.
pub fn without_new_tasks(view: &View, previous: &[RoutedService]) -> Vec<RoutedService> {
    let known = previous
        .iter()
        .flat_map(|service| service.live.iter().chain(&service.preview));
    let known: BTreeSet<_> = known.map(|task| task.id).collect();
    let mut services = services(view);
    for service in &mut services {
        service.live.retain(|task| known.contains(&task.id));
        service.preview.retain(|task| known.contains(&task.id));
    }
    services
}

#[cfg(test)]
mod tests {
    use super::{services, without_new_tasks};
    use crate::network::model::view::{EndpointState, with_local_readiness};
    use crate::network::testing::{routed_view, task};

    #[test]
    fn proxies_get_the_ready_tasks_of_the_live_and_preview_sets() {
        let mut view = routed_view(4);
        view.endpoints.get_mut(&task(3)).unwrap().is_preview = true;
        view.endpoints.get_mut(&task(4)).unwrap().standby = Some(EndpointState::Ready);
        let routed = services(&with_local_readiness(&view, |id| id != task(1)));
        assert!(routed[0].live.iter().map(|task| task.id).eq([task(2)]));
        assert!(routed[0].preview.iter().map(|task| task.id).eq([task(3)]));
    }

    #[test]
    fn rejected_view_removes_tasks_and_adds_none() {
        let (one, two) = (routed_view(1), routed_view(2));
        assert_eq!(without_new_tasks(&two, &services(&one)), services(&one));
        assert_eq!(without_new_tasks(&one, &services(&two)), services(&one));
    }
}
