//! Uploads locally built images to the nodes, without a registry. One node of each platform is enough, because the others
//! copy the image from it. `--ship` uploads to every node that could run the image.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use futures::Stream;
use shoal_client::api::ClusterClient;
use shoal_client::exit::{self, Exit};
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::service::{Placement, ServiceSpec};
use shoal_proto::spec::constraint;
use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStdout;

use super::build::{BuildMode, BuiltImage, DockerCli};
use crate::command::warn;

/// Uploads the images in `built` that no registry has. `running` holds the current specs by name.
///
/// Fails if no ready node is eligible or an upload fails. The cluster's services are then unchanged.
pub(super) async fn ship(
    cluster: &mut ClusterClient,
    docker: &DockerCli,
    (services, running): (&[ServiceSpec], &BTreeMap<String, ServiceSpec>),
    built: &BTreeMap<String, BuiltImage>,
    mode: BuildMode,
) -> anyhow::Result<()> {
    let uploads = services
        .iter()
        .filter_map(|service| Some((service, built.get(&service.name)?)));
    let uploads = Vec::from_iter(uploads.filter(|(_, built)| built.needs_upload()));
    if uploads.is_empty() {
        return Ok(());
    }
    let rows = cluster.nodes(Vec::new()).await?;
    // Services can share an image, so each pair of node and image is handled only once.
    let mut handled = BTreeSet::new();
    for (service, built) in uploads {
        let (image, placement) = (&built.image, &service.template.placement);
        let nodes = rows.iter().map(|row| &row.node);
        let nodes = Vec::from_iter(nodes.filter(|node| is_eligible(placement, node)));
        if !nodes.iter().any(|node| is_ready(node)) {
            anyhow::bail!(no_eligible_node_message(image, placement));
        }
        let holders = cluster.inspect_image(image).await?.node_ids;
        let recipients = Recipients { nodes, holders };
        let is_unchanged = running
            .values()
            .any(|current| current.template.container.image == *image);
        for node in recipients
            .list(mode)
            .filter(|node| handled.insert((node.id, image)))
        {
            let name = node.name();
            if !is_ready(node) {
                warn(&[format!(
                    "node {name} is not ready, so image {image} was not sent to it; deploy again when the node is \
                     ready, or tasks will fail on it"
                )]);
                continue;
            }
            if !recipients.has_image(node) {
                anstream::eprintln!("sending {image} to {name}");
            } else if is_unchanged {
                // The image is registered already. A deployer may not send it again once another stack has taken it.
                continue;
            }
            let sent = built
                .with_platform(docker, platform(node), send(cluster, docker, image, node))
                .await;
            // A deployer may not send an image that another stack also runs, but its nodes may copy that image.
            let is_denied = sent
                .as_ref()
                .is_err_and(|error| exit::from_error(error) == Exit::Denied);
            if is_denied && is_unchanged && recipients.can_copy(node) {
                anstream::eprintln!("note: {name} copies {image} from another node when it needs it");
            } else {
                sent?;
            }
        }
    }
    Ok(())
}

/// Chooses the nodes that need an upload of an image.
struct Recipients<'a> {
    /// The nodes that could run the image.
    nodes: Vec<&'a Node>,
    /// The IDs of the nodes that have it.
    holders: Vec<String>,
}

impl Recipients<'_> {
    /// Returns the nodes to upload to, and those that are not ready and cannot copy the image later. A node that has the
    /// image reads none of the upload, but registers the image for pruning.
    fn list(&self, mode: BuildMode) -> impl Iterator<Item = &Node> {
        self.nodes.iter().copied().filter(move |node| {
            let needs_upload = self.source_for(node).is_none_or(|source| source.id == node.id);
            needs_upload || (is_ready(node) && (mode == BuildMode::Ship || self.has_image(node)))
        })
    }

    /// Returns the node from which `node` can copy the image.
    fn source_for(&self, node: &Node) -> Option<&Node> {
        let peers = self
            .nodes
            .iter()
            .copied()
            .filter(|peer| platform(peer) == platform(node));
        let sources = peers.filter(|peer| is_ready(peer));
        sources.min_by_key(|source| (!self.has_image(source), source.full_disk().is_some()))
    }

    fn can_copy(&self, node: &Node) -> bool {
        self.source_for(node).is_some_and(|source| self.has_image(source))
    }

    fn has_image(&self, node: &Node) -> bool {
        self.holders.contains(&node.id.to_string())
    }
}

fn is_ready(node: &Node) -> bool {
    node.status.state == NodeState::Ready
}

/// Returns a node's operating system and architecture.
fn platform(node: &Node) -> (&str, &str) {
    let description = node.status.description.as_ref();
    description.map_or(("", ""), |host| (host.os.as_str(), host.arch.as_str()))
}

/// Returns whether a node is eligible under `placement`, regardless of its current load.
pub(super) fn is_eligible(placement: &Placement, node: &Node) -> bool {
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
    use shoal_proto::object::node::{Availability, Node, NodeDescription, NodePlan, NodeState, NodeStatus};
    use shoal_proto::object::service::{Placement, Platform};
    use shoal_proto::time::Timestamp;

    use super::{BuildMode, Recipients, is_eligible};

    #[test]
    fn one_node_of_each_platform_gets_the_upload() {
        let hosts = [
            ("x86_64", NodeState::Down),
            ("x86_64", NodeState::Ready),
            ("x86_64", NodeState::Ready),
            ("aarch64", NodeState::Ready),
            ("aarch64", NodeState::Ready),
            ("riscv64", NodeState::Down),
        ];
        let nodes = (0..).zip(hosts).map(|(number, (arch, state))| Node {
            id: NodeId::new(Timestamp::ZERO, number),
            meta: Meta::default(),
            plan: NodePlan::default(),
            status: NodeStatus {
                state,
                description: Some(NodeDescription {
                    arch: arch.to_owned(),
                    ..NodeDescription::default()
                }),
                ..NodeStatus::default()
            },
        });
        let nodes = Vec::from_iter(nodes);
        let chosen = |holders: &[usize], mode| {
            let recipients = Recipients {
                nodes: nodes.iter().collect(),
                holders: holders.iter().map(|index| nodes[*index].id.to_string()).collect(),
            };
            let index = |chosen: &Node| nodes.iter().position(|node| node.id == chosen.id).unwrap();
            Vec::from_iter(recipients.list(mode).map(index))
        };
        assert_eq!(chosen(&[], BuildMode::Local), [1, 3, 5]);
        assert_eq!(chosen(&[4], BuildMode::Local), [1, 4, 5]);
        assert_eq!(chosen(&[], BuildMode::Ship), [1, 2, 3, 4, 5]);
    }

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
