//! Applies the restart policy: decides whether an ended task is replaced, and after which delay.
//!
//! Attempts are stored in the slot, so the count survives a leader change.

use shoal_proto::id::RevisionId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{RestartCondition, RestartPolicy, SLOT_ATTEMPTS_MAX, Slot};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::time::Timestamp;

use super::crash_loop;

/// Whether to replace a task that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestartDecision {
    /// Create a replacement.
    Restart,
    /// Leave the slot empty, for the given reason.
    DoNotRestart(Reason),
}

/// Decides whether to replace a task that caused its own end. The caller must first record the attempt in `slot`.
pub fn decide(policy: &RestartPolicy, slot: Option<&Slot>, ended: &Task, now: Timestamp) -> RestartDecision {
    let should_restart = match policy.condition {
        RestartCondition::None => false,
        RestartCondition::OnFailure => ended.status.state != TaskState::Complete,
        RestartCondition::Any => true,
    };
    if !should_restart {
        return RestartDecision::DoNotRestart(Reason::RestartNotRequired);
    }
    if policy.max_attempts == 0 {
        return RestartDecision::Restart;
    }
    let attempts = slot.map_or(0, |slot| count_attempts(policy, slot, now));
    if attempts <= policy.max_attempts {
        return RestartDecision::Restart;
    }
    RestartDecision::DoNotRestart(Reason::AttemptsExhausted {
        // Report the number of restarts, which excludes the exit that was just recorded.
        attempts: attempts - 1,
        max_attempts: policy.max_attempts,
    })
}

/// Returns the number of attempts in the policy's window that ends at `at`, inclusive. Without a window,
/// returns the total.
fn count_attempts(policy: &RestartPolicy, slot: &Slot, at: Timestamp) -> u64 {
    if policy.window_ms == 0 {
        return slot.attempts_total;
    }
    slot.attempts
        .iter()
        .filter(|end| **end <= at && at.ms_since(**end) < policy.window_ms)
        .count() as u64
}

/// Records an exit that the task itself caused. The count restarts when the revision changes.
pub fn record_attempt(slot: &mut Slot, revision: RevisionId, at: Timestamp) {
    if slot.revision != revision {
        reset_attempts(slot, revision);
    }
    if crash_loop::outside_streak(slot).is_some() {
        slot.crashes = None;
    }
    if slot.attempts.len() == SLOT_ATTEMPTS_MAX {
        slot.attempts.remove(0);
    }
    slot.attempts.push(at);
    slot.attempts_total += 1;
}

/// Takes back the attempts of tasks that could not start, now that one has. The template was not at fault after all.
pub(super) fn refund_failed_starts(slot: &mut Slot) {
    let count = std::mem::take(&mut slot.failed_starts).min(slot.attempts_total);
    slot.attempts_total -= count;
    slot.attempts.drain(..slot.attempts.len().min(count as usize));
}

/// Resets the slot's restart history and associates the slot with `revision`.
pub fn reset_attempts(slot: &mut Slot, revision: RevisionId) {
    slot.revision = revision;
    slot.attempts.clear();
    slot.attempts_total = 0;
    slot.failed_starts = 0;
    slot.exhausted = None;
    slot.crashes = None;
}

/// Returns whether the slot must stay empty under the current policy.
pub fn is_exhausted(policy: &RestartPolicy, slot: &Slot) -> bool {
    match &slot.exhausted {
        None => false,
        // Compare with the attempts counted at exhaustion. With a window, these can be fewer than
        // `attempts_total`.
        Some(Reason::AttemptsExhausted { attempts, .. }) => {
            policy.max_attempts > 0 && *attempts >= policy.max_attempts
        }
        Some(reason) => {
            policy.condition != RestartCondition::Any || (policy.may_complete && *reason == completion())
        }
    }
}

/// Returns the reason of a slot that its first run has completed, under a policy with `may_complete`.
pub(super) const fn completion() -> Reason {
    Reason::TaskEnded {
        exit_code: Some(0),
        message: String::new(),
    }
}

/// Returns the restart delay for the slot's next task, as its start time and its length in milliseconds.
/// Returns `None` if the delay has passed.
pub fn restart_delay(
    policy: &RestartPolicy,
    slot: Option<&Slot>,
    now: Timestamp,
) -> Option<(Timestamp, u64)> {
    let slot = slot?;
    let (last, delay_ms) = (*slot.attempts.last()?, crash_loop::delay_ms(policy, slot));
    (last + delay_ms > now).then_some((last, delay_ms))
}

/// Returns the end of the task's restart delay, if it is still in the future.
pub fn delayed_until(task: &Task, now: Timestamp) -> Option<Timestamp> {
    let (since, delay_ms) = task.plan.start_after()?;
    Some(since + delay_ms).filter(|until| *until > now)
}

/// Returns the task's reported reason for ending, or one built from its exit code and message.
pub fn end_reason(task: &Task) -> Reason {
    let reported = task.status.reason.as_deref().cloned();
    reported.unwrap_or_else(|| Reason::TaskEnded {
        exit_code: task.status.exit_code,
        message: task.status.message.clone(),
    })
}

#[cfg(test)]
mod tests;
