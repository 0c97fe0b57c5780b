//! Chooses the node of each new volume, and restores the local files into it.
//!
//! A dry run ranks the nodes for each group of volumes that belong together. A missing directory needs no fill, so the
//! scheduler places it like any named volume.

use std::collections::BTreeMap;
use std::io::BufWriter;

use anyhow::Context as _;
use futures::StreamExt as _;
use shoal_client::api::volume::{RestoreVolumeStart, VolumeGroup};
use shoal_client::api::{ClusterClient, DeployOptions};
use shoal_client::exit::usage_error;
use shoal_compose::model::local::{DataVolume, PathKind};
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_proto::object::node::Node;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::FILLED_FROM_LABEL;
use shoal_proto::spec::container::MountKind;
use shoal_text::values::format_bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{LocalData, NewVolume, archive, describe, mounts_of, note, tree};
use crate::command::cp::{ChunkWriter, is_closed};
use crate::command::stack::deploy::PreparedStack;
use crate::command::stack::ship::is_eligible;
use crate::command::volume::backup::new_spinner;
use crate::command::volume::warn_unresponsive_nodes;
use crate::command::warn;

/// The first major version of the Engine that mounts a part of a volume.
const SUBPATH_ENGINE: u32 = 26;

/// A new volume with the node on which it is created.
struct Fill {
    new: NewVolume,
    node: Node,
    labels: BTreeMap<String, String>,
}

/// Prints the volumes that a deploy would create and fill, and fails where it would. Changes nothing.
pub(in crate::command::stack) async fn preview(
    prepared: &mut PreparedStack,
    options: &DeployOptions,
) -> anyhow::Result<()> {
    for Fill { new, node, .. } in plan(prepared, options).await? {
        let size = format_bytes(new.survey.bytes);
        note(&format!(
            "a deploy copies {} ({size}) to node {}",
            new.volume.path,
            node.name()
        ));
    }
    Ok(())
}

/// Creates the stack's new volumes from their local paths.
pub(in crate::command::stack) async fn fill(
    prepared: &mut PreparedStack,
    options: &DeployOptions,
) -> anyhow::Result<()> {
    for fill in plan(prepared, options).await? {
        let DataVolume { path, name, .. } = fill.new.volume.clone();
        let (node, size) = (fill.node.name().into_owned(), format_bytes(fill.new.survey.bytes));
        let sent = upload(&mut prepared.cluster, fill).await;
        sent.with_context(|| format!("failed to copy {path} to node {node}, so the stack was not deployed"))?;
        note(&format!(
            "copied {path} ({size}) to volume {name} on node {node}; the local {path} is no longer the live one"
        ));
    }
    Ok(())
}

async fn plan(prepared: &mut PreparedStack, options: &DeployOptions) -> anyhow::Result<Vec<Fill>> {
    let mut new = prepared.data.new_volumes().await?;
    if !new.is_empty() {
        warn_unresponsive_nodes(&prepared.data.listed);
    }
    // The selected services have their images' platforms and their `--scale`.
    let mut services = prepared.converted.spec.services.clone();
    let is_left_out = |other: &&ServiceSpec| {
        prepared
            .converted
            .spec
            .services
            .iter()
            .all(|own| own.name != other.name)
    };
    services.extend(prepared.data.services.iter().filter(is_left_out).cloned());
    let notes = Vec::from_iter(new.iter().map(|new| describe(&new.volume)));
    new.retain(|new| needs_fill(new, &services));
    let mut fills = Vec::new();
    if !new.is_empty()
        || prepared
            .data
            .volumes
            .iter()
            .any(|volume| has_subpath(&services, &volume.name))
    {
        let nodes = Vec::from_iter(
            prepared
                .cluster
                .nodes(Vec::new())
                .await?
                .into_iter()
                .map(|row| row.node),
        );
        check_engines(&prepared.data, &services, &nodes)?;
        // A deploy that the cluster would reject must not leave volumes behind.
        let planned = prepared
            .submit(DeployOptions {
                dry_run: true,
                ..options.clone()
            })
            .await?;
        let chooser = NodeChooser {
            data: &prepared.data,
            services: &services,
            nodes: &nodes,
            groups: &planned.volume_groups,
        };
        for new in new {
            let node = chooser.choose(&new.volume)?.clone();
            let labels = labels(&new, &services);
            fills.push(Fill { new, node, labels });
        }
    }
    notes.iter().for_each(|text| note(text));
    Ok(fills)
}

/// An empty directory is filled too, for its owner and mode. So is a missing one with several replicas, which then share it.
fn needs_fill(NewVolume { volume, survey }: &NewVolume, services: &[ServiceSpec]) -> bool {
    let replicas = || mounts_of(services, &volume.name).map(|(service, _)| service.settings.mode.scale());
    let has_members = survey.has_content
        || volume.kind == PathKind::File
        || !volume.nested.is_empty()
        || !volume.files.is_empty();
    has_members
        || (replicas().all(|count| count.is_some())
            && (survey.exists || replicas().any(|count| count > Some(1))))
}

/// Returns the labels with which a task would create the volume, and the fingerprint.
fn labels(new: &NewVolume, services: &[ServiceSpec]) -> BTreeMap<String, String> {
    let mut all = BTreeMap::from([(FILLED_FROM_LABEL.to_owned(), new.survey.to_label())]);
    for (_, mount) in mounts_of(services, &new.volume.name) {
        if let MountKind::Volume { labels, .. } = &mount.kind {
            all.extend(labels.clone());
        }
    }
    all
}

