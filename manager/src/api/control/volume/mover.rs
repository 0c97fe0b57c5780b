//! Background job that executes `shoal volume move` on the leader. A move is stored in its volume's
//! `relocation` field, and has up to two steps: copy the files to the destination once the volume's tasks
//! have stopped, then delete the source if that was requested. [`shoal_core::ops::relocation`] plans the
//! state changes.
//!
//! A move always terminates. It fails if one of its nodes is lost or the copy fails repeatedly, and the
//! volume then stays on its source node. A new leader restarts the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use shoal_core::ops::relocation;
use shoal_core::state::predicates::is_lost;
use shoal_core::state::{State, Transaction};
use shoal_proto::id::{TaskId, VolumeId};
use shoal_proto::object::volume::{Relocation, RelocationState, Volume};
use shoal_proto::wire::{self, bulk_down};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::rows::losing_attributes;
use super::{LIST_TIMEOUT, list_on_nodes};
use crate::api::Api;
use crate::api::control::volume;
use crate::api::dispatcher::Pipe;
use crate::api::write::WriteContext;
use crate::names::with_names;

const ATTEMPTS_MAX: u32 = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The operator name that the agents log for the copy.
const OPERATOR: &str = "volume move";

/// Runs one job for each volume that is being moved. Any change to the volume or to the leadership term
/// restarts the job.
pub(in crate::api) async fn run(api: Api) {
    let (mut leader_term, mut applied) = (api.leader.watch_term(), api.machine.applied());
    // Keyed by volume id, volume version and leadership term.
    let mut jobs: BTreeMap<(VolumeId, u64, u64), AbortOnDropHandle<()>> = BTreeMap::new();
    loop {
        let state = api.state();
        let term = *leader_term.borrow_and_update();
        let mut previous = std::mem::take(&mut jobs);
        for volume in state.volumes() {
            // `term` is `None` on a follower, which therefore runs no jobs.
            let (Some(term), Some(relocation)) = (term, &volume.relocation) else {
                continue;
            };
            if !matches!(relocation.state, RelocationState::Failed(_)) {
                let key = (volume.id, volume.meta.version, term);
                let start = || {
                    AbortOnDropHandle::new(tokio::spawn(run_step(
                        api.clone(),
                        volume.clone(),
                        relocation.clone(),
                    )))
                };
                jobs.insert(key, previous.remove(&key).unwrap_or_else(start));
            }
        }
        // Dropping the remaining handles aborts the outdated jobs.
        drop((previous, state));
        tokio::select! {
            Ok(()) = leader_term.changed() => {}
            Ok(()) = applied.changed(), if term.is_some() => {}
            () = api.stop.cancelled() => return,
        }
    }
}

/// Executes the current step of a move and records its result.
async fn run_step(api: Api, volume: Arc<Volume>, relocation: Relocation) {
    let result = tokio::select! {
        result = with_retries(&api, &volume, &relocation) => result,
        error = node_lost(&api, &relocation) => Err(error),
    };
    let record_result = |state: &State| {
        let mut transaction = Transaction::new();
        match (&result, &relocation.state) {
            (Ok(()), RelocationState::Copying) => return relocation::complete(state, &volume, &relocation),
            // The source was deleted, which is the last step.
            (Ok(()), _) => transaction.put(Volume {
                relocation: None,
                ..Volume::clone(&volume)
            }),
            (Err(error), _) => transaction.put(relocation::fail(&volume, error.clone())),
        };
        transaction
    };
    let context = WriteContext::for_leader(&api, format!("volume move {}", volume.name));
    while let Err(status) = api.write(&context, |plan| Ok(record_result(plan.state))).await {
        tracing::warn!(
            volume = volume.name,
            error = status.message(),
            "cannot record the step of a volume move; retrying"
        );
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Copies the volume or deletes its source, depending on the step. Makes up to `ATTEMPTS_MAX` attempts.
async fn with_retries(api: &Api, volume: &Volume, relocation: &Relocation) -> Result<(), String> {
    let mut attempt = 1;
    loop {
        // After a leader change, the agents need a moment to reopen their sessions.
        while !needed_nodes(relocation).all(|node| api.sessions.is_open(node)) {
            tokio::time::sleep(SESSION_POLL_INTERVAL).await;
        }
        let result = match relocation.state {
            RelocationState::Copying => copy(api, volume, relocation)
                .await
                .map_err(|status| with_names(&api.state(), status.message())),
            _ => volume::remove_on_node(api, relocation.from, &volume.name).await,
        };
        match result {
            Err(error) if attempt < ATTEMPTS_MAX => {
                tracing::warn!(volume = volume.name, error, "a volume move failed; retrying")
            }
            result => return result,
        }
        attempt += 1;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the nodes that the current step needs: the source and, during the copy, the destination.
fn needed_nodes(relocation: &Relocation) -> impl Iterator<Item = shoal_proto::id::NodeId> {
    let destination = (relocation.state == RelocationState::Copying).then_some(relocation.to);
    std::iter::once(relocation.from).chain(destination)
}

/// Waits until a node that the current step needs is down or removed, and returns the error message.
async fn node_lost(api: &Api, relocation: &Relocation) -> String {
    api.wait_for(|state| {
        needed_nodes(relocation).find_map(|id| match state.node(id) {
            Some(node) => is_lost(node).then(|| format!("node {} is down", node.name())),
            None => Some(format!("node {id} was removed")),
        })
    })
    .await
}

/// Returns whether the copy must keep all attributes. That is the case unless the command warned of their loss.
async fn is_exact(api: &Api, relocation: &Relocation) -> Result<bool, Status> {
    let (ends, query) = ([relocation.from, relocation.to], wire::LookAtVolumes::default());
    let reports = list_on_nodes(
        api,
        &api.state(),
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
async fn copy(api: &Api, volume: &Volume, relocation: &Relocation) -> Result<(), Status> {
    // Collecting into an `Option` yields `None` until all users have ended.
    let ended_tasks: BTreeSet<TaskId> = api
        .wait_for(|state| {
            let users = relocation::users(state, volume);
            users
                .map(|task| task.status.state.is_terminal().then_some(task.id))
                .collect()
        })
        .await;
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
        exact: is_exact(api, relocation).await?,
    };
    let source = Pipe::open(api, relocation.from, bulk_down::Message::SaveVolume(save)).await?;
    let destination = Pipe::open(api, relocation.to, bulk_down::Message::FillVolume(fill)).await?;
    // The first chunk is empty and only signals the start of the transfer.
    let chunks = source.download().skip(1).map_ok(|chunk| chunk.bytes);
    destination.upload(chunks.boxed()).await?;

    // A scheduling step that began before the move may have placed one more task on the source.
    if relocation::users(&api.state(), volume).any(|task| !ended_tasks.contains(&task.id)) {
        return Err(Status::aborted("a task used the volume during the copy"));
    }
    Ok(())
}
