//! Images on the nodes: finds the nodes that have an image, and sends images to them.

pub(super) mod send;

use std::time::Duration;

use futures::future::join_all;

use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::wire;
use tokio::time::timeout;
use tonic::{Request, Response};

use super::registry;
use crate::api::Api;
use crate::api::write::split_request;
use crate::dispatcher::{AgentRequest, AgentResponse, ImageQuery};
use crate::rpc::RpcResult;

/// Time limit for a node to pull an image for an inspection.
const PULL_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for one node's copy of an image before all nodes are queried.
const FIRST_NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// Handles `InspectImage`. If no node has the image and the request allows it, pulls it on one node first.
pub(super) async fn inspect(
    api: &Api,
    request: Request<wire::InspectImageRequest>,
) -> RpcResult<wire::ImageInspection> {
    let (caller, request) = split_request(request)?;
    let state = api.state();
    let action = format!("image pull {}", request.image);
    if request.pull {
        api.authorize(&state, &caller, &action, |permissions| {
            registry::check_pull(permissions, &request.image, request.credential.as_ref())
        })?;
    }
    let nodes: Vec<&Node> = state
        .nodes()
        .filter(|node| node.status.state == NodeState::Ready)
        .map(AsRef::as_ref)
        .collect();
    let first_node = nodes.first().copied();
    if request.volumes_only
        && let Ok(inspection) = timeout(
            FIRST_NODE_TIMEOUT,
            inspect_on(api, first_node.as_slice(), &request.image),
        )
        .await
        && !inspection.node_ids.is_empty()
    {
        return Ok(Response::new(inspection));
    }
    let inspection = inspect_on(api, &nodes, &request.image).await;
    let Some(node) = first_node.filter(|_| request.pull && inspection.node_ids.is_empty()) else {
        return Ok(Response::new(inspection));
    };
    api.auditor
        .record_access(&caller, &action, &format!("image {}", request.image))
        .await;
    let deployer = caller.restricted().map(AsRef::as_ref);
    let query = ImageQuery::new(&state, deployer, request.image.clone(), request.credential);
    let pull = |query| {
        api.dispatcher
            .request_with_timeout(node.id, AgentRequest::Pull(query), PULL_TIMEOUT)
    };
    match query.send(pull).await {
        Ok(_) => Ok(Response::new(inspect_on(api, &nodes, &request.image).await)),
        // The task will report the failed pull.
        Err(_) => Ok(Response::new(inspection)),
    }
}

/// Queries nodes for an image. Nodes that do not respond are listed as unknown.
async fn inspect_on(api: &Api, nodes: &[&Node], image: &str) -> wire::ImageInspection {
    let inspect = async |node: &Node| {
        let response = api
            .dispatcher
            .query_agent(node.id, AgentRequest::InspectImage(image.to_owned()))
            .await
            .inspect_err(|error| tracing::debug!(image, node = %node.id, %error, "cannot inspect an image"))
            .ok();
        (node.id.to_string(), response)
    };
    let mut inspection = wire::ImageInspection::default();
    let requests: Vec<_> = nodes.iter().map(|node| inspect(node)).collect();
    for (node, response) in join_all(requests).await {
        match response {
            Some(AgentResponse::LocalImage(image)) if image.present => {
                inspection
                    .contents
                    .extend(image.content.map(|content| (node.clone(), content)));
                inspection.node_ids.push(node);
                inspection.volumes = image.volumes;
            }
            Some(AgentResponse::LocalImage(_)) => {}
            _ => inspection.unknown_node_ids.push(node),
        }
    }
    inspection
}
