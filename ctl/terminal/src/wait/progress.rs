//! Prepares the progress of a service, a service removal or a node drain for display, from the managers' service and
//! task listings. The managers decide whether a service has converged, and what its tasks wait for. Does no I/O.
//!
//! Progress is counted in slots. A slot is one replica of a service, such as `web.2`, and is filled by one
//! task after another. A task's `plan` holds the managers' decisions about it, and its `status` the observed
//! state.
//!
//! A revision is one version of a service's task template, and a task is up to date if it matches the desired
//! one. A rollout is an update or rollback to another revision. A release is a canary or blue-green rollout,
//! which runs the new tasks alongside the old ones until it is promoted.

mod changing;
mod drain;
mod health;
mod job;
mod previous_release;
mod release;
mod text;
mod writer;

use std::collections::{BTreeMap, BTreeSet};

use shoal_client::api::{ServiceRow, TaskRow};
use shoal_client::view::task::note;
use shoal_proto::object::convergence::{
    Convergence, ObservedTask as _, ServiceProgress, newest_per_slot, per_slot,
};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_text::escape;
use shoal_text::words::text_or_empty;

pub use changing::ChangingTask;
pub use drain::for_drain;
pub(super) use health::hold_if_impaired;
pub use release::ReleaseStatus;
pub(super) use text::without_numbers;

/// A snapshot of the progress of one service or draining node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// Id of the service or node.
    pub id: String,
    /// Name of the service or node.
    pub name: String,
    /// Number of slots that have reached the desired state.
    pub done: u64,
    /// Number of slots that must reach it.
    pub total: u64,
    /// The desired state, which `done` counts.
    pub phase: Phase,
    /// Status of each slot, in slot order.
    pub slots: Vec<SlotStatus>,
    pub state: ProgressState,
    /// Milliseconds left in the monitor period, during which all slots are up to date but may still fail.
    /// `None` outside that period.
    pub monitor_ms: Option<u64>,
    /// The most recent failed task of the revision being rolled out. Its log may explain the failure.
    pub failed: Option<TaskFailure>,
    /// Whether tasks are in a crash loop that no update policy will end.
    pub is_crashing: bool,
    /// The cluster's response to a failed update (rollback or pause), with the commands that the operator can
    /// run next.
    pub decision: Option<String>,
    /// The nodes that are down and have unfinished tasks of the service. Those tasks neither count nor delay the wait.
    pub down_nodes: BTreeSet<String>,
    /// The canary or blue-green release, until it is promoted.
    pub release: Option<ReleaseStatus>,
    /// The tasks that are changing, failed ones first.
    pub changing: Vec<ChangingTask>,
    /// The slots that the latest rollout has replaced.
    pub replaced: BTreeSet<SlotKey>,
    /// The wait between two batches of the rollout.
    pub batch_wait: Option<&'static str>,
    /// The managers' reason why the update starts no further slot.
    pub update_wait: Option<String>,
    /// The reason for waiting although the tasks run.
    pub hold: Option<String>,
    /// The service's health, if it is degraded or down.
    pub problem: Option<String>,
    /// Whether the wait continues only for that problem, which no task that the request started is about to end.
    pub is_impaired: bool,
    /// A clause that qualifies a success, such as `web is degraded`.
    pub caveat: Option<String>,
    /// Whether the request left the service's tasks as they were.
    pub is_unchanged: bool,
}

/// The state that the slots must reach.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Phase {
    /// Running, outside a rollout.
    #[default]
    Running,
    /// Running the new revision.
    Updated,
    /// Running the previous revision again.
    RolledBack,
    /// Completed, for a job.
    Completed,
    /// Left to its schedule, for a job.
    Scheduled,
    /// Stopped, for a removed service.
    Stopped,
    /// Moved to another node, for a drain.
    Moved,
}

impl Phase {
    /// Returns the label that follows the slot count.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Updated => "updated",
            Self::RolledBack => "rolled back",
            Self::Completed => "completed",
            Self::Scheduled => "scheduled",
            Self::Stopped => "stopped",
            Self::Moved => "moved away",
        }
    }
}

