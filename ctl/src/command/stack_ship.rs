//! `stack deploy --ship`: uploads locally built images directly to every node that could run them, without a
//! registry.

use std::collections::BTreeSet;

use anyhow::Context as _;
use futures::Stream;
use shoal_proto::constraint;
use shoal_proto::limits::PIECE_BYTES_MAX;
use shoal_proto::node::{Availability, Node, NodeState};
use shoal_proto::service::{Placement, ServiceSpec};
use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStdout;

use super::stack_build::Docker;
use super::warn;
use crate::client::Cluster;
use crate::exit::{Ends, Exit};

/// Uploads the image of each service in `built` to the ready nodes that could run it.
///
/// # Errors
/// Fails if no ready node is eligible or an upload fails. The cluster's services are then unchanged.
pub(super) async fn ship(
    cluster: &mut Cluster,
    docker: &Docker,
    services: &[ServiceSpec],
    built: &[String],
) -> anyhow::Result<()> {
    let rows = cluster.nodes(Vec::new()).await?;
    let nodes: Vec<&Node> = rows.iter().map(|row| &row.node).collect();
    let mut sent = BTreeSet::new();
    for service in services.iter().filter(|service| built.contains(&service.name)) {
        let image = &service.template.container.image;
        let (there, away): (Vec<&Node>, Vec<&Node>) = nodes
            .iter()
            .filter(|node| may_run(&service.template.placement, node))
            .partition(|node| node.status.state == NodeState::Ready);
        if there.is_empty() {
            let message = no_node(image, &service.template.placement);
            return Err(Ends::with(Exit::Refused, message));
        }
        for node in away.iter().filter(|node| sent.insert((node.id, image))) {
            warn(&[format!(
                "node {} does not answer and is not sent {image}: deploy again when it is back, or its tasks fail there",
                node.name()
            )]);
        }
        for node in there {
            if sent.insert((node.id, image)) {
                send(cluster, docker, image, node).await?;
            }
        }
    }
    Ok(())
}

/// Returns whether a node is eligible under `placement`, regardless of its current load.
fn may_run(placement: &Placement, node: &Node) -> bool {
    let holds = |text: &String| constraint::parse(text).is_ok_and(|constraint| constraint.holds(node));
    let Some(known) = &node.status.description else {
        return false;
    };
    let platforms = &placement.platforms;
    let fits = platforms.is_empty() || platforms.iter().any(|one| one.runs_on(&known.os, &known.arch));
    let takes = node.plan.availability != Availability::Drain && node.plan.removing_since.is_none();
    takes && fits && placement.constraints.iter().all(holds)
}

async fn send(cluster: &mut Cluster, docker: &Docker, image: &str, node: &Node) -> anyhow::Result<()> {
    let name = node.name();
    anstream::eprintln!("sending {image} to {name}");
    // The child is killed on drop, so it also ends if the node stops the upload early.
    let mut saving = docker.save(image)?;
    let archive = saving.stdout.take().context("standard output is piped")?;
    let sent = cluster.send_image(image, &node.id.text(), pieces(archive)).await;
    let saved = saving.try_wait().ok().flatten();
    match (sent, saved.filter(|status| !status.success())) {
        (Err(_), Some(status)) => anyhow::bail!("`docker save {image}` failed with {status}"),
        (sent, _) => sent.with_context(|| format!("node {name} does not have {image}")),
    }
}

/// Formats the error for an image that no ready node can run.
fn no_node(image: &str, placement: &Placement) -> String {
    let platforms = placement.platforms.iter();
    let platforms: Vec<String> = platforms.map(|one| format!("{}/{}", one.os, one.arch)).collect();
    let mut asks = vec![platforms.join(" or ")];
    asks.extend(placement.constraints.iter().cloned());
    asks.retain(|one| !one.is_empty());
    format!(
        "no node that answers could run {image} ({}): build for another with platform: in the file, or see `shoal node ls`",
        asks.join(", ")
    )
}

/// Streams the output of `docker save` in chunks. A read error ends the stream, and the node's Engine rejects
/// the truncated archive.
fn pieces(archive: ChildStdout) -> impl Stream<Item = Vec<u8>> + Send + 'static {
    futures::stream::unfold(archive, async |mut archive| {
        let mut piece = vec![0; PIECE_BYTES_MAX];
        let bytes = archive.read(&mut piece).await.unwrap_or_default();
        piece.truncate(bytes);
        (bytes > 0).then_some((piece, archive))
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NodeId;
    use shoal_proto::node::{Availability, Node, NodeDescription, NodePlan, NodeStatus};
    use shoal_proto::object::Meta;
    use shoal_proto::service::{Placement, Platform};
    use shoal_proto::time::Timestamp;

    use super::may_run;

    #[test]
    fn an_image_goes_to_nodes_that_could_ever_run_it() {
        let mut node = Node {
            id: NodeId::new(Timestamp::ZERO, 1),
            meta: Meta::default(),
            plan: NodePlan::default(),
            status: NodeStatus::default(),
        };
        let mut placement = Placement::default();
        assert!(!may_run(&placement, &node), "nothing is known of it yet");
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
        assert!(!may_run(&placement, &node));
        placement.platforms.push(platform("amd64"));
        assert!(may_run(&placement, &node));
        placement.constraints = vec!["node.labels.zone==a".to_owned()];
        assert!(!may_run(&placement, &node));
        node.plan.labels.insert("zone".to_owned(), "a".to_owned());
        assert!(may_run(&placement, &node));
        node.plan.availability = Availability::Drain;
        assert!(!may_run(&placement, &node));
    }
}
