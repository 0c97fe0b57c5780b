//! Images on the nodes: finds the nodes that have an image, and prunes images that no retained revision
//! refers to.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use shoal_core::state::State;
use shoal_proto::container::MountKind;
use shoal_proto::node::{Node, NodeState};
use shoal_proto::wire;
use tonic::{Request, Response};

use super::{Answer, registry, volume};
use crate::api::Api;
use crate::api::dispatcher::{BulkAnswer, Question, ask_once};

/// Interval between checks for changes to the set of images to keep.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);
/// Extra pruning rounds after a change. They are needed because an image's last container is deleted shortly
/// after its revision.
const PRUNE_ROUNDS: u32 = 3;
/// Number of checks after which pruning runs even without a change, to cover nodes that were down.
const PRUNE_ANYWAY_EVERY: u32 = 360;
/// Time limit for a node to prune, or to pull an image for an inspection.
const NODE_WAIT: Duration = Duration::from_secs(300);

fn is_ready(node: &Node) -> bool {
    node.status.state == NodeState::Ready
}

/// Returns whether the node's agent supports the image requests. Level 1 agents do not.
fn is_supported(node: &Node) -> bool {
    node.status
        .description
        .as_ref()
        .is_some_and(|known| known.level >= 2)
}

pub(super) async fn inspect(
    api: &Api,
    request: Request<wire::InspectImageRequest>,
) -> Answer<wire::ImageInspection> {
    let asked = request.into_inner();
    let state = api.inner.machine.state();
    let found = inspect_on_all(api, &state, &asked.image).await;
    let puller = state.nodes().find(|node| is_ready(node) && is_supported(node));
    let Some(node) = puller.filter(|_| asked.pull && found.node_ids.is_empty()) else {
        return Ok(Response::new(found));
    };
    let pull = Question::Pull(registry::with_credential(&state, &asked.image, asked.credential));
    Ok(Response::new(
        match volume::asked(api, node.id, (pull, NODE_WAIT), |_| {}).await {
            Ok(()) => inspect_on_all(api, &state, &asked.image).await,
            // The task will report the failed pull.
            Err(_) => found,
        },
    ))
}

async fn inspect_on_all(api: &Api, state: &State, image: &str) -> wire::ImageInspection {
    let inspect = async |node: &Node| {
        let response = match is_supported(node) {
            true => ask_once(api, node.id, Question::InspectImage(image.to_owned()))
                .await
                .ok(),
            false => None,
        };
        (node.id.to_string(), response)
    };
    let mut found = wire::ImageInspection::default();
    let requests: Vec<_> = state
        .nodes()
        .filter(|node| is_ready(node))
        .map(|node| inspect(node))
        .collect();
    for (node, response) in join_all(requests).await {
        match response {
            Some(BulkAnswer::LocalImage(image)) if image.present => {
                found.node_ids.push(node);
                found.volumes = image.volumes;
            }
            Some(BulkAnswer::LocalImage(_)) => {}
            _ => found.unknown_node_ids.push(node),
        }
    }
    found
}

/// Background loop that sends every node the list of images to keep. Active only on the leader, with image
/// pruning enabled and scheduling not paused.
pub(crate) async fn prune(api: Api) {
    let (mut last, mut quiet_checks) = (BTreeSet::new(), 0_u32);
    while api
        .inner
        .stop
        .run_until_cancelled(tokio::time::sleep(PRUNE_INTERVAL))
        .await
        .is_some()
    {
        let state = api.inner.machine.state();
        if !state.cluster_spec().prune_images
            || state.is_paused()
            || api.inner.leader.leads().borrow().is_none()
        {
            quiet_checks = 0;
            continue;
        }
        let keep = kept_images(&state);
        quiet_checks = if keep == last {
            quiet_checks.wrapping_add(1)
        } else {
            0
        };
        last = keep;
        if quiet_checks % PRUNE_ANYWAY_EVERY > PRUNE_ROUNDS {
            continue;
        }
        let request = Question::PruneImages(wire::PruneImages {
            keep: last.iter().cloned().collect(),
        });
        let nodes: Vec<_> = state
            .nodes()
            .filter(|node| is_ready(node) && is_supported(node))
            .map(|node| node.id)
            .collect();
        // Errors are ignored: the node logs the failure and receives the request again in the next round.
        join_all(
            nodes
                .into_iter()
                .map(|node| volume::asked(&api, node, (request.clone(), NODE_WAIT), |_| {})),
        )
        .await;
    }
}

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
