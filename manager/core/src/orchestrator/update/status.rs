//! Updates the rollout status, detects completion, and tracks the last known good revision.
//!
//! A *rollout* is one update or rollback of a service, and a *slot* is one of its replicas. In a slot, `main`
//! is the current task and `next` its replacement. `RolloutProgress` holds the classification of the slots in
//! the current reconcile pass.

use std::sync::Arc;

use shoal_proto::id::RevisionId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::{Rollout, RolloutState};

use super::fallback::CAPACITY_POLL_MS;
use super::{RolloutProgress, is_update_replacement};
use crate::draft::Draft;
use crate::orchestrator::presence::Presence;
use crate::orchestrator::probation;
use crate::seen::{RollCallSubject, Witnesses};
use crate::state::predicates::accepts_connections;

impl RolloutProgress<'_, '_> {
    /// Updates the rollout's failure count, reason and state, and schedules the next wake-up.
    pub(super) fn update_status(&self, draft: &mut Draft<'_>, rollout: Option<&mut Rollout>) {
        if let Some(rollout) = rollout.filter(|rollout| rollout.state == RolloutState::Running) {
            rollout.failed_slots = self.failed.len() as u64;
            let pinned = self.pinned_wait_reason(rollout);
            let hold = self.hold_reason();
            self.update_wait_reason(rollout, hold.as_ref().or(pinned.as_ref()));
            self.record_stop_first_reason(rollout);
            // The rollout completes once every slot has settled and the monitoring period is over.
            let monitoring = self.monitored_until.filter(|until| *until > draft.now);
            let is_done = self.finished == self.slots.len()
                && pinned.is_none()
                && hold.is_none()
                && !self.has_surplus_task(draft);
            match monitoring {
                Some(until) if is_done => draft.wake_by(until),
                None if is_done && self.are_tasks_alive(draft) => {
                    rollout.state = RolloutState::Completed;
                    rollout.ended_at = Some(draft.now);
                }
                _ => {}
            }
        }
        let capacity_poll_at = self.has_fallback.then(|| draft.now + CAPACITY_POLL_MS);
        for at in [self.stop_deadline, self.next_deadline, capacity_poll_at]
            .into_iter()
            .flatten()
        {
            draft.wake_by(at);
        }
    }

    /// Returns whether the node of each up-to-date task has sent a heartbeat since the task's monitor period, or else responds
    /// to a roll call. A task on a node that has died unnoticed has proved nothing.
    fn are_tasks_alive(&self, draft: &mut Draft<'_>) -> bool {
        let monitor_ms = self.scope.policy().monitor_ms;
        let is_unheard = |task: &&Arc<Task>| match draft.presence(task) {
            Presence::Serving(at) => task
                .status
                .running_since
                .is_some_and(|since| at < since + monitor_ms),
            Presence::Silent | Presence::Ending => true,
            Presence::MaybeStarted | Presence::NotServing => false,
        };
        let tasks = self.slots.values().flat_map(|slot| slot.live());
        let nodes: Vec<_> = tasks
            .filter(|task| self.scope.is_up_to_date(task))
            .filter(is_unheard)
            .filter_map(|task| task.plan.node)
            .collect();
        let witnesses = Witnesses {
            needed: nodes.len(),
            nodes,
        };
        draft
            .roll_call(self.scope.service.id, RollCallSubject::Completion, &witnesses)
            .is_none()
    }

    /// Sets the rollout's reason to the reason why a new task is waiting, or else to `general`. Other kinds of
    /// reason are never overwritten.
    fn update_wait_reason(&self, rollout: &mut Rollout, general: Option<&Reason>) {
        let newest = self.slots.values();
        let newest = newest.filter_map(|slot_tasks| Some((slot_tasks, slot_tasks.next.or(slot_tasks.main)?)));
        let mut replacements =
            newest.filter(|(_, task)| is_update_replacement(task) && self.scope.is_up_to_date(task));
        let wait_reason = replacements.find_map(|(slot_tasks, task)| {
            let pending = task.plan.pending.as_deref();
            pending.or_else(|| slot_tasks.main?.plan.pending.as_deref())
        });
        if wait_reason.or(general).is_none()
            && self.has_fallback
            && !matches!(rollout.reason, Some(Reason::Other(_) | Reason::StopWaits { .. }))
        {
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
                    | Reason::Displacing { .. }
                    | Reason::UnconfirmedWriter { .. }
                    | Reason::StopWaits { .. }
                    | Reason::Other(_)
            )
        ) {
            rollout.reason = wait_reason.or(general).cloned();
        }
    }

    /// Returns whether a task of a removed slot or of the fallback set may yet stay: it waits at the stop gate, or its stop
    /// is not committed.
    fn has_surplus_task(&self, draft: &Draft<'_>) -> bool {
        let service = self.scope.service;
        self.scope.state.tasks_of_service(service.id).any(|task| {
            let stops_now =
                task.plan.desired.wants_to_run() && !draft.latest_task(task).plan.desired.wants_to_run();
            let is_surplus = match service.role_of(&task.plan) {
                TaskRole::Live => !self.slots.contains_key(&task.plan.slot),
                role => role == TaskRole::Retired && service.fallback_set == Some(task.plan.replica_set),
            };
            is_surplus
                && (stops_now
                    || accepts_connections(task)
                    || accepts_connections(draft.latest_task(task))
                    || draft.presence(task) == Presence::MaybeStarted)
        })
    }

    /// Returns the newest known good revision. A revision becomes good once it runs in every slot and has
    /// passed the monitoring period and its probation.
    pub(super) fn good_revision(&self, draft: &mut Draft<'_>) -> Option<RevisionId> {
        let service = self.scope.service;
        let last_good = service.good_revision;
        if !self.scope.has_new_template() || !self.unproven.is_empty() {
            return last_good;
        }
        let monitor_ms = self.scope.policy().monitor_ms;
        let mut monitored_until = None;
        for slot_tasks in self.slots.values() {
            let main = slot_tasks
                .main
                .filter(|main| slot_tasks.next.is_none() && self.scope.is_up_to_date(main));
            let running =
                main.filter(|main| main.status.state == TaskState::Running && !main.status.is_unconfirmed);
            let running = running.filter(|main| probation::has_passed(draft, service, main));
            let Some(since) = running.and_then(|main| main.status.running_since) else {
                return last_good;
            };
            monitored_until = monitored_until.max(Some(since + monitor_ms));
        }
        match monitored_until.filter(|_| !self.has_surplus_task(draft)) {
            Some(monitored_until) if monitored_until <= draft.now => return Some(service.revision),
            Some(monitored_until) => draft.wake_by(monitored_until),
            None => {}
        }
        last_good
    }
}
