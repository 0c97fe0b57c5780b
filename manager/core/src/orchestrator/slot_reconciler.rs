//! Reconciles one slot (one replica of a service): fills it if it is empty, replaces a task that ended or
//! must leave its node, and hands over to the replacement.
//!
//! A slot has a current task (`main`) and at most one replacement (`next`). A replacement is usually created
//! *prepared*: its desired state is `Ready`, so the agent pulls the image but does not start it. It is
//! *promoted* to `Running` when it may start.
//!
//! A *step* is one reconcile pass of the leader, and the `Draft` buffers its changes. Each step takes one
//! action per slot. The next step follows immediately and sees the result. The `RolloutPlan` names the slots
//! that a rolling update replaces now (`begin`), later (`deferred`), or again after a failure (`retry`).

mod handover;
mod termination;

use std::sync::Arc;

use shoal_proto::id::{RevisionId, TaskId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Slot, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::time::Timestamp;

use super::context::{ServiceContext, TaskNodeState};
use super::restart;
use super::slot::{SlotTasks, unfinished_predecessor};
use super::update::{self, RolloutPlan};
use super::{crash_record, job, probation};
use crate::draft::{Draft, EvictionBudget, NewTask};
use crate::scheduler::data::TaskData;
use crate::scheduler::volumes::{self, held_volume, moving_volume, superseded_volume, switched_volume};
use crate::state::State;
use crate::state::predicates::{handover, is_unfinished};
use crate::text;

/// Pending reason of a task that must leave its node but waits for its turn in the update.
const WAITS_FOR_UPDATE: &str = "the service's rolling update will move the task";

/// Pending reason of a task that must leave its node when the restart policy allows no replacement.
const NO_REPLACEMENT: &str =
    "no restart attempts left for a replacement; the next service update will move the task";

/// When a new task may start.
#[derive(Debug, Clone, Copy)]
enum StartMode {
    /// As soon as its predecessor has stopped.
    Now,
    /// When a later step promotes it. Until then it is only prepared.
    Prepared,
    /// Like `Prepared`, but not before the restart delay ends. Holds the delay's start and its length in
    /// milliseconds.
    Delayed(Timestamp, u64),
}

/// Reconciles the slots of one service.
pub struct SlotReconciler<'r, 'd, 'a> {
    draft: &'r mut Draft<'d>,
    scope: &'r ServiceContext<'a>,
    plan: &'r RolloutPlan,
}

impl<'r, 'd, 'a> SlotReconciler<'r, 'd, 'a> {
    /// Creates a reconciler for one service in one step.
    pub fn new(draft: &'r mut Draft<'d>, scope: &'r ServiceContext<'a>, plan: &'r RolloutPlan) -> Self {
        Self { draft, scope, plan }
    }

    /// Reconciles slots until the step is full, and cancels the connection drain of their tasks that no longer
    /// have to stop. Requests another step if slots are left, or if the caller has `truncated` the list.
    pub fn reconcile_all<'s>(mut self, slots: impl Iterator<Item = &'s SlotTasks<'a>>, truncated: bool)
    where
        'a: 's,
    {
        for slot_tasks in slots {
            if self.draft.is_full() {
                return self.draft.wake_by(self.draft.now);
            }
            self.reconcile(slot_tasks);
            for task in slot_tasks.live().chain(slot_tasks.extra()) {
                if self.draft.latest_task(task).plan.connection_drain.is_some() {
                    self.draft.cancel_drain(task.id);
                }
            }
        }
        if truncated {
            self.draft.wake_by(self.draft.now);
        }
    }

    /// Reconciles one desired slot.
    fn reconcile(&mut self, slot_tasks: &SlotTasks<'a>) {
        for extra in slot_tasks.extra() {
            let kept = slot_tasks.main.map_or(extra.id, |main| main.id);
            self.draft
                .stop(extra.id, DesiredState::Shutdown, Reason::Superseded(kept));
        }
        if self.stop_for_volume_copy(slot_tasks) || self.make_room(slot_tasks) {
            return;
        }
        let exhausted = || self.scope.exhausted_slot(slot_tasks.key);
        if self.plan.begin.contains(&slot_tasks.key)
            && exhausted().is_some_and(|slot| self.scope.has_desired_template(slot.revision))
        {
            self.reset_attempts(slot_tasks.key, self.scope.desired.id);
        }
        match (slot_tasks.main, slot_tasks.next) {
            (None, _) => self.fill(slot_tasks),
            (Some(main), None) => self.reconcile_single(slot_tasks, main),
            (Some(main), Some(next)) if self.is_stranded(main, next) => {
                self.draft.stop(next.id, DesiredState::Shutdown, Reason::Updated);
            }
            (Some(main), Some(next)) => self.reconcile_pair(main, next),
        }
    }

