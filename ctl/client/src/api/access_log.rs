//! The RPC behind `shoal ingress logs`.

pub use shoal_proto::wire::{AccessLog, AccessLogEntry, ReadAccessLogRequest as AccessLogQuery, StatusRange};

use super::ClusterClient;

impl ClusterClient {
    /// Returns the newest matching requests of all proxies. A node that does not respond adds a warning.
    ///
    /// Fails if no node responds, or if the access log is off and has no such request.
    pub async fn access_log(&mut self, query: AccessLogQuery) -> anyhow::Result<AccessLog> {
        self.call(query, async |c, r| c.read_access_log(r).await).await
    }
}
