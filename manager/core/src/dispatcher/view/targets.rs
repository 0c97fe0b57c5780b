//! Puts the ports of a service's earlier revisions into a view.
//!
//! From level 4, the service lists them and each endpoint refers to its own. An older view has only one target for
//! each published port and route. It gets the targets that most of the ready live tasks serve, and the other tasks
//! receive no traffic from outside.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use shoal_proto::level;
use shoal_proto::net::view::{Endpoint, EndpointState, ViewService};
use shoal_proto::object::node::Node;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::Service;
use shoal_proto::object::target::{Frontend, TargetPorts};
use shoal_proto::object::task::Task;

use super::ViewBuilder;
use crate::ports;
use crate::state::predicates::{accepts_connections, is_lost};

pub(super) fn has_older_agent(node: &Node) -> bool {
    node.status
        .description
        .as_ref()
        .is_some_and(|agent| agent.level < level::FOURTH)
}

impl ViewBuilder<'_> {
    /// Returns whether all endpoints of a service must share their ports in this view.
    pub(super) fn has_single_targets(&self) -> bool {
        self.state.level() < level::FOURTH
            || self
                .state
                .node(self.node)
                .is_some_and(|node| has_older_agent(node))
    }

    pub(super) fn with_service_targets(&self, stored: &Service, mut service: ViewService) -> ViewService {
        let earlier = ports::earlier(self.state, stored);
        if earlier.is_empty() || !service.is_exposed() {
            return service;
        }
        if !self.has_single_targets() {
            service.earlier_ports = earlier.iter().map(|ports| ports.targets.clone()).collect();
            return service;
        }
        let mut counts = BTreeMap::<_, usize>::new();
        for task in self.state.tasks_of_service(stored.id) {
            let node = task.plan.node.and_then(|node| self.state.node(node));
            let is_ready = accepts_connections(task) && node.is_some_and(|node| !is_lost(node));
            if is_ready && stored.role_of(&task.plan) == TaskRole::Live {
                *counts
                    .entry(ports::position(&earlier, task.plan.revision))
                    .or_default() += 1;
            }
        }
        // The current revision wins a tie.
        if let Some((Some(index), _)) = counts.into_iter().min_by_key(|(_, count)| Reverse(*count)) {
            let targets = &earlier[index].targets;
            let (ports, routes) = (targets.served(&service.ports), targets.served(&service.routes));
            if !ports.is_empty() || !routes.is_empty() {
                (service.ports, service.routes) = (ports, routes);
            }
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
        let earlier = ports::earlier(self.state, stored);
        if earlier.is_empty() || !service.is_exposed() {
            return endpoint;
        }
        let index = ports::position(&earlier, task.plan.revision);
        if !self.has_single_targets() {
            endpoint.earlier_ports = index.map(|index| index as u32);
            return endpoint;
        }
        let current = TargetPorts::default();
        let targets = index.map_or(&current, |index| &earlier[index].targets);
        let is_served = includes(targets.served(&stored.settings.ingress_ports), &service.ports)
            && includes(targets.served(&stored.settings.routes), &service.routes);
        if is_served || endpoint.state == EndpointState::NotReady {
            return endpoint;
        }
        // The node's own tasks must still reach the task by its service's name.
        if endpoint
            .addresses
            .keys()
            .any(|network| self.resolves_names_on(*network))
        {
            endpoint.mesh = None;
            endpoint
                .addresses
                .retain(|network, _| self.attached().contains(network));
        } else {
            endpoint.state = EndpointState::NotReady;
        }
        endpoint
    }
}

/// Returns whether `part` is a subsequence of `all`.
fn includes<F: Frontend>(all: Vec<F>, part: &[F]) -> bool {
    let mut all = all.into_iter();
    part.iter().all(|wanted| all.any(|frontend| frontend == *wanted))
}
