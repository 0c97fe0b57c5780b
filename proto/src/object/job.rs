//! Job status. A job is a service with tasks that run to completion.
//!
//! Each revision (version of the task template) is one iteration of the job: any change to the template,
//! including a forced update, runs the whole job again.
//!
//! A scheduled job has numbered *runs* instead. The tasks of a run are the replica set with the run's number, so a
//! run needs no revision of its own. The job's status is that of its latest run, and `Complete` before the first.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::RevisionId;
use crate::object::reason::Reason;
use crate::spec::schedule::HandledInstants;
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

/// The state of a scheduled job that outlives its deploys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRuns {
    /// Oldest first. It always holds the latest run.
    pub history: Vec<JobRun>,
    pub is_suspended: bool,
    /// Set while the job's stack is stopped.
    pub is_stopped: bool,
    pub handled: HandledInstants,
    /// The last instant that was found past its deadline. It is not in `handled`, because the clock may be wrong.
    pub last_missed: Option<Timestamp>,
    /// The cluster time at which the schedule was set or resumed, until the instant before it is in `handled`.
    pub enabled_at: Option<Timestamp>,
}

impl JobRuns {
    /// Returns whether the schedule starts runs.
    pub const fn is_enabled(&self) -> bool {
        !self.is_suspended && !self.is_stopped
    }

    /// Returns the last run that started.
    pub fn latest(&self) -> Option<&JobRun> {
        self.history.iter().rfind(|run| run.number.is_some())
    }

    pub fn latest_mut(&mut self) -> Option<&mut JobRun> {
        self.history.iter_mut().rfind(|run| run.number.is_some())
    }

    /// Returns the last failed run, unless a later one has completed.
    pub fn failure(&self) -> Option<&JobRun> {
        let newest_first = self.history.iter().rev();
        newest_first
            .take_while(|run| run.state != JobRunState::Complete)
            .find(|run| run.state == JobRunState::Failed)
    }
}

/// A run of a scheduled job, or consecutive instants that started none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRun {
    /// Counts from 1. `None` if no run started.
    pub number: Option<u64>,
    /// The (last) scheduled instant, or the time of the operator's request, on the wall clock.
    pub at: Timestamp,
    /// The number of scheduled instants in this record. Zero for a run that an operator started.
    pub instants: u64,
    pub state: JobRunState,
    /// Set once the run has ended.
    pub duration_ms: Option<u64>,
    /// The reason for a failure.
    pub reason: Option<Reason>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobRunState {
    /// The run waits for the tasks of the previous one to stop.
    Starting,
    Running,
    Complete,
    /// A task failed with no retry left, or the run timed out.
    Failed,
    /// The next run ended this one.
    Replaced,
    /// The job's stack was stopped.
    Stopped,
    /// No run started, because the previous one was active.
    Skipped,
    /// No run started, because the deadline had passed.
    Missed,
}

impl JobRunState {
    pub const fn is_active(self) -> bool {
        matches!(self, Self::Starting | Self::Running)
    }
}

impl fmt::Display for JobRunState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Failed => "failed",
            Self::Replaced => "replaced",
            Self::Stopped => "stopped",
            Self::Skipped => "skipped",
            Self::Missed => "missed",
        })
    }
}

/// An operator's request on a scheduled job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobAction {
    /// Starts a run, subject to the job's `overlap`.
    Run,
    /// Starts a run, and stops an active one.
    Replace,
    Suspend,
    Resume,
}
