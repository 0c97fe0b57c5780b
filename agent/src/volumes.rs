//! Operator commands on this node's volumes: list, remove, back up and restore.
//!
//! A backup is a gzipped tar archive followed by a checksum. It is streamed, and the checksum is sent last,
//! so an interrupted backup cannot pass for a complete one. A restore unpacks into a staging volume and swaps
//! it with the target once the checksum is verified. The agent copies the files of a plain local volume itself,
//! and the others through temporary helper containers. `sweep` removes the helper containers and staging
//! volumes that a crashed agent leaves behind.
//!
//! A volume is never modified or removed while a container may use it. It is backed up while a container
//! writes to it only if the operator passes `--live`.

mod archive;
mod copies;
mod coverage;
mod dump;
mod files;
mod hook;
mod inventory;
mod mounted;
mod parts;
mod restore;
mod size;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use shoal_proto::id::ClusterId;
use shoal_proto::object::data::Storage;
use shoal_proto::object::volume::{CopyProblem, FoundCopy, is_generated_name};
use tokio::sync::mpsc;

use crate::engine::data::LABEL_ANONYMOUS;
use crate::engine::{
    ContainerOwner, ContainerState, Engine, EngineError, LABEL_CLUSTER, LABEL_STAGED, ObservedVolume,
    VolumeUser,
};

pub use copies::check_copies;
pub(crate) use dump::dump;
pub use files::keeps_attributes;
pub use hook::BackupHooks;
pub(crate) use inventory::find;
pub(crate) use parts::{EncryptedPart, encrypt};
pub use restore::{BackupChunks, Fidelity, ReplacePolicy, restore};

/// Time limit for listing all volumes. It is below the managers' limit, so that they receive the cause.
const LIST_TIMEOUT: Duration = Duration::from_secs(7);
/// Time limit for measuring the disk usage of all volumes.
const SIZE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before the cleanup is retried while the Engine is unresponsive.
const SWEEP_RETRY_DELAY: Duration = Duration::from_secs(10);

/// A failed volume operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeError {
    /// The volume does not exist on this node.
    #[error("volume {0} not found on this node")]
    Missing(String),
    /// The volume is not the copy that the service last wrote.
    #[error("volume {0} {1} on this node: restore it, or choose a copy with `shoal volume use`")]
    WrongCopy(String, CopyProblem),
    /// The volume was not found, but may belong to one of these plugins.
    #[error("cannot look up volume {0}: volume plugin {plugins} does not respond on this node", plugins = .1.join(", "))]
    SilentPlugins(String, Vec<String>),
    /// Even the list of local volumes hangs, as it does while the Engine tries to load a dead legacy plugin.
    #[error(
        "the Docker Engine does not list its volumes; look for a dead volume plugin in /run/docker/plugins"
    )]
    ListHangs,
    /// An exact restore would lose attributes, for this reason.
    #[error(
        "the copy would lose ACLs or extended attributes: {0}; to accept that, use `shoal volume backup` and `restore`"
    )]
    Inexact(String),
    /// A container uses the volume.
    #[error("volume {volume} is in use: {by}")]
    InUse {
        /// The volume's name.
        volume: String,
        /// A description of the container, and the remedy.
        by: String,
    },
    /// The restore target holds data, and replacing it was not allowed.
    #[error("volume {0} is not empty: pass --replace to delete its contents and restore the backup")]
    NotEmpty(String),
    /// The restore target holds data, and only the Engine can mount it.
    #[error(
        "volume {0} is not empty, and Shoal cannot replace the files of a driver or a mounted file system: delete \
         them, then restore again"
    )]
    NotReplaceable(String),
    /// A backup would be empty although the task has data, for this reason.
    #[error("volume {0} has no files; {1}")]
    DataElsewhere(String, String),
    /// The volume's content or options were replaced during a backup or restore.
    #[error("volume {0} changed during the transfer: try again")]
    Changed(String),
    /// No running task uses the volume, so the backup hooks have no container to run in.
    #[error("cannot run --before and --after: no running task uses volume {0} on this node")]
    NoTask(String),
    /// A backup hook failed.
    #[error("`{command}` exited with code {code}: {output}")]
    Hook {
        /// The command as the operator gave it.
        command: String,
        /// The command's exit code.
        code: i64,
        /// The end of the command's output.
        output: String,
    },
    /// The backup is truncated or corrupt.
    #[error("invalid backup: {0}")]
    Corrupt(#[from] shoal_proto::backup::TrailerError),
    /// The client stopped sending or receiving.
    #[error("the transfer was interrupted")]
    Interrupted,
    /// An Engine call failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// Whether a listing measures the volumes' disk usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SizeMode {
    /// Measure as many volumes as the time limit allows.
    Measure,
    /// Do not measure.
    Skip,
}

