//! Executes the runs of one batch. Everything that can be checked is checked before a task stops, and the tasks
//! start again as soon as the last byte has left the node.

use std::time::Duration;

use anyhow::Context as _;
use shoal_core::controllers::backup::run::{self, BackupAttempt};
use shoal_proto::object::backup::{BackupFailure, BackupSuccess, OpenUpload};
use shoal_remote::bucket::MultipartUpload;
use tokio::time::timeout;

use super::commit;
use super::target::open_bucket;
use super::upload::{BackupUpload, failure};
use crate::commit::Store;
use crate::controllers::ControllerContext;

const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn execute(context: ControllerContext, names: Vec<String>) {
    let store = &context.store;
    let mut uploads = Vec::new();
    for name in &names {
        match prepare(&context, name).await {
            Ok(upload) => uploads.push(upload),
            Err(failure) => finish(store, name, Err(failure)).await,
        }
    }
    uploads.sort_by_key(|upload| upload.attempt.deadline);

    let held: Vec<_> = uploads
        .iter()
        .filter_map(|upload| upload.attempt.volume_to_hold())
        .collect();
    commit(store, |state| run::hold(state, &held)).await;
    let mut results = Vec::new();
    for upload in &uploads {
        results.push(upload.send().await);
    }
    commit(store, |state| run::release(state, &held, store.leader.now())).await;

    for (upload, sent) in uploads.iter().zip(results) {
        let result = match sent {
            Ok(parts) => upload.complete(parts).await.map_err(failure),
            Err(failure) => Err(failure),
        };
        finish(store, &upload.attempt.series, result).await;
    }
}

async fn prepare(context: &ControllerContext, name: &str) -> Result<BackupUpload, BackupFailure> {
    let attempt =
        BackupAttempt::plan(&context.store.state(), name, context.store.leader.now()).map_err(failure)?;
    BackupUpload::open(context, attempt).await
}

/// Aborts the incomplete uploads of a series, including those of earlier leaders, and records the result.
async fn finish(store: &Store, name: &str, result: Result<BackupSuccess, BackupFailure>) {
    match &result {
        Ok(success) => tracing::info!(
            name,
            key = success.key,
            bytes = success.size_bytes,
            "stored a backup"
        ),
        Err(failure) => tracing::warn!(name, error = failure.error, "a backup failed"),
    }
    let open = store
        .state()
        .backup_series(name)
        .map(|series| series.uploads.clone());
    let mut closed = Vec::new();
    for upload in open.unwrap_or_default().into_iter().rev() {
        let is_complete = result.as_ref().is_ok_and(|success| success.key == upload.key);
        if !is_complete && let Err(error) = abort(store, &upload).await {
            tracing::warn!(
                key = upload.key,
                error = error.to_string(),
                "cannot abort an upload; the next backup tries again"
            );
            break;
        }
        closed.push(upload);
    }
    commit(store, |state| {
        run::finish(state, name, &result, &closed, store.leader.now())
    })
    .await;
}

async fn abort(store: &Store, upload: &OpenUpload) -> anyhow::Result<()> {
    let state = store.state();
    let Some(target) = state.backup_target(&upload.target) else {
        return Ok(());
    };
    let bucket = open_bucket(&state, target)?;
    let upload = MultipartUpload {
        key: upload.key.clone(),
        id: upload.id.clone(),
    };
    let aborted = timeout(ABORT_TIMEOUT, bucket.abort_upload(&upload)).await;
    Ok(aborted.context("the bucket does not respond")??)
}
