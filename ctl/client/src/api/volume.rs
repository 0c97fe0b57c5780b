//! RPCs for volumes. Listings combine the cluster's records with the volumes that the nodes report.

use std::collections::BTreeMap;

use futures::{Stream, StreamExt as _};
use shoal_proto::object::data::DataOrigin;
use shoal_proto::object::volume::{CopyProblem, FoundCopy, Volume};
use shoal_proto::time::Timestamp;
use shoal_proto::wire::{self, restore_volume_up as up};
pub use shoal_proto::wire::{
    BackupVolumeRequest, MoveVolumesRequest, RestoreVolumeStart, UseVolumesRequest, VolumeGroup,
};

use super::types::decode;
use super::{ClusterClient, status_to_error};
use crate::clock::request_id;

/// The number of digits that a screen shows of a generated name.
pub const SHORT_NAME_LEN: usize = 12;

/// The result of listing volumes.
#[derive(Debug, Clone, Default)]
pub struct VolumeList {
    /// The volumes, sorted by name and then by node.
    pub rows: Vec<VolumeRow>,
    /// The name of each node that did not respond, with the reason.
    pub unresponsive: Vec<(String, String)>,
    /// The writable mounts of the nodes' Compose projects.
    pub compose_mounts: Vec<wire::ComposeMount>,
}

/// One volume on one node.
#[derive(Debug, Clone, Default)]
pub struct VolumeRow {
    pub name: String,
    pub node_id: String,
    /// The node's name, or empty if it has left the cluster.
    pub node: String,
    /// The cluster's record of the volume, if any.
    pub record: Option<Volume>,
    /// The volume as its node reported it, if it did.
    pub observed: Option<EngineVolume>,
    /// Whether the node was queried and responded.
    pub node_responded: bool,
    /// Whether a move or a choice has replaced this copy, which has no record.
    pub is_stale: bool,
    /// The name of the service that owns the data, or empty if that service was removed.
    pub service: String,
    /// The name of the stack that created the volume, or empty.
    pub stack: String,
}

impl VolumeRow {
    /// Returns the mount that the record stands for, if it is an anonymous volume or a host path.
    pub fn origin(&self) -> Option<&DataOrigin> {
        self.record.as_ref()?.origin.as_ref()
    }

    /// Returns the path on the host, if the row is not a volume of the Engine.
    pub fn host_path(&self) -> Option<&str> {
        self.record.as_ref()?.host_path()
    }

    /// Returns whether the services use this copy. Another node may have a live one too, for another replica.
    pub fn is_live(&self) -> bool {
        (self.record.as_ref()).is_some_and(|record| !record.is_spare() && record.problem().is_none())
    }

    /// Returns `stale copy` or `spare copy` if the services last used another one.
    pub fn superseded_as(&self) -> Option<&'static str> {
        match &self.record {
            Some(record) if record.problem() == Some(CopyProblem::Stale) => Some("stale copy"),
            Some(record) => record.is_spare().then_some("spare copy"),
            None => self.is_stale.then_some("stale copy"),
        }
    }

    /// Returns whether the Engine has generated the name.
    pub fn has_generated_name(&self) -> bool {
        self.name.len() == 64 && self.name.bytes().all(|byte| byte.is_ascii_hexdigit())
    }

    /// Returns the name for a screen. The volume commands accept it too.
    pub fn short_name(&self) -> &str {
        if self.has_generated_name() {
            &self.name[..SHORT_NAME_LEN]
        } else {
            &self.name
        }
    }

    /// Returns the service and the path of a kept anonymous volume, such as `shop_db:/data`.
    pub fn anonymous_mount(&self) -> Option<String> {
        let origin = self
            .origin()
            .filter(|origin| origin.storage.is_anonymous_volume())?;
        Some(format!("{}:{}", origin.service, origin.path))
    }
}

/// A volume as reported by the Engine on its node.
#[derive(Debug, Clone, Default)]
pub struct EngineVolume {
    /// `local`, or the name of a plugin.
    pub driver: String,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// The path of its data on the host.
    pub mountpoint: String,
    /// The creation time, or zero if unknown.
    pub created_at: Timestamp,
    /// The disk usage, if it was computed.
    pub size_bytes: Option<u64>,
    /// Names of the containers that mount the volume and have not exited.
    pub users: Vec<String>,
    /// The name of each container that mounts the volume, also after its exit, with the path of the mount.
    pub mounts: Vec<(String, String)>,
    /// Whether a cluster has given this copy an identity, which shows that it was complete.
    pub has_identity: bool,
}

/// Whether a listing includes the disk usage of each volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeSizes {
    /// Computes the sizes, which takes a few seconds.
    Compute,
    /// Omits the sizes.
    Skip,
}

/// A move of volumes to another node, as the cluster has recorded it.
#[derive(Debug, Clone)]
pub struct StartedMove {
    /// The Raft log index at which the move was recorded.
    index: u64,
    /// The ids of the volumes that are moving.
    volume_ids: Vec<String>,
    /// The ids of the services that mount the volumes.
    pub services: Vec<String>,
    /// Warnings about what the copy loses.
    pub warnings: Vec<String>,
}

