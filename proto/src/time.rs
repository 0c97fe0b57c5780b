//! Cluster timestamps. There is no `now()` here, because reading the clock is a side effect that belongs in
//! each daemon's `clock.rs`.

use std::ops::Add;

use serde::{Deserialize, Serialize};

/// Converts between timestamps and the times of log lines, which are in nanoseconds.
pub const NS_PER_MS: u64 = 1_000_000;

/// Milliseconds since the Unix epoch, in cluster time. Cluster time is the leader's clock, adjusted so that
/// it never goes back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timestamp(u64);

impl Timestamp {
    /// The Unix epoch, which precedes every event in a cluster.
    pub const ZERO: Self = Self(0);

    /// Creates a timestamp from milliseconds since the Unix epoch.
    pub const fn from_ms(ms: u64) -> Self {
        Self(ms)
    }

    /// Returns the milliseconds since the Unix epoch.
    pub const fn as_ms(self) -> u64 {
        self.0
    }

    /// Returns the milliseconds elapsed since `earlier`, or zero if `earlier` is later.
    pub const fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for Timestamp {
    type Output = Self;
    /// Adds milliseconds, saturating on overflow.
    fn add(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}