/// Whether a volume may be backed up while a container can write to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LiveBackup {
    /// The operator accepts a possibly inconsistent backup.
    Allowed,
    /// The backup fails if a container can write to the volume.
    Forbidden,
}

/// This node's volumes, as far as their drivers respond.
#[derive(Debug)]
pub struct VolumeListing {
    /// The volumes, each with its size in bytes if it was measured.
    pub volumes: Vec<(ObservedVolume, Option<u64>)>,
    /// The plugins whose volumes are missing from the list.
    pub silent_plugins: Vec<String>,
}

/// Lists all volumes except staging volumes.
///
/// Fails if the Engine cannot list its local volumes.
pub async fn list(
    engine: &dyn Engine,
    cluster: ClusterId,
    sizes: SizeMode,
) -> Result<VolumeListing, VolumeError> {
    let inventory::NodeInventory {
        mut volumes,
        silent_plugins,
    } = tokio::time::timeout(LIST_TIMEOUT, inventory::all(engine, cluster))
        .await
        .map_err(|_| VolumeError::ListHangs)??;
    volumes.retain(|volume| !is_staged(volume, cluster));
    let dirs = volumes.iter().map(|volume| match sizes {
        SizeMode::Measure if volume.is_host_dir() => Some(volume.mountpoint.clone().into()),
        SizeMode::Measure | SizeMode::Skip => None,
    });
    let measured = size::disk_usage(dirs.collect(), SIZE_TIMEOUT).await;
    let volumes = volumes.into_iter().zip(measured).collect();
    Ok(VolumeListing {
        volumes,
        silent_plugins,
    })
}

/// Returns whether this is a staging volume of a running or interrupted restore in this cluster.
fn is_staged(volume: &ObservedVolume, cluster: ClusterId) -> bool {
    let labels = &volume.plan.labels;
    labels.contains_key(LABEL_STAGED)
        && labels
            .get(LABEL_CLUSTER)
            .is_some_and(|label| cluster.text() == **label)
}

fn in_use_error(volume: &ObservedVolume, user: &VolumeUser, remedy: &str) -> VolumeError {
    let by = match user.owner {
        ContainerOwner::VolumeHelper => "a backup or restore is in progress".to_owned(),
        ContainerOwner::Task(_) => format!("mounted by task container {}; {remedy}", user.name),
        ContainerOwner::Foreign => format!(
            "mounted by container {}, which the cluster does not manage; {remedy}",
            user.name
        ),
    };
    VolumeError::InUse {
        volume: volume.plan.name.clone(),
        by,
    }
}

/// Removes a volume and its data, along with the cluster's exited containers that mount it. Succeeds if the
/// volume does not exist.
///
/// Fails if a container that has not exited, or any container from outside the cluster, uses the volume.
pub async fn remove(engine: &dyn Engine, cluster: ClusterId, name: &str) -> Result<(), VolumeError> {
    let Some(volume) = find(engine, cluster, name).await? else {
        return Ok(());
    };
    let blocks_removal =
        |user: &&VolumeUser| user.state != ContainerState::Exited || user.owner == ContainerOwner::Foreign;
    if let Some(user) = volume.users.iter().find(blocks_removal) {
        return Err(in_use_error(&volume, user, "stop and remove the container first"));
    }
    for user in &volume.users {
        engine.remove(&user.container).await?;
    }
    Ok(engine.remove_volume(name).await?)
}

/// Streams a backup of a volume to `out`, ending with its checksum. Returns the reasons why it may lack data.
///
/// Fails if the volume does not exist, has a writer that `live` does not allow, or cannot be read completely.
/// The data sent until then lacks the trailer that marks a valid backup.
pub async fn backup(
    engine: &dyn Engine,
    cluster: ClusterId,
    (name, live): (&str, LiveBackup),
    out: mpsc::Sender<Bytes>,
) -> Result<Vec<String>, VolumeError> {
    let volume = ensure_no_writer(engine, cluster, (name, live)).await?;
    let directory = files::directory(engine, &volume).await?;
    let mut warnings = coverage::check_anonymous_volumes(&volume, directory.as_deref()).await?;
    let fingerprint = coverage::fingerprint(&volume).await;
    let (mut files, fidelity) = match directory {
        Some(directory) => (files::read(directory), Fidelity::Exact),
        None => {
            warnings.push(coverage::ENGINE_ARCHIVE_WARNING.to_owned());
            (engine.read_volume(cluster, name).await?, Fidelity::BestEffort)
        }
    };
    let mut encoder = archive::BackupEncoder::new(&volume.plan.labels, fidelity);
    while let Some(chunk) = files.next().await {
        for compressed in encoder.add(&chunk?) {
            out.send(compressed).await.map_err(|_| VolumeError::Interrupted)?;
        }
    }
    // Check again, because a task may have started during the backup.
    ensure_no_writer(engine, cluster, (name, live)).await?;
    if coverage::fingerprint(&volume).await != fingerprint {
        return Err(VolumeError::Changed(name.to_owned()));
    }
    for compressed in encoder.finish() {
        out.send(compressed).await.map_err(|_| VolumeError::Interrupted)?;
    }
    Ok(warnings)
}

