//! The actions that the task state machine requests, and their outcomes. Both are plain values; the executor
//! performs the I/O.

use shoal_proto::id::TaskId;

use crate::engine::EngineError;

/// The kind of work in progress for a task. A task has at most one job at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskJob {
    /// Pull the image and create the networks, volumes, files and container.
    Prepare,
    Start,
    /// Run the `post_start` hooks.
    PostStart,
    /// Drain the container's connections and stop it.
    Stop,
    Remove,
}

/// The result of a job, or a progress update from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobOutcome {
    /// The container was created. Holds its id.
    Prepared(String),
    /// The job succeeded. The next observation of the container determines the task's state.
    Done,
    Cancelled,
    Failed(EngineError),
    /// A progress message from a job that is still running.
    Progress(String),
    /// A prerequisite is not available yet, and the job will be retried. Holds the status message.
    Deferred(String),
}

impl From<EngineError> for JobOutcome {
    fn from(error: EngineError) -> Self {
        Self::Failed(error)
    }
}

/// An operation to perform for a task. The string in a variant is the container id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskAction {
    /// Prepare the task until it is ready to start.
    Prepare(TaskId),
    /// Cancel the task's preparation or its `post_start` hooks.
    Cancel(TaskId),
    Start(TaskId, String),
    /// Run the `post_start` hooks in the container.
    PostStart(TaskId, String),
    /// Drain and stop the container.
    Stop(TaskId, String),
    Remove(TaskId, String),
}

impl TaskAction {
    /// Returns the job that this action starts, or `None` for a cancellation.
    pub fn job(&self) -> Option<TaskJob> {
        match self {
            Self::Prepare(_) => Some(TaskJob::Prepare),
            Self::Cancel(_) => None,
            Self::Start(..) => Some(TaskJob::Start),
            Self::PostStart(..) => Some(TaskJob::PostStart),
            Self::Stop(..) => Some(TaskJob::Stop),
            Self::Remove(..) => Some(TaskJob::Remove),
        }
    }

    /// Returns the task that this action applies to.
    pub fn task(&self) -> TaskId {
        match self {
            Self::Prepare(task) | Self::Cancel(task) => *task,
            Self::Start(task, _) | Self::PostStart(task, _) => *task,
            Self::Stop(task, _) | Self::Remove(task, _) => *task,
        }
    }
}
