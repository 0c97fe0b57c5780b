//! RPCs for finishing an upgrade, backing up the cluster and resuming scheduling after a restore.

use futures::{Stream, StreamExt as _};
use shoal_proto::wire;

use super::{ClusterClient, status_to_error};
use crate::clock::request_id;

impl ClusterClient {
    /// Raises the cluster to the newest compatibility level.
    ///
    /// Fails if a manager runs an older version or is unreachable.
    pub async fn finish_upgrade(&mut self) -> anyhow::Result<Vec<String>> {
        let request = wire::FinishUpgradeRequest {
            request_id: request_id(),
        };
        Ok(self
            .call(request, async |c, r| c.finish_upgrade(r).await)
            .await?
            .warnings)
    }

    /// Streams an unencrypted backup. Each item is a chunk and the backup's total size in bytes.
    ///
    /// Fails if there is no leader.
    pub async fn backup(
        &mut self,
    ) -> anyhow::Result<impl Stream<Item = anyhow::Result<(Vec<u8>, u64)>> + use<>> {
        let request = wire::BackupClusterRequest {};
        let chunks = self.call(request, async |c, r| c.backup_cluster(r).await).await?;
        Ok(chunks.map(|chunk| {
            let chunk = chunk.map_err(status_to_error)?;
            Ok((chunk.bytes, chunk.total_bytes))
        }))
    }

    /// Resumes scheduling after a restore.
    ///
    /// Fails if a node has not reconnected and `force` is not set.
    pub async fn resume(&mut self, force: bool) -> anyhow::Result<()> {
        let request = wire::ResumeSchedulingRequest {
            request_id: request_id(),
            force,
        };
        self.call(request, async |c, r| c.resume_scheduling(r).await)
            .await?;
        Ok(())
    }
}
