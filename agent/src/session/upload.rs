//! Sends a backup from this node to a bucket.
//!
//! ```text
//! files or a command ─► gzip ─► age ─► a part that fills ─► a part in flight ─► the bucket
//!                                                              ▲ its URL   │ its ETag
//!                                                              └─ leader ◄─┘
//! ```
//!
//! The stages overlap, and hold two parts in memory. All of them stop when one fails or the pipe closes. Only the
//! leader can join the parts into an object, which it does once the request has ended without an error.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use shoal_proto::cluster_backup::Encryption;
use shoal_proto::id::{ClusterId, TaskId};
use shoal_proto::wire::{self, bulk_up::Message as Up};
use shoal_remote::bucket::{BucketError, PART_BYTES, PartSender, PartSigner, RetryCause};
use shoal_remote::http_client::HttpClient;
use tokio::sync::mpsc;

use super::bulk::{BulkInput, Responder};
use crate::engine::{ContainerState, Engine};
use crate::volumes::{self, EncryptedPart, LiveBackup};

/// Number of chunks buffered between compression and encryption.
const CHUNKS_MAX: usize = 16;

pub(super) async fn run(
    engine: &Arc<dyn Engine>,
    cluster: ClusterId,
    out: &Responder,
    params: wire::UploadBackup,
    input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    tracing::info!(volume = params.volume, "backup to a bucket started");
    let client = HttpClient::new(params.roots_pem.as_deref())?;
    let mut bucket = PartSender::new(client);
    if !params.signs_checksums {
        bucket.omit_checksums();
    }
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    let parts = volumes::encrypt(Encryption::to_recipients(&params.recipients)?, chunks, PART_BYTES);
    out.open().await?;
    let mut stderr = Vec::new();
    let reading = async {
        if !params.command.is_empty() {
            let container = running_container(&**engine, cluster, params.task_id.parse()?).await?;
            return volumes::dump(engine, &container, params.command, sender, &mut stderr).await;
        }
        let live = if params.live {
            LiveBackup::Allowed
        } else {
            LiveBackup::Forbidden
        };
        Ok(volumes::backup(&**engine, cluster, (&params.volume, live), sender).await?)
    };
    let result = tokio::try_join!(reading, send_parts(bucket, parts, out, input));
    if result.is_err() && !stderr.is_empty() {
        let is_stderr = true;
        out.chunk(stderr, is_stderr).await?;
    }
    for warning in result?.0 {
        let is_stderr = false;
        out.chunk(warning.into_bytes(), is_stderr).await?;
    }
    Ok(())
}

async fn running_container(engine: &dyn Engine, cluster: ClusterId, task: TaskId) -> Result<String> {
    let mut containers = engine.list(cluster).await?.into_iter();
    let container =
        containers.find(|container| container.task == task && container.state == ContainerState::Running);
    Ok(container
        .context("the task for the backup command has stopped: run the backup again once the service is up")?
        .id)
}

/// Requests the URLs from the leader, which also chooses the sizes of the parts.
struct LeaderSigner<'a> {
    out: &'a Responder,
    input: mpsc::Receiver<BulkInput>,
    next_part_bytes: usize,
    retry_cause: RetryCause,
}

impl PartSigner for LeaderSigner<'_> {
    async fn url(&mut self, checksum: Option<&str>) -> Result<String, BucketError> {
        // The leader quotes the cause if the backup reaches its timeout.
        if let Some(cause) = self.retry_cause.take() {
            let is_stderr = true;
            self.out.chunk(cause.into_bytes(), is_stderr).await.ok();
        }
        let request = checksum.map_or(Up::WantPart(true), |checksum| {
            Up::WantCheckedPart(checksum.to_owned())
        });
        self.out
            .send(request)
            .await
            .map_err(|_| BucketError::interrupted())?;
        let Some(BulkInput::PartUrl(signed)) = self.input.recv().await else {
            return Err(BucketError::interrupted());
        };
        self.next_part_bytes = signed.next_part_bytes as usize;
        Ok(signed.url)
    }
}

async fn send_parts(
    mut bucket: PartSender,
    mut parts: mpsc::Receiver<EncryptedPart>,
    out: &Responder,
    input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    let mut leader = LeaderSigner {
        out,
        input,
        next_part_bytes: 0,
        retry_cause: bucket.retry_cause.clone(),
    };
    while let Some(part) = EncryptedPart::join(&mut parts, leader.next_part_bytes).await {
        let size_bytes = part.bytes.len() as u64;
        let stored = bucket.send(&mut leader, part.bytes.into()).await?;
        let (etag, is_checked) = (stored.etag, Some(stored.is_checked));
        out.send(Up::PartStored(wire::PartStored {
            etag,
            size_bytes,
            is_checked,
        }))
        .await?;
        if part.is_last {
            return Ok(());
        }
    }
    Err(BucketError::interrupted().into())
}

#[cfg(test)]
mod tests;
