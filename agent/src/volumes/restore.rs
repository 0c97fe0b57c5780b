//! Restores a volume from a backup. A task never sees a partial restore, and the old data is kept until the swap has
//! succeeded.
//!
//! A backup is a gzipped tar archive with the files under `data/`, followed by a checksum trailer. A
//! `VolumePlan` holds the name, driver and labels with which the Engine creates a volume.
//!
//! A restore has these steps:
//!
//! 1. The agent unpacks the backup into a staging volume and verifies its checksum.
//! 2. It blocks container starts and swaps the two volumes' directories with `RENAME_EXCHANGE`. On a file system without
//!    that call, it uses three renames.
//! 3. It checks that no container started with the old files. If one did, or the check fails, it swaps them back.
//! 4. It allows starts again and removes the staging volume. A failure here does not fail the restore: the next agent start
//!    finds the volume by its label and removes it.
//!
//! The swap requires the agent to run on the Engine's host, as bind mounts do. Two kinds of volume have no directory to
//! swap:
//!
//! - A bound directory may be a mount point. The agent stages the files inside it, in `.shoal-restore`, and moves the entries.
//!   After a crash it completes or undoes the moves before a task starts, and deletes that directory.
//! - Any other mounted volume must be empty. The Engine copies the verified files into it, which is not atomic.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use shoal_proto::backup::{BackupVerifier, is_exact};
use shoal_proto::id::ClusterId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::inventory::find_local;
use super::{VolumeError, archive, files, find, in_use_error, mounted};
use crate::engine::{Engine, EngineError, LABEL_CLUSTER, LABEL_STAGED, VolumePlan, bind};

/// How long to wait for the rest of the backup after the Engine has unpacked the archive.
const TRAILER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the checksum result after the Engine has failed, in case a truncated backup caused
/// the failure.
const TRAILER_TIMEOUT_AFTER_ERROR: Duration = Duration::from_secs(2);

/// Whether a restore may overwrite a volume that holds data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplacePolicy {
    /// The existing data is deleted.
    Allowed,
    /// The restore fails, and the existing data is kept.
    Forbidden,
}

/// Whether a copy keeps the files' ACLs, extended attributes and holes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fidelity {
    /// It keeps them, or fails.
    Exact,
    /// It may lose them.
    BestEffort,
}

/// The way in which the staged files reach the volume.
#[derive(Debug, PartialEq, Eq)]
enum RestoreTarget {
    /// A plain local volume, which may not exist yet. The directories are swapped.
    Local,
    /// A volume that binds this directory. See [`bind`].
    Bound(PathBuf),
    /// See [`mounted`].
    Mounted,
}

/// The chunks of a backup, in order.
pub type BackupChunks = mpsc::Receiver<Bytes>;

