//! Images on the nodes: finds the nodes that have an image, and prunes images that no retained revision
//! refers to.

mod archive;
pub(super) mod send;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use shoal_core::state::State;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::spec::container::MountKind;
use shoal_proto::wire;
use tokio::time::timeout;
use tonic::{Request, Response};

use super::registry;
use crate::api::dispatcher::{AgentRequest, AgentResponse, query_agent, request_with_timeout};
use crate::api::write::split_request;
use crate::api::{Api, RpcResult};

/// Interval between checks for changes to the set of images to keep.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);
/// Extra pruning rounds after a change. They are needed because an image's last container is deleted shortly
/// after its revision.
const PRUNE_ROUNDS: u32 = 3;
/// Number of checks after which pruning runs even without a change, to cover nodes that were down.
const PERIODIC_PRUNE_CHECKS: u32 = 360;
/// Time limit for a node to pull an image for an inspection.
const PULL_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for one node's copy of an image before all nodes are queried.
const FIRST_NODE_TIMEOUT: Duration = Duration::from_millis(500);

fn is_ready(node: &Node) -> bool {
    node.status.state == NodeState::Ready
}

/// Returns whether the node's agent supports the image requests. Level 1 agents do not.
fn supports_image_requests(node: &Node) -> bool {
    node.status
        .description
        .as_ref()
        .is_some_and(|description| description.level >= 2)
}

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
        .filter(|node| is_ready(node))
        .map(AsRef::as_ref)
        .collect();
    let first_node = nodes.iter().copied().find(|node| supports_image_requests(node));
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
    let query = registry::ImageQuery::new(&state, deployer, request.image.clone(), request.credential);
    let pull = |query| request_with_timeout(api, node.id, AgentRequest::Pull(query), PULL_TIMEOUT);
    match query.send(pull).await {
        Ok(_) => Ok(Response::new(inspect_on(api, &nodes, &request.image).await)),
        // The task will report the failed pull.
        Err(_) => Ok(Response::new(inspection)),
    }
}

/// Queries nodes for an image. Nodes that are too old or do not respond are listed as unknown.
async fn inspect_on(api: &Api, nodes: &[&Node], image: &str) -> wire::ImageInspection {
    let inspect = async |node: &Node| {
        let response = match supports_image_requests(node) {
            true => query_agent(api, node.id, AgentRequest::InspectImage(image.to_owned()))
                .await
                .ok(),
            false => None,
        };
        (node.id.to_string(), response)
    };
    let mut inspection = wire::ImageInspection::default();
    let requests: Vec<_> = nodes.iter().map(|node| inspect(node)).collect();
    for (node, response) in join_all(requests).await {
        match response {
            Some(AgentResponse::LocalImage(image)) if image.present => {
                inspection.node_ids.push(node);
                inspection.volumes = image.volumes;
            }
            Some(AgentResponse::LocalImage(_)) => {}
            _ => inspection.unknown_node_ids.push(node),
        }
    }
    inspection
}

/// Background loop that sends every node the list of images to keep. Active only on the leader, with image
/// pruning enabled and scheduling not paused.
pub(crate) async fn prune(api: Api) {
    let mut last_keep = BTreeSet::new();
    let mut unchanged_checks = 0_u32;
    while api
        .stop
        .run_until_cancelled(tokio::time::sleep(PRUNE_INTERVAL))
        .await
        .is_some()
    {
        let state = api.state();
        if !state.cluster_spec().prune_images
            || state.is_paused()
            || api.leader.watch_term().borrow().is_none()
        {
            unchanged_checks = 0;
            continue;
        }
        let keep = kept_images(&state);
        unchanged_checks = if keep == last_keep {
            unchanged_checks.wrapping_add(1)
        } else {
            0
        };
        last_keep = keep;
        // Prune in the first rounds after a change, and again at the start of each period.
        if unchanged_checks % PERIODIC_PRUNE_CHECKS > PRUNE_ROUNDS {
            continue;
        }
        let request = wire::session_down::Message::PruneImages(wire::PruneImages {
            keep: last_keep.iter().cloned().collect(),
        });
        for node in state
            .nodes()
            .filter(|node| is_ready(node) && supports_image_requests(node))
        {
            // A disconnected node receives the list in a later round.
            api.sessions.send_command(node.id, request.clone()).ok();
        }
    }
}

/// Returns the images that any stored revision refers to, by name and by digest.
fn kept_images(state: &State) -> BTreeSet<String> {
    let mut images = BTreeSet::new();
    for container in state.revisions().map(|revision| &revision.template.container) {
        images.insert(container.image.clone());
        images.extend(
            container
                .image_digest
                .iter()
                .map(|digest| format!("{}@{digest}", container.image)),
        );
        images.extend(container.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Image { image, .. } => Some(image.clone()),
            _ => None,
        }));
    }
    images
}
