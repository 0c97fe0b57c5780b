//! Restores a volume from a backup. The files are unpacked into a staging volume, verified and then swapped
//! in atomically. A task never sees a partial restore, and the old data is kept until the swap has succeeded.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use shoal_proto::backup::Check;
use shoal_proto::id::ClusterId;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use super::{VolumeError, find, in_use, pack};
use crate::engine::{Engine, EngineError, LABEL_CLUSTER, LABEL_STAGED, VolumePlan};

/// How long to wait for the rest of the backup after the Engine has unpacked the archive.
const REST_WITHIN: Duration = Duration::from_secs(60);
/// How long to wait for the checksum result after the Engine has failed, in case a truncated backup caused
/// the failure.
const VERDICT_WITHIN: Duration = Duration::from_secs(2);

/// Whether a restore may overwrite a volume that holds data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replace {
    /// The existing data is deleted.
    Allowed,
    /// The restore fails, and the existing data is kept.
    Refused,
}

/// The chunks of a backup, in order.
pub type Incoming = mpsc::Receiver<Bytes>;

/// Restores a backup into a volume, creating the volume if it does not exist.
///
/// # Errors
/// Fails if the volume is in use, holds data that may not be replaced, or if the backup is incomplete or
/// corrupt. The volume is then unchanged.
pub async fn restore(
    engine: &dyn Engine,
    cluster: ClusterId,
    (name, replace): (&str, Replace),
    mut incoming: Incoming,
) -> Result<(), VolumeError> {
    free(engine, cluster, (name, replace)).await?;
    let staged = staged_plan(cluster, name);
    engine.ensure_volume(&staged).await?;
    let first = incoming.recv().await.unwrap_or_default();
    let plan = VolumePlan {
        name: name.to_owned(),
        labels: pack::labels(&first),
        ..VolumePlan::default()
    };
    let has_data_folder = pack::begins_with_data_folder(&first);
    let done = async {
        fill(engine, cluster, &staged.name, (first, incoming)).await?;
        if !has_data_folder && engine.volume_is_empty(&staged.name).await? {
            let message = format!(
                "the archive has no files under data/, so it is not a volume backup; {name} is unchanged"
            );
            return Err(EngineError::Refused(message).into());
        }
        take_place(engine, cluster, (&plan, replace), &staged.name).await
    };
    let done = done.await;
    // The staging volume holds either a partial restore or the replaced data. Neither is needed.
    let removed = engine.remove_volume(&staged.name).await;
    if let Err(error) = removed {
        // A failed cleanup does not change the result of the restore. The next agent start removes the
        // staging volume.
        tracing::warn!(volume = staged.name, %error, "what a restore has no use for is left");
    }
    done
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

/// Checks that the volume does not exist or may be overwritten under the `replace` policy.
async fn free(
    engine: &dyn Engine,
    cluster: ClusterId,
    (name, replace): (&str, Replace),
) -> Result<(), VolumeError> {
    let Some(volume) = find(engine, cluster, name).await? else {
        return Ok(());
    };
    if let Some(user) = volume.user() {
        return Err(in_use(
            &volume,
            user,
            "stop it first, such as with `shoal service scale SERVICE=0`",
        ));
    }
    if !volume.is_folder() {
        return Err(VolumeError::Elsewhere(name.to_owned()));
    }
    if replace == Replace::Refused && !engine.volume_is_empty(name).await? {
        return Err(VolumeError::NotEmpty(name.to_owned()));
    }
    Ok(())
}

/// Unpacks the incoming backup into the staging volume and verifies its checksum.
async fn fill(
    engine: &dyn Engine,
    cluster: ClusterId,
    staged: &str,
    incoming: (Bytes, Incoming),
) -> Result<(), VolumeError> {
    let (verdict_to, verdict) = oneshot::channel();
    // The Engine stops reading at the end of the tar archive, before the trailer, so the checksum is verified
    // in a separate task.
    let (to_engine, for_engine) = mpsc::channel(1);
    let checking = tokio::spawn(check(incoming, to_engine, verdict_to));
    let archive = ReceiverStream::new(for_engine).map(Ok).boxed();
    let filled = engine.fill_volume(cluster, staged, archive).await;
    // If the Engine failed, wait only briefly. A truncated backup is the better error to report, but after an
    // error such as a full disk the rest of the upload is useless.
    let rest = if filled.is_ok() {
        REST_WITHIN
    } else {
        VERDICT_WITHIN
    };
    let checked = tokio::time::timeout(rest, verdict).await;
    checking.abort();
    match checked {
        Ok(verdict) => verdict.unwrap_or(Err(VolumeError::CutOff))?,
        Err(_late) if filled.is_ok() => return Err(VolumeError::CutOff),
        Err(_late) => {}
    }
    filled.map_err(|error| match error {
        EngineError::Refused(words) => {
            EngineError::Refused(format!("the engine cannot unpack the backup: {words}")).into()
        }
        other => other.into(),
    })
}

async fn check(
    (first, mut incoming): (Bytes, Incoming),
    to_engine: mpsc::Sender<Bytes>,
    verdict: oneshot::Sender<Result<(), VolumeError>>,
) {
    let mut check = Check::default();
    let mut next = Some(first);
    while let Some(piece) = next {
        check.add(&piece);
        // The Engine may have finished reading or failed. It reports a failure itself.
        to_engine.send(piece).await.ok();
        next = incoming.recv().await;
    }
    drop(to_engine);
    verdict.send(check.end().map_err(Into::into)).ok();
}

/// Swaps the content of the staging volume and the target volume.
async fn take_place(
    engine: &dyn Engine,
    cluster: ClusterId,
    (plan, replace): (&VolumePlan, Replace),
    staged: &str,
) -> Result<(), VolumeError> {
    // Check again: during the unpacking, a task may have started using the volume or data may have been
    // written to it.
    free(engine, cluster, (&plan.name, replace)).await?;
    engine.ensure_volume(plan).await?;
    let exchanged = engine.exchange_volumes(cluster, &plan.name, staged).await;
    exchanged.map_err(|error| match error {
        EngineError::Conflict(by) => VolumeError::InUse {
            volume: plan.name.clone(),
            by,
        },
        other => other.into(),
    })
}
