//! The state machine of one task on this node.
//!
//! `TaskRecord::step` takes the desired state and the observed container, advances the task's status and returns
//! at most one action. The executor runs the action as a job, and its outcome is fed back into the record.
//! The state machine is pure: it performs no I/O and reads no clock.
//!
//! ```text
//! Accepted -> Preparing -> Ready -> Starting -> Running -> Complete  (exit code 0)
//!                 |                     |          |
//!                 v                     +----------+-----> Failed
//!             Rejected
//!
//! any non-terminal state -> Shutdown  (stopped by the managers)
//! ```
//!
//! Invariants:
//!
//! - A task only moves forward, and a terminal state is final.
//! - A task runs at most once. If its container disappears after the start, the task fails instead of being
//!   recreated.
//! - A task has at most one job in progress.
//! - A task ends because of its own container or an explicit command, never because its assignment is missing
//!   or the Engine is unresponsive.

mod action;
pub mod assignments;
pub mod cache;
mod data;
pub mod executor;
#[cfg(feature = "fake")]
mod fake;
pub mod generic_resources;
mod hook;
mod impairment;
pub mod lease;
mod mount_options;
pub mod network;
mod observe;
pub mod plan;
mod readiness;
pub mod reconcile;
pub mod shared_mounts;
mod shutdown;
pub mod store;
pub mod sweeper;
mod termination;
mod trial;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_proto::id::TaskId;
use shoal_proto::object::data::KeptData;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::task::{DesiredState, Fault, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;

pub use self::action::{JobOutcome, TaskAction, TaskJob};
use self::assignments::AssignedTask;
pub use self::impairment::Impairment;
pub use self::readiness::Readiness;
pub use self::shutdown::ShutdownPhase;
use self::termination::{Termination, truncate_message};
pub use self::trial::{Trial, TrialFinding, TrialProbe};
use crate::engine::{ContainerState, EngineError, ObservedContainer};

/// Base delay of the exponential backoff for retrying a job, for example while the Engine is unresponsive.
pub const RETRY_FIRST_MS: u64 = 500;
/// Maximum retry delay.
pub const RETRY_MAX_MS: u64 = 10_000;
/// How often a start is retried when the container or its network is missing, before the task fails.
const START_TRIES_MAX: u32 = 3;

/// The agent's state for one task. It is persisted, except for the job in progress and other transient
/// fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Record")]
pub struct TaskRecord {
    pub task: TaskId,
    /// The latest status. Its version counts the changes made on this node.
    pub status: TaskStatus,
    /// The host boot and Engine instance under which the container was started or last seen running.
    pub started: Option<RunEnvironment>,
    /// Why the container is being stopped, once a stop has begun.
    #[serde(rename = "ending")]
    pub stop_cause: Option<StopCause>,
    /// Progress of the `post_start` hooks.
    #[serde(default)]
    pub post_start: PostStartState,
    /// The template of the task's assignment. It outlives the assignment, so that a removed task still stops
    /// with its `pre_stop` hooks and grace period. `None` if the task has had no assignment since the agent
    /// started.
    #[serde(skip)]
    pub template: Option<Arc<TaskTemplate>>,
    /// The latest instructions about the task's data. Like `template`, they outlive the assignment.
    #[serde(skip)]
    pub kept_data: Option<KeptData>,
    /// Whether the task's volumes were scanned after its container had disappeared.
    #[serde(skip)]
    pub has_final_scan: bool,
    /// The job in progress.
    #[serde(skip)]
    pub job: Option<TaskJob>,
    /// Number of consecutive failed or deferred attempts, which determines the backoff.
    #[serde(skip)]
    pub tries: u32,
    /// The earliest time for the next action.
    #[serde(skip)]
    pub not_before: Option<Timestamp>,
    /// A non-fatal problem to include in the status message, or empty.
    #[serde(skip)]
    pub warning: String,
    /// When the container was first seen to have been killed with SIGKILL.
    #[serde(skip)]
    pub killed_since: Option<Timestamp>,
    /// Whether the Engine sent an `oom` event for the container. An event that follows the exit does not set the
    /// container's own flag.
    #[serde(skip)]
    pub has_oom_event: bool,
    /// Why the running container cannot serve, and since when.
    #[serde(skip)]
    pub impairment: Option<(Impairment, Timestamp)>,
    /// Whether the container has been seen with an address.
    #[serde(skip)]
    pub had_address: bool,
    #[serde(skip)]
    pub readiness: Readiness,
    #[serde(skip)]
    pub trial: Trial,
    /// Whether this agent process has prepared the task.
    #[serde(skip)]
    pub is_prepared: bool,
}

/// The environment that a container ran in, used to detect host reboots and Engine restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Started")]
pub struct RunEnvironment {
    /// The host's boot id.
    pub boot: String,
    /// The Engine instance id.
    pub instance: String,
}

/// Progress of a task's `post_start` hooks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "PostStart")]
pub enum PostStartState {
    /// No hook has started.
    #[default]
    #[serde(rename = "Waits")]
    Pending,
    /// The hooks are running, or were running when the agent stopped. In the latter case their result is
    /// unknown.
    #[serde(rename = "Begun")]
    InProgress,
    /// All hooks have finished, or the task has none.
    Done,
}

/// Why a container is being stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Ending")]
pub enum StopCause {
    /// The managers requested the stop.
    #[serde(rename = "Word")]
    Requested,
    /// The health check failed. Holds its last output.
    Unhealthy(String),
    /// A `post_start` hook failed. Holds the error message, which names the hook.
    Hook(String),
    /// The agent stopped while the `post_start` hooks were running, or the container has an [`Impairment`].
    Interrupted,
}

/// Node-wide inputs to a reconcile pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEnv {
    /// The agent's current time.
    pub now: Timestamp,
    /// The host's boot id.
    pub boot: String,
    /// An id that changes when an Engine restart stops its containers. `None` while the Engine is
    /// unresponsive or has not been polled yet.
    pub instance: Option<String>,
}

