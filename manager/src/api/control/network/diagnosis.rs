//! Handles `DiagnoseNetwork` (`shoal network doctor`): queries all agents concurrently, with a timeout, for
//! their network status. The response has each node's report, and the findings: messages about the problems
//! that the reports show.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use shoal_core::ops::network::published_ports;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::net::probe::Reachability;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::{level, wire};
use tonic::{Request, Response, Status};

use super::findings::{NodeNetworkReport, findings};
use crate::api::Api;
use crate::api::control::firewall::Screening;
use crate::dispatcher::{AgentError, AgentRequest, AgentResponse};
use crate::rpc::RpcResult;

/// Time that a node has to apply the changes committed before the request. After that it is reported as late.
const APPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn diagnose(
    api: &Api,
    request: Request<wire::DiagnoseNetworkRequest>,
) -> RpcResult<wire::NetworkDiagnosis> {
    let wire::DiagnoseNetworkRequest {} = request.into_inner();
    let view = api.linearizable_view().await?;
    let state = &view.state;
    let mut nodes: Vec<&Node> = state.nodes().map(AsRef::as_ref).collect();
    nodes.sort_by_key(|node| (node.name(), node.id));
    let queries = nodes.iter().map(|node| query_network(api, node));
    let templates = current_templates(state);
    let (responses, late, screening) = tokio::join!(
        join_all(queries),
        lagging_nodes(api, state),
        Screening::query(api, state, published_ports(state), &templates),
    );
    let notes = match state.level() >= level::FIFTH {
        true => screening.messages(&state.cluster_spec().firewall_bypass),
        false => Vec::new(),
    };
    let reports: Vec<NodeNetworkReport> = nodes
        .iter()
        .zip(&responses)
        .map(|(node, response)| node_report(node, response, late.contains(&node.id)))
        .collect::<Result<_, _>>()?;
    let nodes = nodes
        .into_iter()
        .zip(responses)
        .map(|(node, response)| {
            let (error, response) = match response {
                Ok(response) => (String::new(), Some(response)),
                Err(error) => (error.to_string(), None),
            };
            wire::NodeNetwork {
                node_id: node.id.to_string(),
                hostname: node.name().into_owned(),
                silent: error,
                seen: response,
                late: late.contains(&node.id),
            }
        })
        .collect();
    Ok(Response::new(wire::NetworkDiagnosis {
        nodes,
        findings: findings(&reports),
        index: state.index(),
        notes,
    }))
}

fn current_templates(state: &State) -> Vec<&TaskTemplate> {
    let revisions = state
        .services()
        .filter_map(|service| state.revision(service.revision));
    revisions.map(|revision| &*revision.template).collect()
}

/// Converts an agent's response, or the error in its place, to the input of `findings`. `late` is true if the
/// node has not applied its latest assignments.
fn node_report(
    node: &Node,
    report: &Result<wire::NetworkReport, AgentError>,
    late: bool,
) -> Result<NodeNetworkReport, Status> {
    let reaches = report
        .as_ref()
        .map(|report| report.reaches.clone())
        .unwrap_or_default();
    let reaches = reaches
        .into_iter()
        .map(Reachability::try_from)
        .collect::<Result<_, _>>()?;
    Ok(NodeNetworkReport {
        node: node.id,
        name: node.name().into_owned(),
        error: report.as_ref().err().map(ToString::to_string),
        problems: report
            .as_ref()
            .map(|report| report.problems.clone())
            .unwrap_or_default(),
        tunnel_mtu: report.as_ref().map_or(0, |report| report.tunnel_mtu),
        late_at: late.then(|| report.as_ref().map_or(0, |report| report.applied_index)),
        reaches,
    })
}

/// Returns the ready nodes that have not applied their assignments up to the index of `state`, after a short
/// grace period.
async fn lagging_nodes(api: &Api, state: &State) -> BTreeSet<NodeId> {
    let ready: Vec<NodeId> = state
        .nodes()
        .filter(|node| node.status.state == NodeState::Ready)
        .map(|node| node.id)
        .collect();
    let started_at = tokio::time::Instant::now();
    loop {
        let index = state.index();
        // `seen` is the leader's in-memory record of the index that each agent has acknowledged.
        let late = api
            .store
            .leader
            .with_seen(|seen, _| {
                seen.lagging(ready.iter().copied(), index)
                    .collect::<BTreeSet<_>>()
            })
            .unwrap_or_default();
        if late.is_empty() || started_at.elapsed() >= APPLY_TIMEOUT {
            return late;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Requests a node's network report.
pub(crate) async fn query_network(api: &Api, node: &Node) -> Result<wire::NetworkReport, AgentError> {
    match api
        .dispatcher
        .query_agent(node.id, AgentRequest::LookAtNetwork(true))
        .await?
    {
        AgentResponse::Network(report) => Ok(report),
        _ => Err(AgentError::UnexpectedResponse),
    }
}
