//! Exponential backoff for crash loops, in which the tasks of a slot fail repeatedly. It keeps a broken image
//! from loading a node and a registry indefinitely.
//!
//! The failure count is stored in the slot, so it survives a leader change. A streak holds either the tasks' own
//! failures, or *outside* failures, which `blame` attributes to a node or a registry. Those record no attempt, so a
//! streak that is newer than the slot's last attempt is an outside one.

use shoal_proto::object::service::{CrashStreak, RestartPolicy, Service, Slot};
use shoal_proto::object::task::{Task, TaskState, is_failed_run};
use shoal_proto::time::Timestamp;

use super::crash_record;
use crate::draft::Draft;
use crate::state::State;

/// Number of consecutive failures that make a crash loop. From this failure on, the delay doubles each time.
pub const CRASH_LOOP_THRESHOLD: u64 = 3;

/// Maximum backoff, unless the restart policy's own delay is longer.
pub const DELAY_MAX_MS: u64 = 300_000;

/// A task that has run this long counts as stable, and its failure resets the backoff to the policy's delay.
pub const STABLE_RUN_MS: u64 = 60_000;

/// Minimum base of the backoff, so that a zero delay also grows.
const DELAY_MIN_MS: u64 = 500;

/// The backoff after the first outside failure, which doubles with each further one.
const OUTSIDE_DELAY_MIN_MS: u64 = 1_000;

/// Maximum backoff after an outside failure. It bounds the time that a service stays down after the fault has ended.
const OUTSIDE_DELAY_MAX_MS: u64 = 30_000;

/// Records an outside failure.
pub(super) fn record_outside(slot: &mut Slot, ended: &Task, at: Timestamp) {
    if slot.revision != ended.plan.revision {
        super::restart::reset_attempts(slot, ended.plan.revision);
    }
    slot.crashes = outside_streak(slot);
    record(slot, ended, at);
}

/// Returns the slot's streak if it consists of outside failures.
pub fn outside_streak(slot: &Slot) -> Option<CrashStreak> {
    slot.crashes
        .filter(|streak| slot.attempts.last().is_none_or(|last| *last < streak.since))
}

/// Returns the streak of outside failures that led to the creation of `task`.
pub fn outside_streak_of(state: &State, task: &Task) -> Option<CrashStreak> {
    let slot = state.slot(task.plan.service, task.plan.slot)?;
    outside_streak(slot)
        .filter(|streak| slot.revision == task.plan.revision && streak.since <= task.meta.created_at)
}

/// Returns the time at which a task that ended with an outside failure is replaced. The task stays in its slot until
/// then, so its error is visible even without a task history.
pub fn outside_retry_at(state: &State, ended: &Task) -> Timestamp {
    let failures = outside_streak_of(state, ended).map_or(0, |streak| streak.count);
    let backoff_end =
        ended.status.since + (OUTSIDE_DELAY_MIN_MS << failures.min(32)).min(OUTSIDE_DELAY_MAX_MS);
    super::restart::delayed_until(ended, backoff_end).unwrap_or(backoff_end)
}

/// Adds a termination to the slot's streak. A successful exit or a stable run resets the failure
/// count.
pub fn record(slot: &mut Slot, ended: &Task, at: Timestamp) {
    let previous_streak = slot.crashes;
    slot.crashes = is_short_crash(ended).then(|| CrashStreak {
        count: previous_streak.map_or(0, |crashes| crashes.count) + 1,
        since: previous_streak.map_or(at, |crashes| crashes.since),
    });
}

/// Returns whether an ended task failed before it counted as stable.
pub fn is_short_crash(ended: &Task) -> bool {
    (ended.status.state != TaskState::Complete || is_failed_run(ended)) && run_ms(ended) < STABLE_RUN_MS
}

/// Returns the time for which an ended task ran.
pub fn run_ms(ended: &Task) -> u64 {
    ended
        .status
        .running_since
        .map_or(0, |since| ended.status.since.ms_since(since))
}

/// Returns how long a task must run to have clearly outlasted one that crashed after `run_ms`.
pub const fn outlasting_ms(run_ms: u64) -> u64 {
    run_ms * 3 / 2
}

/// Ends the slot's streak of outside failures, and restores the crashes that it interrupted.
pub(super) fn end_outside(state: &State, slot: &mut Slot) {
    let last = crash_record::last_crash(state, slot).filter(|task| !task.plan.desired.wants_to_run());
    let count = last.map_or(0, |last| {
        crash_record::of(state, last).map_or(u64::from(is_short_crash(last)), |record| record.short_runs)
    });
    let attempts = slot.attempts.iter().rev().take(count as usize);
    slot.crashes = attempts
        .zip(1..)
        .last()
        .map(|(since, count)| CrashStreak { count, since: *since });
}

/// Returns the slot's failure streak if it is long enough to be a crash loop.
pub fn detect(slot: &Slot) -> Option<CrashStreak> {
    slot.crashes
        .filter(|crashes| crashes.count >= CRASH_LOOP_THRESHOLD)
}

/// Returns the restart delay after a task of the slot ended by its own fault. There is no backoff if the
/// policy limits the attempts, because that limit ends the loop.
pub fn delay_ms(policy: &RestartPolicy, slot: &Slot) -> u64 {
    let Some(crashes) = detect(slot).filter(|_| policy.max_attempts == 0 && outside_streak(slot).is_none())
    else {
        return policy.delay_ms;
    };
    let doublings = (crashes.count - CRASH_LOOP_THRESHOLD + 1).min(32);
    let backoff = policy.delay_ms.max(DELAY_MIN_MS).saturating_mul(1 << doublings);
    backoff.min(DELAY_MAX_MS.max(policy.delay_ms))
}

/// Returns whether the slot is in a crash loop, and its next task waits for the end of a delay.
pub fn is_backing_off(state: &State, slot: &Slot, now: Timestamp) -> bool {
    let mut tasks = state.tasks_of_slot(slot.service, slot.key);
    detect(slot).is_some() && (outside_streak(slot).is_some() || tasks.any(|task| is_held(task, now)))
}

fn is_held(task: &Task, now: Timestamp) -> bool {
    task.plan.desired.wants_to_run() && super::restart::delayed_until(task, now).is_some()
}

/// Ends the backoff of the slots that last failed before a deploy requested a retry. Returns whether there were any.
///
/// The streak keeps its start, so a stack deploy still sees that the problem is older than the deploy.
pub(super) fn retry(draft: &mut Draft<'_>, service: &Service) -> bool {
    let (state, now) = (draft.state, draft.now);
    let Some(retried_at) = service.retried_at else {
        return false;
    };
    let mut has_retried = false;
    for slot in state.slots_of(service.id) {
        let failed_before = match outside_streak(slot) {
            Some(_) => slot.meta.updated_at <= retried_at,
            None => slot.attempts.last().is_some_and(|last| *last <= retried_at),
        };
        let Some(crashes) = detect(slot).filter(|_| failed_before && !draft.is_full()) else {
            continue;
        };
        draft.slot_mut(service.id, slot.key, slot.revision).crashes =
            Some(CrashStreak { count: 0, ..crashes });
        for held in state
            .tasks_of_slot(service.id, slot.key)
            .filter(|task| is_held(task, now))
        {
            if let Some(task) = draft.task_mut(held.id) {
                task.plan.start_after = None;
            }
        }
        has_retried = true;
    }
    has_retried
}

#[cfg(test)]
mod tests;
