//! Calls about volumes: what the nodes have, beside what the cluster knows.

use std::collections::BTreeMap;

use futures::{Stream, StreamExt as _};
use shoal_proto::time::Timestamp;
use shoal_proto::volume::Volume;
use shoal_proto::wire::{self, restore_volume_up as up};

use super::rows::{Created, created, read};
use super::{Cluster, explain};
use crate::clock::request_id;

/// All volumes that were asked for.
#[derive(Debug, Clone, Default)]
pub struct Volumes {
    /// By name, then by node.
    pub rows: Vec<VolumeRow>,
    /// Names of the nodes that were not heard, and why.
    pub silent: Vec<(String, String)>,
}

/// One volume on one node.
#[derive(Debug, Clone, Default)]
pub struct VolumeRow {
    /// Its name.
    pub name: String,
    /// The node's id.
    pub node_id: String,
    /// The node's name; empty when it is in the cluster no more.
    pub node: String,
    /// As the cluster knows it.
    pub known: Option<Volume>,
    /// As its node has it.
    pub seen: Option<VolumeSeen>,
    /// Its node was asked and has answered.
    pub answered: bool,
    /// The service whose data it is; empty where that is gone.
    pub service: String,
    /// The stack that made it; empty without one.
    pub stack: String,
}

/// A volume on its node.
#[derive(Debug, Clone, Default)]
pub struct VolumeSeen {
    /// `local`, or a plugin.
    pub driver: String,
    /// Of the driver.
    pub options: BTreeMap<String, String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Where its files are.
    pub mountpoint: String,
    /// When it was made; zero: not known.
    pub created_at: Timestamp,
    /// On the disk.
    pub size_bytes: Option<u64>,
    /// Names of the containers that have it and have not ended.
    pub users: Vec<String>,
}

/// Whether it is counted what volumes take on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sizes {
    /// Takes a few seconds.
    Count,
    /// Not wanted.
    Leave,
}

/// What is saved, and how.
#[derive(Debug, Clone, Default)]
pub struct Backup {
    /// The volume.
    pub name: String,
    /// Its node; empty where only one has it.
    pub node: String,
    /// Although a task may change it meanwhile.
    pub live: bool,
    /// Run in the task that uses it, before and after; empty: nothing.
    pub before: String,
    /// See `before`.
    pub after: String,
}

/// What is brought back.
#[derive(Debug, Clone, Default)]
pub struct Restore {
    /// The volume.
    pub name: String,
    /// Its node; empty where only one has it.
    pub node: String,
    /// What it holds may go.
    pub replace: bool,
}

/// A request to move volumes, or to cancel their move.
#[derive(Debug, Clone, Default)]
pub struct Move {
    /// The volumes.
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
    /// Starts or cancels a move.
    ///
    /// # Errors
    /// When the cluster refuses it.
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

    /// The volumes of a move, each with the name of its node. `None` if the manager does not know of the move yet.
    ///
    /// # Errors
    /// When no manager responds.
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

    /// Volumes of all nodes.
    ///
    /// # Errors
    /// For an unknown filter, or when no manager answers.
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

    /// Removes a volume with its data. `node` may be empty where only one has it.
    ///
    /// # Errors
    /// When something uses it, or its node does not answer.
    pub async fn remove_volume(&mut self, name: &str, node: &str) -> anyhow::Result<Created> {
        let request = wire::RemoveVolumeRequest {
            request_id: request_id(),
            name: name.to_owned(),
            node: node.to_owned(),
        };
        let done = self.call(request, async |c, r| c.remove_volume(r).await).await?;
        Ok(created(name.to_owned(), done.index, done.warnings))
    }

    /// The files of a volume, packed, as they come. They are whole only if they end as `shoal_proto::backup` says.
    ///
    /// # Errors
    /// When it is not there, or in use.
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

    /// Sends a backup, in pieces of at most 64 KiB. All of it is restored or nothing.
    ///
    /// # Errors
    /// When the volume is in use, or holds data that is not to go, or the backup is not whole.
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