/// A task that failed or was rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFailure {
    /// The task's id.
    pub task: String,
    /// Task name, such as `web.1`.
    pub name: String,
    /// The node, the exit code and the reason, as a sentence.
    pub message: String,
    /// Equal for tasks that failed in the same way.
    pub cause: String,
    /// Whether the task had a container, and so may have a log.
    pub has_log: bool,
    /// Whether the task ended before its process existed, as after a failed pull.
    pub could_not_start: bool,
    /// Whether a later task of the same revision is running or has completed in the slot.
    pub is_recovered: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotStatus {
    /// `web.1`, or `web on h1` for a global service.
    pub slot: String,
    /// State of the slot's newest task.
    pub state: TaskState,
    /// Whether the task should stop but has not terminated yet.
    pub is_stopping: bool,
    /// Whether the task's node is down and the task cannot be replaced on another. `state` is then out of date.
    pub is_stranded: bool,
    /// The agent's progress message, the reason the task is pending, or its error. May be empty.
    pub note: String,
    /// Whether the note is a live progress message from the agent. Such a message starts with a state that is
    /// newer than the stored one.
    pub is_live: bool,
    /// Whether the task waits for its restart delay.
    pub is_delayed: bool,
    /// Id of the newest task, used to fetch its log.
    pub task: String,
}

/// The overall state of a service during a wait.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ProgressState {
    /// The service is still converging.
    #[default]
    InProgress,
    /// All desired tasks are running, and no others.
    Converged,
    /// The update failed, and the previous revision is running again.
    RolledBack(String),
    /// The update is paused until the operator acts.
    Paused(String),
    /// Tasks failed and will not be retried.
    Failed(String),
    /// A release is at a manual pause. Holds the commands that promote and abort it.
    AwaitingPromotion(String),
    /// The service is waiting for a dependency, or for its stack's other blue-green services. Holds the words that
    /// follow `web is`.
    Blocked(String),
}

impl ProgressState {
    pub(super) const fn converged_if(is_done: bool) -> Self {
        if is_done {
            Self::Converged
        } else {
            Self::InProgress
        }
    }

    /// Returns true if the service can still make progress without the operator.
    pub const fn is_pending(&self) -> bool {
        matches!(self, Self::InProgress | Self::Blocked(_))
    }
}

/// Computes the progress of a service from all of its tasks.
pub fn for_service(row: &ServiceRow, tasks: &[TaskRow]) -> Progress {
    let progress = match (&row.service.job, row.service.unpromoted_release()) {
        (Some(job), _) => job::for_job(row, job, tasks),
        (None, Some(release)) => release::for_release(row, release, tasks),
        (None, None) => for_replicas(row, tasks),
    };
    let progress = writer::qualify(progress, tasks, row.service.wants_no_replicas());
    changing::with_rows(health::qualify(progress, row, tasks), tasks)
}

/// Computes the progress of a service that is neither a job nor in an unpromoted release.
fn for_replicas(row: &ServiceRow, tasks: &[TaskRow]) -> Progress {
    let failed = release::failed_check(row, tasks).or_else(|| relevant_failure(row, tasks));
    let tasks: &[TaskRow] = &Vec::from_iter(tasks.iter().filter(|row| row.is_replica()).cloned());
    let progress = row
        .progress
        .unwrap_or_else(|| previous_release::progress(row, tasks));
    let state = describe_state(row, progress, tasks);
    // Show the newest task of each slot, or its stopping task if the slot or a replica set is being removed.
    let mut shown = stopping(tasks);
    shown.extend(newest_per_slot(tasks));
    shown.extend(release::retiring(tasks));
    let slots = shown.values().map(|t| slot_status(t)).collect();
    let latest = row.service.rollout.as_ref();
    let rollout = latest.filter(|rollout| rollout.state != RolloutState::Completed);
    Progress {
        id: row.service.id.to_string(),
        name: row.service.name.clone(),
        done: progress.done_slots,
        total: row.desired,
        phase: match rollout.map(|rollout| rollout.direction) {
            None => Phase::Running,
            Some(RolloutDirection::Update) => Phase::Updated,
            Some(RolloutDirection::Rollback) => Phase::RolledBack,
        },
        slots,
        // Whole seconds, so that not every poll counts as a change.
        monitor_ms: row
            .monitor_left_ms
            .filter(|ms| *ms > 0 && state == ProgressState::InProgress)
            .map(|ms| ms.next_multiple_of(1_000)),
        state,
        decision: safety_wait(tasks)
            .or_else(|| decision(row, failed.as_ref()))
            .or_else(|| stop_first_notice(row)),
        failed,
        replaced: latest
            .map(|rollout| changing::replaced_slots(rollout, tasks))
            .unwrap_or_default(),
        batch_wait: rollout
            .filter(|rollout| rollout.batch_done_at.is_some())
            .map(|rollout| {
                let policy = match rollout.direction {
                    RolloutDirection::Update => &row.service.settings.update,
                    RolloutDirection::Rollback => &row.service.settings.rollback,
                };
                match policy.delay_ms {
                    0 => "monitoring the first batch before the next one starts",
                    _ => "waiting for the delay between batches",
                }
            }),
        update_wait: rollout
            .filter(|it| (it.direction, it.state) == (RolloutDirection::Update, RolloutState::Running))
            .and_then(|rollout| Some(rollout.reason.as_ref()?.to_string())),
        is_crashing: row.status.crashing > 0 && rollout.is_none(),
        down_nodes: down_nodes(tasks.iter()),
        ..Progress::default()
    }
}

