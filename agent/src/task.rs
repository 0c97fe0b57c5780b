//! The state machine of one task on this node.
//!
//! `Record::step` takes the desired state and the observed container, advances the task's status and returns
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
mod end;
mod notice;
mod shutdown;

use serde::{Deserialize, Serialize};
use shoal_proto::id::TaskId;
use shoal_proto::reason::Reason;
use shoal_proto::task::{DesiredState, Fault, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;

pub use self::action::{Action, Job, Outcome};
use self::end::{End, cut};
pub use self::shutdown::ShutdownPhase;
use crate::assignments::Assigned;
use crate::engine::{ContainerState, EngineError, Observed};

/// Base delay of the exponential backoff for retrying a job, for example while the Engine is unresponsive.
pub const RETRY_FIRST_MS: u64 = 500;
/// Maximum retry delay.
pub const RETRY_MAX_MS: u64 = 10_000;
/// How often a start is retried when the container or its network is missing, before the task fails.
const START_TRIES_MAX: u32 = 3;

/// The agent's state for one task. It is persisted, except for the job in progress and other transient
/// fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The task id.
    pub task: TaskId,
    /// The latest status. Its version counts the changes made on this node.
    pub status: TaskStatus,
    /// The host boot and Engine instance under which the container was started or last seen running.
    pub started: Option<Started>,
    /// Why the container is being stopped, once a stop has begun.
    pub ending: Option<Ending>,
    /// Progress of the `post_start` hooks.
    #[serde(default)]
    pub post_start: PostStart,
    /// The job in progress.
    #[serde(skip)]
    pub job: Option<Job>,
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
}

/// The environment that a container ran in, used to detect host reboots and Engine restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// The host's boot id.
    pub boot: String,
    /// The Engine instance id.
    pub instance: String,
}

/// Progress of a task's `post_start` hooks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PostStart {
    /// No hook has started.
    #[default]
    Waits,
    /// The hooks are running, or were running when the agent stopped. In the latter case their result is
    /// unknown.
    Begun,
    /// All hooks have finished, or the task has none.
    Done,
}

/// Why a container is being stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// The managers requested the stop.
    Word,
    /// The health check failed. Holds its last output.
    Unhealthy(String),
    /// A `post_start` hook failed. Holds the error message, which names the hook.
    Hook(String),
    /// The agent stopped while the `post_start` hooks were running.
    Interrupted,
}

/// Node-wide inputs to a reconcile pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct World {
    /// The agent's current time.
    pub now: Timestamp,
    /// The host's boot id.
    pub boot: String,
    /// An id that changes when an Engine restart stops its containers. `None` while the Engine is
    /// unresponsive or has not been polled yet.
    pub instance: Option<String>,
}

/// The desired state of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted<'a> {
    /// The task's assignment, and the state of the predecessor that must be gone before it starts.
    Assigned(&'a Assigned, Predecessor<'a>),
    /// The managers have removed the task.
    Gone,
}

/// Whether another container blocks a task from starting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Predecessor<'a> {
    /// The task has no predecessor, or the predecessor's container is gone.
    Gone,
    /// The container of this predecessor task is still running or may yet run.
    Present(TaskId),
    /// An unassigned container is running with one of the task's volumes. This happens after a cluster
    /// restore.
    HoldsVolume {
        /// The container's name.
        container: &'a str,
        /// The volume's name.
        volume: &'a str,
    },
}

impl Record {
    /// Creates the record of a new task, in the `Accepted` state.
    #[must_use]
    pub fn new(task: TaskId, now: Timestamp) -> Self {
        let mut record = Self {
            task,
            status: TaskStatus::default(),
            started: None,
            ending: None,
            post_start: PostStart::Waits,
            job: None,
            tries: 0,
            not_before: None,
            warning: String::new(),
            killed_since: None,
        };
        record.go(TaskState::Accepted, "", now);
        record
    }

    /// Creates a record from the status that the managers hold. A task that is past `Ready` keeps that status
    /// and counts as started, so it is never run again.
    #[must_use]
    pub fn resume(task: TaskId, known: &TaskStatus, world: &World) -> Self {
        let mut record = Self::new(task, world.now);
        if known.state > TaskState::Ready {
            record.status = known.clone();
            if known.state >= TaskState::Running {
                record.post_start = PostStart::Done;
            }
            let instance = world.instance.clone().unwrap_or_default();
            record.started = Some(Started {
                boot: world.boot.clone(),
                instance,
            });
        }
        record
    }

    /// Advances to `state`, or updates the message within the current state. Ignores a transition backwards
    /// or out of a terminal state.
    fn go(&mut self, state: TaskState, message: &str, now: Timestamp) {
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
        status.message = cut(message);
        status.version += 1;
    }

