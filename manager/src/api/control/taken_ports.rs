//! Warns when a newly published ingress port is already in use on a node, and names the user of the port.
//! Every connected node is queried, because ingress ports are published on all of them. Nodes that do not
//! respond produce no warning.

use std::net::IpAddr;

use futures::future::join_all;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::service::{IngressPort, Protocol, ServiceSpec};
use shoal_proto::wire;

use crate::api::Api;
use crate::api::dispatcher::{BulkAnswer, Question, ask_once};

/// Returns one warning per conflicting port and node. `state` must be from before the services are written.
pub(super) async fn warnings(api: &Api, state: &State, services: &[ServiceSpec]) -> Vec<String> {
    let known = state.services();
    let known: Vec<_> = known
        .flat_map(|service| &service.settings.ingress_ports)
        .map(place)
        .collect();
    let ports = services
        .iter()
        .flat_map(|service| &service.settings.ingress_ports);
    // Skip ports that a service already publishes, since the agents hold those, and ports that the leader has
    // yet to assign.
    let new = ports.filter(|port| port.published_port != 0 && !known.contains(&place(port)));
    let new: Vec<wire::IngressPort> = new.map(Into::into).collect();
    if new.is_empty() {
        return Vec::new();
    }
    let nodes = state.nodes().filter(|node| api.inner.sessions.is_open(node.id));
    let nodes: Vec<(NodeId, String)> = nodes.map(|node| (node.id, node.name().into_owned())).collect();
    let asked = nodes.into_iter().map(async |(node, name)| {
        let look = Question::Ports(wire::LookForPorts { ports: new.clone() });
        let taken = match ask_once(api, node, look).await {
            Ok(BulkAnswer::Ports(seen)) => seen.taken,
            _ => Vec::new(),
        };
        let warnings = taken.iter().map(|words| told(&name, words));
        warnings.collect::<Vec<_>>()
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Returns the key that must be unique across published ports.
fn place(port: &IngressPort) -> (Protocol, u16, Option<IpAddr>) {
    (port.protocol, port.published_port, port.host_ip)
}

fn told(node: &str, words: &str) -> String {
    format!("node {node}: {words}; until it is free, who calls it there does not reach the service")
}
