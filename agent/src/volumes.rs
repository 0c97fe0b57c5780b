//! Operator commands on this node's volumes: list, remove, back up and restore.
//!
//! A backup is a gzipped tar archive followed by a checksum. It is streamed, and the checksum is sent last,
//! so an interrupted backup cannot pass for a complete one. A restore unpacks into a staging volume and swaps
//! it with the target once the checksum is verified. The Engine reaches the files through temporary helper
//! containers. `sweep` removes the helper containers and staging volumes that a crashed agent leaves behind.
//!
//! A volume is never modified or removed while a container may use it. It is backed up while a container
//! writes to it only if the operator passes `--live`.

mod hook;
mod pack;
mod restore;
mod size;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use shoal_proto::id::ClusterId;
use tokio::sync::mpsc;

use crate::engine::{
    ContainerState, Engine, EngineError, LABEL_CLUSTER, LABEL_STAGED, Maker, VolumeSeen, VolumeUser,
};

pub use hook::Hooks;
pub use restore::{Incoming, Replace, restore};

/// Time limit for measuring the disk usage of all volumes.
const SIZES_WITHIN: Duration = Duration::from_secs(3);
/// Delay before the cleanup is retried while the Engine is unresponsive.
const SWEEP_AGAIN: Duration = Duration::from_secs(10);

/// A failed volume operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeError {
    /// The volume does not exist on this node.
    #[error("there is no volume {0} on this node")]
    Missing(String),
    /// A container uses the volume.
    #[error("volume {volume} is in use: {by}")]
    InUse {
        /// The volume's name.
        volume: String,
        /// A description of the container, and the remedy.
        by: String,
    },
    /// The restore target holds data, and replacing it was not allowed.
    #[error(
        "volume {0} is not empty: --replace puts the backup in the place of what it holds, which is then gone"
    )]
    NotEmpty(String),
    /// The volume is not a plain local directory, so a restore cannot swap its content atomically.
    #[error(
        "volume {0} is mounted from elsewhere by its driver or its options, where a backup cannot take the place of what \
         is there at one moment: unpack it by hand with tar -xzf"
    )]
    Elsewhere(String),
    /// No running task uses the volume, so the backup hooks have no container to run in.
    #[error(
        "no running task of the cluster uses volume {0} on this node, in which --before and --after could run"
    )]
    NoTask(String),
    /// A backup hook failed.
    #[error("`{command}` ended with {code}: {said}")]
    Hook {
        /// The command as the operator gave it.
        command: String,
        /// The command's exit code.
        code: i64,
        /// The end of the command's output.
        said: String,
    },
    /// The backup is truncated or corrupt.
    #[error("what arrived is no backup: {0}")]
    Broken(#[from] shoal_proto::backup::Broken),
    /// The client stopped sending or receiving.
    #[error("the transfer was cut off")]
    CutOff,
    /// An Engine call failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// Whether a listing measures the volumes' disk usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sizes {
    /// Measure as many volumes as the time limit allows.
    Count,
    /// Do not measure.
    Leave,
}

/// Whether a volume may be backed up while a container can write to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Live {
    /// The operator accepts a possibly inconsistent backup.
    Allowed,
    /// The backup fails if a container can write to the volume.
    Refused,
}

/// Lists all volumes except staging volumes, each with its size in bytes if it was measured.
///
/// # Errors
/// Fails if the Engine cannot list its volumes.
pub async fn look(
    engine: &dyn Engine,
    cluster: ClusterId,
    sizes: Sizes,
) -> Result<Vec<(VolumeSeen, Option<u64>)>, VolumeError> {
    let mut found = engine.volumes(cluster).await?;
    found.retain(|volume| !is_staged(volume, cluster));
    let folders = found.iter().map(|volume| match sizes {
        Sizes::Count if volume.is_folder() => Some(volume.mountpoint.clone().into()),
        Sizes::Count | Sizes::Leave => None,
    });
    let counted = size::on_disk(folders.collect(), SIZES_WITHIN).await;
    Ok(found.into_iter().zip(counted).collect())
}

/// Returns whether this is a staging volume of a running or interrupted restore in this cluster.
fn is_staged(volume: &VolumeSeen, cluster: ClusterId) -> bool {
    let labels = &volume.plan.labels;
    labels.contains_key(LABEL_STAGED) && labels.get(LABEL_CLUSTER).is_some_and(|of| cluster.text() == **of)
}

async fn find(
    engine: &dyn Engine,
    cluster: ClusterId,
    name: &str,
) -> Result<Option<VolumeSeen>, VolumeError> {
    let all = engine.volumes(cluster).await?;
    Ok(all.into_iter().find(|volume| volume.plan.name == name))
}

