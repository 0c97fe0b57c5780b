//! Queries the nodes for the inputs of a deployer's permission check that the cluster state lacks: the options and
//! labels of existing volumes, and the ports on which managers listen.
//!
//! A node is queried only if the request can depend on its response.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use futures::future::join_all;
use shoal_core::ops::access::facts::{
    ExistingVolume, NodeFacts, new_ports, service_needs_volumes, write_needs_volumes,
};
use shoal_core::state::{State, Transaction};
use shoal_identity::Caller;
use shoal_proto::id::NodeId;
use shoal_proto::object::service::Service;
use shoal_proto::wire;

use crate::api::Api;
use crate::dispatcher::{AgentRequest, AgentResponse};

/// How an agent describes a port that a manager holds. The agents of every release send this text.
const HELD_BY_MANAGER: &str = "process shoal-manager ";

/// The volumes that each node last reported. They stand in for a node that does not respond.
#[derive(Default)]
pub(crate) struct ReportedVolumes(Mutex<BTreeMap<NodeId, Vec<ExistingVolume>>>);

pub(super) fn existing_volume(seen: &wire::VolumeSeen) -> Option<ExistingVolume> {
    ExistingVolume::new(&seen.name, &seen.driver, &seen.options, &seen.labels)
}

impl Api {
    /// Returns the facts for checking the caller's use of a service.
    pub(crate) async fn facts_for_service(
        &self,
        state: &State,
        caller: &Caller,
        service: &Service,
    ) -> NodeFacts {
        let mut facts = NodeFacts::default();
        if caller.restricted().is_some() && service_needs_volumes(state, service) {
            facts.volumes = self.existing_volumes(state).await;
        }
        facts
    }

    /// Returns the facts for checking a deployer's write.
    pub(super) async fn facts_for_write(&self, state: &State, transaction: &Transaction) -> NodeFacts {
        let mut facts = NodeFacts::default();
        if write_needs_volumes(state, transaction) {
            facts.volumes = self.existing_volumes(state).await;
        }
        let ports = new_ports(state, transaction);
        if !ports.is_empty() {
            facts.manager_ports = self.manager_ports(state, &ports).await;
        }
        facts
    }

    async fn existing_volumes(&self, state: &State) -> Vec<ExistingVolume> {
        let nodes = state.nodes().map(|node| node.id).collect();
        let query = AgentRequest::LookAtVolumes(wire::LookAtVolumes::default());
        let responses = self.query_nodes(nodes, &query).await;
        let mut reported = self
            .reported_volumes
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        reported.retain(|node, _| state.node(*node).is_some());
        for (node, response) in responses {
            if let AgentResponse::Volumes(report) = response {
                reported.insert(node, report.volumes.iter().filter_map(existing_volume).collect());
            }
        }
        reported.values().flatten().cloned().collect()
    }

    /// Returns those of `ports` that a manager holds, for its API or its metrics. A standby manager counts too.
    async fn manager_ports(&self, state: &State, ports: &BTreeSet<u16>) -> BTreeSet<u16> {
        let nodes = state.nodes().filter(|node| {
            let description = node.status.description.as_ref();
            node.plan.manager.is_some()
                || description.is_some_and(|description| description.has_standby_manager)
        });
        let to_wire = |port: &u16| wire::IngressPort {
            container_port: (*port).into(),
            published_port: (*port).into(),
            ..wire::IngressPort::default()
        };
        let query = AgentRequest::LookForPorts(wire::LookForPorts {
            ports: ports.iter().map(to_wire).collect(),
            screened: Vec::new(),
        });
        let nodes = nodes.map(|node| node.id).collect();
        let responses = self.query_nodes(nodes, &query).await;
        let conflicts = responses.into_iter().flat_map(|(_, response)| match response {
            AgentResponse::Ports(report) => report.taken,
            _ => Vec::new(),
        });
        conflicts
            .filter_map(|conflict| port_of_manager(&conflict))
            .collect()
    }

    /// Returns the responses of the nodes that send one.
    async fn query_nodes(&self, nodes: Vec<NodeId>, query: &AgentRequest) -> Vec<(NodeId, AgentResponse)> {
        let queries = nodes
            .iter()
            .map(|node| self.dispatcher.query_agent(*node, query.clone()));
        let results = join_all(queries).await;
        let results = nodes.into_iter().zip(results);
        results
            .filter_map(|(node, result)| Some((node, result.ok()?)))
            .collect()
    }
}

/// Returns the port from an agent's description of a conflict, if a manager holds it.
fn port_of_manager(conflict: &str) -> Option<u16> {
    let (port, rest) = conflict.strip_prefix("port ")?.split_once('/')?;
    port.parse().ok().filter(|_| rest.contains(HELD_BY_MANAGER))
}

#[cfg(test)]
mod tests {
    use super::port_of_manager;

    #[test]
    fn only_a_managers_port_is_reserved() {
        let held_by = |name| {
            port_of_manager(&format!(
                "port 9601/tcp of this node is taken by process {name} (pid 7)"
            ))
        };
        assert_eq!((held_by("shoal-manager"), held_by("nginx")), (Some(9_601), None));
    }
}