    /// Returns whether `next` is an unassigned replacement with outdated placement rules. No rollout will
    /// replace it, because `main` already satisfies the new rules.
    fn is_stranded(&self, main: &Task, next: &Task) -> bool {
        let scope = self.scope;
        next.plan.node.is_none()
            && scope.running_rollout().is_none()
            && !scope.is_paused()
            && scope.is_up_to_date(main)
            && !scope.is_up_to_date(next)
    }

    /// Stops the slot's tasks whose copy of a volume was given up, or is held by a move or a backup. Returns whether
    /// there were any. Their replacement waits until it has a copy to use.
    fn stop_for_volume_copy(&mut self, slot_tasks: &SlotTasks<'a>) -> bool {
        let state = self.scope.state;
        let mut stopped_any = false;
        for task in slot_tasks.live().filter(|task| task.plan.node.is_some()) {
            let Some(data) = TaskData::of(state, task) else {
                continue;
            };
            let moving = moving_volume(data, task.plan.node)
                .or_else(|| switched_volume(state, task))
                .or_else(|| superseded_volume(state, task))
                .map(|name| Reason::VolumeMoving(name.to_owned()));
            // A task that has ended is left to its restart policy.
            let held = held_volume(data, task.plan.node).filter(|_| is_unfinished(task));
            if let Some(reason) = moving.or_else(|| held.map(|name| Reason::VolumeBackup(name.to_owned()))) {
                self.draft.stop(task.id, DesiredState::Shutdown, reason);
                stopped_any = true;
            }
        }
        stopped_any
    }

    /// Stops the slot's tasks that a task of a higher priority displaces. Returns whether there were any.
    fn make_room(&mut self, slot_tasks: &SlotTasks<'a>) -> bool {
        let state = self.scope.state;
        let mut is_displaced = false;
        // The scheduler has yet to see a change of the services since its choice.
        let still_outranks = |displacer: &&Arc<Task>| {
            let service = state
                .service(displacer.plan.service)
                .filter(|service| service.removed_at.is_none());
            service.is_some_and(|service| service.settings.priority > self.scope.service.settings.priority)
        };
        for displacer in state.displacers().filter(still_outranks) {
            let victims = displacer
                .plan
                .displacement()
                .map_or(&[][..], |(_, victims)| victims);
            for task in slot_tasks
                .live()
                .filter(|task| is_unfinished(task) && victims.contains(&task.id))
            {
                let reason = Reason::Displaced(text::service_name(state, displacer.plan.service));
                self.draft.stop(task.id, DesiredState::Shutdown, reason);
                is_displaced = true;
            }
        }
        is_displaced
    }

    /// Creates a task for an empty slot, unless the slot's restart attempts are exhausted.
    fn fill(&mut self, slot_tasks: &SlotTasks<'a>) {
        let slot = self.slot(slot_tasks.key);
        let exhausted = self.scope.exhausted_slot(slot_tasks.key).is_some();
        // Include `retry`: a slot that failed in the rollout never appears in `begin` again, and the rollout
        // waits for it.
        let is_updating =
            self.plan.begin.contains(&slot_tasks.key) || self.plan.retry.contains(&slot_tasks.key);
        if exhausted && !is_updating {
            return;
        }
        let older = self.revision_outside_rollout(slot_tasks).filter(|_| !is_updating);
        let revision = older.unwrap_or(self.scope.desired.id);
        let start_after = self
            .restart_delay(slot_tasks.key, revision)
            .filter(|_| !is_updating);
        if slot.is_some_and(|slot| slot.exhausted.is_some()) {
            self.reset_attempts(slot_tasks.key, revision);
        }
        // Two tasks must never run the same job slot or write to the same data, even if the old task is
        // leaving its node.
        let (service, template) = (self.scope.service, &self.scope.desired.template);
        let is_blocking = |task: &&Arc<Task>| match self.scope.task_node_state(task) {
            TaskNodeState::Valid => true,
            TaskNodeState::MustLeave(_) => {
                service.settings.mode.is_job()
                    || handover(self.scope.state, service, task, template)
                        .move_obstacle()
                        .is_some()
            }
            TaskNodeState::Lost(_) | TaskNodeState::NodeRemoved(_) => false,
        };
        let blocking_task = slot_tasks.stopping_task().filter(is_blocking);
        // The new task replaces the task that it must wait for, or else, in an update, the slot's last task.
        let replaces = blocking_task.or(slot_tasks.all.last().copied().filter(|_| is_updating));
        let replaces = replaces.map(|task| {
            let stop_reason = task.plan.stop_reason.as_deref().filter(|_| !is_updating);
            (task.id, stop_reason.cloned().unwrap_or(Reason::Updated))
        });
        let start = if blocking_task.is_some() {
            StartMode::Prepared
        } else {
            StartMode::Now
        };
        let start = start.or_delayed(start_after);
        self.create(slot_tasks.key, revision, replaces, start);
    }

