//! Bulk request handlers for this node's volumes: list and remove, and streamed backup and restore.

use std::sync::Arc;

use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;

use super::Link;
use super::bulk::{Input, Out, send};
use crate::engine::{ContainerState, Maker, VolumeSeen, VolumeUser};
use crate::volumes::{self, Hooks, Live, Replace, Sizes};

/// Number of backup chunks buffered between the Engine and the connection.
const PIECES_MAX: usize = 4;

pub(super) async fn look(
    link: &Link,
    out: &Out,
    request: u64,
    asked: wire::LookAtVolumes,
) -> Result<(), String> {
    let sizes = if asked.sizes { Sizes::Count } else { Sizes::Leave };
    let found = volumes::look(&*link.engine, link.facts.cluster, sizes).await;
    let found = found.map_err(|error| error.to_string())?;
    let volumes = found
        .into_iter()
        .map(|(volume, size)| seen(volume, size))
        .collect();
    send(out, Up::Volumes(wire::VolumeReport { request, volumes })).await
}

pub(super) async fn remove(link: &Link, asked: wire::RemoveVolumeOnNode) -> Result<(), String> {
    let removed = volumes::remove(&*link.engine, link.facts.cluster, &asked.name).await;
    removed.map_err(|error| error.to_string())
}

pub(super) async fn save(
    link: &Link,
    out: &Out,
    request: u64,
    asked: wire::SaveVolumeOnNode,
) -> Result<(), String> {
    tracing::info!(
        operator = asked.operator,
        volume = asked.name,
        "backup of a volume"
    );
    send(out, Up::Open(wire::PipeOpen { request })).await?;
    let live = if asked.live { Live::Allowed } else { Live::Refused };
    let hooks = Hooks {
        before: asked.before,
        after: asked.after,
    };
    let (to, mut pieces) = mpsc::channel(PIECES_MAX);
    let (engine, cluster) = (Arc::clone(&link.engine), link.facts.cluster);
    // Spawned so that the `after` hook runs even if the client disconnects. The backup itself stops soon
    // after the receiver is dropped.
    let saving = tokio::spawn(async move {
        volumes::save_between(&engine, cluster, (&asked.name, live), &hooks, to).await
    });
    while let Some(piece) = pieces.recv().await {
        let piece = wire::Piece {
            request,
            stderr: false,
            bytes: piece.into(),
        };
        send(out, Up::Piece(piece)).await?;
    }
    let saved = saving.await.map_err(|error| error.to_string())?;
    saved.map_err(|error| error.to_string())
}

pub(super) async fn fill(
    link: &Link,
    out: &Out,
    request: u64,
    asked: wire::FillVolumeOnNode,
    mut input: mpsc::Receiver<Input>,
) -> Result<(), String> {
    tracing::info!(
        operator = asked.operator,
        volume = asked.name,
        "restore of a volume"
    );
    send(out, Up::Open(wire::PipeOpen { request })).await?;
    let replace = if asked.replace {
        Replace::Allowed
    } else {
        Replace::Refused
    };
    let (to, incoming) = mpsc::channel(PIECES_MAX);
    let (engine, cluster) = (Arc::clone(&link.engine), link.facts.cluster);
    // Spawned so that cleanup runs even if the client disconnects. The restore then fails on the truncated
    // input.
    let mut filling =
        tokio::spawn(
            async move { volumes::restore(&*engine, cluster, (&asked.name, replace), incoming).await },
        );
    let feeding = async move {
        while let Some(Input::Piece(bytes)) = input.recv().await {
            if to.send(bytes.into()).await.is_err() {
                return;
            }
        }
    };
    let filled = tokio::select! {
        filled = &mut filling => filled,
        () = feeding => filling.await,
    };
    filled
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

fn seen(volume: VolumeSeen, size_bytes: Option<u64>) -> wire::VolumeSeen {
    wire::VolumeSeen {
        name: volume.plan.name,
        driver: volume.plan.driver,
        options: volume.plan.options,
        labels: volume.plan.labels,
        mountpoint: volume.mountpoint,
        created_at_ms: volume.created_at.as_ms(),
        size_bytes,
        users: volume.users.into_iter().map(user).collect(),
    }
}

fn user(user: VolumeUser) -> wire::VolumeUser {
    let task_id = match user.maker {
        Maker::Task(task) => task.to_string(),
        Maker::Carrier | Maker::Stranger => String::new(),
    };
    wire::VolumeUser {
        container: user.name,
        task_id,
        ended: user.state == ContainerState::Exited,
        writes: user.writes,
    }
}
