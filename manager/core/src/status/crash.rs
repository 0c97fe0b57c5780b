//! Decides when a slot has recovered from its crashes.
//!
//! A program that crashes after 20 s is running most of the time. Its next task therefore proves nothing until it has
//! outlasted the crashed ones.

use shoal_proto::object::service::{CrashStreak, Slot};
use shoal_proto::object::task::{Task, TaskState};

use super::StatusEvaluator;
use crate::orchestrator::crash_loop::{self, STABLE_RUN_MS, outlasting_ms, run_ms};
use crate::orchestrator::crash_record;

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
        }) && crash_record::last_crash(self.state, slot).is_none_or(was_killed);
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

    /// Returns the time that outlasts the longest crashed run of the slot's streak.
    fn recovery_ms(&self, slot: &Slot) -> u64 {
        let Some(last) = crash_record::last_crash(self.state, slot) else {
            return 0;
        };
        match crash_record::of(self.state, last) {
            Some(record) => crash_record::recovery_ms(record).unwrap_or(0),
            // Jobs have no records, and neither has a cluster below level 5.
            None => outlasting_ms(run_ms(last)).min(STABLE_RUN_MS),
        }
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
