//! Exponential backoff for crash loops, in which the tasks of a slot fail repeatedly. It keeps a broken image
//! from loading a node and a registry indefinitely.
//!
//! The failure count is stored in the slot, so it survives a leader change.

use shoal_proto::object::service::{CrashStreak, RestartPolicy, Slot};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::time::Timestamp;

/// Number of consecutive failures that make a crash loop. From this failure on, the delay doubles each time.
pub const CRASH_LOOP_THRESHOLD: u64 = 3;

/// Maximum backoff, unless the restart policy's own delay is longer.
pub const DELAY_MAX_MS: u64 = 300_000;

/// A task that has run this long counts as stable, and its failure resets the backoff to the policy's delay.
pub const STABLE_RUN_MS: u64 = 60_000;

/// Minimum base of the backoff, so that a zero delay also grows.
const DELAY_MIN_MS: u64 = 500;

/// Records a termination that was the task's own fault. A successful exit or a stable run resets the failure
/// count.
pub fn record(slot: &mut Slot, ended: &Task, at: Timestamp) {
    let status = &ended.status;
    let previous_streak = slot.crashes;
    let ran_ms = status
        .running_since
        .map_or(0, |since| status.since.ms_since(since));
    let crashed = status.state != TaskState::Complete && ran_ms < STABLE_RUN_MS;
    slot.crashes = crashed.then(|| CrashStreak {
        count: previous_streak.map_or(0, |crashes| crashes.count) + 1,
        since: previous_streak.map_or(at, |crashes| crashes.since),
    });
}

/// Returns the slot's failure streak if it is long enough to be a crash loop.
#[must_use]
pub fn detect(slot: &Slot) -> Option<CrashStreak> {
    slot.crashes
        .filter(|crashes| crashes.count >= CRASH_LOOP_THRESHOLD)
}

/// Returns the restart delay after a task of the slot ended by its own fault. There is no backoff if the
/// policy limits the attempts, because that limit ends the loop.
#[must_use]
pub fn delay_ms(policy: &RestartPolicy, slot: &Slot) -> u64 {
    let Some(crashes) = detect(slot).filter(|_| policy.max_attempts == 0) else {
        return policy.delay_ms;
    };
    let doublings = (crashes.count - CRASH_LOOP_THRESHOLD + 1).min(32);
    let backoff = policy.delay_ms.max(DELAY_MIN_MS).saturating_mul(1 << doublings);
    backoff.min(DELAY_MAX_MS.max(policy.delay_ms))
}

#[cfg(test)]
mod tests;