    fn end(&mut self, state: TaskState, end: End, now: Timestamp) {
        if self.status.state.is_terminal() {
            return;
        }
        self.status.fault = end.fault;
        self.status.exit_code = end.exit_code.or(self.status.exit_code);
        self.status.healthy = None;
        let message = end.message.clone();
        self.status.reason = end.reason.map(Box::new);
        self.go(state, &message, now);
    }

    /// Applies a job's outcome. Every outcome except a progress update completes the job.
    pub fn outcome(&mut self, outcome: Outcome, now: Timestamp) {
        match outcome {
            Outcome::Progress(words) => {
                let state = self.status.state;
                return self.go(state, &words, now);
            }
            Outcome::Prepared(container) => {
                self.status.container = Some(container.as_str().into());
                self.tries = 0;
                self.go(TaskState::Ready, "", now);
            }
            Outcome::Done => {
                self.tries = 0;
                if self.job == Some(Job::PostStart) {
                    self.post_start = PostStart::Done;
                }
            }
            Outcome::Failed(error) => self.failed(&error, now),
            Outcome::Later(words) => {
                // A deferred start never ran, so the container may be recreated.
                if self.job == Some(Job::Start) {
                    self.started = None;
                }
                self.later(&words, now);
            }
            Outcome::Cancelled => {}
        }
        self.job = None;
    }

    fn failed(&mut self, error: &EngineError, now: Timestamp) {
        let words = error.to_string();
        if error.is_silence() {
            if self.job == Some(Job::PostStart) {
                self.post_start = PostStart::Waits;
            }
            self.tries += 1;
            let wait_ms = RETRY_FIRST_MS
                .saturating_mul(1 << self.tries.min(10))
                .min(RETRY_MAX_MS);
            self.not_before = Some(now + wait_ms);
            return self.go(self.status.state, &words, now);
        }
        match self.job {
            // The container or its network disappeared during the start. Retry a limited number of times; the
            // next observation shows which of them is missing.
            Some(Job::Start) if matches!(error, EngineError::Missing(_)) && self.tries < START_TRIES_MAX => {
                self.tries += 1;
                self.not_before = Some(now + RETRY_FIRST_MS);
                self.go(self.status.state, &words, now);
            }
            Some(Job::Prepare) => self.end(TaskState::Rejected, End::own(words), now),
            Some(Job::Start) => self.end(TaskState::Failed, End::own(words), now),
            Some(Job::PostStart) => self.ending = Some(Ending::Hook(words)),
            _ => {
                // Retry a rejected stop or removal, because the desired state has not changed.
                self.tries += 1;
                self.not_before = Some(now + RETRY_MAX_MS);
                self.go(self.status.state, &words, now);
            }
        }
    }

    fn later(&mut self, words: &str, now: Timestamp) {
        let wait_ms = RETRY_FIRST_MS
            .saturating_mul(1 << self.tries.min(10))
            .min(RETRY_MAX_MS);
        self.tries += 1;
        self.not_before = Some(now + wait_ms);
        let why = Some(&self.warning).filter(|why| !why.is_empty());
        let words = why.map_or_else(|| words.to_owned(), |why| format!("{words}: {why}"));
        self.go(self.status.state, &words, now);
    }

    /// Advances the state machine and returns the next action, if any. Makes no change while the Engine is
    /// unresponsive.
    pub fn step(
        &mut self,
        wanted: Wanted<'_>,
        container: Option<&Observed>,
        world: &World,
    ) -> Option<Action> {
        let instance = world.instance.as_deref()?;
        if self.job.is_some() {
            if let Some(seen) = container.filter(|_| self.job == Some(Job::PostStart)) {
                // A container can become unhealthy while its hooks are running.
                self.notice(wanted, seen, world, instance);
            }
            return self.while_busy(wanted);
        }
        if let Some(seen) = container {
            self.notice(wanted, seen, world, instance);
        }
        if self.not_before.is_some_and(|then| then > world.now) {
            return None;
        }
        let action = match wanted {
            Wanted::Assigned(assigned, predecessor) if assigned.desired.wants_to_run() => {
                self.toward_running(assigned, predecessor, container, world)
            }
            Wanted::Assigned(assigned, _) => self.toward_stopped(Some(assigned), container, world),
            Wanted::Gone => self.toward_stopped(None, container, world),
        };
        self.job = action.as_ref().and_then(Action::job);
        action
    }

    fn while_busy(&self, wanted: Wanted<'_>) -> Option<Action> {
        let stays = matches!(wanted, Wanted::Assigned(assigned, _) if assigned.desired.wants_to_run());
        let may_be_left = matches!(self.job, Some(Job::Prepare | Job::PostStart));
        let stays = stays && self.ending.is_none();
        (may_be_left && !stays).then_some(Action::Cancel(self.task))
    }

