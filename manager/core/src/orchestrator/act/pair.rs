//! Handles a slot with both a current task (`main`) and a replacement (`next`). Decides when the replacement
//! starts, when the old task stops, and how to proceed if either one ends.

use std::sync::Arc;

use shoal_proto::reason::Reason;
use shoal_proto::task::{DesiredState, Task, TaskState};

use super::super::restart::{self, Verdict};
use super::super::scope::Standing;
use super::super::slot::{Facts, in_the_way, is_open, stop_limit_ms};
use super::super::surge;
use super::Actor;

impl<'a> Actor<'_, '_, 'a> {
    pub(super) fn pair(&mut self, facts: &Facts<'a>, main: &'a Arc<Task>, next: &'a Arc<Task>) {
        let why = next
            .plan
            .replaces()
            .map_or(Reason::Updated, |(_, why)| why.clone());
        let moves = matches!(why, Reason::Rebalanced(_));
        if !is_open(next) && moves {
            // A failed rebalance move does not count as an attempt, because the slot was healthy.
            return self.keep_main(main, next, restart::end_reason(next));
        }
        if !is_open(next) {
            return self.next_ended(next);
        }
        if moves && next.plan.node.is_none() {
            let no_room = next.plan.pending.as_deref().cloned();
            return self.keep_main(main, next, no_room.unwrap_or(why));
        }
        let overtaken = why == Reason::Updated || self.plan.begin.contains(&facts.key);
        if overtaken && !self.scope.is_current(next) {
            if let Standing::Lost(lost) = self.scope.standing(main) {
                // No task of the slot is known to be running, so switch to the desired revision immediately.
                self.draft.stop(main.id, DesiredState::Shutdown, lost);
                return self.replace_now_with(next, Reason::Updated, self.scope.wanted.id);
            }
            return self.keep_main(main, next, Reason::Updated);
        }
        match self.scope.standing(next) {
            Standing::Fine => {}
            Standing::Lost(bad) | Standing::Leaving(bad) | Standing::Gone(bad) => {
                return self.keep_main(main, next, bad);
            }
        }
        if self.comes_back(main, next, &why) {
            let waits = next.plan.pending.as_deref().cloned();
            return self.keep_main(main, next, waits.unwrap_or(Reason::Superseded(main.id)));
        }
        if !is_open(main) {
            return self.main_ended(main, next);
        }
        self.succeed(facts, main, next, why);
    }

