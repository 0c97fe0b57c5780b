//! Decides whether a service has reached its spec, which ends a client's wait. It covers services that are neither jobs
//! nor in an unpromoted release: those store their own state.
//!
//! The managers apply this to one consistent state, and send the result with the service. Those of the previous release
//! send none, so their clients apply it to the listings.

use std::collections::BTreeMap;

use super::reason::Reason;
use super::release::{CHECK_SLOT, TaskRole};
use super::service::{Service, SlotKey};
use super::task::{DesiredState, Task, TaskState, awaits_next_run};
use super::update::{RolloutDirection, RolloutState};
use crate::id::TaskId;

/// The overall state of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Convergence {
    #[default]
    InProgress,
    /// The service waits for a dependency.
    Blocked,
    /// The rollout is paused until the operator acts.
    Paused,
    /// All desired tasks are running, and no others.
    Converged,
    /// The same, after a rollback.
    RolledBack,
    /// Every slot that is not done has a task that will not be restarted.
    Failed,
}

/// The progress of a service towards its spec.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServiceProgress {
    pub state: Convergence,
    /// The slots that have reached the desired state.
    pub done_slots: u64,
    /// The first task that will not be restarted, if the service has failed.
    pub failed_task: Option<TaskId>,
}

/// The managers' counts of a service's slots.
#[derive(Debug, Clone, Copy)]
pub struct SlotCounts {
    pub desired: u64,
    /// Available slots that run the desired revision.
    pub updated: u64,
    /// Whether the slots are up to date, but still in the monitor period.
    pub is_monitored: bool,
}

/// A task, with the facts that the managers derive from other objects.
pub trait ObservedTask {
    fn task(&self) -> &Task;
    fn role(&self) -> TaskRole;
    fn is_up_to_date(&self) -> bool;
    /// Returns false while the task's node is down.
    fn is_status_known(&self) -> bool;

    /// Returns false for the check of a release, and for the old tasks that keep running after its promotion.
    fn is_replica(&self) -> bool {
        self.role() != TaskRole::Standby && self.task().plan.slot != CHECK_SLOT
    }

    /// Returns whether the task's container may still exist.
    fn is_alive(&self) -> bool {
        self.task().plan.node.is_some() && !self.task().status.state.is_terminal()
    }

    /// Returns whether the task is running as desired, or has completed and will not be restarted.
    fn is_settled(&self) -> bool {
        match self.task().status.state {
            TaskState::Running => self.task().plan.desired.wants_to_run() && self.is_status_known(),
            TaskState::Complete => self.final_stop_reason().is_some(),
            _ => false,
        }
    }

    /// Returns whether the task is prepared, and must not start before its restart delay ends.
    fn is_delayed(&self) -> bool {
        self.task().plan.desired == DesiredState::Ready && self.task().plan.start_after.is_some()
    }

    /// Returns the reason that a terminated task will not be replaced, if there is one.
    fn final_stop_reason(&self) -> Option<&Reason> {
        let Task { plan, status, .. } = self.task();
        let reason = plan.stop_reason.as_deref().or(plan.pending.as_deref())?;
        (status.state.is_terminal() && reason.is_final()).then_some(reason)
    }
}

/// Returns the highest-ranked task of each slot.
pub fn per_slot<'a, T: ObservedTask, R: Ord>(
    tasks: impl Iterator<Item = &'a T>,
    rank: impl Fn(&T) -> R,
) -> BTreeMap<SlotKey, &'a T> {
    let mut best: BTreeMap<SlotKey, &T> = BTreeMap::new();
    for task in tasks {
        let entry = best.entry(task.task().plan.slot).or_insert(task);
        if rank(task) > rank(entry) {
            *entry = task;
        }
    }
    best
}

/// Returns the newest task of each slot, preferring tasks that should be running. After a failed
/// `start-first` update, the old task keeps running although its replacement is newer.
pub fn newest_per_slot<T: ObservedTask>(tasks: &[T]) -> BTreeMap<SlotKey, &T> {
    let is_kept = |it: &&T| it.task().plan.desired != DesiredState::Remove && it.role() != TaskRole::Retired;
    per_slot(tasks.iter().filter(is_kept), |it| {
        (it.task().plan.desired.wants_to_run(), it.task().id)
    })
}

impl ServiceProgress {
    /// `tasks` are all tasks of the service that are [replicas](ObservedTask::is_replica).
    pub fn of<T: ObservedTask>(service: &Service, counts: SlotCounts, tasks: &[T]) -> Self {
        let newest = newest_per_slot(tasks);
        let is_ready = |it: &&T| it.is_up_to_date() && (it.is_settled() || is_between_runs(*it, tasks));
        let done = (counts.updated).min(newest.values().copied().filter(is_ready).count() as u64);
        let is_lost_cause = |it: &&T| it.final_stop_reason().is_some() && !it.is_settled();
        let failed: Vec<&T> = newest.values().copied().filter(is_lost_cause).collect();
        let rollout = service.rollout.as_ref();
        let is_waiting = !service.waits_for.is_empty();
        // A service scaled to zero needs no updated tasks, so a paused or waiting update does not block it.
        let state = match rollout.map(|rollout| (rollout.state, rollout.direction)) {
            _ if is_waiting && !service.wants_no_replicas() => Convergence::Blocked,
            Some((RolloutState::Running, _)) if !is_waiting => Convergence::InProgress,
            Some((RolloutState::Paused, _)) if !service.wants_no_replicas() => Convergence::Paused,
            _ if done + (failed.len() as u64) < counts.desired => Convergence::InProgress,
            _ if done < counts.desired => Convergence::Failed,
            _ if counts.is_monitored || has_tasks_to_stop(tasks, &newest, counts.desired) => {
                Convergence::InProgress
            }
            Some((RolloutState::Completed, RolloutDirection::Rollback)) => Convergence::RolledBack,
            _ => Convergence::Converged,
        };
        let done_slots = match rollout.is_some_and(|rollout| rollout.state != RolloutState::Completed) {
            true => done,
            // Outside a rollout, a slot also counts while a task runs there until its replacement does.
            false => {
                let running = per_slot(tasks.iter().filter(is_ready), |it| it.task().id).len() as u64;
                done.max(running.min(counts.updated).min(counts.desired))
            }
        };
        let failed = failed.first().filter(|_| state == Convergence::Failed);
        Self {
            state,
            done_slots,
            failed_task: failed.map(|it| it.task().id),
        }
    }
}

fn has_tasks_to_stop<T: ObservedTask>(tasks: &[T], newest: &BTreeMap<SlotKey, &T>, desired: u64) -> bool {
    let is_wanted = |it: &T| it.task().plan.desired.wants_to_run();
    // After a scale-down, surplus tasks are marked to stop only in the leader's next step.
    let wanted = newest.values().filter(|it| is_wanted(it) && it.is_status_known());
    let is_leaving = |it: &T| !is_wanted(it) || !it.is_up_to_date() || it.role() == TaskRole::Retired;
    wanted.count() as u64 > desired
        || (tasks.iter()).any(|it| is_leaving(it) && it.is_alive() && it.is_status_known())
}

/// Returns whether the task only waits out the restart delay after its predecessor completed
/// successfully. A service that runs once a day then counts as converged.
fn is_between_runs<T: ObservedTask>(it: &T, tasks: &[T]) -> bool {
    let replaced = it.task().plan.replaces().map(|(id, _)| id);
    let mut others = tasks.iter().map(T::task);
    it.is_delayed()
        && it.task().plan.pending.is_none()
        && awaits_next_run(it.task(), others.find(|other| Some(other.id) == replaced))
}
