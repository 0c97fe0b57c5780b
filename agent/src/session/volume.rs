//! Bulk request handlers for this node's volumes: list, and streamed backup and restore.
//!
//! A bulk request is one that a manager sends over the agent's separate connection for large transfers. `Up`
//! is a response to the manager. The `volumes` module does the work on the Engine.

use std::sync::Arc;

use anyhow::Result;
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;

use super::SessionContext;
use super::bulk::{BulkInput, Responder};
use crate::engine::exec::ATTACHED;
use crate::engine::{ContainerOwner, ContainerState, ObservedVolume, VolumeUser};
use crate::volumes::{self, BackupHooks, Fidelity, LiveBackup, ReplacePolicy, SizeMode};

/// Number of backup chunks buffered between the Engine and the connection.
const CHUNKS_MAX: usize = 4;

/// Reports this node's volumes, with their sizes if requested.
pub(super) async fn list(
    context: &SessionContext,
    out: &Responder,
    params: wire::LookAtVolumes,
) -> Result<()> {
    let sizes = if params.sizes {
        SizeMode::Measure
    } else {
        SizeMode::Skip
    };
    let listed = volumes::list(&*context.engine, context.node_info.cluster, sizes).await?;
    let volumes = listed.volumes.into_iter();
    let report = wire::VolumeReport {
        request: out.request,
        volumes: volumes
            .map(|(volume, size)| encode_volume(volume, size))
            .collect(),
        silent_plugins: listed.silent_plugins,
        keeps_attributes: volumes::keeps_attributes(&*context.engine).await?,
        compose_mounts: compose_mounts(context).await?,
    };
    out.send(Up::Volumes(report)).await
}

async fn compose_mounts(context: &SessionContext) -> Result<Vec<wire::ComposeMount>> {
    let containers = context
        .engine
        .compose_containers(context.node_info.cluster)
        .await?;
    let mounts = containers.iter().flat_map(|container| {
        container.writes.iter().map(|source| wire::ComposeMount {
            project: container.project.clone().unwrap_or_default(),
            source: source.clone(),
            hostname: String::new(),
        })
    });
    Ok(mounts.collect())
}

/// Streams a backup of a volume to the client.
pub(super) async fn backup(
    context: &SessionContext,
    out: &Responder,
    params: wire::SaveVolumeOnNode,
) -> Result<()> {
    tracing::info!(
        operator = params.operator,
        volume = params.name,
        "volume backup started"
    );
    out.open().await?;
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
    let (engine, cluster) = (Arc::clone(&context.engine), context.node_info.cluster);
    // Spawned so that the `after` hook runs even if the client disconnects. The backup itself stops soon
    // after the receiver is dropped.
    let backup_task = ATTACHED.spawn(async move {
        volumes::backup_with_hooks(&engine, cluster, (&params.name, live), &hooks, sender).await
    });
    while let Some(chunk) = chunks.recv().await {
        let is_stderr = false;
        out.chunk(chunk.into(), is_stderr).await?;
    }
    let warnings = backup_task.await??;
    if params.with_warnings {
        for warning in warnings {
            let is_stderr = true;
            out.chunk(warning.into_bytes(), is_stderr).await?;
        }
    }
    Ok(())
}

/// Restores a volume from the backup that the client uploads.
pub(super) async fn restore(
    context: &SessionContext,
    out: &Responder,
    params: wire::FillVolumeOnNode,
    mut input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    tracing::info!(
        operator = params.operator,
        volume = params.name,
        "volume restore started"
    );
    out.open().await?;
    let replace = if params.replace {
        ReplacePolicy::Allowed
    } else {
        ReplacePolicy::Forbidden
    };
    let fidelity = if params.exact {
        Fidelity::Exact
    } else {
        Fidelity::BestEffort
    };
    let (sender, incoming) = mpsc::channel(CHUNKS_MAX);
    let (engine, cluster) = (Arc::clone(&context.engine), context.node_info.cluster);
    // Spawned so that cleanup runs even if the client disconnects. The restore then fails on the truncated
    // input.
    let mut restoring = tokio::spawn(async move {
        volumes::restore(&*engine, cluster, (&params.name, replace), fidelity, incoming).await
    });
    // Any other input ends the upload. The restore then detects a truncated backup by its trailer.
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
    if let Some(warning) = restored?? {
        let is_stderr = true;
        out.chunk(warning.into_bytes(), is_stderr).await?;
    }
    Ok(())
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
        mark: volume.copy.to_text(),
        users: volume.users.into_iter().map(encode_user).collect(),
    }
}

fn encode_user(user: VolumeUser) -> wire::VolumeUser {
    let task_id = match user.owner {
        ContainerOwner::Task(task) => task.to_string(),
        ContainerOwner::VolumeHelper | ContainerOwner::Foreign => String::new(),
    };
    wire::VolumeUser {
        container: user.name,
        task_id,
        ended: user.state == ContainerState::Exited,
        writes: user.writable,
        running: user.state == ContainerState::Running,
        destination: user.destination,
    }
}
