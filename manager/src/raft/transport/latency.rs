//! The limit on the round-trip time between managers, and the measurements that detect a violation.
//!
//! Each manager sends a `Greet` request to every other manager twice a second and times the response. The
//! estimate is the minimum of the last few samples, so a TLS handshake or a short CPU stall does not count as
//! network latency.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::raft::config::HEARTBEAT_TIMEOUT_MS;
use crate::raft::types::RaftMember;

/// The longest supported round trip between two managers.
pub(crate) const MAX_ROUND_TRIP: Duration = Duration::from_millis(300);

/// Heartbeats time out at this round trip. The distance to [`MAX_ROUND_TRIP`] is the margin for jitter and
/// processing.
const TOO_SLOW: Duration = Duration::from_millis(HEARTBEAT_TIMEOUT_MS);

/// Number of consecutive samples in an estimate.
pub(crate) const SAMPLES: usize = 4;

/// A manager with a round trip that is too long for Raft.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the round trip to the manager at {address} is {} ms, above the limit of {} ms",
    round_trip.as_millis(),
    MAX_ROUND_TRIP.as_millis()
)]
pub struct SlowPeer {
    /// The manager's `host:port`.
    pub address: String,
    /// The estimated round trip.
    pub round_trip: Duration,
}

/// The latest round-trip samples of each peer, by Raft id.
#[derive(Default)]
pub(crate) struct RoundTrips(Mutex<HashMap<u64, VecDeque<Duration>>>);

impl RoundTrips {
    /// Adds a sample, and logs a warning when the peer becomes too slow.
    pub(crate) fn record(&self, peer: &RaftMember, round_trip: Duration) {
        let was_slow = self.slow(peer).is_some();
        {
            let mut peers = self.lock();
            let samples = peers.entry(peer.raft_id).or_default();
            samples.push_front(round_trip);
            samples.truncate(SAMPLES);
        }
        if let Some(slow) = self.slow(peer).filter(|_| !was_slow) {
            tracing::warn!("{slow}");
        }
    }

    /// Returns whether any recent sample is below the heartbeat timeout.
    pub(crate) fn is_fast(&self, peer: &RaftMember) -> bool {
        let peers = self.lock();
        let mut samples = peers.get(&peer.raft_id).into_iter().flatten();
        samples.any(|sample| *sample < TOO_SLOW)
    }

    /// Returns the estimate if there are enough samples and all of them are too slow.
    pub(crate) fn slow(&self, peer: &RaftMember) -> Option<SlowPeer> {
        let peers = self.lock();
        let samples = peers.get(&peer.raft_id).filter(|s| s.len() == SAMPLES)?;
        let round_trip = *samples.iter().min()?;
        (round_trip >= TOO_SLOW).then(|| SlowPeer {
            address: peer.address.clone(),
            round_trip,
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, VecDeque<Duration>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Describes a latency problem. There is no measurement when even `Greet` requests time out.
pub(crate) fn describe(slow: Option<&SlowPeer>) -> String {
    let limit = MAX_ROUND_TRIP.as_millis();
    slow.map_or_else(
        || format!("requests between managers time out (the round trip must not exceed {limit} ms)"),
        ToString::to_string,
    )
}

#[cfg(test)]
mod tests;
