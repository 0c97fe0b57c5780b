//! Uploads locally built images to the nodes, without a registry. One node is enough, because the others copy the image
//! from it. `--ship` uploads to every node that could run the image.

use std::collections::BTreeSet;

use anyhow::Context as _;
use futures::Stream;
use shoal_client::api::ClusterClient;
use shoal_proto::level;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::service::{Placement, ServiceSpec};
use shoal_proto::spec::constraint;
use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStdout;

use super::build::{BuildMode, DockerCli};
use crate::command::warn;

/// Uploads the image of each service.
///
/// Fails if no ready node is eligible or an upload fails. The cluster's services are then unchanged.
pub(super) async fn ship(
    cluster: &mut ClusterClient,
    docker: &DockerCli,
    services: &[&ServiceSpec],
    mode: BuildMode,
) -> anyhow::Result<()> {
    if services.is_empty() {
        return Ok(());
    }
    let rows = cluster.nodes(Vec::new()).await?;
    let has_copies = cluster.level().await? >= level::FOURTH;
    let can_copy = |node: &Node| {
        let description = node.status.description.as_ref();
        has_copies && description.is_some_and(|agent| agent.level >= level::FOURTH)
    };
    // Services can share an image, so each pair of node and image is handled only once.
    let mut handled = BTreeSet::new();
    for service in services {
        let image = &service.template.container.image;
        let (ready, not_ready): (Vec<&Node>, Vec<&Node>) = rows
            .iter()
            .map(|row| &row.node)
            .filter(|node| is_eligible(&service.template.placement, node))
            .partition(|node| node.status.state == NodeState::Ready);
        if ready.is_empty() {
            anyhow::bail!(no_eligible_node_message(image, &service.template.placement));
        }
        for node in not_ready
            .iter()
            .filter(|node| !can_copy(node) && handled.insert((node.id, image)))
        {
            warn(&[format!(
                "node {} is not ready, so image {image} was not sent to it; deploy again when the node is \
                 ready, or tasks will fail on it",
                node.name()
            )]);
        }
        let holders = match has_copies {
            true => cluster.inspect_image(image).await?.node_ids,
            false => Vec::new(),
        };
        let has_image = |node: &Node| holders.contains(&node.id.to_string());
        let sources = ready.iter().filter(|node| can_copy(node));
        let source = sources.min_by_key(|node| (!has_image(node), node.full_disk().is_some()));
        // A node that has the image reads none of the upload, but registers the image for pruning.
        let targets = ready.iter().filter(|node| {
            mode == BuildMode::Ship
                || !can_copy(node)
                || has_image(node)
                || source.is_some_and(|source| source.id == node.id)
        });
        for node in targets.filter(|node| handled.insert((node.id, image))) {
            if !has_image(node) {
                anstream::eprintln!("sending {image} to {}", node.name());
            }
            send(cluster, docker, image, node).await?;
        }
    }
    Ok(())
}

/// Returns whether a node is eligible under `placement`, regardless of its current load.
fn is_eligible(placement: &Placement, node: &Node) -> bool {
    let satisfied = |text: &String| constraint::parse(text).is_ok_and(|constraint| constraint.matches(node));
    let Some(description) = &node.status.description else {
        return false;
    };
    let platforms = &placement.platforms;
    let platform_matches = platforms.is_empty()
        || platforms
            .iter()
            .any(|item| item.runs_on(&description.os, &description.arch));
    let accepts_tasks = node.plan.availability != Availability::Drain && node.plan.removing_since.is_none();
    accepts_tasks && platform_matches && placement.constraints.iter().all(satisfied)
}

/// Streams the output of `docker save` to one node.
async fn send(
    cluster: &mut ClusterClient,
    docker: &DockerCli,
    image: &str,
    node: &Node,
) -> anyhow::Result<()> {
    let name = node.name();
    // The child is killed on drop, so it also ends if the node stops the upload early.
    let mut saving = docker.save(image)?;
    let archive = saving.stdout.take().context("standard output is piped")?;
    let sent = cluster.send_image(image, &node.id.text(), chunks(archive)).await;
    let saved = saving.try_wait().ok().flatten();
    // If both failed, report the failure of `docker save`, which leaves the node with a truncated archive.
    match (sent, saved.filter(|status| !status.success())) {
        (Err(_), Some(status)) => anyhow::bail!("`docker save {image}` failed with {status}"),
        (sent, _) => sent.with_context(|| format!("failed to send image {image} to node {name}")),
    }
}

/// Formats the error for an image that no ready node can run.
fn no_eligible_node_message(image: &str, placement: &Placement) -> String {
    let platforms = placement.platforms.iter();
    let platforms: Vec<String> = platforms
        .map(|item| format!("{}/{}", item.os, item.arch))
        .collect();
    let mut requirements = vec![platforms.join(" or ")];
    requirements.extend(placement.constraints.iter().cloned());
    requirements.retain(|item| !item.is_empty());
    format!(
        "no ready node can run image {image} ({}); set platform: in the file to build for another \
         platform, or see `shoal node ls`",
        requirements.join(", ")
    )
}

/// Streams the output of `docker save` in chunks. A read error ends the stream, and the node's Engine rejects
/// the truncated archive.
fn chunks(archive: ChildStdout) -> impl Stream<Item = Vec<u8>> + Send + 'static {
    futures::stream::unfold(archive, async |mut archive| {
        let mut chunk = vec![0; CHUNK_BYTES_MAX];
        let bytes = archive.read(&mut chunk).await.unwrap_or_default();
        chunk.truncate(bytes);
        (bytes > 0).then_some((chunk, archive))
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NodeId;
    use shoal_proto::object::Meta;
    use shoal_proto::object::node::{Availability, Node, NodeDescription, NodePlan, NodeStatus};
    use shoal_proto::object::service::{Placement, Platform};
    use shoal_proto::time::Timestamp;

    use super::is_eligible;

    #[test]
    fn eligibility_follows_platform_constraints_and_availability() {
        let mut node = Node {
            id: NodeId::new(Timestamp::ZERO, 1),
            meta: Meta::default(),
            plan: NodePlan::default(),
            status: NodeStatus::default(),
        };
        let mut placement = Placement::default();
        assert!(!is_eligible(&placement, &node), "the node has no description yet");
        node.status.description = Some(NodeDescription {
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            ..NodeDescription::default()
        });
        let platform = |arch: &str| Platform {
            os: "linux".to_owned(),
            arch: arch.to_owned(),
        };
        placement.platforms = vec![platform("arm64")];
        assert!(!is_eligible(&placement, &node));
        placement.platforms.push(platform("amd64"));
        assert!(is_eligible(&placement, &node));
        placement.constraints = vec!["node.labels.zone==a".to_owned()];
        assert!(!is_eligible(&placement, &node));
        node.plan.labels.insert("zone".to_owned(), "a".to_owned());
        assert!(is_eligible(&placement, &node));
        node.plan.availability = Availability::Drain;
        assert!(!is_eligible(&placement, &node));
    }
}