fn in_use(volume: &VolumeSeen, user: &VolumeUser, way_out: &str) -> VolumeError {
    let by = match user.maker {
        Maker::Carrier => "a backup or a restore of it is under way".to_owned(),
        Maker::Task(_) => format!("container {} of a task has it: {way_out}", user.name),
        Maker::Stranger => format!(
            "container {}, which is not the cluster's, has it: {way_out}",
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
/// # Errors
/// Fails if a container that has not exited, or any container from outside the cluster, uses the volume.
pub async fn remove(engine: &dyn Engine, cluster: ClusterId, name: &str) -> Result<(), VolumeError> {
    let Some(volume) = find(engine, cluster, name).await? else {
        return Ok(());
    };
    let holds = |user: &&VolumeUser| user.state != ContainerState::Exited || user.maker == Maker::Stranger;
    if let Some(user) = volume.users.iter().find(holds) {
        return Err(in_use(&volume, user, "stop and remove that first"));
    }
    for user in &volume.users {
        engine.remove(&user.container).await?;
    }
    Ok(engine.remove_volume(name).await?)
}

/// Streams a backup of a volume to `out`, ending with its checksum.
///
/// # Errors
/// Fails if the volume does not exist, has a writer that `live` does not allow, or cannot be read completely.
/// The data sent until then lacks the trailer that marks a valid backup.
pub async fn save(
    engine: &dyn Engine,
    cluster: ClusterId,
    (name, live): (&str, Live),
    out: mpsc::Sender<Bytes>,
) -> Result<(), VolumeError> {
    let volume = unchanged(engine, cluster, (name, live)).await?;
    let mut files = engine.read_volume(cluster, name).await?;
    let mut pack = pack::Pack::new(&volume.plan.labels);
    while let Some(piece) = files.next().await {
        for packed in pack.add(&piece?) {
            out.send(packed).await.map_err(|_| VolumeError::CutOff)?;
        }
    }
    // Check again, because a task may have started during the backup.
    unchanged(engine, cluster, (name, live)).await?;
    for packed in pack.end() {
        out.send(packed).await.map_err(|_| VolumeError::CutOff)?;
    }
    Ok(())
}

/// Like [`save`], but runs the `before` and `after` hooks in the task that uses the volume.
///
/// `after` undoes `before`, so it runs whether or not the backup succeeds. The caller must therefore poll
/// this future to completion even if the receiver of `out` is dropped. In that case a running `before` hook
/// is terminated immediately.
///
/// # Errors
/// Fails like [`save`], or if a hook fails.
pub async fn save_between(
    engine: &Arc<dyn Engine>,
    cluster: ClusterId,
    order: (&str, Live),
    hooks: &Hooks,
    out: mpsc::Sender<Bytes>,
) -> Result<(), VolumeError> {
    if *hooks == Hooks::default() {
        return save(&**engine, cluster, order, out).await;
    }
    let task = hook::container(&**engine, cluster, order.0).await?;
    let saving = async {
        hook::run(engine, &task, &hooks.before).await?;
        save(&**engine, cluster, order, out.clone()).await
    };
    let saved = tokio::select! {
        saved = saving => saved,
        () = out.closed() => Err(VolumeError::CutOff),
    };
    let after = hook::run(engine, &task, &hooks.after).await;
    if let (Err(_), Err(error)) = (&saved, &after) {
        tracing::warn!(volume = order.0, %error, "after a backup that failed, so did its last command");
    }
    saved.and(after)
}

async fn unchanged(
    engine: &dyn Engine,
    cluster: ClusterId,
    (name, live): (&str, Live),
) -> Result<VolumeSeen, VolumeError> {
    let found = find(engine, cluster, name).await?;
    let volume = found.ok_or_else(|| VolumeError::Missing(name.to_owned()))?;
    let way_out = "stop it, or say --live where a copy of files that change meanwhile is good enough";
    match volume.writer() {
        Some(user) if live == Live::Refused => Err(in_use(&volume, user, way_out)),
        _ => Ok(volume),
    }
}

/// Removes the helper containers and staging volumes that a previous agent process left during a backup or
/// restore. Retries until the Engine responds.
pub async fn sweep(engine: &dyn Engine, cluster: ClusterId) {
    loop {
        match sweep_once(engine, cluster).await {
            Err(VolumeError::Engine(error)) if error.is_silence() => tokio::time::sleep(SWEEP_AGAIN).await,
            Err(error) => {
                return tracing::warn!(%error, "leftovers of a backup or restore could not be removed");
            }
            Ok(()) => return,
        }
    }
}

async fn sweep_once(engine: &dyn Engine, cluster: ClusterId) -> Result<(), VolumeError> {
    for volume in engine.volumes(cluster).await? {
        for user in volume.users.iter().filter(|user| user.maker == Maker::Carrier) {
            engine.remove(&user.container).await?;
        }
        if is_staged(&volume, cluster) {
            engine.remove_volume(&volume.plan.name).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "volumes_test.rs"]
mod tests;