    /// Returns the revision for an empty slot if the rollout must not spread to it. A task that stopped for a copy of its
    /// volume returns as it was, and a new slot does not get a template that is failing, or that waits for a dependency.
    fn revision_outside_rollout(&self, slot_tasks: &SlotTasks<'a>) -> Option<RevisionId> {
        let scope = self.scope;
        if let Some(last) = slot_tasks
            .all
            .iter()
            .rfind(|task| task.status.running_since.is_some())
            && matches!(
                last.plan.stop_reason.as_deref(),
                Some(Reason::VolumeBackup(_) | Reason::VolumeMoving(_))
            )
        {
            return Some(self.revision_for(last));
        }
        let is_failing = scope.has_failed_rollout() || self.plan.held.is_some();
        let is_waiting = || super::depends::blocks_update(scope.state, scope.service);
        let revision = scope
            .revision_before_update()
            .filter(|_| is_failing || is_waiting())?;
        let obstacle = match slot_tasks.key {
            SlotKey::Node(node) => scope
                .request(revision)?
                .suitability_obstacle(scope.state.node(node)?),
            SlotKey::Number(_) => None,
        };
        obstacle.is_none().then_some(revision)
    }

    fn reset_attempts(&mut self, key: SlotKey, revision: RevisionId) {
        restart::reset_attempts(
            self.draft.slot_mut(self.scope.service.id, key, revision),
            revision,
        );
    }

    /// Reconciles a slot whose only active task is `main`: restarts, evicts, moves, updates or promotes it.
    fn reconcile_single(&mut self, slot_tasks: &SlotTasks<'a>, main: &'a Arc<Task>) {
        self.pin_volumes(main);
        self.end_outside_streak(main);
        if !is_unfinished(main) {
            return self.handle_termination(main);
        }
        if main.status.state == TaskState::Running {
            crash_record::note_running(self.draft, self.scope.service, main);
        }
        match self.scope.task_node_state(main) {
            TaskNodeState::NodeRemoved(reason) => {
                self.draft.orphan(main.id, reason.clone());
                self.replace_now(main, reason);
            }
            TaskNodeState::Lost(reason) if self.scope.pinning_volume(main).is_none() => {
                self.evict(slot_tasks, main, reason)
            }
            // The update takes priority and moves the task as well. The new template may fit where the old
            // one no longer does.
            TaskNodeState::MustLeave(_) if self.plan.begin.contains(&slot_tasks.key) => {
                self.begin_update(main)
            }
            TaskNodeState::MustLeave(_) if self.plan.deferred.contains(&slot_tasks.key) => {
                let pending_reason = Reason::Other(WAITS_FOR_UPDATE.to_owned());
                self.draft.set_pending(main.id, Some(pending_reason));
            }
            TaskNodeState::MustLeave(reason) if self.scope.pinning_volume(main).is_none() => {
                self.begin_move(main, reason)
            }
            TaskNodeState::Lost(_) | TaskNodeState::MustLeave(_) => self.stay_pinned(main),
            TaskNodeState::Valid => {
                // Start a requested rebalance move, unless the update is going to replace the task anyway.
                let plan = self.plan;
                let rollout_slots = [&plan.begin, &plan.retry, &plan.deferred];
                let awaits_update = rollout_slots.iter().any(|slots| slots.contains(&slot_tasks.key));
                match self.scope.move_target(main).filter(|_| !awaits_update) {
                    Some(to) if main.status.state == TaskState::Running => {
                        return self.begin_move(main, Reason::Rebalanced(to));
                    }
                    _ => self.cancel_move(main),
                }
                self.update_pending_reason(main);
                self.update_or_promote(slot_tasks, main);
            }
        }
    }

