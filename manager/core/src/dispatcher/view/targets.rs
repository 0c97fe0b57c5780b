//! Puts the ports of a service's earlier revisions into a view. The service lists them, and each endpoint refers to its own.

use shoal_proto::net::view::{Endpoint, ViewService};
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;

use super::ViewBuilder;
use crate::ports;

impl ViewBuilder<'_> {
    pub(super) fn with_service_targets(&self, stored: &Service, mut service: ViewService) -> ViewService {
        if service.is_exposed() {
            let earlier = ports::earlier(self.state, stored);
            service.earlier_ports = earlier.iter().map(|ports| ports.targets.clone()).collect();
        }
        service
    }

    pub(super) fn with_task_targets(
        &self,
        stored: &Service,
        service: &ViewService,
        task: &Task,
        mut endpoint: Endpoint,
    ) -> Endpoint {
        if service.is_exposed() {
            let index = ports::position(&ports::earlier(self.state, stored), task.plan.revision);
            endpoint.earlier_ports = index.map(|index| index as u32);
        }
        endpoint
    }
}