/// Announces that a start-first rollout has no room for an old and a new task side by side.
fn stop_first_notice(row: &ServiceRow) -> Option<String> {
    let rollout = row
        .service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.state == RolloutState::Running)?;
    let (name, reason) = (&row.service.name, rollout.stop_first.as_ref()?);
    Some(escape::line(&format!(
        "{name}: each old task stops before its replacement starts: {reason}"
    )))
}

/// Describes the first running task that the managers keep from being replaced.
fn safety_wait(tasks: &[TaskRow]) -> Option<String> {
    let held = tasks.iter().find(|row| {
        row.is_settled()
            && matches!(
                row.task.plan.pending.as_deref(),
                Some(Reason::StopWaits { .. } | Reason::MinAvailable { .. } | Reason::Other(_))
            )
    })?;
    Some(escape::line(&format!("{}: {}", held.service, note(held))))
}

fn down_nodes<'a>(tasks: impl Iterator<Item = &'a TaskRow>) -> BTreeSet<String> {
    tasks
        .filter(|row| !row.is_status_known())
        .map(|row| row.node.clone())
        .collect()
}

/// Returns the message for a rollback or pause that the cluster started by itself. Returns `None` if an
/// operator requested it. Omits the reason if there is a failed task, whose own message has it.
fn decision(row: &ServiceRow, failed: Option<&TaskFailure>) -> Option<String> {
    let (name, rollout) = (&row.service.name, row.service.rollout.as_ref()?);
    let reason = rollout
        .reason
        .as_ref()
        .filter(|reason| !matches!(reason, Reason::Operator(_)))?;
    let text = match (rollout.direction, rollout.state) {
        (RolloutDirection::Rollback, RolloutState::Running) if failed.is_some() => {
            format!("{name}: rolling back")
        }
        (RolloutDirection::Rollback, RolloutState::Running) => {
            format!("{name}: rolling back, because {reason}")
        }
        (RolloutDirection::Update, RolloutState::Paused)
            if matches!(reason, Reason::TooManyFailures { .. }) =>
        {
            format!(
                "{name}: the update is paused; undo it with `shoal service rollback {name}`, or continue \
                 it with `shoal service update --continue {name}`"
            )
        }
        _ => return None,
    };
    Some(escape::line(&text))
}

/// Returns the most recent failure of the desired revision or, during and after an automatic rollback, of the
/// revision that caused the rollback.
fn relevant_failure(row: &ServiceRow, tasks: &[TaskRow]) -> Option<TaskFailure> {
    let rollout = row.service.rollout.as_ref();
    let started_at = rollout.map(|rollout| rollout.started_at).unwrap_or_default();
    let is_current = |t: &&TaskRow| t.up_to_date && t.task.status.since >= started_at;
    let current_failure = || last_failed(tasks.iter().filter(is_current));
    // A paused rollback has itself failed, so its own tasks are the relevant ones.
    let rollback = rollout.filter(|rollout| {
        let is_automatic = !matches!(rollout.reason, None | Some(Reason::Operator(_)));
        rollout.direction == RolloutDirection::Rollback
            && is_automatic
            && rollout.state != RolloutState::Paused
    });
    match rollback {
        // Report the failure that caused the rollback, unless the restored tasks crash after it has
        // completed.
        Some(rollback) if rollback.state == RolloutState::Running || row.status.crashing == 0 => {
            let cause = last_failed(tasks.iter().filter(|t| t.task.plan.revision == rollback.from));
            cause
                .map(|failure| TaskFailure {
                    is_recovered: rollback.state == RolloutState::Completed,
                    ..failure
                })
                .or_else(current_failure)
        }
        _ => current_failure(),
    }
}

/// Returns the most recent failed or rejected task among `tasks`.
pub(crate) fn last_failed<'a>(tasks: impl Iterator<Item = &'a TaskRow>) -> Option<TaskFailure> {
    let tasks: Vec<&TaskRow> = tasks.collect();
    let failed = tasks
        .iter()
        .filter(|row| matches!(row.task.status.state, TaskState::Failed | TaskState::Rejected));
    let last = failed.max_by_key(|row| (row.task.status.since, row.task.id))?;
    let name = last.name();
    let status = &last.task.status;
    let note = note(last);
    let code = status
        .exit_code
        // Omits code 0: a container that is stopped after a failed health check often exits cleanly.
        .filter(|code| *code != 0 && !note.contains(&format!("exit code {code}")));
    let code = code
        .map(|code| format!(" with exit code {code}"))
        .unwrap_or_default();
    let message = format!("{name} {} on {}{code}: {note}", status.state, last.node);
    let recovers = |row: &&TaskRow| {
        let is_later = row.task.plan.slot == last.task.plan.slot && row.task.id > last.task.id;
        is_later && matches!(row.task.status.state, TaskState::Running | TaskState::Complete)
    };
    Some(TaskFailure {
        task: last.task.id.to_string(),
        name,
        message: escape::line(message.trim_end_matches(": ")),
        cause: format!("{:?} {}", status.exit_code, without_numbers(&note)),
        has_log: status.container.is_some(),
        could_not_start: status.running_since.is_none() && status.exit_code.is_none(),
        is_recovered: tasks.iter().any(recovers),
    })
}