    /// Replaces a task on a down node, subject to the cluster's eviction rate limit.
    ///
    /// A running task keeps its slot until the replacement runs, because its node may recover first. A job
    /// task is stopped immediately, because a job slot must never have two tasks that should run.
    fn evict(&mut self, slot_tasks: &SlotTasks<'a>, main: &'a Arc<Task>, reason: Reason) {
        let Some(revision) = self.replacement_revision(slot_tasks, main) else {
            return;
        };
        if !self.try_acquire_eviction() {
            return;
        }
        let is_job = self.scope.service.settings.mode.is_job();
        let may_return = main.status.state == TaskState::Running && !is_job;
        if may_return {
            let start = StartMode::Now.or_delayed(self.restart_delay(slot_tasks.key, revision));
            self.create(slot_tasks.key, revision, Some((main.id, reason)), start);
        } else {
            self.replace_now_with(main, reason, revision);
        }
    }

    /// Returns the revision for the replacement of a task on a down node. This is normally the task's own
    /// revision, or the update's revision once the task's has exhausted its attempts, unless the update is paused or
    /// waits for a dependency. Returns `None` if no attempt is left.
    fn replacement_revision(&self, slot_tasks: &SlotTasks<'a>, main: &Task) -> Option<RevisionId> {
        let current = self.revision_for(main);
        let desired = self.scope.desired.id;
        let is_exhausted = |revision| self.is_exhausted_for(slot_tasks.key, revision);
        let last = slot_tasks.all.last();
        let already_switched = last.is_some_and(|last| update::replaces_lost_outdated(self.scope, last));
        let may_update = !self.scope.is_paused()
            && !super::depends::blocks_revision(self.scope.state, self.scope.service.id, desired);
        let next_revision = if may_update && (already_switched || is_exhausted(current)) {
            desired
        } else {
            current
        };
        (!is_exhausted(next_revision)).then_some(next_revision)
    }

    /// Takes one eviction from the rate limit. If none is available, schedules a wake-up for the next one and
    /// returns `false`.
    fn try_acquire_eviction(&mut self) -> bool {
        let (state, now) = (self.draft.state, self.draft.now);
        let evictions = self
            .draft
            .evictions
            .get_or_insert_with(|| EvictionBudget::compute(state, now));
        let result = evictions.take();
        if let Err(next_at) = result {
            self.draft.wake_by(next_at);
        }
        result.is_ok()
    }

    /// Returns whether the slot has exhausted its restart attempts for `revision`.
    fn is_exhausted_for(&self, key: SlotKey, revision: RevisionId) -> bool {
        let exhausted = self.scope.exhausted_slot(key);
        exhausted.is_some_and(|slot| slot.revision == revision)
    }

    /// Replaces `main` if the rollout selected its slot, and otherwise promotes it if it is prepared and due.
    fn update_or_promote(&mut self, slot_tasks: &SlotTasks<'a>, main: &'a Arc<Task>) {
        if self.plan.begin.contains(&slot_tasks.key) {
            self.begin_update(main);
        } else if self.plan.retry.contains(&slot_tasks.key) {
            self.prepare_replacement(main, Reason::Updated, self.scope.desired.id);
        } else if main.plan.desired == DesiredState::Ready {
            self.promote_or_discard(main);
        }
    }

    /// Promotes a prepared task when it is due, unless its version must not start any more.
    fn promote_or_discard(&mut self, main: &'a Arc<Task>) {
        if self.is_being_undone(main) {
            self.replace_now_with(main, Reason::Updated, self.scope.desired.id);
        } else if self.is_superseded_in_wait(main) {
            self.draft.stop(main.id, DesiredState::Shutdown, Reason::Updated);
        } else {
            self.promote_when_due(main);
        }
    }

