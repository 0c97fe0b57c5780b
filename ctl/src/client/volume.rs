//! RPCs for volumes. Listings combine the cluster's records with the volumes that the nodes report.

use std::collections::BTreeMap;

use futures::{Stream, StreamExt as _};
use shoal_proto::time::Timestamp;
use shoal_proto::volume::Volume;
use shoal_proto::wire::{self, restore_volume_up as up};

use super::rows::{Created, created, read};
use super::{Cluster, explain};
use crate::clock::request_id;

/// The result of listing volumes.
#[derive(Debug, Clone, Default)]
pub struct Volumes {
    /// The volumes, sorted by name and then by node.
    pub rows: Vec<VolumeRow>,
    /// The name of each node that did not respond, with the reason.
    pub silent: Vec<(String, String)>,
}

/// One volume on one node.
#[derive(Debug, Clone, Default)]
pub struct VolumeRow {
    /// The volume's name.
    pub name: String,
    /// The node ID.
    pub node_id: String,
    /// The node's name, or empty if it has left the cluster.
    pub node: String,
    /// The cluster's record of the volume, if any.
    pub known: Option<Volume>,
    /// The volume as its node reported it, if it did.
    pub seen: Option<VolumeSeen>,
    /// Whether the node was queried and responded.
    pub answered: bool,
    /// The name of the service that owns the data, or empty if that service was removed.
    pub service: String,
    /// The name of the stack that created the volume, or empty.
    pub stack: String,
}

/// A volume as reported by the Engine on its node.
#[derive(Debug, Clone, Default)]
pub struct VolumeSeen {
    /// `local`, or the name of a plugin.
    pub driver: String,
    /// The driver options.
    pub options: BTreeMap<String, String>,
    /// The volume's labels.
    pub labels: BTreeMap<String, String>,
    /// The path of its data on the host.
    pub mountpoint: String,
    /// The creation time, or zero if unknown.
    pub created_at: Timestamp,
    /// The disk usage, if it was computed.
    pub size_bytes: Option<u64>,
    /// Names of the containers that mount the volume and have not exited.
    pub users: Vec<String>,
}

/// Whether a listing includes the disk usage of each volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sizes {
    /// Computes the sizes, which takes a few seconds.
    Count,
    /// Omits the sizes.
    Leave,
}

/// Options for a volume backup.
#[derive(Debug, Clone, Default)]
pub struct Backup {
    /// The volume's name.
    pub name: String,
    /// The volume's node. May be empty if only one node has the volume.
    pub node: String,
    /// Allows the backup even though a running task may write to the volume.
    pub live: bool,
    /// A command to run in the volume's task before the backup. Empty for none.
    pub before: String,
    /// A command to run in the volume's task after the backup. Empty for none.
    pub after: String,
}

/// Options for a volume restore.
#[derive(Debug, Clone, Default)]
pub struct Restore {
    /// The volume's name.
    pub name: String,
    /// The volume's node. May be empty if only one node has the volume.
    pub node: String,
    /// Allows overwriting the volume's existing data.
    pub replace: bool,
}

/// A request to move volumes, or to cancel their move.
#[derive(Debug, Clone, Default)]
pub struct Move {
    /// The volume names.
    pub names: Vec<String>,
    /// The source node. It may be empty if only one node has each volume.
    pub from: String,
    /// The destination node, or `None` to cancel.
    pub to: Option<String>,
    /// Whether the source is deleted afterwards.
    pub remove_source: bool,
}

/// A move that the cluster has recorded.
#[derive(Debug, Clone)]
pub struct StartedMove {
    index: u64,
    volume_ids: Vec<String>,
    /// The ids of the services that mount the volumes.
    pub services: Vec<String>,
}

impl Cluster {
    /// Starts or cancels a volume move.
    ///
    /// # Errors
    /// Fails if the cluster rejects the request.
    pub async fn move_volumes(&mut self, asked: Move) -> anyhow::Result<StartedMove> {
        let request = wire::MoveVolumesRequest {
            request_id: request_id(),
            names: asked.names,
            from: asked.from,
            cancel: asked.to.is_none(),
            to: asked.to.unwrap_or_default(),
            remove_source: asked.remove_source,
        };
        let response = self.call(request, async |c, r| c.move_volumes(r).await).await?;
        Ok(StartedMove {
            index: response.index,
            volume_ids: response.volume_ids,
            services: response.service_ids,
        })
    }

