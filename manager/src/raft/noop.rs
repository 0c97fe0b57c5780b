//! Writes a no-op entry when commits stall although a quorum is reachable.
//!
//! openraft can lose a follower's acknowledgement, for example when the membership changes just after that
//! follower reconnects. All managers then have the entry, but the leader cannot commit it and resends no
//! request until another entry is written.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::handle::RaftHandle;
use super::transport::latency::MAX_ROUND_TRIP;
use super::types::RaftCommand;

/// Poll interval. The log counts as stalled if entries are pending at two consecutive polls with the same
/// commit index. A normal commit takes one round trip.
const POLL_INTERVAL: Duration = MAX_ROUND_TRIP.saturating_mul(2);

/// How long to wait for a no-op entry to commit before polling again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls for stalled commits until the manager stops.
pub(crate) async fn run(handle: RaftHandle) {
    let mut previous_stall = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let stalled_at = handle.stalled_commit_index();
        if stalled_at.is_some() && stalled_at == previous_stall {
            tracing::debug!(committed = ?stalled_at, "commit index stalled; writing a no-op entry");
            let write = handle.inner.raft.client_write(RaftCommand(Arc::from([])));
            // The result is not needed. The proposer of the stalled entry gets its own.
            drop(timeout(WRITE_TIMEOUT, write).await);
        }
        previous_stall = stalled_at;
    }
}
