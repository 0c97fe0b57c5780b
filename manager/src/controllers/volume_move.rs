//! The controller that executes `shoal volume move`. A move is stored in its volume's
//! `relocation` field, and has up to two steps: copy the files to the destination once the volume's tasks
//! have stopped, then delete the source if that was requested. [`shoal_core::controllers::volume_move`] plans the
//! state changes.
//!
//! A move always terminates. It fails if one of its nodes is lost or the copy fails repeatedly, and the
//! volume then stays on its source node. A new leader restarts the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::anyhow;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use shoal_core::controllers::volume_move::{MoveStep, steps};
use shoal_core::ops::volume_move;
use shoal_proto::id::{TaskId, VolumeId};
use shoal_proto::object::volume::{Relocation, Volume};
use shoal_proto::wire::{self, bulk_down};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::{ControllerContext, commit};
use crate::dispatcher::Pipe;
use crate::dispatcher::volumes::{CopyCheckError, LIST_TIMEOUT, losing_attributes};
use crate::names::with_names;

const ATTEMPTS_MAX: u32 = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The operator name that the agents log for the copy.
const OPERATOR: &str = "volume move";

/// Runs one job for each step of a move. Any change to one of its volumes restarts the job.
pub(super) async fn run(context: ControllerContext) {
    let mut applied = context.store.machine.applied();
    // Keyed by the volumes' ids and versions.
    let mut jobs: BTreeMap<Vec<(VolumeId, u64)>, AbortOnDropHandle<()>> = BTreeMap::new();
    applied.mark_changed();
    while applied.changed().await.is_ok() {
        // The jobs that remain in here are outdated, and dropping them aborts them.
        let mut previous = std::mem::take(&mut jobs);
        for step in steps(&context.store.state()) {
            let key = step
                .volumes
                .iter()
                .map(|volume| (volume.id, volume.meta.version))
                .collect();
            let job = previous.remove(&key).unwrap_or_else(|| {
                let input = (context.clone(), step);
                let step = context
                    .store
                    .leader
                    .supervisor()
                    .keep_running("a volume move", input, run_step);
                AbortOnDropHandle::new(tokio::spawn(step))
            });
            jobs.insert(key, job);
        }
    }
}

/// Executes the current step of a move and records its result.
async fn run_step((context, step): (ControllerContext, MoveStep)) {
    let store = &context.store;
    let transfers = try_join_all(
        step.volumes
            .iter()
            .map(|volume| with_retries(&context, &step, volume)),
    );
    let result = tokio::select! {
        result = transfers => result.map(drop),
        error = store.wait_for(|state| step.lost_node_error(state)) => Err(anyhow!(error)),
    };
    let names: Vec<_> = step.volumes.iter().map(|volume| volume.name.as_str()).collect();
    commit(store, &format!("volume move {}", names.join(" ")), |state| {
        step.finish(state, &result)
    })
    .await;
}

/// Copies the volume or deletes its source, depending on the step. Makes up to `ATTEMPTS_MAX` attempts.
async fn with_retries(context: &ControllerContext, step: &MoveStep, volume: &Volume) -> anyhow::Result<()> {
    let (relocation, mut attempt) = (&step.relocation, 1);
    loop {
        // After a leader change, the agents need a moment to reopen their sessions.
        while !step
            .needed_nodes()
            .all(|node| context.dispatcher.sessions.is_open(node))
        {
            tokio::time::sleep(SESSION_POLL_INTERVAL).await;
        }
        let result = match step.is_copy() {
            true => copy(context, volume, relocation)
                .await
                .map_err(|status| anyhow!(with_names(&context.store.state(), status.message()))),
            false => remove_source(context, volume, relocation).await,
        };
        match result {
            Err(error) if attempt < ATTEMPTS_MAX => {
                tracing::warn!(
                    volume = volume.name,
                    error = error.to_string(),
                    "a volume move failed; retrying"
                )
            }
            result => return result,
        }
        attempt += 1;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn remove_source(
    context: &ControllerContext,
    volume: &Volume,
    relocation: &Relocation,
) -> anyhow::Result<()> {
    verify(context, volume, relocation).await?;
    let removal = context.dispatcher.remove_volume(relocation.from, &volume.name);
    Ok(removal.await?)
}

/// Fails unless the recorded copy is intact and the newest, so that a step overwrites or deletes only older data. A
/// recovered cluster may repeat a move that has long finished.
async fn verify(
    context: &ControllerContext,
    volume: &Volume,
    relocation: &Relocation,
) -> Result<(), CopyCheckError> {
    let (state, ends) = (context.store.state(), [relocation.from, relocation.to]);
    context.dispatcher.verify_copy(&state, volume, &ends).await
}

/// Returns whether the copy must keep all attributes. That is the case unless the command warned of their loss.
async fn is_exact(context: &ControllerContext, relocation: &Relocation) -> Result<bool, Status> {
    let (ends, query) = ([relocation.from, relocation.to], wire::LookAtVolumes::default());
    let reports = context
        .dispatcher
        .list_volumes(
            &context.store.state(),
            |node| ends.contains(&node.id),
            query,
            LIST_TIMEOUT,
        )
        .await;
    if let Some(error) = reports.values().find_map(|result| result.as_ref().err()) {
        return Err(Status::aborted(format!("cannot query a node: {error}")));
    }
    match losing_attributes(&reports, ends) {
        Some(node) if relocation.remove_source => Err(Status::failed_precondition(format!(
            "node {node} would lose ACLs and extended attributes: move the volume without --remove-source"
        ))),
        losing => Ok(losing.is_none()),
    }
}

/// Waits until no task uses the volume, then pipes it from the source agent to the destination agent. The
/// destination verifies the checksum, and creates the volume only after all data has arrived.
async fn copy(context: &ControllerContext, volume: &Volume, relocation: &Relocation) -> Result<(), Status> {
    // Collecting into an `Option` yields `None` until all users have ended.
    let ended_tasks: BTreeSet<TaskId> = context
        .store
        .wait_for(|state| {
            let users = volume_move::users(state, volume);
            users
                .map(|task| task.status.state.is_terminal().then_some(task.id))
                .collect()
        })
        .await;
    verify(context, volume, relocation)
        .await
        .map_err(|error| Status::aborted(error.to_string()))?;
    let (name, operator) = (volume.name.clone(), OPERATOR.to_owned());
    let save = wire::SaveVolumeOnNode {
        name: name.clone(),
        operator: operator.clone(),
        ..Default::default()
    };
    // The destination had no such volume when the move began, so an existing one is left over from an earlier
    // attempt.
    let fill = wire::FillVolumeOnNode {
        name,
        replace: true,
        operator,
        exact: is_exact(context, volume.copying().unwrap_or(relocation)).await?,
    };
    let source = Pipe::open(
        &context.dispatcher,
        relocation.from,
        bulk_down::Message::SaveVolume(save),
    )
    .await?;
    let destination = Pipe::open(
        &context.dispatcher,
        relocation.to,
        bulk_down::Message::FillVolume(fill),
    )
    .await?;
    // The first chunk is empty and only signals the start of the transfer.
    let chunks = source.download().skip(1).map_ok(|chunk| chunk.bytes);
    destination.upload(chunks.boxed()).await?;
    verify(context, volume, relocation)
        .await
        .map_err(|error| Status::aborted(error.to_string()))?;

    // A scheduling step that began before the move may have placed one more task on the source.
    if volume_move::users(&context.store.state(), volume).any(|task| !ended_tasks.contains(&task.id)) {
        return Err(Status::aborted("a task used the volume during the copy"));
    }
    Ok(())
}
