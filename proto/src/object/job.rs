//! Job status. A job is a service with tasks that run to completion.
//!
//! Each revision (version of the task template) is one iteration of the job: any change to the template,
//! including a forced update, runs the whole job again.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::RevisionId;
use crate::object::reason::Reason;
use crate::time::Timestamp;

/// The status of a job's latest iteration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStatus {
    /// The revision that this iteration runs.
    pub iteration: RevisionId,
    pub state: JobState,
    /// The time at which the iteration entered this state.
    pub since: Timestamp,
    /// The reason for the failure, if the iteration failed.
    pub reason: Option<Reason>,
}

/// The state of a job iteration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// Some tasks have yet to succeed, and still can.
    Running,
    /// All tasks succeeded.
    Complete,
    /// Some tasks failed and will not be retried, and no other work remains.
    Failed,
}

impl JobStatus {
    /// Returns the status of an iteration that starts at `now`.
    pub const fn started(iteration: RevisionId, now: Timestamp) -> Self {
        Self {
            iteration,
            state: JobState::Running,
            since: now,
            reason: None,
        }
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Failed => "failed",
        })
    }
}