impl NodeEnv {
    fn run_environment(&self) -> RunEnvironment {
        RunEnvironment {
            boot: self.boot.clone(),
            instance: self.instance.clone().unwrap_or_default(),
        }
    }
}

/// The desired state of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DesiredTask<'a> {
    /// The task's assignment, and a status message while another container blocks its start.
    Assigned(&'a AssignedTask, Option<&'a str>),
    /// The managers have removed the task.
    Removed,
}

impl TaskRecord {
    /// Creates the record of a new task, in the `Accepted` state.
    pub fn new(task: TaskId, now: Timestamp) -> Self {
        let mut record = Self {
            task,
            status: TaskStatus::default(),
            started: None,
            stop_cause: None,
            post_start: PostStartState::Pending,
            template: None,
            kept_data: None,
            has_final_scan: false,
            job: None,
            tries: 0,
            not_before: None,
            warning: String::new(),
            killed_since: None,
            has_oom_event: false,
            impairment: None,
            had_address: false,
            readiness: Readiness::default(),
            trial: Trial::default(),
            is_prepared: false,
        };
        record.advance(TaskState::Accepted, "", now);
        record
    }

    /// Creates a record from the status that the managers hold. A task that is past `Ready` keeps that status
    /// and counts as started, so it is never run again.
    pub fn resume(task: TaskId, reported: &TaskStatus, env: &NodeEnv) -> Self {
        let mut record = Self::new(task, env.now);
        if reported.state > TaskState::Ready {
            record.status = reported.clone();
            if reported.state >= TaskState::Running {
                record.post_start = PostStartState::Done;
            }
            record.started = Some(env.run_environment());
        }
        record
    }

    /// Advances to `state`, or updates the message within the current state. Ignores a transition backwards
    /// or out of a terminal state.
    fn advance(&mut self, state: TaskState, message: &str, now: Timestamp) {
        let status = &mut self.status;
        if state < status.state || (status.state.is_terminal() && state != status.state) {
            return;
        }
        if state == status.state && message == status.message {
            return;
        }
        if state != status.state {
            status.since = now;
        }
        if state == TaskState::Running && status.running_since.is_none() {
            status.running_since = Some(now);
        }
        status.state = state;
        status.message = truncate_message(message);
        status.version += 1;
    }

    /// Moves the task to the terminal `state`, unless it has already ended.
    fn end(&mut self, state: TaskState, termination: Termination, now: Timestamp) {
        if self.status.state.is_terminal() {
            return;
        }
        self.status.fault = termination.fault;
        self.status.exit_code = termination.exit_code.or(self.status.exit_code);
        self.status.healthy = None;
        self.status.reason = termination.reason.map(Box::new);
        self.advance(state, &termination.message, now);
    }

    /// Applies a job's outcome. Every outcome except a progress update completes the job.
    pub fn apply_outcome(&mut self, job_outcome: JobOutcome, now: Timestamp) {
        match job_outcome {
            JobOutcome::Progress(message) => return self.advance(self.status.state, &message, now),
            JobOutcome::Prepared(container) => {
                self.status.container = Some(container.as_str().into());
                self.tries = 0;
                self.is_prepared = true;
                self.advance(TaskState::Ready, "", now);
            }
            JobOutcome::Done => {
                self.tries = 0;
                if self.job == Some(TaskJob::PostStart) {
                    self.post_start = PostStartState::Done;
                }
            }
            JobOutcome::Failed(error) => self.handle_failure(&error, now),
            JobOutcome::Deferred(message) => {
                // A deferred start never ran, so the container may be recreated.
                if self.job == Some(TaskJob::Start) {
                    self.started = None;
                }
                self.defer(&message, now);
            }
            JobOutcome::Cancelled => {}
        }
        self.job = None;
    }