impl ClusterClient {
    /// Chooses the copies that services use, and returns the ids of those services.
    ///
    /// Fails if the cluster rejects the request.
    pub async fn use_volumes(&mut self, mut request: UseVolumesRequest) -> anyhow::Result<Vec<String>> {
        request.request_id = request_id();
        let response = self.call(request, async |c, r| c.use_volumes(r).await).await?;
        Ok(response.service_ids)
    }

    /// Starts or cancels a volume move.
    ///
    /// Fails if the cluster rejects the request.
    pub async fn move_volumes(&mut self, mut request: MoveVolumesRequest) -> anyhow::Result<StartedMove> {
        request.request_id = request_id();
        let response = self.call(request, async |c, r| c.move_volumes(r).await).await?;
        Ok(StartedMove {
            index: response.index,
            volume_ids: response.volume_ids,
            services: response.service_ids,
            warnings: response.warnings,
        })
    }

    /// Returns the volumes of a move, each with the name of its node, or `None` if this manager has not
    /// applied the move yet.
    ///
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
        let records = response
            .volumes
            .into_iter()
            .filter_map(|row| Some((row.known?, row.hostname)));
        let moved = records.filter(|(volume, _)| started.volume_ids.contains(&volume.id));
        let moved = moved.map(|(volume, node)| Ok((decode(volume)?, node)));
        moved.collect::<anyhow::Result<_>>().map(Some)
    }

    /// Lists the volumes on all nodes.
    ///
    /// Fails if a filter is unknown or no manager responds.
    pub async fn volumes(&mut self, filters: Vec<String>, sizes: VolumeSizes) -> anyhow::Result<VolumeList> {
        let request = wire::ListVolumesRequest {
            filters,
            stale: self.freshness.is_stale(),
            sizes: sizes == VolumeSizes::Compute,
        };
        let response = self.call(request, async |c, r| c.list_volumes(r).await).await?;
        let rows = response.volumes.into_iter().map(volume_row);
        let unresponsive = response.silent.into_iter().map(|node| (node.hostname, node.why));
        Ok(VolumeList {
            rows: rows.collect::<anyhow::Result<_>>()?,
            unresponsive: unresponsive.collect(),
            compose_mounts: response.compose_mounts,
        })
    }

    /// Removes a volume and its data. `node` may be empty if only one node has the volume.
    ///
    /// Fails if the volume is in use or its node does not respond.
    pub async fn remove_volume(&mut self, name: &str, node: &str) -> anyhow::Result<wire::Done> {
        let request = wire::RemoveVolumeRequest {
            request_id: request_id(),
            name: name.to_owned(),
            node: node.to_owned(),
        };
        self.call(request, async |c, r| c.remove_volume(r).await).await
    }

    /// Streams an archive of a volume's files. The archive is complete only if it ends with the checksum
    /// trailer that `shoal_proto::backup` specifies.
    ///
    /// Fails if the volume does not exist or is in use.
    pub async fn backup_volume(
        &mut self,
        request: BackupVolumeRequest,
    ) -> anyhow::Result<impl Stream<Item = anyhow::Result<wire::VolumePiece>> + use<>> {
        self.wait_for_leader().await?;

        let chunks = self.control.backup_volume(request).await;
        let chunks = chunks.map_err(status_to_error)?.into_inner();
        Ok(chunks.map(|chunk| chunk.map_err(status_to_error)))
    }

    /// Restores a volume atomically from an archive, sent in chunks of at most 64 KiB.
    ///
    /// Fails if the volume is in use, if it holds data and `replace` is not set, or if the archive is
    /// incomplete.
    pub async fn restore_volume(
        &mut self,
        mut start: RestoreVolumeStart,
        chunks: impl Stream<Item = Vec<u8>> + Send + 'static,
    ) -> anyhow::Result<wire::Done> {
        self.wait_for_leader().await?;
        start.request_id = request_id();
        let start = futures::stream::iter([up::Message::Start(start)]);
        let requests = start.chain(chunks.map(up::Message::Piece));
        let requests = requests.map(|message| wire::RestoreVolumeUp {
            message: Some(message),
        });
        let response = self.control.restore_volume(requests).await;
        Ok(response.map_err(status_to_error)?.into_inner())
    }
}

pub(super) fn volume_row(row: wire::VolumeRow) -> anyhow::Result<VolumeRow> {
    Ok(VolumeRow {
        name: row.name,
        node_id: row.node_id,
        node: row.hostname,
        record: row.known.map(decode).transpose()?,
        observed: row.seen.map(engine_volume),
        node_responded: row.answered,
        is_stale: row.is_stale,
        service: row.service_name,
        stack: row.stack_name,
    })
}

fn engine_volume(reported: wire::VolumeSeen) -> EngineVolume {
    let mounts = reported
        .users
        .iter()
        .map(|user| (user.container.clone(), user.destination.clone()))
        .collect();
    let users = reported.users.into_iter().filter(|user| !user.ended);
    EngineVolume {
        has_identity: FoundCopy::from_text(reported.mark.as_deref()).mark().is_some(),
        driver: reported.driver,
        options: reported.options,
        labels: reported.labels,
        mountpoint: reported.mountpoint,
        created_at: Timestamp::from_ms(reported.created_at_ms),
        size_bytes: reported.size_bytes,
        users: users.map(|user| user.container).collect(),
        mounts,
    }
}