    /// Returns whether a slot's first task still waited for its dependencies when a newer version was deployed. They were
    /// never met for its version, so it must not start.
    fn is_superseded_in_wait(&self, task: &Task) -> bool {
        let (state, service) = (self.scope.state, self.scope.service);
        task.plan.replaces.is_none()
            && task.plan.start_after.is_none()
            && service.good_revision.is_some()
            && !self.scope.is_up_to_date(task)
            && !probation::is_good(state, service, task.plan.revision)
    }

    /// Starts the update of a slot. The old task keeps running until the new one is prepared. An old task
    /// that has not started yet is replaced immediately.
    fn begin_update(&mut self, main: &'a Arc<Task>) {
        if self.draft.is_unstarted(main) {
            return self.replace_now_with(main, Reason::Updated, self.scope.desired.id);
        }
        self.draft.set_pending(main.id, None);
        self.prepare_replacement(main, Reason::Updated, self.scope.desired.id);
    }

    /// Starts to move a task off its node. The task keeps running until its replacement can take over. A task
    /// that has not started yet is replaced immediately.
    fn begin_move(&mut self, main: &'a Arc<Task>, reason: Reason) {
        if self.draft.is_unstarted(main) {
            return self.replace_now(main, reason);
        }
        if self.is_exhausted_for(main.plan.slot, self.revision_for(main)) {
            self.cancel_move(main);
            let must_leave = !matches!(reason, Reason::Rebalanced(_));
            let pending_reason = must_leave.then(|| Reason::Other(NO_REPLACEMENT.to_owned()));
            return self.draft.set_pending(main.id, pending_reason);
        }
        if !self.draft.try_start_move() {
            return self.draft.defer_move(main.id);
        }
        self.draft.set_pending(main.id, None);
        self.prepare_replacement(main, reason, self.revision_for(main));
    }

    /// Creates a replacement that stays prepared until a later step promotes it.
    fn prepare_replacement(&mut self, main: &Task, reason: Reason, revision: RevisionId) {
        let start = StartMode::Prepared.or_delayed(self.restart_delay(main.plan.slot, revision));
        self.create(main.plan.slot, revision, Some((main.id, reason)), start);
    }

    /// Like `replace_now_with`, with the revision that `revision_for` selects.
    fn replace_now(&mut self, main: &'a Arc<Task>, reason: Reason) {
        self.replace_now_with(main, reason, self.revision_for(main));
    }

    /// Stops the old task and creates its replacement in the same step. If the old task's node is reachable,
    /// the replacement starts only after the old task is gone.
    fn replace_now_with(&mut self, main: &'a Arc<Task>, reason: Reason, revision: RevisionId) {
        let is_update = reason == Reason::Updated;
        // The replacement inherits an unfinished restart delay, unless it is part of an update.
        let restart_delay = main
            .plan
            .start_after()
            .filter(|_| restart::delayed_until(main, self.draft.now).is_some());
        let start_after = restart_delay.filter(|_| !is_update);
        self.draft.stop(main.id, DesiredState::Shutdown, reason.clone());
        let start = StartMode::Now.or_delayed(start_after);
        self.create(main.plan.slot, revision, Some((main.id, reason)), start);
    }

    /// Pins the slot's volumes to the node of `main`, in case an abandoned replacement had pinned them to
    /// another node.
    fn pin_volumes(&mut self, main: &Task) {
        let volume_node = self.slot(main.plan.slot).and_then(|slot| slot.volume_node);
        let node = main
            .plan
            .node
            .filter(|node| volume_node.is_some_and(|volume_node| volume_node != *node));
        if let Some(node) = node
            && let Some(template) = self.scope.state.template_of(main)
            && self.scope.task_node_state(main).is_valid()
        {
            volumes::bind(self.draft, template, main, node);
        }
    }

    /// Leaves a task that a local volume pins to its node in place, and records that as its pending reason.
    fn stay_pinned(&mut self, main: &'a Arc<Task>) {
        let volume = self.scope.pinning_volume(main).unwrap_or_default();
        self.draft
            .set_pending(main.id, self.scope.pinned_reason(main, volume));
        // A task that has returned to its data ends an outage, which would otherwise last as long as the drain.
        let has_returned = matches!(main.plan.replaces(), Some((_, Reason::VolumeMoving(_))));
        if has_returned
            && main.plan.desired == DesiredState::Ready
            && matches!(self.scope.task_node_state(main), TaskNodeState::MustLeave(_))
        {
            self.promote_when_due(main);
        }
    }