    /// Handles a failed job. An unreachable Engine only causes a retry; the effect of other errors depends on
    /// the job.
    fn handle_failure(&mut self, error: &EngineError, now: Timestamp) {
        let message = match &self.template {
            Some(template) => mount_options::hide(error.to_string(), template),
            None => error.to_string(),
        };
        if error.is_unreachable() {
            if self.job == Some(TaskJob::PostStart) {
                self.post_start = PostStartState::Pending;
            }
            self.tries += 1;
            self.not_before = Some(now + self.backoff_ms());
            return self.advance(self.status.state, &message, now);
        }
        match self.job {
            // The container or its network disappeared during the start. Retry a limited number of times; the
            // next observation shows which of them is missing.
            Some(TaskJob::Start)
                if matches!(error, EngineError::NotFound(_)) && self.tries < START_TRIES_MAX =>
            {
                self.tries += 1;
                self.not_before = Some(now + RETRY_FIRST_MS);
                self.advance(self.status.state, &message, now);
            }
            Some(TaskJob::Prepare) => self.end(TaskState::Rejected, Termination::task_error(message), now),
            Some(TaskJob::Start) => self.end(TaskState::Failed, Termination::task_error(message), now),
            Some(TaskJob::PostStart) => self.stop_cause = Some(StopCause::Hook(message)),
            _ => {
                // Retry a rejected stop or removal, because the desired state has not changed.
                self.tries += 1;
                self.not_before = Some(now + RETRY_MAX_MS);
                self.advance(self.status.state, &message, now);
            }
        }
    }

    fn backoff_ms(&self) -> u64 {
        (RETRY_FIRST_MS << self.tries.min(10)).min(RETRY_MAX_MS)
    }

    /// Schedules a retry with backoff, and shows `message` and the task's warning in its status.
    fn defer(&mut self, message: &str, now: Timestamp) {
        self.not_before = Some(now + self.backoff_ms());
        self.tries += 1;
        let warning = Some(&self.warning).filter(|warning| !warning.is_empty());
        let message = warning.map_or_else(|| message.to_owned(), |warning| format!("{message}: {warning}"));
        self.advance(self.status.state, &message, now);
    }

    /// Advances the state machine and returns the next action, if any. Makes no change while the Engine is
    /// unresponsive.
    pub fn step(
        &mut self,
        desired: DesiredTask<'_>,
        container: Option<&ObservedContainer>,
        env: &NodeEnv,
    ) -> Option<TaskAction> {
        let instance = env.instance.as_deref()?;
        if self.job.is_some() {
            if let Some(seen) = container.filter(|_| self.job == Some(TaskJob::PostStart)) {
                // A container can become unhealthy while its hooks are running.
                self.observe(desired, seen, env, instance);
            }
            return self.cancel_if_unneeded(desired);
        }
        if let Some(seen) = container {
            self.observe(desired, seen, env, instance);
        }
        if self.not_before.is_some_and(|retry_at| retry_at > env.now) {
            return None;
        }
        let action = match desired {
            DesiredTask::Assigned(assigned, blocked) if assigned.desired.wants_to_run() => {
                self.step_running(assigned, blocked, container, env)
            }
            DesiredTask::Assigned(assigned, _) => self.step_stopped(Some(assigned), container, env),
            DesiredTask::Removed => self.step_stopped(None, container, env),
        };
        self.job = action.as_ref().and_then(TaskAction::job);
        action
    }

    /// Cancels a preparation or `post_start` job if the task should no longer run. Other jobs run to their
    /// end.
    fn cancel_if_unneeded(&self, desired: DesiredTask<'_>) -> Option<TaskAction> {
        let should_run =
            matches!(desired, DesiredTask::Assigned(assigned, _) if assigned.desired.wants_to_run());
        let is_cancellable = matches!(self.job, Some(TaskJob::Prepare | TaskJob::PostStart));
        let should_run = should_run && self.stop_cause.is_none();
        (is_cancellable && !should_run).then_some(TaskAction::Cancel(self.task))
    }

    /// Steps a task that should run. `blocked` is the reason why it may not start yet, if any.
    fn step_running(
        &mut self,
        assigned: &AssignedTask,
        blocked: Option<&str>,
        container: Option<&ObservedContainer>,
        env: &NodeEnv,
    ) -> Option<TaskAction> {
        if self.status.state.is_terminal() {
            return None;
        }
        let Some(seen) = container else {
            return self.step_without_container(env);
        };
        match (seen.state, &self.stop_cause) {
            (ContainerState::Running, Some(_)) => Some(TaskAction::Stop(self.task, seen.id.clone())),
            (ContainerState::Running, None) if self.has_pending_hooks(assigned) => {
                Some(self.run_hooks(&seen.id))
            }
            (ContainerState::Created, _) => self.step_created(assigned, blocked, seen, env),
            _ => None,
        }
    }

