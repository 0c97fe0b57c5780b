//! A container's health check and its results.

use shoal_proto::time::Timestamp;

/// The number of results that the Engine keeps.
const RESULTS_KEPT: usize = 5;

/// One run of a container's health check.
#[derive(Debug)]
pub struct HealthResult {
    pub at_ms: u64,
    pub exit_code: i64,
    pub output: String,
}

/// The status of a container's health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// The check has no result yet.
    Starting,
    /// The check passes.
    Healthy,
    /// The check fails. Holds a message with its last output.
    Unhealthy(String),
}

/// The command of a health check, and the pace at which the agent runs it while the task starts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExtraCheck {
    pub argv: Vec<String>,
    pub timeout_ms: u64,
    /// The pause between two runs.
    pub interval_ms: u64,
}

/// The health check that the Engine runs in a container: that of the service, completed from the image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedCheck {
    /// `None` if the Engine's own checks are frequent enough.
    pub extra: Option<ExtraCheck>,
    /// Whether they are frequent until the first pass, so that only the end of a trial needs the extra check.
    pub has_start_interval: bool,
    /// Whether the image has an `EXPOSE` for a TCP port, or the task has a host port.
    pub exposes_port: bool,
    /// The number of consecutive failures that make the container unhealthy.
    pub retries: usize,
    /// The start times of the Engine's latest checks, if they failed.
    pub failures: Vec<Timestamp>,
}

impl ObservedCheck {
    /// Returns whether the Engine's check has failed `retries` times in a row after `since`, as far as its log shows.
    pub fn has_failed_since(&self, since: Timestamp) -> bool {
        self.failures.iter().filter(|at| **at > since).count() >= self.retries.min(RESULTS_KEPT)
    }
}