    /// Cancels a rebalance move. It is not retried, because the task is healthy where it is.
    fn cancel_move(&mut self, main: &Task) {
        if main.plan.moves_to.is_some()
            && let Some(task) = self.draft.task_mut(main.id)
        {
            task.plan.moves_to = None;
            task.plan.pending = None;
        }
    }

    /// Updates the pending reason of an assigned task, which waits for a dependency or for a held rollout.
    fn update_pending_reason(&mut self, main: &'a Arc<Task>) {
        let wait_reason = match main.plan.desired {
            DesiredState::Ready => self
                .draft
                .dependency_wait_reason(main.plan.service, main.plan.revision),
            _ => self
                .plan
                .held
                .as_ref()
                .filter(|(slot, _)| *slot == main.plan.slot)
                .map(|(_, reason)| reason.clone()),
        };
        let current = self.draft.latest_task(main).plan.pending.as_deref();
        let waits_for_writer = current.is_some_and(Reason::is_writer_wait);
        if main.plan.node.is_some() && current != wait_reason.as_ref() && !waits_for_writer {
            self.draft.set_pending(main.id, wait_reason);
        }
    }

    /// Returns whether a running rollback is undoing the task's revision. No further task of it may start.
    fn is_being_undone(&self, task: &Task) -> bool {
        let rollout = self.scope.running_rollout();
        rollout.is_some_and(|rollout| rollout.direction == RolloutDirection::Rollback)
            && !self.scope.is_up_to_date(task)
    }

    /// Returns the revision for a replacement of `task`. During an update or a pause an outdated task restarts
    /// with its own revision, because only the rollout updates slots.
    fn revision_for(&self, task: &Task) -> RevisionId {
        let in_rollout =
            self.plan.held.is_some() || self.scope.is_paused() || self.scope.running_rollout().is_some();
        if in_rollout && !self.scope.is_up_to_date(task) && !self.is_being_undone(task) {
            task.plan.revision
        } else {
            self.scope.desired.id
        }
    }

    /// Returns the start and length of the restart delay that still applies after a task with this revision's
    /// template failed in the slot.
    fn restart_delay(&self, key: SlotKey, revision: RevisionId) -> Option<(Timestamp, u64)> {
        let digest = |id| self.scope.state.revision(id).map(|revision| revision.digest);
        let slot = self
            .slot(key)
            .filter(|slot| digest(slot.revision) == digest(revision));
        restart::restart_delay(&self.scope.service.settings.restart, slot, self.draft.now)
    }

    fn slot(&self, key: SlotKey) -> Option<&'a Slot> {
        let state: &'a State = self.scope.state;
        state.slot(self.scope.service.id, key).map(Arc::as_ref)
    }

    /// Creates a task. While its service waits for a dependency, the task is held in desired state `Ready`.
    fn create(
        &mut self,
        slot: SlotKey,
        revision: RevisionId,
        replaces: Option<(TaskId, Reason)>,
        start: StartMode,
    ) {
        let service = self.scope.service.id;
        let old = replaces.as_ref().map(|(old, _)| *old);
        let dependency = self.draft.dependency_wait_reason(service, revision);
        let must_wait = dependency.is_some()
            || old.is_some_and(|old| unfinished_predecessor(self.draft, old, None).is_some());
        let (desired, start_after) = match start {
            StartMode::Now if !must_wait => (job::started_state(self.scope.state, service), None),
            StartMode::Now | StartMode::Prepared => (DesiredState::Ready, None),
            StartMode::Delayed(since, delay_ms) => (DesiredState::Ready, Some((since, delay_ms))),
        };
        let id = self.draft.create(NewTask {
            service,
            replica_set: self.scope.service.live_set,
            slot,
            revision,
            desired,
            replaces,
            start_after,
        });
        super::writer::admit(self.draft, id);
        if dependency.is_some() {
            self.draft.set_pending(id, dependency);
        }
    }
}

impl StartMode {
    /// Returns `Delayed` if there is a restart delay, and otherwise this mode.
    fn or_delayed(self, restart_delay: Option<(Timestamp, u64)>) -> Self {
        match restart_delay {
            Some((since, delay_ms)) => Self::Delayed(since, delay_ms),
            None => self,
        }
    }
}
