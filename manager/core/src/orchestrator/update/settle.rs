//! Updates the rollout status, detects completion, and tracks the last known good revision.

use shoal_proto::id::RevisionId;
use shoal_proto::reason::Reason;
use shoal_proto::task::TaskState;
use shoal_proto::update::{Rollout, RolloutState};

use super::super::draft::Draft;
use super::deadline::stays_needed;
use super::returns::LOOK_MS;
use super::{Round, is_replacement};

impl Round<'_, '_> {
    /// Updates the rollout's failure count, reason and state, and schedules the next wake-up.
    pub(super) fn settle(&self, draft: &mut Draft<'_>, rollout: Option<&mut Rollout>, nothing_begins: bool) {
        if let Some(rollout) = rollout.filter(|rollout| rollout.state == RolloutState::Running) {
            rollout.failed_slots = self.failed.len() as u64;
            self.say_what_waits(rollout);
            self.say_what_takes_places(draft, rollout);
            let watching = self.watched_until.filter(|until| *until > draft.now);
            let over = nothing_begins && self.dirty.is_empty() && self.in_progress == 0;
            let over = over && self.retry.is_empty() && !self.lagging;
            match watching {
                Some(until) if over => draft.wake_by(until),
                None if over => {
                    rollout.state = RolloutState::Completed;
                    rollout.ended_at = Some(draft.now);
                }
                _ => {}
            }
        }
        let place_at = self.returns.then(|| draft.now + LOOK_MS);
        for at in [self.look_again, self.late_at, place_at].into_iter().flatten() {
            draft.wake_by(at);
        }
    }

    fn say_what_waits(&self, rollout: &mut Rollout) {
        let newest = self.slots.values();
        let newest = newest.filter_map(|facts| Some((facts, facts.next.or(facts.main)?)));
        let mut fresh = newest.filter(|(_, task)| is_replacement(task) && self.scope.is_current(task));
        let waits = fresh.find_map(|(facts, task)| {
            let pending = task.plan.pending.as_deref();
            pending.or_else(|| stays_needed(facts))
        });
        if waits.is_none() && self.returns {
            // Keep the previous reason. The new template still does not fit, but no pending task reports that
            // during the fallback.
            return;
        }
        if matches!(
            rollout.reason,
            None | Some(
                Reason::NoSuitableNode(_)
                    | Reason::NetworkFull { .. }
                    | Reason::WaitsFor { .. }
                    | Reason::MinAvailable { .. }
            )
        ) {
            rollout.reason = waits.cloned();
        }
    }

    /// Returns the newest known good revision. A revision becomes good once it runs in every slot and has
    /// passed the monitoring period.
    pub(super) fn good_revision(&self, draft: &mut Draft<'_>) -> Option<RevisionId> {
        let service = self.scope.service;
        let known = service.good_revision;
        if known.is_some_and(|good| self.scope.is_content_wanted(good)) {
            return known;
        }
        let monitor_ms = self.scope.policy().monitor_ms;
        let mut until = None;
        for facts in self.slots.values() {
            let main = facts
                .main
                .filter(|main| facts.next.is_none() && self.scope.is_current(main));
            let running = main.filter(|main| main.status.state == TaskState::Running);
            let Some(since) = running.and_then(|main| main.status.running_since) else {
                return known;
            };
            until = until.max(Some(since + monitor_ms));
        }
        match until {
            Some(until) if until <= draft.now => return Some(service.revision),
            Some(until) => draft.wake_by(until),
            None => {}
        }
        known
    }
}
