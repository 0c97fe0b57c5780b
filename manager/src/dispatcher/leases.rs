//! Grants the leases that a node requests with its heartbeat. `shoal_core::orchestrator::writer::lease` has the rules.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_core::orchestrator::writer::lease;
use shoal_proto::id::NodeId;

use super::Dispatcher;

impl Dispatcher {
    /// Returns the length of each renewed lease, by task id. Renews none unless a quorum confirms this leader within
    /// the heartbeat period, after which the agent would give up on the response.
    pub(super) async fn renew_leases(&self, node: NodeId, period_ms: u64) -> BTreeMap<String, u64> {
        let barrier = self.store.raft.read_barrier();
        if !matches!(
            tokio::time::timeout(Duration::from_millis(period_ms), barrier).await,
            Ok(Ok(_))
        ) {
            return BTreeMap::new();
        }
        let leader = &self.store.leader;
        let granted = leader.with_seen(|seen, now| lease::renew(&self.store.state(), seen, node, now));
        let granted = granted.into_iter().flatten();
        granted
            .map(|(task, lease_ms)| (task.to_string(), lease_ms))
            .collect()
    }
}
