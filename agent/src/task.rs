//! The life of one task on this node: pure. From what is asked and what is seen follow the next state and at most one
//! thing to do.
//!
//! A task only moves forward. It ends by what its container did or by an explicit word, never because an assignment is
//! absent or an Engine is silent.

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

/// First wait before something is tried again with an Engine that did not answer.
pub const RETRY_FIRST_MS: u64 = 500;
/// Longest such wait.
pub const RETRY_MAX_MS: u64 = 10_000;
/// Starts that may miss something before the task failed.
const START_TRIES_MAX: u32 = 3;

/// What the agent remembers of a task. Durable but for what is under way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Which.
    pub task: TaskId,
    /// Newest status; its version counts the changes made here.
    pub status: TaskStatus,
    /// Under which boot and which life of the Engine its container was last seen running.
    pub started: Option<Started>,
    /// Set once its container is being stopped.
    pub ending: Option<Ending>,
    /// How far the hooks after its start are.
    #[serde(default)]
    pub post_start: PostStart,
    /// What is under way.
    #[serde(skip)]
    pub job: Option<Job>,
    /// Tries in a row that the Engine did not answer.
    #[serde(skip)]
    pub tries: u32,
    /// Nothing is tried before.
    #[serde(skip)]
    pub not_before: Option<Timestamp>,
    /// Something that does not end it and should be known while it runs.
    #[serde(skip)]
    pub warning: String,
    /// Since when its container is seen killed by somebody.
    #[serde(skip)]
    pub killed_since: Option<Timestamp>,
}

/// Where a container ran.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// Boot of the host.
    pub boot: String,
    /// Life of the Engine.
    pub instance: String,
}

/// How far the hooks after a start are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PostStart {
    /// None has begun.
    #[default]
    Waits,
    /// They run, or did when the agent stopped: nobody knows how they ended then.
    Begun,
    /// All have run, or there are none.
    Done,
}

/// Why a container is being stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// By the managers' word.
    Word,
    /// Its health check failed: the last output.
    Unhealthy(String),
    /// A hook after its start failed: which, and how.
    Hook(String),
    /// The agent stopped while they ran.
    Interrupted,
}

/// What is true of the node at this moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct World {
    /// The agent's time.
    pub now: Timestamp,
    /// Boot of the host.
    pub boot: String,
    /// Life of the Engine; none while it is silent or was not looked at yet.
    pub instance: Option<String>,
}

/// What is wanted of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted<'a> {
    /// As assigned; whether the task whose place it inherits is out of the way.
    Assigned(&'a Assigned, Predecessor<'a>),
    /// The managers said it is to go.
    Gone,
}

/// Whether a task's place is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Predecessor<'a> {
    /// There is none, or its container is gone.
    Gone,
    /// Its container is still there.
    Present(TaskId),
    /// A container that is in no assignment runs with one of the task's volumes. This happens after a restore.
    HoldsVolume {
        /// The container's name.
        container: &'a str,
        /// The volume's name.
        volume: &'a str,
    },
}

impl Record {
    /// A task that was just heard of.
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

    /// A task the managers know more of than we do: one that ended is not run again, one that ran has run.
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

    /// Moves on to a state, or says something new in the same; never back.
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

    /// Takes in what came of a job.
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
                // A start that was put off never ran, so the container may be created again.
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
            // The container or its network vanished under the start: what is seen next says which, within reason.
            Some(Job::Start) if matches!(error, EngineError::Missing(_)) && self.tries < START_TRIES_MAX => {
                self.tries += 1;
                self.not_before = Some(now + RETRY_FIRST_MS);
                self.go(self.status.state, &words, now);
            }
            Some(Job::Prepare) => self.end(TaskState::Rejected, End::own(words), now),
            Some(Job::Start) => self.end(TaskState::Failed, End::own(words), now),
            Some(Job::PostStart) => self.ending = Some(Ending::Hook(words)),
            _ => {
                // A stop or a removal that was refused is tried again: the word still stands.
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

    /// Decides what is next for the task.
    pub fn step(
        &mut self,
        wanted: Wanted<'_>,
        container: Option<&Observed>,
        world: &World,
    ) -> Option<Action> {
        let instance = world.instance.as_deref()?;
        if self.job.is_some() {
            if let Some(seen) = container.filter(|_| self.job == Some(Job::PostStart)) {
                // A container may fall ill while its hooks run.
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

    /// Hooks run once: where nobody knows how far they came, another task does it all anew.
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
            // A host that lost its Engine's state lost it by the reboot, not by hand.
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
            // Made by an agent that did not live to say so: the rest of its preparation is repeated.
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
        // From here on a missing container is one that ran: a task is never run twice.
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
            // It stays for its logs until the managers forget the task.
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