fn has_subpath(services: &[ServiceSpec], volume: &str) -> bool {
    mounts_of(services, volume)
        .any(|(_, mount)| matches!(&mount.kind, MountKind::Volume { subpath, .. } if !subpath.is_empty()))
}

fn mounts_subpaths(node: &Node) -> bool {
    let major = node
        .status
        .description
        .as_ref()
        .and_then(|host| host.engine_version.split('.').next()?.parse::<u32>().ok());
    major.is_none_or(|major| major >= SUBPATH_ENGINE)
}

/// Fails if a part of an existing volume is mounted, and its node cannot do that.
fn check_engines(data: &LocalData, services: &[ServiceSpec], nodes: &[Node]) -> anyhow::Result<()> {
    for DataVolume { name, path, .. } in data
        .volumes
        .iter()
        .filter(|volume| has_subpath(services, &volume.name))
    {
        let is_old = |id: &str| {
            nodes
                .iter()
                .any(|node| node.id.to_string() == id && !mounts_subpaths(node))
        };
        if let Some(row) = data.copies(name).find(|row| is_old(&row.node_id)) {
            return Err(usage_error(format!(
                "a mount of a part of volume {name} ({path}) needs Docker Engine {SUBPATH_ENGINE} or later: upgrade node {}, \
                 or move the volume with `shoal volume move`",
                row.node
            )));
        }
    }
    Ok(())
}

struct NodeChooser<'a> {
    data: &'a LocalData,
    services: &'a [ServiceSpec],
    nodes: &'a [Node],
    groups: &'a [VolumeGroup],
}

impl<'a> NodeChooser<'a> {
    /// Returns the same node for all volumes that services tie together.
    fn choose(&self, DataVolume { name, path, .. }: &DataVolume) -> anyhow::Result<&'a Node> {
        if let Some((global, _)) =
            mounts_of(self.services, name).find(|(service, _)| service.settings.mode.scale().is_none())
        {
            return Err(usage_error(format!(
                "{path} can fill a volume on only one node, but {} is global: mount it with :ro, or use an absolute path",
                global.name
            )));
        }
        let group = self.groups.iter().find(|group| group.volumes.contains(name));
        let group = group
            .ok_or_else(|| usage_error(format!("the managers are too old to place {path}: upgrade them")))?;
        // The dry run lacks the new services that `--only` leaves out.
        let users = group
            .volumes
            .iter()
            .flat_map(|volume| mounts_of(self.services, volume));
        let users = Vec::from_iter(
            users
                .map(|(user, _)| user)
                .filter(|user| user.settings.mode.scale().is_some()),
        );
        let ranked = (group.node_ids.iter())
            .filter_map(|id| self.nodes.iter().find(|node| node.id.to_string() == *id));
        let suitable = Vec::from_iter(ranked.filter(|node| {
            users
                .iter()
                .all(|user| is_eligible(&user.template.placement, node))
        }));
        let names = group.services.join(", ");
        if suitable.is_empty() {
            let mut copies = group.volumes.iter().flat_map(|volume| self.data.copies(volume));
            let beside = copies
                .next()
                .map(|row| format!(" beside volume {} on {}", row.name, row.node));
            return Err(usage_error(format!(
                "no ready node can run {names}{}, so {path} has no place: see `shoal node ls` and the constraints",
                beside.unwrap_or_default()
            )));
        }
        let needs_subpaths = group
            .volumes
            .iter()
            .any(|volume| has_subpath(self.services, volume));
        suitable.into_iter().find(|node| !needs_subpaths || mounts_subpaths(node)).ok_or_else(|| {
            usage_error(format!(
                "a single writable file needs Docker Engine {SUBPATH_ENGINE} or later, and no node that can run {names} has \
                 that: upgrade one, or mount the file's directory instead"
            ))
        })
    }
}

/// Streams the archive behind a channel of a few chunks. The node discards it unless it is complete.
async fn upload(cluster: &mut ClusterClient, Fill { new, node, labels }: Fill) -> anyhow::Result<()> {
    let start = RestoreVolumeStart {
        name: new.volume.name.clone(),
        node: node.id.to_string(),
        ..RestoreVolumeStart::default()
    };
    let (sender, receiver) = mpsc::channel(4);
    let packing = tree::in_background(move || {
        let out = BufWriter::with_capacity(CHUNK_BYTES_MAX, ChunkWriter::new(sender));
        archive::pack(&new.volume, &new.survey, &labels, out)
    });
    let progress = new_spinner();
    let chunks =
        ReceiverStream::new(receiver).inspect(move |chunk: &Vec<u8>| progress.inc(chunk.len() as u64));
    let mut restoring = std::pin::pin!(cluster.restore_volume(start, chunks));
    let done = tokio::select! {
        // A read error explains the node's complaint about a truncated archive, so it comes first.
        biased;
        packed = packing => {
            // After a read error, this waits for the node to discard the partial archive.
            let done = restoring.await;
            match packed {
                Err(error) if !error.chain().any(is_closed) => return Err(error),
                _ => done?,
            }
        }
        done = &mut restoring => done?,
    };
    warn(&done.warnings);
    Ok(())
}
