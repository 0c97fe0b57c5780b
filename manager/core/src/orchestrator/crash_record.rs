//! Records how each template has crashed in a slot. Probation and the status read these records, because the task history
//! may have lost the crashed tasks, and a slot's streak covers only its latest revision.
//!
//! The end of a task is stored with the time of its report. After a partition, a reboot or a lost quorum, that is long after
//! the real end. Only a task that is still running can therefore prove that it has outlasted the crashes.

use shoal_proto::level;
use shoal_proto::object::service::{CrashRecord, Service, Slot};
use shoal_proto::object::task::Task;

use super::crash_loop::{STABLE_RUN_MS, is_short_crash, outlasting_ms, run_ms};
use super::probation::is_good;
use crate::draft::Draft;
use crate::state::State;
use crate::state::predicates::{has_crashed, has_started, is_running};

/// The number of templates that a slot remembers.
const RECORDS_MAX: usize = 8;

/// Returns the record of a task's template in its slot.
pub(crate) fn of<'s>(state: &'s State, task: &Task) -> Option<&'s CrashRecord> {
    let records = &state.slot(task.plan.service, task.plan.slot)?.crash_records;
    let digest = || state.revision(task.plan.revision).map(|revision| revision.digest);
    records.iter().find(|record| Some(record.template) == digest())
}

/// Returns the time for which a task must run to outlast the latest crashes of its template.
pub(crate) fn recovery_ms(record: &CrashRecord) -> Option<u64> {
    record.short_run_ms.map(|ms| outlasting_ms(ms).min(STABLE_RUN_MS))
}

/// Returns the last task of the slot's revision that started and then failed. The reaper keeps it.
pub(crate) fn last_crash<'s>(state: &'s State, slot: &Slot) -> Option<&'s Task> {
    let mut tasks = state.tasks_of_slot(slot.service, slot.key).map(AsRef::as_ref);
    tasks.rfind(|task: &&Task| task.plan.revision == slot.revision && has_started(task) && has_crashed(task))
}

/// Records the end of a task that leaves its slot: a crash, or the stop of a task that has outlasted the last one.
pub(super) fn note_end(draft: &mut Draft<'_>, task: &Task) {
    let (state, plan) = (draft.state, &task.plan);
    let is_replica = state
        .service(plan.service)
        .is_some_and(|it| !it.settings.mode.is_job());
    let revision = state.revision(plan.revision);
    let Some(revision) = revision.filter(|_| is_replica && state.level() >= level::FIFTH) else {
        return;
    };
    let earlier = of(state, task);
    let record = if has_crashed(task) {
        let streak = earlier.map_or((0, None), |earlier| (earlier.short_runs, earlier.short_run_ms));
        let (short_runs, short_run_ms) = match has_started(task) && is_short_crash(task) {
            true => (streak.0 + 1, streak.1.max(Some(run_ms(task)))),
            false => streak,
        };
        CrashRecord {
            template: revision.digest,
            has_started: has_started(task) || earlier.is_some_and(|earlier| earlier.has_started),
            at: (earlier.filter(|_| !has_started(task))).map_or(task.status.since, |earlier| earlier.at),
            longest_run_ms: run_ms(task).max(earlier.map_or(0, |earlier| earlier.longest_run_ms)),
            short_runs,
            short_run_ms,
        }
    } else {
        let running_since = task.status.running_since.filter(|_| is_running(state, task));
        let ran_ms = running_since.map(|since| draft.now.ms_since(since));
        let is_outdated = |earlier: &&CrashRecord| match earlier.has_started {
            true => recovery_ms(earlier).is_some_and(|ms| ran_ms >= Some(ms)),
            false => has_started(task),
        };
        let Some(earlier) = earlier.filter(is_outdated) else {
            return;
        };
        without_streak(earlier)
    };
    store(draft, task, record);
}

const fn without_streak(record: &CrashRecord) -> CrashRecord {
    CrashRecord {
        has_started: true,
        short_runs: 0,
        short_run_ms: None,
        ..*record
    }
}

fn store(draft: &mut Draft<'_>, task: &Task, record: CrashRecord) {
    let plan = &task.plan;
    let records = &mut draft
        .slot_mut(plan.service, plan.slot, plan.revision)
        .crash_records;
    records.retain(|other| other.template != record.template);
    records.push(record);
    records.drain(..records.len().saturating_sub(RECORDS_MAX));
}

/// Ends the short runs of a task's template once the task is stable.
///
/// Forgets the earlier crashes of other templates once the good one runs in the slot again. A template that has never
/// started keeps its record, so that a rollback to it does not wait for a registry.
pub(super) fn note_running(draft: &mut Draft<'_>, service: &Service, task: &Task) {
    let (state, plan) = (draft.state, &task.plan);
    let digest = || state.revision(plan.revision).map(|revision| revision.digest);
    let is_over = |record: &CrashRecord| {
        record.has_started && record.at <= task.meta.created_at && Some(record.template) != digest()
    };
    let Some(slot) = state.slot(plan.service, plan.slot) else {
        return;
    };
    if let Some(record) = of(state, task).filter(|record| record.short_run_ms.is_some())
        && draft.has_served_for(task, STABLE_RUN_MS)
    {
        store(draft, task, without_streak(record));
    }
    if slot.crash_records.iter().any(is_over) && is_good(state, service, plan.revision) {
        let slot = draft.slot_mut(plan.service, plan.slot, plan.revision);
        slot.crash_records.retain(|record| !is_over(record));
    }
}
