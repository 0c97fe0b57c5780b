//! Handles `BackupCluster`: streams a snapshot of the state to the client, which encrypts it. See
//! [`shoal_proto::cluster_backup`] for the format.

use futures::StreamExt as _;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use tonic::{Request, Response};

use crate::api::Api;
use crate::api::control::cluster;
use crate::api::read::require_cluster;
use crate::api::write::split_request;
use crate::commit::WriteContext;
use crate::controllers::backups::snapshot::manifest;
use crate::rpc::{ResponseStream, RpcResult, error};

/// Maximum number of concurrent backups. Each holds an encoded copy of the state in memory.
pub(crate) const BACKUPS_MAX: usize = 3;

/// Streams the manifest as the first chunk, followed by the snapshot.
pub(crate) async fn stream(
    api: &Api,
    request: Request<wire::BackupClusterRequest>,
) -> RpcResult<ResponseStream<wire::BackupChunk>> {
    let (caller, _) = split_request(request)?;
    let permit = api.limits.backups.try_acquire()?;
    // Take the timestamp before reading the state, so that the backup contains every write up to that time.
    let created_at = api.store.leader.now().min(crate::clock::system_now());
    let state = api.linearizable_view().await?.state;
    api.auditor
        .record_access(&caller, "cluster backup", "cluster")
        .await;
    let manifest = manifest(&state, require_cluster(&state)?.id, created_at).to_line();
    let snapshot = tokio::task::spawn_blocking(move || state.to_snapshot()).await;
    let snapshot = snapshot.map_err(error::internal)?;
    let snapshot = snapshot.map_err(error::from_encode_error)?;

    let total_bytes = (manifest.len() + snapshot.len()) as u64;
    let snapshot_chunks = (0..snapshot.len()).step_by(CHUNK_BYTES_MAX).map(move |start| {
        let _held_until_the_stream_ends = &permit;
        snapshot[start..snapshot.len().min(start + CHUNK_BYTES_MAX)].to_vec()
    });
    let chunks = std::iter::once(manifest)
        .chain(snapshot_chunks)
        .map(move |bytes| Ok(wire::BackupChunk { bytes, total_bytes }));
    // This stream yields no item. It only runs the write after the last chunk.
    let recorded =
        futures::stream::once(record_backup_time(api.clone(), created_at)).filter_map(async |()| None);
    Ok(Response::new(Box::pin(
        futures::stream::iter(chunks).chain(recorded),
    )))
}

/// Records the backup time after the last chunk has been sent. A failure is only logged, because the backup
/// is still valid.
async fn record_backup_time(api: Api, created_at: Timestamp) {
    let context = WriteContext::for_leader(&api.store, "cluster backup".to_owned());
    let written = cluster::modify_cluster(&api, &context, |cluster| {
        cluster.last_backup_at = Some(created_at);
        Ok(())
    });
    if let Err(status) = written.await {
        tracing::warn!(error = status.message(), "failed to record the backup time");
    }
}
