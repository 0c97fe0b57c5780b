//! Finds the nodes on which a newly published port, or a new port of the ingress proxy, is already in use. Nodes that do not
//! respond count as free.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use shoal_core::state::State;
use shoal_proto::object::ingress::ProxySettings;
use shoal_proto::object::node::Node;
use shoal_proto::object::service::{IngressPort, Protocol, ServiceSpec};
use shoal_proto::wire;
use tonic::Status;

use crate::api::Api;
use crate::dispatcher::{AgentRequest, AgentResponse};

/// The time that an agent gets to release the port of a service that was just removed.
const RELEASE_TIME: Duration = Duration::from_secs(3);

/// Returns one warning per conflicting port and node. `state` must be from before the services are written.
pub(crate) async fn warnings(api: &Api, state: &State, services: &[ServiceSpec]) -> Vec<String> {
    let ports = services
        .iter()
        .flat_map(|service| &service.settings.ingress_ports);
    let conflicts = find(api, state, state.nodes(), ports).await.into_iter();
    conflicts
        .map(|conflict| {
            format!("{conflict}; the service is unreachable on that port of this node until the port is free")
        })
        .collect()
}

/// Fails if the proxies could not move to the ports of `settings`. They would redirect clients to another program.
pub(crate) async fn check_proxy_ports(
    api: &Api,
    state: &State,
    settings: &ProxySettings,
) -> Result<(), Status> {
    let held = state.ingress_settings().proxy.ports();
    let new = settings
        .ports()
        .into_iter()
        .filter(|port| state.has_routes() && !held.contains(port));
    let ports = Vec::from_iter(new.map(|port| IngressPort::tcp(port, port)));
    if find(api, state, state.ingress_nodes(), ports.iter())
        .await
        .is_empty()
    {
        return Ok(());
    }
    tokio::time::sleep(RELEASE_TIME).await;
    match find(api, state, state.ingress_nodes(), ports.iter())
        .await
        .first()
    {
        Some(conflict) => Err(Status::failed_precondition(format!(
            "{conflict}: free the port, or choose another"
        ))),
        None => Ok(()),
    }
}

/// Describes each conflict, with its node and the user of the port.
async fn find<'s>(
    api: &Api,
    state: &State,
    nodes: impl Iterator<Item = &'s Arc<Node>>,
    ports: impl Iterator<Item = &'s IngressPort>,
) -> Vec<String> {
    let published = state
        .services()
        .flat_map(|service| &service.settings.ingress_ports);
    let published: Vec<_> = published.map(port_key).collect();
    // Skip ports that a service already publishes, since the agents hold those, and ports that the leader has
    // yet to assign.
    let ports = ports.filter(|port| port.published_port != 0 && !published.contains(&port_key(port)));
    let ports: Vec<wire::IngressPort> = ports.map(Into::into).collect();
    let nodes = nodes.filter(|node| !ports.is_empty() && api.dispatcher.sessions.is_open(node.id));
    let nodes: Vec<_> = nodes.map(|node| (node.id, node.name().into_owned())).collect();
    let queries = nodes.into_iter().map(async |(node, name)| {
        let query = AgentRequest::LookForPorts(wire::LookForPorts {
            ports: ports.clone(),
            screened: Vec::new(),
        });
        let conflicts = match api.dispatcher.query_agent(node, query).await {
            Ok(AgentResponse::Ports(report)) => report.taken,
            _ => Vec::new(),
        };
        Vec::from_iter(
            conflicts
                .iter()
                .map(|conflict| format!("node {name}: {conflict}")),
        )
    });
    join_all(queries).await.into_iter().flatten().collect()
}

/// Returns the key that must be unique across published ports.
fn port_key(port: &IngressPort) -> (Protocol, u16, Option<IpAddr>) {
    (port.protocol, port.published_port, port.host_ip)
}
