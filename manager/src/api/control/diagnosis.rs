//! Handles `DiagnoseNetwork`: queries all agents concurrently, with a timeout, for their network status, and
//! passes the reports to `findings`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::node::{Node, NodeState};
use shoal_proto::reach::Reach;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use super::Answer;
use super::finding::{Heard, findings};
use crate::api::Api;
use crate::api::dispatcher::{BulkAnswer, Question, ask_once};
use crate::api::read::Freshness;

/// Time that a node has to apply the changes committed before the request. After that it is reported as late.
const APPLY_WAIT: Duration = Duration::from_millis(1_500);
const LOOK_EVERY: Duration = Duration::from_millis(50);

pub(super) async fn diagnose(
    api: &Api,
    request: Request<wire::DiagnoseNetworkRequest>,
) -> Answer<wire::NetworkDiagnosis> {
    let wire::DiagnoseNetworkRequest {} = request.into_inner();
    let view = api.view(Freshness::of(false)).await?;
    let state = &view.state;
    let mut nodes: Vec<&Node> = state.nodes().map(AsRef::as_ref).collect();
    nodes.sort_by_key(|node| (node.name(), node.id));
    let late = late(api, state);
    let asked = nodes.iter().map(|node| ask_one(api, node));
    let (seen, late) = tokio::join!(join_all(asked), late);
    let heard: Vec<Heard> = nodes
        .iter()
        .zip(&seen)
        .map(|(node, seen)| heard(node, seen, late.contains(&node.id)))
        .collect::<Result<_, _>>()?;
    let nodes = nodes
        .into_iter()
        .zip(seen)
        .map(|(node, seen)| {
            let (silent, seen) = match seen {
                Ok(seen) => (String::new(), Some(seen)),
                Err(words) => (words, None),
            };
            wire::NodeNetwork {
                node_id: node.id.to_string(),
                hostname: node.name().into_owned(),
                silent,
                seen,
                late: late.contains(&node.id),
            }
        })
        .collect();
    Ok(Response::new(wire::NetworkDiagnosis {
        nodes,
        findings: findings(&heard),
        index: state.index(),
    }))
}

fn heard(node: &Node, seen: &Result<wire::NetworkReport, String>, late: bool) -> Result<Heard, Status> {
    let reaches = seen.as_ref().map(|seen| seen.reaches.clone()).unwrap_or_default();
    let reaches = reaches
        .into_iter()
        .map(Reach::try_from)
        .collect::<Result<_, _>>()?;
    Ok(Heard {
        node: node.id,
        name: node.name().into_owned(),
        silent: seen.as_ref().err().cloned(),
        problems: seen
            .as_ref()
            .map(|seen| seen.problems.clone())
            .unwrap_or_default(),
        tunnel_mtu: seen.as_ref().map_or(0, |seen| seen.tunnel_mtu),
        late_at: late.then(|| seen.as_ref().map_or(0, |seen| seen.applied_index)),
        reaches,
    })
}

/// Returns the ready nodes that have not applied their assignments up to the index of `state`, after a short
/// grace period.
async fn late(api: &Api, state: &State) -> BTreeSet<NodeId> {
    let ready: Vec<NodeId> = state
        .nodes()
        .filter(|node| node.status.state == NodeState::Ready)
        .map(|node| node.id)
        .collect();
    let since = tokio::time::Instant::now();
    loop {
        let index = state.index();
        let late = api
            .inner
            .leader
            .hear(|seen, _| {
                seen.lagging(ready.iter().copied(), index)
                    .collect::<BTreeSet<_>>()
            })
            .unwrap_or_default();
        if late.is_empty() || since.elapsed() >= APPLY_WAIT {
            return late;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Requests a node's network report. The error is a message for the operator.
pub(super) async fn ask_one(api: &Api, node: &Node) -> Result<wire::NetworkReport, String> {
    match ask_once(api, node.id, Question::Network).await? {
        BulkAnswer::Network(seen) => Ok(seen),
        _ => Err("its agent answers something else".to_owned()),
    }
}