/// Computes the progress of a service removal. Returns `None` once no task records remain.
pub fn for_removal(id: &str, tasks: &[TaskRow]) -> Option<Progress> {
    // In each slot, prefer a task that may still have a container, and then the newest.
    let task_by_slot = per_slot(tasks.iter().filter(|row| row.is_status_known()), |row| {
        (row.is_alive(), row.task.id)
    });
    let remaining = task_by_slot.values().filter(|row| row.is_alive()).count() as u64;
    let total = task_by_slot.len() as u64;
    // A task that never got a node has nothing to stop.
    let assigned = task_by_slot.values().filter(|row| row.task.plan.node.is_some());
    let progress = Progress {
        id: id.to_owned(),
        name: tasks.first()?.service.clone(),
        done: total - remaining,
        total,
        phase: Phase::Stopped,
        slots: assigned.map(|row| slot_status(row)).collect(),
        state: ProgressState::converged_if(remaining == 0),
        down_nodes: down_nodes(tasks.iter()),
        ..Progress::default()
    };
    Some(changing::with_rows(writer::qualify(progress, tasks, true), tasks))
}

/// Returns, for each slot, the newest task that is marked for removal but may still have a container.
fn stopping(tasks: &[TaskRow]) -> BTreeMap<SlotKey, &TaskRow> {
    let is_leaving =
        |t: &&TaskRow| t.task.plan.desired == DesiredState::Remove && t.is_alive() && t.is_status_known();
    per_slot(tasks.iter().filter(is_leaving), |row| row.task.id)
}

/// Adds the names and reasons to the managers' verdict.
fn describe_state(row: &ServiceRow, progress: ServiceProgress, tasks: &[TaskRow]) -> ProgressState {
    let service = &row.service;
    let reason = text_or_empty(
        service
            .rollout
            .as_ref()
            .and_then(|rollout| rollout.reason.as_ref()),
    );
    match progress.state {
        Convergence::InProgress => ProgressState::InProgress,
        Convergence::Converged => ProgressState::Converged,
        Convergence::Paused if service.has_failed_to_leave_good_revision() => ProgressState::Paused(format!(
            "{reason}; to return to the version that worked, run `shoal service rollback {}`",
            service.name
        )),
        Convergence::Paused => ProgressState::Paused(reason),
        Convergence::RolledBack => ProgressState::RolledBack(reason),
        Convergence::Blocked => {
            let names = Vec::from_iter(
                service
                    .waits_for
                    .iter()
                    .map(|dependency| dependency.service.as_str()),
            );
            ProgressState::Blocked(format!("waiting for {}", names.join(", ")))
        }
        // The tasks are a later read. If the task is gone, the service has changed since the verdict.
        Convergence::Failed => {
            let failed = tasks.iter().find(|row| Some(row.task.id) == progress.failed_task);
            failed.map_or(ProgressState::InProgress, |row| {
                let (status, reason) = (slot_status(row), text_or_empty(row.final_stop_reason()));
                ProgressState::Failed(format!("{} {}; {reason}", status.slot, status.describe()))
            })
        }
    }
}

pub(crate) fn slot_status(row: &TaskRow) -> SlotStatus {
    let task = &row.task;
    let slot = match task.plan.slot {
        SlotKey::Number(_) => row.name(),
        SlotKey::Node(_) if row.node.is_empty() => row.service.clone(),
        SlotKey::Node(_) => format!("{} on {}", row.service, row.node),
    };
    let note = note(row);
    SlotStatus {
        slot,
        state: row.current_state(),
        is_stopping: !task.plan.desired.wants_to_run() && !task.status.state.is_terminal(),
        is_stranded: !row.is_status_known()
            && task.plan.desired.wants_to_run()
            && task.plan.pending.is_some(),
        is_live: !note.is_empty() && note == row.progress,
        is_delayed: row.is_delayed(),
        note,
        task: task.id.to_string(),
    }
}

#[cfg(test)]
mod tests;
