//! Writes a no-op entry when commits stall although a quorum is reachable.
//!
//! openraft can lose a follower's acknowledgement, for example when the membership changes just after that
//! follower reconnects. All managers then have the entry, but the leader cannot commit it and resends no
//! request until another entry is written.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::handle::RaftHandle;
use super::latency::MAX_ROUND_TRIP;
use super::types::Command;

/// Poll interval. The log counts as stalled if entries are pending at two consecutive polls with the same
/// commit index. A normal commit takes one round trip.
const LOOK: Duration = MAX_ROUND_TRIP.saturating_mul(2);

/// How long to wait for a no-op entry to commit before polling again.
const DEADLINE: Duration = Duration::from_secs(2);

/// Polls for stalled commits until the manager stops.
pub(crate) async fn run(handle: RaftHandle) {
    let mut waited_since = None;
    loop {
        sleep(LOOK).await;
        let waits_since = handle.stands_still_at();
        if waits_since.is_some() && waits_since == waited_since {
            tracing::debug!(committed = ?waits_since, "the log stands still: an entry of nothing is written");
            let write = handle.inner.raft.client_write(Command(Arc::from([])));
            // The result is not needed. The proposer of the stalled entry gets its own.
            drop(timeout(DEADLINE, write).await);
        }
        waited_since = waits_since;
    }
}