    /// Returns the volumes of a move, each with the name of its node, or `None` if this manager has not
    /// applied the move yet.
    ///
    /// # Errors
    /// Fails if no manager responds.
    pub async fn moved_volumes(
        &mut self,
        started: &StartedMove,
    ) -> anyhow::Result<Option<Vec<(Volume, String)>>> {
        // A stale read queries no node, so it is cheap enough to poll.
        let request = wire::ListVolumesRequest {
            stale: true,
            ..Default::default()
        };
        let response = self.call(request, async |c, r| c.list_volumes(r).await).await?;
        if response.index < started.index {
            return Ok(None);
        }
        let known = response
            .volumes
            .into_iter()
            .filter_map(|row| Some((row.known?, row.hostname)));
        let moved = known.filter(|(volume, _)| started.volume_ids.contains(&volume.id));
        moved
            .map(|(volume, node)| Ok((read(volume)?, node)))
            .collect::<anyhow::Result<_>>()
            .map(Some)
    }

    /// Lists the volumes on all nodes.
    ///
    /// # Errors
    /// Fails if a filter is unknown or no manager responds.
    pub async fn volumes(&mut self, filters: Vec<String>, sizes: Sizes) -> anyhow::Result<Volumes> {
        let request = wire::ListVolumesRequest {
            filters,
            stale: self.freshness.is_stale(),
            sizes: sizes == Sizes::Count,
        };
        let answer = self.call(request, async |c, r| c.list_volumes(r).await).await?;
        let rows = answer.volumes.into_iter().map(row);
        let silent = answer.silent.into_iter().map(|node| (node.hostname, node.why));
        Ok(Volumes {
            rows: rows.collect::<anyhow::Result<_>>()?,
            silent: silent.collect(),
        })
    }

    /// Removes a volume and its data. `node` may be empty if only one node has the volume.
    ///
    /// # Errors
    /// Fails if the volume is in use or its node does not respond.
    pub async fn remove_volume(&mut self, name: &str, node: &str) -> anyhow::Result<Created> {
        let request = wire::RemoveVolumeRequest {
            request_id: request_id(),
            name: name.to_owned(),
            node: node.to_owned(),
        };
        let done = self.call(request, async |c, r| c.remove_volume(r).await).await?;
        Ok(created(name.to_owned(), done.index, done.warnings))
    }

    /// Streams an archive of a volume's files. The archive is complete only if it ends as
    /// `shoal_proto::backup` specifies.
    ///
    /// # Errors
    /// Fails if the volume does not exist or is in use.
    pub async fn backup_volume(
        &mut self,
        asked: &Backup,
    ) -> anyhow::Result<impl Stream<Item = anyhow::Result<Vec<u8>>> + use<>> {
        self.find_leader().await?;
        let request = wire::BackupVolumeRequest {
            name: asked.name.clone(),
            node: asked.node.clone(),
            live: asked.live,
            before: asked.before.clone(),
            after: asked.after.clone(),
        };
        let pieces = self.control.backup_volume(request).await;
        let pieces = pieces.map_err(|status| explain(&status))?.into_inner();
        Ok(pieces.map(|piece| piece.map(|piece| piece.bytes).map_err(|status| explain(&status))))
    }

    /// Restores a volume atomically from an archive, sent in chunks of at most 64 KiB.
    ///
    /// # Errors
    /// Fails if the volume is in use, if it holds data and `replace` is not set, or if the archive is
    /// incomplete.
    pub async fn restore_volume(
        &mut self,
        asked: &Restore,
        pieces: impl Stream<Item = Vec<u8>> + Send + 'static,
    ) -> anyhow::Result<Created> {
        self.find_leader().await?;
        let start = wire::RestoreVolumeStart {
            request_id: request_id(),
            name: asked.name.clone(),
            node: asked.node.clone(),
            replace: asked.replace,
        };
        let start = futures::stream::iter([up::Message::Start(start)]);
        let said = start.chain(pieces.map(up::Message::Piece));
        let said = said.map(|message| wire::RestoreVolumeUp {
            message: Some(message),
        });
        let done = self.control.restore_volume(said).await;
        let done = done.map_err(|status| explain(&status))?.into_inner();
        Ok(created(asked.name.clone(), done.index, done.warnings))
    }
}

fn row(row: wire::VolumeRow) -> anyhow::Result<VolumeRow> {
    Ok(VolumeRow {
        name: row.name,
        node_id: row.node_id,
        node: row.hostname,
        known: row.known.map(read).transpose()?,
        seen: row.seen.map(seen),
        answered: row.answered,
        service: row.service_name,
        stack: row.stack_name,
    })
}

fn seen(seen: wire::VolumeSeen) -> VolumeSeen {
    let users = seen.users.into_iter().filter(|user| !user.ended);
    VolumeSeen {
        driver: seen.driver,
        options: seen.options,
        labels: seen.labels,
        mountpoint: seen.mountpoint,
        created_at: Timestamp::from_ms(seen.created_at_ms),
        size_bytes: seen.size_bytes,
        users: users.map(|user| user.container).collect(),
    }
}
