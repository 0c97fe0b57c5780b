//! Schedules of jobs and backups. Their instants are wall-clock times.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Schedule {
    /// Five fields, or a nickname such as `@daily`.
    pub cron: String,
    /// An IANA name. `None` means UTC.
    pub time_zone: Option<String>,
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ({})",
            self.cron,
            self.time_zone.as_deref().unwrap_or("UTC")
        )
    }
}

/// The rules of cron and of the time zones, which the pure core takes as an input.
pub trait Calendar: Sync {
    /// Returns the first instant later than `time`. An invalid schedule has none.
    fn next_after(&self, schedule: &Schedule, time: Timestamp) -> Option<Timestamp>;
}

/// The instants of a schedule that were run or skipped, as ordered, inclusive ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandledInstants(pub Vec<(Timestamp, Timestamp)>);

/// Makes a job run at the instants of a schedule, and not when it is deployed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSchedule {
    pub schedule: Schedule,
    pub overlap: Overlap,
    /// The time after which a run is stopped and has failed.
    pub timeout_ms: Option<u64>,
    /// The longest delay with which a missed run still starts.
    pub deadline_ms: u64,
}

impl JobSchedule {
    pub const DEFAULT_DEADLINE_MS: u64 = 3_600_000;
}

/// The action at an instant at which the previous run has not ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlap {
    #[default]
    Skip,
    Replace,
}