/// Like [`backup`], but runs the `before` and `after` hooks in the task that uses the volume.
///
/// `after` undoes `before`, so it runs whether or not the backup succeeds. The caller must therefore poll
/// this future to completion even if the receiver of `out` is dropped. In that case a running `before` hook
/// is terminated immediately.
///
/// Fails like [`backup`], or if a hook fails.
pub async fn backup_with_hooks(
    engine: &Arc<dyn Engine>,
    cluster: ClusterId,
    (name, live): (&str, LiveBackup),
    hooks: &BackupHooks,
    out: mpsc::Sender<Bytes>,
) -> Result<Vec<String>, VolumeError> {
    if *hooks == BackupHooks::default() {
        return backup(&**engine, cluster, (name, live), out).await;
    }
    let container = hook::find_container(&**engine, cluster, name).await?;
    let backing_up = async {
        let mut warnings = Vec::from_iter(hook::run(engine, &container, &hooks.before).await?);
        warnings.extend(backup(&**engine, cluster, (name, live), out.clone()).await?);
        Ok::<_, VolumeError>(warnings)
    };
    let backup_result = tokio::select! {
        backup_result = backing_up => backup_result,
        () = out.closed() => Err(VolumeError::Interrupted),
    };
    let after_result = hook::run(engine, &container, &hooks.after).await;
    if backup_result.is_err() && after_result.is_err() {
        // The error has the command, which may contain a password.
        tracing::warn!(volume = name, "--after command failed after a failed backup");
    }
    backup_result.and_then(|warnings| after_result.map(|_| warnings))
}

/// Returns the volume. Fails if it is missing, or if a container can write to it and `live` forbids that.
async fn ensure_no_writer(
    engine: &dyn Engine,
    cluster: ClusterId,
    (name, live): (&str, LiveBackup),
) -> Result<ObservedVolume, VolumeError> {
    let existing = find(engine, cluster, name).await?;
    let volume = existing.ok_or_else(|| VolumeError::Missing(name.to_owned()))?;
    let remedy = "stop it, or pass --live to accept a possibly inconsistent copy (`live: true` for a bucket)";
    match volume.writer() {
        Some(user) if live == LiveBackup::Forbidden => Err(in_use_error(&volume, user, remedy)),
        _ => Ok(volume),
    }
}

/// Removes the helper containers and staging volumes that a previous agent process left during a backup or
/// restore, and the untouched anonymous volumes that have lost their container. Retries until the Engine responds.
pub async fn sweep(engine: &dyn Engine, cluster: ClusterId) {
    loop {
        match sweep_once(engine, cluster).await {
            Err(VolumeError::Engine(error)) if error.is_unreachable() => {
                tokio::time::sleep(SWEEP_RETRY_DELAY).await
            }
            Err(error) => {
                return tracing::warn!(%error, "failed to clean up after a backup or restore");
            }
            Ok(()) => return,
        }
    }
}

async fn sweep_once(engine: &dyn Engine, cluster: ClusterId) -> Result<(), VolumeError> {
    for volume in inventory::all(engine, cluster).await?.volumes {
        for user in volume
            .users
            .iter()
            .filter(|user| user.owner == ContainerOwner::VolumeHelper)
        {
            engine.remove(&user.container).await?;
        }
        if is_staged(&volume, cluster) {
            engine.remove_volume(&volume.plan.name).await?;
        } else if is_abandoned(engine, &volume).await? {
            match engine.remove_volume(&volume.plan.name).await {
                // A new container mounts it.
                Err(EngineError::Conflict(_)) => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}

/// Returns whether this is an anonymous volume of a task that has neither data nor a container.
async fn is_abandoned(engine: &dyn Engine, volume: &ObservedVolume) -> Result<bool, EngineError> {
    let name = &volume.plan.name;
    Ok(
        (volume.plan.labels.contains_key(LABEL_ANONYMOUS) || is_generated_name(name))
            && volume.users.is_empty()
            && volume.copy == FoundCopy::Unmarked
            && engine.scan_volume(name).await? == Some(Storage::Untouched),
    )
}

#[cfg(test)]
mod tests;
