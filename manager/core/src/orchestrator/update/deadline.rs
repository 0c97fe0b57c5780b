//! The progress deadline of a rollout.
//!
//! A slot counts as failed if its new task is not running in time, so a stalled update triggers the failure
//! action. The deadline is computed from stored timestamps and from the agent's last progress report.

use shoal_proto::reason::Reason;
use shoal_proto::task::Task;
use shoal_proto::time::Timestamp;

use super::super::depends;
use super::super::draft::Draft;
use super::super::slot::{Facts, is_open};
use super::Round;
use crate::why::span;

impl<'a> Round<'_, 'a> {
    /// Returns whether the slot has missed its deadline. Records the slot if so, and otherwise records the
    /// deadline for a wake-up.
    pub(super) fn is_late(&mut self, facts: &Facts<'a>, draft: &Draft<'_>) -> bool {
        let Some(at) = self.deadline(facts, draft) else {
            return false;
        };
        if at <= draft.now {
            self.late.push(facts.key);
            return true;
        }
        self.late_at = Some(self.late_at.map_or(at, |earlier| earlier.min(at)));
        false
    }

    /// Returns the time by which the slot's new task must be running. Returns `None` if no deadline applies,
    /// or while a dependency or `min_available` holds the task back.
    fn deadline(&self, facts: &Facts<'a>, draft: &Draft<'_>) -> Option<Timestamp> {
        let rollout = self.scope.rolling()?;
        let time_ms = Some(self.scope.policy().progress_deadline_ms).filter(|ms| *ms > 0)?;
        let task = self.coming(facts)?;
        let held = depends::holds(self.scope.state, self.scope.service.id, task.plan.revision);
        if held || stays_needed(facts).is_some() {
            return None;
        }
        let before = task.plan.replaces();
        let before = before.and_then(|(before, _)| self.scope.state.task(before));
        let begins = [
            Some(task.meta.created_at),
            Some(rollout.started_at),
            rollout.resumed_at,
            task.plan.start_after().map(|(since, delay_ms)| since + delay_ms),
            // The time that the old task takes to stop does not count.
            self.leaves_until(facts),
            before
                .filter(|before| !is_open(before))
                .map(|before| before.status.since),
            moved_at(draft, task),
        ];
        Some(begins.into_iter().flatten().max()? + time_ms)
    }

    /// Returns the slot's up-to-date replacement task if it has yet to start and is not on a lost node.
    fn coming(&self, facts: &Facts<'a>) -> Option<&'a Task> {
        let newest = facts.next.or(facts.main)?;
        let comes = is_open(newest) && newest.status.running_since.is_none();
        let wanted = comes && newest.plan.replaces.is_some() && self.scope.is_current(newest);
        (wanted && !self.on_lost_node(newest)).then_some(newest)
    }

    /// Returns an error message for the first slot that missed its deadline.
    pub(super) fn late_words(&self, draft: &Draft<'_>) -> Option<String> {
        let facts = self.slots.get(self.late.first()?)?;
        let task = self.coming(facts)?;
        let heard = draft.seen.and_then(|seen| seen.progress(task.id));
        let heard = heard
            .map(|heard| heard.message.clone())
            .filter(|said| !said.is_empty());
        let pending = task.plan.pending.as_deref().map(ToString::to_string);
        let why = pending
            .or(heard)
            .unwrap_or_else(|| match task.status.message.as_str() {
                "" => format!("it is {}", task.status.state),
                said => said.to_owned(),
            });
        let time = span(self.scope.policy().progress_deadline_ms);
        Some(format!("no progress for {time}: {why}"))
    }
}

/// Returns the pending reason if `min_available` keeps the old task running although its replacement is
/// ready. That delay does not count against the replacement.
pub(super) fn stays_needed<'f>(facts: &Facts<'f>) -> Option<&'f Reason> {
    let pending = facts.main?.plan.pending.as_deref();
    pending.filter(|why| facts.next.is_some() && matches!(why, Reason::MinAvailable { .. }))
}

/// Returns the time of the agent's last progress report for an assigned task. Reports are kept only in
/// memory, so the result is never earlier than the start of this leader's term.
fn moved_at(draft: &Draft<'_>, task: &Task) -> Option<Timestamp> {
    let seen = draft.seen.filter(|_| task.plan.node.is_some())?;
    let heard = seen.progress(task.id).map(|progress| progress.moved_at);
    heard.max(Some(seen.led_since()))
}