    /// Returns whether the old task needs a replacement that the update cannot provide, because the new task
    /// is unassigned or the update is paused. The slot then falls back to its old revision, as if there were
    /// no update.
    fn comes_back(&self, main: &Task, next: &Task, why: &Reason) -> bool {
        let paused = self.scope.is_paused();
        let goes = !is_open(main)
            || match self.scope.standing(main) {
                Standing::Fine => false,
                Standing::Lost(_) | Standing::Gone(_) => true,
                // The new task may still be placed if the scheduler has not tried it yet.
                Standing::Leaving(_) => {
                    paused || matches!(next.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_)))
                }
            };
        let waits = next.plan.node.is_none() || paused;
        *why == Reason::Updated && next.status.state < TaskState::Running && goes && waits
    }

    /// Decides which task should run when neither has ended and the replacement's node is usable.
    fn succeed(&mut self, facts: &Facts<'a>, main: &'a Arc<Task>, next: &'a Arc<Task>, why: Reason) {
        let updates = why == Reason::Updated;
        let runs = runs(next);
        let moves = matches!(why, Reason::Rebalanced(_)) && self.scope.goal(main).is_some();
        match self.scope.standing(main) {
            Standing::Gone(reason) => {
                self.draft.orphan(main.id, reason.clone());
                self.draft.stop(main.id, DesiredState::Shutdown, reason);
                self.promote_unheld(next);
            }
            // The old task's node may recover before the replacement runs.
            Standing::Lost(_) if !runs && (updates || matches!(why, Reason::NodeDown(_))) => {
                // A replacement created for the node failure has already counted against the eviction limit.
                let counts = updates && next.plan.desired == DesiredState::Ready;
                if !counts || self.may_evict() {
                    self.promote_unheld(next);
                }
            }
            Standing::Lost(reason) => {
                self.draft.stop(main.id, DesiredState::Shutdown, reason);
                self.promote_unheld(next);
            }
            Standing::Fine if moves => self.hand_over(facts, main, next, why),
            Standing::Fine if !runs && (!updates || self.went_ahead(next, &why)) => {
                self.keep_main(main, next, Reason::Superseded(main.id));
            }
            // The node is suitable again, but the replacement is already running. Keep only the replacement.
            Standing::Fine if !updates => {
                self.draft
                    .stop(main.id, DesiredState::Shutdown, Reason::Superseded(next.id));
            }
            // The old task's node has recovered, but the task must leave it anyway.
            Standing::Leaving(leaves) if matches!(why, Reason::NodeDown(_)) => {
                self.hand_over(facts, main, next, leaves);
            }
            Standing::Fine | Standing::Leaving(_) => self.hand_over(facts, main, next, why),
        }
    }

    /// Returns whether `next` was promoted although it must not overlap with the old task. This happens when
    /// the old task's node was down and has recovered.
    fn went_ahead(&self, next: &Task, why: &Reason) -> bool {
        let let_go = next.plan.desired != DesiredState::Ready && next.plan.inherits.is_none();
        let_go && !surge::may_run_beside(self.scope.state, self.scope.service, next, why)
    }

    /// Stops the replacement and keeps the old task, cancelling any move or connection drain.
    fn keep_main(&mut self, main: &Task, next: &Task, reason: Reason) {
        self.moves_no_more(main);
        self.keep_home(main);
        self.draft.stay(main.id);
        self.draft.stop(next.id, DesiredState::Shutdown, reason);
    }

    fn next_ended(&mut self, next: &'a Arc<Task>) {
        if self.must_wait_out(next) {
            return;
        }
        let reason = match self.judge_end(next) {
            Verdict::Restart => restart::end_reason(next),
            Verdict::Refuse(refusal) => refusal,
        };
        self.draft.stop(next.id, DesiredState::Shutdown, reason);
    }

    fn main_ended(&mut self, main: &'a Arc<Task>, next: &'a Arc<Task>) {
        self.draft
            .stop(main.id, DesiredState::Shutdown, restart::end_reason(main));
        self.promote_unheld(next);
    }

    fn hand_over(&mut self, facts: &Facts<'a>, main: &'a Arc<Task>, next: &'a Arc<Task>, why: Reason) {
        let runs = runs(next);
        let paused = why == Reason::Updated && self.scope.is_paused() && !runs;
        let held = restart::held_until(next, self.draft.now);
        if let Some(until) = held {
            self.draft.wake_by(until);
        }
        if paused || held.is_some() || next.plan.node.is_none() {
            return self.go_on(main);
        }
        if surge::may_run_beside(self.scope.state, self.scope.service, next, &why) {
            self.draft.promote(next.id);
            if runs {
                self.draft.stop(main.id, DesiredState::Shutdown, why);
            } else {
                self.go_on(main);
            }
            return;
        }
        if next.status.state < TaskState::Ready {
            return self.go_on(main);
        }
        self.draft.stop(main.id, DesiredState::Shutdown, why);
        if self
            .draft
            .task(main.id)
            .is_some_and(|main| main.plan.desired.wants_to_run())
        {
            return;
        }
        if next.plan.inherits == Some(main.id) || facts.main.is_none_or(|main| main.plan.node.is_none()) {
            self.draft.promote(next.id);
        }
    }

    /// Keeps the old task in service until the new one is prepared. If the old task is itself waiting to
    /// restart, promotes it when it is due.
    fn go_on(&mut self, main: &'a Arc<Task>) {
        if main.plan.desired == DesiredState::Ready {
            self.promote_when_due(main);
        }
    }

    fn promote_unheld(&mut self, task: &Task) {
        match restart::held_until(task, self.draft.now) {
            Some(until) => self.draft.wake_by(until),
            None => self.draft.promote(task.id),
        }
    }

    /// Promotes a prepared task once its restart delay has ended and its predecessor has stopped or timed
    /// out.
    pub(super) fn promote_when_due(&mut self, task: &'a Arc<Task>) {
        if let Some(until) = restart::held_until(task, self.draft.now) {
            return self.draft.wake_by(until);
        }
        let until = in_the_way(self.draft, task)
            .and_then(|before| Some(before.plan.stop_since? + stop_limit_ms(self.scope.state, before)));
        match until.filter(|until| *until > self.draft.now) {
            Some(until) => self.draft.wake_by(until),
            None => self.draft.promote(task.id),
        }
    }
}

/// Returns whether the replacement is running and can take over.
fn runs(next: &Task) -> bool {
    next.status.state == TaskState::Running
}