    /// Starts the `post_start` hooks. If an agent restart interrupted them, their progress is unknown, so
    /// this stops the task instead and its replacement runs them from the beginning.
    fn run_hooks(&mut self, container: &str) -> TaskAction {
        let container = container.to_owned();
        if self.post_start == PostStartState::InProgress {
            self.stop_cause = Some(StopCause::Interrupted);
            return TaskAction::Stop(self.task, container);
        }
        self.post_start = PostStartState::InProgress;
        TaskAction::PostStart(self.task, container)
    }

    /// Prepares a task that has never started, and fails one whose container has disappeared since its start.
    fn step_without_container(&mut self, env: &NodeEnv) -> Option<TaskAction> {
        if let Some(started) = &self.started {
            // After a reboot, attribute the missing container to the reboot instead of a manual removal.
            let rebooted = started.boot != env.boot;
            let reason = if rebooted {
                Reason::HostRebooted
            } else {
                Reason::ContainerGone
            };
            self.end(TaskState::Failed, Termination::external(None, reason), env.now);
            return None;
        }
        // A retry keeps the cause of the wait.
        if self.status.state < TaskState::Preparing {
            self.advance(TaskState::Preparing, "", env.now);
        }
        Some(TaskAction::Prepare(self.task))
    }

    /// Starts a created container, unless the task should stay `Ready` or is blocked.
    fn step_created(
        &mut self,
        assigned: &AssignedTask,
        blocked: Option<&str>,
        seen: &ObservedContainer,
        env: &NodeEnv,
    ) -> Option<TaskAction> {
        let has_lost_files = seen.boot != env.boot && !self.is_prepared;
        if self.status.state < TaskState::Ready || has_lost_files {
            // The agent stopped before it recorded the container's creation, or a reboot has deleted the secret files
            // and the sockets that the container mounts. The preparation is repeated, and keeps the container.
            self.advance(TaskState::Preparing, "", env.now);
            return Some(TaskAction::Prepare(self.task));
        }
        if data::has_outdated_volumes(assigned, seen) {
            // The container has never run, so it may be created again.
            self.started = None;
            return Some(TaskAction::Remove(self.task, seen.id.clone()));
        }
        if assigned.desired == DesiredState::Ready {
            self.advance(TaskState::Ready, "", env.now);
            return None;
        }
        if let Some(message) = blocked {
            self.advance(TaskState::Ready, message, env.now);
            return None;
        }
        self.advance(TaskState::Starting, "", env.now);
        // Record the start before it happens. From here on, a missing container fails the task, so the task
        // never runs twice.
        self.started = Some(env.run_environment());
        Some(TaskAction::Start(self.task, seen.id.clone()))
    }

    /// Steps a task that should stop: stops its container, ends the task, then removes the container.
    /// `assigned` is `None` if the managers have removed the task.
    fn step_stopped(
        &mut self,
        assigned: Option<&AssignedTask>,
        container: Option<&ObservedContainer>,
        env: &NodeEnv,
    ) -> Option<TaskAction> {
        let running = container.filter(|seen| seen.state == ContainerState::Running);
        if let Some(seen) = running {
            if self.stop_cause.is_none() {
                self.stop_cause = Some(StopCause::Requested);
                self.advance(self.status.state, "stopping", env.now);
            }
            return Some(TaskAction::Stop(self.task, seen.id.clone()));
        }
        if !self.status.state.is_terminal() {
            self.shut_down(assigned, container, env.now);
        }
        let seen = container.filter(|seen| seen.state != ContainerState::Removing)?;
        let keep_for_logs = assigned.is_some_and(|assigned| assigned.desired == DesiredState::Shutdown);
        if keep_for_logs && seen.state == ContainerState::Exited {
            // Keep the exited container for its logs until the managers remove the task.
            return None;
        }
        Some(TaskAction::Remove(self.task, seen.id.clone()))
    }

    /// Ends the task as `Shutdown`, with the managers' reason for the stop.
    fn shut_down(
        &mut self,
        assigned: Option<&AssignedTask>,
        container: Option<&ObservedContainer>,
        now: Timestamp,
    ) {
        let reason = assigned.and_then(|assigned| assigned.stop_reason.clone());
        let message = reason
            .as_ref()
            .map_or_else(|| "shutdown".to_owned(), ToString::to_string);
        let termination = Termination {
            exit_code: container.and_then(|seen| seen.exit_code),
            fault: Fault::None,
            message,
            reason,
        };
        self.end(TaskState::Shutdown, termination, now);
    }
}

#[cfg(test)]
mod tests;
