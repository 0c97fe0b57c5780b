//! Warns when a newly published ingress port is already in use on a node, and names the user of the port.
//! Every connected node is queried, because ingress ports are published on all of them. Nodes that do not
//! respond produce no warning.

use std::net::IpAddr;

use futures::future::join_all;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::object::service::{IngressPort, Protocol, ServiceSpec};
use shoal_proto::wire;

use crate::api::Api;
use crate::dispatcher::{AgentRequest, AgentResponse};

/// Returns one warning per conflicting port and node. `state` must be from before the services are written.
pub(crate) async fn warnings(api: &Api, state: &State, services: &[ServiceSpec]) -> Vec<String> {
    let published = state.services();
    let published: Vec<_> = published
        .flat_map(|service| &service.settings.ingress_ports)
        .map(port_key)
        .collect();
    let ports = services
        .iter()
        .flat_map(|service| &service.settings.ingress_ports);
    // Skip ports that a service already publishes, since the agents hold those, and ports that the leader has
    // yet to assign.
    let new_ports = ports.filter(|port| port.published_port != 0 && !published.contains(&port_key(port)));
    let new_ports: Vec<wire::IngressPort> = new_ports.map(Into::into).collect();
    if new_ports.is_empty() {
        return Vec::new();
    }
    let nodes = state
        .nodes()
        .filter(|node| api.dispatcher.sessions.is_open(node.id));
    let nodes: Vec<(NodeId, String)> = nodes.map(|node| (node.id, node.name().into_owned())).collect();
    let queries = nodes.into_iter().map(async |(node, name)| {
        let query = AgentRequest::LookForPorts(wire::LookForPorts {
            ports: new_ports.clone(),
        });
        let conflicts = match api.dispatcher.query_agent(node, query).await {
            Ok(AgentResponse::Ports(report)) => report.taken,
            _ => Vec::new(),
        };
        let warnings = conflicts.iter().map(|conflict| format_warning(&name, conflict));
        warnings.collect::<Vec<_>>()
    });
    join_all(queries).await.into_iter().flatten().collect()
}

/// Returns the key that must be unique across published ports.
fn port_key(port: &IngressPort) -> (Protocol, u16, Option<IpAddr>) {
    (port.protocol, port.published_port, port.host_ip)
}

fn format_warning(node: &str, conflict: &str) -> String {
    format!(
        "node {node}: {conflict}; the service is unreachable on that port of this node until the port is \
         free"
    )
}