/// Restores a backup into a volume, creating the volume if it does not exist. Returns a warning if attributes
/// in the backup were lost.
///
/// Fails if the volume is in use or holds data that may not be replaced, if the backup is incomplete or
/// corrupt, or if `fidelity` forbids a loss. The volume is then unchanged, unless the error states otherwise.
pub async fn restore(
    engine: &dyn Engine,
    cluster: ClusterId,
    (name, replace): (&str, ReplacePolicy),
    fidelity: Fidelity,
    mut incoming: BackupChunks,
) -> Result<Option<String>, VolumeError> {
    let target = ensure_restorable(engine, cluster, (name, replace)).await?;
    // The first chunk holds the volume's labels and the archive's first entry.
    let first_chunk = incoming.recv().await.unwrap_or_default();
    let staged = create_staged(engine, staged_plan(cluster, name), &target).await?;
    let plan = VolumePlan {
        name: name.to_owned(),
        labels: archive::labels(&first_chunk),
        ..VolumePlan::default()
    };
    let has_data_dir = archive::starts_with_data_dir(&first_chunk);
    let result = async {
        let has_attributes = is_exact(&first_chunk);
        let directory = match find_local(engine, cluster, &staged.name).await? {
            Some(volume) if has_attributes && target != RestoreTarget::Mounted => {
                files::directory(engine, &volume).await?
            }
            _ => None,
        };
        let engine_loss = (directory.is_none() && (has_attributes || fidelity == Fidelity::Exact))
            .then(|| "the files went through the Docker Engine's archive API".to_owned());
        let unpacked = unpack(
            engine,
            cluster,
            (&staged.name, directory),
            (first_chunk, incoming),
        );
        let lost = unpacked.await?.or(engine_loss);
        if let (Some(reason), Fidelity::Exact) = (&lost, fidelity) {
            return Err(VolumeError::Inexact(reason.clone()));
        }
        // An empty result is valid only for the backup of an empty volume, which has just the `data` entry.
        if !has_attributes && !has_data_dir && engine.volume_is_empty(&staged.name).await? {
            let message = format!(
                "the archive has no files under data/, so it is not a volume backup; {name} is unchanged"
            );
            return Err(EngineError::Rejected(message).into());
        }
        swap_in(engine, cluster, (&plan, replace), &staged.name, &target).await?;
        Ok(lost.map(|reason| {
            format!("volume {name} may lack ACLs or extended attributes of its backup: {reason}")
        }))
    };
    let result = result.await;
    // The staging volume holds either a partial restore or the replaced data. Neither is needed.
    let removed = engine.remove_volume(&staged.name).await;
    if let Err(error) = removed {
        // A failed cleanup does not change the result of the restore. The next agent start removes the
        // staging volume.
        tracing::warn!(volume = staged.name, %error, "failed to remove staging volume after restore");
    }
    result
}

/// Returns the plan of a staging volume with a random name suffix, to avoid collisions.
fn staged_plan(cluster: ClusterId, name: &str) -> VolumePlan {
    let labels = [
        (LABEL_CLUSTER.to_owned(), cluster.to_string()),
        (LABEL_STAGED.to_owned(), name.to_owned()),
    ];
    VolumePlan {
        name: format!("{name}.restore-{:08x}", rand::random::<u32>()),
        labels: labels.into(),
        ..VolumePlan::default()
    }
}

/// Creates the staging volume, on the same file system as a bound directory.
async fn create_staged(
    engine: &dyn Engine,
    mut plan: VolumePlan,
    target: &RestoreTarget,
) -> Result<VolumePlan, VolumeError> {
    if let RestoreTarget::Bound(root) = target {
        bind::run(root, bind::prepare).await?;
        plan.options = bind::staging_options(root);
    }
    let created = engine.ensure_volume(&plan).await;
    if let (Err(_), RestoreTarget::Bound(root)) = (&created, target) {
        bind::run(root, bind::clean_up).await?;
    }
    Ok(created.map(|()| plan)?)
}

/// Checks that the volume does not exist or may be overwritten under the `replace` policy.
async fn ensure_restorable(
    engine: &dyn Engine,
    cluster: ClusterId,
    (name, replace): (&str, ReplacePolicy),
) -> Result<RestoreTarget, VolumeError> {
    let volume = match find(engine, cluster, name).await {
        Ok(Some(volume)) => volume,
        // The restore creates a local volume, which cannot overwrite a plugin's.
        Ok(None) | Err(VolumeError::SilentPlugins(..)) => return Ok(RestoreTarget::Local),
        Err(error) => return Err(error),
    };
    if let Some(user) = volume.active_user() {
        return Err(in_use_error(
            &volume,
            user,
            "stop it first, such as with `shoal service scale SERVICE=0`",
        ));
    }
    let target = match volume.bound_dir() {
        Some(root) => RestoreTarget::Bound(root),
        None if volume.is_host_dir() => RestoreTarget::Local,
        None if mounted::is_empty(engine, cluster, name).await? => return Ok(RestoreTarget::Mounted),
        None => return Err(VolumeError::NotReplaceable(name.to_owned())),
    };
    if replace == ReplacePolicy::Forbidden && !engine.volume_is_empty(name).await? {
        return Err(VolumeError::NotEmpty(name.to_owned()));
    }
    Ok(target)
}

