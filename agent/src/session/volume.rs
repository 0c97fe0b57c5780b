//! Bulk request handlers for this node's volumes: list and remove, and streamed backup and restore.

use std::sync::Arc;

use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;

use super::SessionContext;
use super::bulk::{BulkInput, BulkSender, send};
use crate::engine::{ContainerOwner, ContainerState, ObservedVolume, VolumeUser};
use crate::volumes::{self, BackupHooks, LiveBackup, ReplacePolicy, SizeMode};

/// Number of backup chunks buffered between the Engine and the connection.
const CHUNKS_MAX: usize = 4;

pub(super) async fn list(
    context: &SessionContext,
    out: &BulkSender,
    request: u64,
    params: wire::LookAtVolumes,
) -> Result<(), String> {
    let sizes = if params.sizes {
        SizeMode::Measure
    } else {
        SizeMode::Skip
    };
    let listed = volumes::list(&*context.engine, context.facts.cluster, sizes).await;
    let listed = listed.map_err(|error| error.to_string())?;
    let volumes = listed
        .into_iter()
        .map(|(volume, size)| encode_volume(volume, size))
        .collect();
    send(out, Up::Volumes(wire::VolumeReport { request, volumes })).await
}

pub(super) async fn remove(context: &SessionContext, params: wire::RemoveVolumeOnNode) -> Result<(), String> {
    let removed = volumes::remove(&*context.engine, context.facts.cluster, &params.name).await;
    removed.map_err(|error| error.to_string())
}

pub(super) async fn backup(
    context: &SessionContext,
    out: &BulkSender,
    request: u64,
    params: wire::SaveVolumeOnNode,
) -> Result<(), String> {
    tracing::info!(
        operator = params.operator,
        volume = params.name,
        "volume backup started"
    );
    send(out, Up::Open(wire::PipeOpen { request })).await?;
    let live = if params.live {
        LiveBackup::Allowed
    } else {
        LiveBackup::Forbidden
    };
    let hooks = BackupHooks {
        before: params.before,
        after: params.after,
    };
    let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX);
    let (engine, cluster) = (Arc::clone(&context.engine), context.facts.cluster);
    // Spawned so that the `after` hook runs even if the client disconnects. The backup itself stops soon
    // after the receiver is dropped.
    let saving = tokio::spawn(async move {
        volumes::backup_with_hooks(&engine, cluster, (&params.name, live), &hooks, sender).await
    });
    while let Some(chunk) = chunks.recv().await {
        let chunk = wire::Piece {
            request,
            stderr: false,
            bytes: chunk.into(),
        };
        send(out, Up::Piece(chunk)).await?;
    }
    let saved = saving.await.map_err(|error| error.to_string())?;
    saved.map_err(|error| error.to_string())
}

pub(super) async fn restore(
    context: &SessionContext,
    out: &BulkSender,
    request: u64,
    params: wire::FillVolumeOnNode,
    mut input: mpsc::Receiver<BulkInput>,
) -> Result<(), String> {
    tracing::info!(
        operator = params.operator,
        volume = params.name,
        "volume restore started"
    );
    send(out, Up::Open(wire::PipeOpen { request })).await?;
    let replace = if params.replace {
        ReplacePolicy::Allowed
    } else {
        ReplacePolicy::Forbidden
    };
    let (sender, incoming) = mpsc::channel(CHUNKS_MAX);
    let (engine, cluster) = (Arc::clone(&context.engine), context.facts.cluster);
    // Spawned so that cleanup runs even if the client disconnects. The restore then fails on the truncated
    // input.
    let mut restoring =
        tokio::spawn(
            async move { volumes::restore(&*engine, cluster, (&params.name, replace), incoming).await },
        );
    let forwarding = async move {
        while let Some(BulkInput::Chunk(bytes)) = input.recv().await {
            if sender.send(bytes.into()).await.is_err() {
                return;
            }
        }
    };
    let restored = tokio::select! {
        restored = &mut restoring => restored,
        () = forwarding => restoring.await,
    };
    restored
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

fn encode_volume(volume: ObservedVolume, size_bytes: Option<u64>) -> wire::VolumeSeen {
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
    let task_id = match user.owner {
        ContainerOwner::Task(task) => task.to_string(),
        ContainerOwner::VolumeHelper | ContainerOwner::Foreign => String::new(),
    };
    wire::VolumeUser {
        container: user.name,
        task_id,
        ended: user.state == ContainerState::Exited,
        writes: user.writable,
    }
}
