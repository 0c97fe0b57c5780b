//! Calls for upgrades, backups and the pause after a restore.

use futures::{Stream, StreamExt as _};
use shoal_proto::wire;

use super::{Cluster, explain};
use crate::clock::request_id;

impl Cluster {
    /// Raises the cluster to the newest level.
    ///
    /// # Errors
    /// When a manager is older or unreachable.
    pub async fn finish_upgrade(&mut self) -> anyhow::Result<()> {
        let request = wire::FinishUpgradeRequest {
            request_id: request_id(),
        };
        self.call(request, async |c, r| c.finish_upgrade(r).await)
            .await
            .map(drop)
    }

    /// The plaintext of a backup in chunks, each with the size of the whole.
    ///
    /// # Errors
    /// When no manager leads.
    pub async fn backup(
        &mut self,
    ) -> anyhow::Result<impl Stream<Item = anyhow::Result<(Vec<u8>, u64)>> + use<>> {
        let chunks = self
            .call(wire::BackupClusterRequest {}, async |c, r| {
                c.backup_cluster(r).await
            })
            .await?;
        Ok(chunks.map(|chunk| {
            chunk
                .map(|chunk| (chunk.bytes, chunk.total_bytes))
                .map_err(|status| explain(&status))
        }))
    }

    /// Ends the pause after a restore.
    ///
    /// # Errors
    /// When a node has not reconnected and `force` is not set.
    pub async fn resume(&mut self, force: bool) -> anyhow::Result<()> {
        let request = wire::ResumeSchedulingRequest {
            request_id: request_id(),
            force,
        };
        self.call(request, async |c, r| c.resume_scheduling(r).await)
            .await
            .map(drop)
    }
}
