//! Warns when a node's Engine has a network of another owner under the name of a stack's network. The agent
//! never replaces such a network, so it would reject the tasks. Nodes that do not respond produce no warning.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::object::network::NetworkSpec;
use shoal_proto::object::service::{NetworkTarget, ServiceSpec};

use super::host_paths::eligible_nodes;
use crate::api::Api;
use crate::dispatcher::{AgentRequest, AgentResponse};
use crate::names::node_name;

/// Returns a warning for each of `networks` whose name is taken on a node that is eligible for one of its services.
pub(super) async fn warnings(
    api: &Api,
    state: &State,
    services: &[ServiceSpec],
    networks: &[&NetworkSpec],
) -> Vec<String> {
    let mut needed: BTreeMap<NodeId, BTreeSet<&str>> = BTreeMap::new();
    for service in services {
        let names = service
            .template
            .networks
            .iter()
            .filter_map(|used| match &used.network {
                NetworkTarget::Named(name) if networks.iter().any(|network| network.name == *name) => {
                    Some(name.as_str())
                }
                _ => None,
            });
        let names: Vec<&str> = names.collect();
        if names.is_empty() {
            continue;
        }
        for node in eligible_nodes(api, state, &service.template) {
            needed.entry(node).or_default().extend(&names);
        }
    }
    let nodes: Vec<NodeId> = needed.keys().copied().collect();
    let queries: Vec<_> = nodes.iter().map(|node| foreign_networks(api, *node)).collect();
    let mut nodes_by_network: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (foreign, (node, names)) in join_all(queries).await.into_iter().zip(needed) {
        for name in names.into_iter().filter(|name| foreign.contains(*name)) {
            nodes_by_network
                .entry(name)
                .or_default()
                .push(node_name(state, node));
        }
    }
    let format_warning = |(name, nodes): (&str, Vec<String>)| {
        format!(
            "network {name}: the Engine on {} already has a network of this name that does not belong to the \
             cluster, so tasks will be rejected there: run `docker network rm {name}` there, or give the \
             network another name in the file",
            nodes.join(", ")
        )
    };
    nodes_by_network.into_iter().map(format_warning).collect()
}

/// Returns the names of the networks on a node that do not belong to the cluster.
async fn foreign_networks(api: &Api, node: NodeId) -> BTreeSet<String> {
    match api
        .dispatcher
        .query_agent(node, AgentRequest::ListForeignNetworks(true))
        .await
    {
        Ok(AgentResponse::ForeignNetworks(report)) => report.names.into_iter().collect(),
        _ => BTreeSet::new(),
    }
}
