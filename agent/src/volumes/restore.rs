//! Brings a volume back from a backup. The files are unpacked beside it and checked, and take its place at one moment: no
//! task ever sees half of them, and what was there stays until all is well.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use shoal_proto::backup::Check;
use shoal_proto::id::ClusterId;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use super::{VolumeError, find, in_use, pack};
use crate::engine::{Engine, EngineError, LABEL_CLUSTER, LABEL_STAGED, VolumePlan};

/// The end of a backup arrives within this time after the Engine has read all that it wants.
const REST_WITHIN: Duration = Duration::from_secs(60);
/// The same, where the Engine gave up: maybe because that was the end.
const VERDICT_WITHIN: Duration = Duration::from_secs(2);

/// What becomes of data that is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replace {
    /// It goes.
    Allowed,
    /// It stays, and nothing is restored.
    Refused,
}

/// The pieces of a backup, in their order.
pub type Incoming = mpsc::Receiver<Bytes>;

/// Fills a volume with a backup; makes it where it is not there.
///
/// # Errors
/// When something uses it, when it holds data that is not to go, or when the backup is not whole. The volume is then as it
/// was.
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
    // Whatever it holds now is not wanted: half of a backup, or what was there before.
    let removed = engine.remove_volume(&staged.name).await;
    if let Err(error) = removed {
        // No reason to say that the volume is not what it is. It goes when the agent starts again.
        tracing::warn!(volume = staged.name, %error, "what a restore has no use for is left");
    }
    done
}

/// Beside the volume, under a name that nobody else has.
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

/// Whether the volume is not there, or may be changed as it was said.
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

/// Unpacks what arrives, and checks it.
async fn fill(
    engine: &dyn Engine,
    cluster: ClusterId,
    staged: &str,
    incoming: (Bytes, Incoming),
) -> Result<(), VolumeError> {
    let (verdict_to, verdict) = oneshot::channel();
    // The Engine stops reading where the archive ends, so that the check has a way of its own.
    let (to_engine, for_engine) = mpsc::channel(1);
    let checking = tokio::spawn(check(incoming, to_engine, verdict_to));
    let archive = ReceiverStream::new(for_engine).map(Ok).boxed();
    let filled = engine.fill_volume(cluster, staged, archive).await;
    // An archive that is cut off is the reason why the Engine cannot unpack it; a full disk is none to wait for the rest.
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
        // It may have read enough, or given up, which it says itself.
        to_engine.send(piece).await.ok();
        next = incoming.recv().await;
    }
    drop(to_engine);
    verdict.send(check.end().map_err(Into::into)).ok();
}

/// Puts the files that were unpacked in the place of the volume's own.
async fn take_place(
    engine: &dyn Engine,
    cluster: ClusterId,
    (plan, replace): (&VolumePlan, Replace),
    staged: &str,
) -> Result<(), VolumeError> {
    // It took a while: a task may use the volume by now, or somebody filled it.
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
