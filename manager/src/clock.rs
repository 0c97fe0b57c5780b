//! Wall-clock time and cluster time. No other module of the manager reads the system clock.
//!
//! Cluster time orders the changes and measures deadlines. It never goes back, so it stays ahead after a leader
//! has run with a wrong clock. Any time that another host or a person compares with their own clock is therefore
//! wall-clock time: certificates, the expiry of tokens and operators, events and the audit log.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use shoal_core::state::{EncodeError, Proposal, State};
use shoal_proto::time::Timestamp;

/// The largest difference between cluster time and the wall clock that counts as none.
const TOLERANCE_MS: u64 = 5_000;

/// Encodes a proposal as a log entry, with the wall-clock time if cluster time differs from it.
pub(crate) fn encode_entry(state: &State, proposal: &mut Proposal) -> Result<Vec<u8>, EncodeError> {
    let (cluster_time, wall_time) = (proposal.now.max(state.newest_time()), system_now());
    let differs = cluster_time.as_ms().abs_diff(wall_time.as_ms()) > TOLERANCE_MS;
    proposal.wall_time = differs.then_some(wall_time);
    state.encode_entry(proposal)
}

/// Returns the host's wall-clock time. Decisions use [`ClusterClock`].
#[must_use]
#[expect(
    clippy::disallowed_methods,
    reason = "this is the one file that reads the time"
)]
pub fn system_now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_ms(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// Returns how far another host's wall-clock time is ahead of this host's.
pub(crate) fn offset_ms(other_ms: u64) -> i64 {
    other_ms.wrapping_sub(system_now().as_ms()).cast_signed()
}

/// The source of cluster time during one leadership term. It starts at the later of the host's clock and the
/// newest timestamp in the state. From then on it follows the monotonic clock, so jumps of the host's clock
/// have no effect.
#[derive(Debug, Clone, Copy)]
pub struct ClusterClock {
    start_timestamp: Timestamp,
    start_instant: Instant,
}

impl ClusterClock {
    /// Starts the clock at the system time, or at `newest_stored` if that is later.
    pub fn start(newest_stored: Timestamp) -> Self {
        Self {
            start_timestamp: system_now().max(newest_stored),
            start_instant: Instant::now(),
        }
    }

    /// Returns the current cluster time.
    pub fn now(&self) -> Timestamp {
        self.start_timestamp + u64::try_from(self.start_instant.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::time::Timestamp;

    use super::{ClusterClock, system_now};

    #[test]
    fn cluster_time_is_never_before_the_stored_time() {
        let future = system_now() + 3_600_000;
        let clock = ClusterClock::start(future);
        assert!(clock.now() >= future);
        assert!(ClusterClock::start(Timestamp::ZERO).now() >= Timestamp::from_ms(1_600_000_000_000));
    }
}