    fn toward_running(
        &mut self,
        assigned: &Assigned,
        predecessor: Predecessor<'_>,
        container: Option<&Observed>,
        world: &World,
    ) -> Option<Action> {
        if self.status.state.is_terminal() {
            return None;
        }
        let Some(seen) = container else {
            return self.without_container(world);
        };
        match (seen.state, &self.ending) {
            (ContainerState::Running, Some(_)) => Some(Action::Stop(self.task, seen.id.clone())),
            (ContainerState::Running, None) if self.has_hooks_left(assigned) => {
                Some(self.run_hooks(&seen.id))
            }
            (ContainerState::Created, _) => self.when_ready(assigned, predecessor, &seen.id, world),
            _ => None,
        }
    }

    /// Starts the `post_start` hooks. If an agent restart interrupted them, their progress is unknown, so
    /// this stops the task instead and its replacement runs them from the beginning.
    fn run_hooks(&mut self, container: &str) -> Action {
        let container = container.to_owned();
        if self.post_start == PostStart::Begun {
            self.ending = Some(Ending::Interrupted);
            return Action::Stop(self.task, container);
        }
        self.post_start = PostStart::Begun;
        Action::PostStart(self.task, container)
    }

    fn without_container(&mut self, world: &World) -> Option<Action> {
        if let Some(started) = &self.started {
            // After a reboot, attribute the missing container to the reboot instead of a manual removal.
            let rebooted = started.boot != world.boot;
            let reason = if rebooted {
                Reason::HostRebooted
            } else {
                Reason::ContainerGone
            };
            self.end(TaskState::Failed, End::of_others(None, reason), world.now);
            return None;
        }
        self.go(TaskState::Preparing, "", world.now);
        Some(Action::Prepare(self.task))
    }

    fn when_ready(
        &mut self,
        assigned: &Assigned,
        predecessor: Predecessor<'_>,
        container: &str,
        world: &World,
    ) -> Option<Action> {
        if self.status.state < TaskState::Ready {
            // The agent stopped after creating the container but before recording that. Repeat the
            // preparation to complete it.
            self.go(TaskState::Preparing, "", world.now);
            return Some(Action::Prepare(self.task));
        }
        if assigned.desired == DesiredState::Ready {
            self.go(TaskState::Ready, "", world.now);
            return None;
        }
        let waiting = match predecessor {
            Predecessor::Gone => None,
            Predecessor::Present(task) => Some(format!("waits for the container of task {task} to be gone")),
            Predecessor::HoldsVolume { container, volume } => Some(format!(
                "waits for volume {volume}, which container {container} uses; the managers do not know that container, and \
                 `shoal cluster purge` removes it"
            )),
        };
        if let Some(message) = waiting {
            self.go(TaskState::Ready, &message, world.now);
            return None;
        }
        self.go(TaskState::Starting, "", world.now);
        // Record the start before it happens. From here on, a missing container fails the task, so the task
        // never runs twice.
        let instance = world.instance.clone().unwrap_or_default();
        self.started = Some(Started {
            boot: world.boot.clone(),
            instance,
        });
        Some(Action::Start(self.task, container.to_owned()))
    }

    fn toward_stopped(
        &mut self,
        assigned: Option<&Assigned>,
        container: Option<&Observed>,
        world: &World,
    ) -> Option<Action> {
        let running = container.filter(|seen| seen.state == ContainerState::Running);
        if let Some(seen) = running {
            if self.ending.is_none() {
                self.ending = Some(Ending::Word);
                let state = self.status.state;
                self.go(state, "stopping", world.now);
            }
            return Some(Action::Stop(self.task, seen.id.clone()));
        }
        if !self.status.state.is_terminal() {
            self.shut_down(assigned, container, world.now);
        }
        let seen = container.filter(|seen| seen.state != ContainerState::Removing)?;
        let history = assigned.is_some_and(|assigned| assigned.desired == DesiredState::Shutdown);
        if history && seen.state == ContainerState::Exited {
            // Keep the exited container for its logs until the managers remove the task.
            return None;
        }
        Some(Action::Remove(self.task, seen.id.clone()))
    }

    fn shut_down(&mut self, assigned: Option<&Assigned>, container: Option<&Observed>, now: Timestamp) {
        let reason = assigned.and_then(|assigned| assigned.stop_reason.clone());
        let message = reason
            .as_ref()
            .map_or_else(|| "shutdown".to_owned(), ToString::to_string);
        let end = End {
            exit_code: container.and_then(|seen| seen.exit_code),
            fault: Fault::None,
            message,
            reason,
        };
        self.end(TaskState::Shutdown, end, now);
    }
}

#[cfg(test)]
#[path = "task_test.rs"]
mod tests;
