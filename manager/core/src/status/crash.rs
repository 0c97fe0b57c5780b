//! Decides when a slot has recovered from its crashes.
//!
//! A program that crashes after 20 s is running most of the time. Its next task therefore proves nothing until it has
//! outlasted the crashed ones.

use shoal_proto::object::service::{CrashStreak, Slot};
use shoal_proto::object::task::{Task, TaskState};

use super::StatusEvaluator;
use crate::orchestrator::crash_loop::{self, STABLE_RUN_MS, outlasting_ms, run_ms};
use crate::orchestrator::crash_record;
use crate::state::predicates::{could_not_start, has_started};

/// The shortest run that ends a crash loop.
pub(super) const LOOP_RECOVERY_MIN_MS: u64 = 10_000;
/// The exit codes after SIGKILL and SIGTERM.
const KILLED: [i64; 2] = [137, 143];

impl StatusEvaluator<'_> {
    /// Returns the crash loop that a task is part of, until the task has outlasted the crashed ones.
    pub(super) fn crash_loop(&self, task: &Task) -> Option<CrashStreak> {
        let slot = self.crashed_slot(task)?;
        crash_loop::detect(slot)
            .filter(|_| !self.has_run_for(task, self.recovery_ms(slot).max(LOOP_RECOVERY_MIN_MS)))
    }

    /// Returns whether a running task has yet to outlast a crashed one. A single kill is no evidence against the program.
    pub(super) fn is_unproven(&self, task: &Task) -> bool {
        let is_running = task.status.state == TaskState::Running && task.plan.desired.wants_to_run();
        let Some(slot) = self.crashed_slot(task).filter(|_| is_running) else {
            return is_running && self.follows_recorded_crash(task);
        };
        let is_single_kill = slot.crashes.is_some_and(|crashes| {
            crashes.count == 1 && slot.attempts.last().is_none_or(|last| *last <= crashes.since)
        }) && self.crashed_tasks(slot).all(was_killed);
        !is_single_kill && !self.has_run_for(task, self.recovery_ms(slot))
    }

    /// Returns whether a task has yet to outlast the last crash of its template. The slot's streak lacks that crash after a
    /// retry, or after the failures of another revision.
    fn follows_recorded_crash(&self, task: &Task) -> bool {
        let recovery_ms = crash_record::of(self.state, task).and_then(crash_record::recovery_ms);
        recovery_ms.is_some_and(|ms| !self.has_run_for(task, ms))
    }

    fn crashed_slot(&self, task: &Task) -> Option<&Slot> {
        let slot: &Slot = self.state.slot(task.plan.service, task.plan.slot)?;
        (slot.crashes.is_some() && slot.revision == task.plan.revision).then_some(slot)
    }

    /// Returns the tasks of the slot's streak that the history still holds.
    fn crashed_tasks(&self, slot: &Slot) -> impl Iterator<Item = &Task> {
        let newest_first = self.state.tasks_of_slot(slot.service, slot.key).rev();
        let failed = newest_first.filter(|task| {
            task.plan.revision == slot.revision
                && matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
        });
        // A deploy's retry sets the count to zero, but keeps the streak's start.
        let is_in_streak = |index, task: &Task| {
            slot.crashes
                .is_some_and(|crashes| index < crashes.count.max(1) || task.status.since > crashes.since)
        };
        failed
            // Failed starts after the last attempt were the fault of a node or a registry.
            .skip_while(|task| {
                could_not_start(task) && slot.attempts.last().is_some_and(|last| *last < task.status.since)
            })
            // A streak that failed starts have interrupted does not count them.
            .scan(0, |started, task| {
                let index = *started;
                *started += u64::from(has_started(task));
                Some((task, index))
            })
            .take_while(move |(task, index)| is_in_streak(*index, task))
            .map(|(task, _)| task.as_ref())
    }

    /// Returns the time that outlasts the longest crashed run. Without a task history, it uses the mean time between crashes.
    fn recovery_ms(&self, slot: &Slot) -> u64 {
        let mean_ms = || {
            let crashes = slot.crashes?;
            slot.attempts
                .last()?
                .ms_since(crashes.since)
                .checked_div(crashes.count.checked_sub(1)?)
        };
        let longest_ms = self.crashed_tasks(slot).map(run_ms).max().or_else(mean_ms);
        outlasting_ms(longest_ms.unwrap_or(0)).min(STABLE_RUN_MS)
    }

    pub(super) fn has_run_for(&self, task: &Task, ms: u64) -> bool {
        let status = &task.status;
        status.state == TaskState::Running
            && self.now.ms_since(status.running_since.unwrap_or(status.since)) >= ms
    }
}

/// Returns whether a task was killed from outside.
pub(super) fn was_killed(task: &Task) -> bool {
    !task.status.stopped_as_faulty && task.status.exit_code.is_none_or(|code| KILLED.contains(&code))
}