/// Unpacks the incoming backup into the staging volume and verifies its checksum. The Engine unpacks it unless
/// the volume's `directory` is given. Returns a message if the file system rejected an attribute.
async fn unpack(
    engine: &dyn Engine,
    cluster: ClusterId,
    (staged, directory): (&str, Option<PathBuf>),
    incoming: (Bytes, BackupChunks),
) -> Result<Option<String>, VolumeError> {
    // Unpacking stops at the end of the tar archive, before the trailer, so the checksum is verified in a
    // separate task.
    let (engine_tx, engine_rx) = mpsc::channel(1);
    let mut verification = tokio::spawn(forward_and_verify(incoming, engine_tx));
    let unpacked = match directory {
        Some(directory) => files::write(directory, engine_rx).await,
        None => {
            let archive = ReceiverStream::new(engine_rx).map(Ok).boxed();
            engine.write_volume(cluster, staged, archive).await.map(|()| None)
        }
    };
    // If the Engine failed, wait only briefly. A truncated backup is the better error to report, but after an
    // error such as a full disk the rest of the upload is useless.
    let timeout = if unpacked.is_ok() {
        TRAILER_TIMEOUT
    } else {
        TRAILER_TIMEOUT_AFTER_ERROR
    };
    let checked = tokio::time::timeout(timeout, &mut verification).await;
    verification.abort();
    // A checksum error takes precedence over the Engine's error.
    match checked {
        Ok(checksum_result) => checksum_result.unwrap_or(Err(VolumeError::Interrupted))?,
        Err(_elapsed) if unpacked.is_ok() => return Err(VolumeError::Interrupted),
        Err(_elapsed) => {}
    }
    unpacked.map_err(|error| match error {
        EngineError::Rejected(message) => {
            EngineError::Rejected(format!("cannot unpack the backup: {message}")).into()
        }
        other => other.into(),
    })
}

/// Forwards the chunks to the Engine, and verifies the checksum after the last one.
async fn forward_and_verify(
    (first_chunk, mut incoming): (Bytes, BackupChunks),
    engine_tx: mpsc::Sender<Bytes>,
) -> Result<(), VolumeError> {
    let mut verifier = BackupVerifier::default();
    let mut next = Some(first_chunk);
    while let Some(chunk) = next {
        verifier.update(&chunk);
        // The Engine may have finished reading or failed. It reports a failure itself.
        engine_tx.send(chunk).await.ok();
        next = incoming.recv().await;
    }
    Ok(verifier.finish()?)
}

/// Swaps the content of the staging volume and the target volume.
async fn swap_in(
    engine: &dyn Engine,
    cluster: ClusterId,
    (plan, replace): (&VolumePlan, ReplacePolicy),
    staged: &str,
    target: &RestoreTarget,
) -> Result<(), VolumeError> {
    // Check again: during the unpacking, a task may have started using the volume or data may have been
    // written to it.
    if ensure_restorable(engine, cluster, (&plan.name, replace)).await? != *target {
        return Err(VolumeError::Changed(plan.name.clone()));
    }
    if *target != RestoreTarget::Mounted {
        engine.ensure_volume(plan).await?;
    }
    // From here on, a volume that is deleted and created again cannot pass for this one.
    engine.mark_filled(&plan.name).await?;
    if *target == RestoreTarget::Mounted {
        return Ok(mounted::fill(engine, cluster, &plan.name, staged).await?);
    }
    let exchanged = engine.exchange_volumes(cluster, &plan.name, staged).await;
    exchanged.map_err(|error| match error {
        EngineError::Conflict(by) => VolumeError::InUse {
            volume: plan.name.clone(),
            by,
        },
        other => other.into(),
    })
}
