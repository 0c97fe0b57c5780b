//! Rolling updates and rollbacks. Decides which slots may be replaced in this step and maintains the rollout
//! status.
//!
//! A *rollout* is one update or rollback of a service. A *slot* is one replica, with a current task (`main`)
//! and at most one replacement (`next`). A *step* is one reconcile pass of the leader, and the `Draft`
//! buffers its changes.
//!
//! Each step recomputes the rollout's progress from the stored tasks, slots and rollout, so a new leader
//! continues where the old one stopped. Unless the rollout is paused, waits for a dependency, or is a canary
//! or blue-green release, `plan` does the following:
//!
//! 1. It classifies the slots as outdated, in progress or failed. A slot is in progress from the creation of
//!    its new task until that task runs and the old one has stopped. It has failed if the new task exited
//!    before the end of the monitoring period, keeps crashing, or missed the progress deadline.
//! 2. If the share of failed slots exceeds the policy's ratio, it applies the failure action: pause, continue
//!    or roll back.
//! 3. It selects the next outdated slots, subject to the failure budget, the parallelism, the pace, the
//!    delay between batches and any required approval.
//! 4. It completes the rollout once no slot is left and the newest task has passed the monitoring period.
//!
//! This module only selects slots. The `slot_reconciler` module replaces their tasks.

mod approval;
mod budget;
pub(super) mod deadline;
mod failure;
mod fallback;
mod hazard;
mod in_place;
mod order;
mod origin;
pub(super) mod pace;
mod pinned;
mod status;
pub(super) mod undo;

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::RevisionId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{RestartCondition, Service, Slot, SlotKey};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::{Approval, Rollout, RolloutDirection, RolloutState};
use shoal_proto::time::Timestamp;

pub(super) use self::budget::tolerates;
pub(super) use self::origin::replaces_lost_outdated;
use self::origin::{has_rollout_template, is_rollout_task, is_update_replacement};
use super::capacity::TentativeCapacity;
use super::context::ServiceContext;
use super::depends;
use super::slot::{SlotMap, SlotTasks, stop_timeout_ms};
use super::{release, restart};
use crate::draft::Draft;
use crate::scheduler::filter::PlacementRequest;
use crate::state::State;
use crate::state::predicates::{awaits_confirmation, is_reachable, is_starting, is_unfinished};

/// The actions that the rollout allows in this step.
#[derive(Debug, Default)]
pub struct RolloutPlan {
    /// Slots to start replacing now.
    pub begin: BTreeSet<SlotKey>,
    /// Outdated slots that wait for a later batch.
    pub deferred: BTreeSet<SlotKey>,
    /// Slots in which the new task failed during this rollout. The restart policy retries them.
    pub retry: BTreeSet<SlotKey>,
    /// Slots whose replacement is abandoned, so that the old task keeps serving.
    pub withdrawn: BTreeSet<SlotKey>,
    /// The slot that is next in turn, if the failure budget holds the rollout, and the reason.
    pub held: Option<(SlotKey, Reason)>,
    /// Whether a failure action changed the service. If so, its slots are reconciled in the next step.
    pub service_changed: bool,
}

/// Returns whether an ended task counts as a failure of the running rollout.
///
/// The task must belong to the rollout, be up to date, and have failed through its own fault before it ran or
/// during the monitoring period, which lasts until its agent has confirmed it. A later crash counts if the slot keeps crashing.
pub fn counts_as_failure(scope: &ServiceContext<'_>, task: &Task) -> bool {
    let Some(rollout) = scope
        .running_rollout()
        .filter(|_| scope.service.release.is_none())
    else {
        return false;
    };
    let created_by_rollout = task.meta.created_at >= rollout.started_at && is_rollout_task(scope, task);
    let belongs_to_rollout = created_by_rollout
        || (existed_at_resume(rollout, task) && Some(task.status.since) >= rollout.resumed_at);
    let monitor_ms = scope.policy().monitor_ms;
    let ended_early = match task.status.running_since {
        None => true,
        Some(_) if task.status.is_unconfirmed => true,
        Some(since) => monitor_ms > 0 && task.status.since.ms_since(since) <= monitor_ms,
    };
    // A run-once task that completed has not failed. One with a port or a route was meant to serve.
    let ran_once = task.status.state == TaskState::Complete
        && !scope.service.settings.is_down_after_exit()
        && (scope.service.settings.restart.condition != RestartCondition::Any
            || super::run_once::completes(scope, task));
    super::blame::is_against_rollout(scope, task)
        && ((belongs_to_rollout && ended_early) || budget::keeps_crashing(scope, task))
        && !ran_once
        && scope.is_up_to_date(task)
}

/// Returns whether a task existed when an operator resumed the rollout. Only its failures after the resume
/// count, even if the restart policy created the task.
fn existed_at_resume(rollout: &Rollout, task: &Task) -> bool {
    rollout.resumed_at.is_some_and(|at| task.meta.created_at <= at)
}

/// Advances the rollout and returns the actions allowed in this step. `slots` must hold only the desired
/// slots.
pub fn plan<'a>(
    draft: &mut Draft<'_>,
    capacity: &mut TentativeCapacity,
    scope: &ServiceContext<'a>,
    slots: &SlotMap<'a>,
) -> RolloutPlan {
    let mut plan = RolloutPlan::default();
    if scope.is_paused() || release::is_in_progress(scope.service) || depends::blocks_rollout(draft, scope) {
        plan.withdrawn = budget::withdrawn_after_failure(scope, slots);
        return plan;
    }
    let progress = RolloutProgress::compute(draft, capacity, scope, slots);
    if let Some(updated) = progress.apply_failure_action(draft) {
        draft.put_service(updated);
        draft.wake_by(draft.now);
        plan.service_changed = true;
        return plan;
    }
    let service = scope.service;
    let mut rollout = service.rollout.clone();
    let hold = progress.hold_reason();
    if hold.is_none() {
        plan.begin = progress.select_next_slots(draft, rollout.as_mut());
    }
    if plan.begin.is_empty() {
        plan.withdrawn = progress.withdrawn(hold.is_some());
    }
    progress.update_status(draft, rollout.as_mut(), plan.begin.is_empty());
    let good_revision = progress.good_revision(draft);
    // A drain must neither wait for the next batch nor start it early, so until then a task moves with its own revision.
    let is_between_batches = rollout
        .as_ref()
        .is_some_and(|rollout| rollout.batch_done_at.is_some());
    if hold.is_none() && !is_between_batches {
        plan.deferred = progress
            .outdated
            .iter()
            .copied()
            .filter(|key| !plan.begin.contains(key))
            .collect();
    }
    plan.held = progress.outdated.first().copied().zip(hold);
    plan.retry = progress.retry;
    if rollout != service.rollout || good_revision != service.good_revision {
        draft.put_service(Service {
            rollout,
            good_revision,
            ..Service::clone(service)
        });
    }
    plan
}

/// The rollout progress of a service's slots, computed in each step.
struct RolloutProgress<'r, 'a> {
    capacity: &'r mut TentativeCapacity,
    scope: &'r ServiceContext<'a>,
    slots: &'r SlotMap<'a>,
    /// Outdated slots that have not been started, in replacement order.
    outdated: Vec<SlotKey>,
    /// Outdated slots that failed in this rollout.
    retry: BTreeSet<SlotKey>,
    /// Number of slots being replaced, which count against the parallelism.
    in_progress: u64,
    /// Whether a slot is unfinished but does not count against the parallelism. For example, its new task is
    /// pending as the old one was, or it failed and is being retried while the old one runs.
    lagging: bool,
    /// Number of pending new tasks, which the scheduler may place in this step.
    may_be_placed: u64,
    /// The time at which the rollout stops waiting for an old task to stop.
    stop_deadline: Option<Timestamp>,
    /// Slots that count against the failure ratio.
    failed: Vec<SlotKey>,
    /// Whether the failure budget applies.
    has_budget: bool,
    /// The other slots that count against the failure budget.
    unproven: Vec<SlotKey>,
    /// The failed slots that missed the progress deadline.
    overdue: Vec<SlotKey>,
    /// The earliest progress deadline that is still in the future.
    next_deadline: Option<Timestamp>,
    /// Whether any slot has received the rollout's template, so that the next batch waits for the delay.
    begun: bool,
    /// End of the monitoring period of the most recently started new task.
    monitored_until: Option<Timestamp>,
    /// Whether a slot falls back to its old template because the new one fits on no node.
    has_fallback: bool,
    /// Placement requirements of the new template, with this step's tentative reservations counted for
    /// `max_skew`.
    request: Option<PlacementRequest<'a>>,
    /// Number of leading nodes, in id order, that are known not to fit the new template. Searches skip them.
    skipped_nodes: usize,
}

impl<'r, 'a> RolloutProgress<'r, 'a> {
    fn compute(
        draft: &mut Draft<'_>,
        capacity: &'r mut TentativeCapacity,
        scope: &'r ServiceContext<'a>,
        slots: &'r SlotMap<'a>,
    ) -> Self {
        let mut progress = Self {
            capacity,
            scope,
            slots,
            outdated: Vec::new(),
            retry: BTreeSet::new(),
            in_progress: 0,
            lagging: false,
            stop_deadline: None,
            may_be_placed: 0,
            failed: Vec::new(),
            has_budget: budget::applies(scope, slots),
            unproven: Vec::new(),
            overdue: Vec::new(),
            next_deadline: None,
            begun: false,
            monitored_until: None,
            has_fallback: false,
            request: None,
            skipped_nodes: 0,
        };
        for slot_tasks in slots.values() {
            progress.classify_slot(slot_tasks, draft);
        }
        progress.sort_outdated();
        progress
    }

    /// Records whether a slot has failed, is in progress, is lagging or is outdated.
    fn classify_slot(&mut self, slot_tasks: &SlotTasks<'a>, draft: &mut Draft<'_>) {
        let is_unproven = self.has_budget && self.is_unproven(slot_tasks, draft);
        let (slot, now) = (draft.slot(self.scope.service.id, slot_tasks.key), draft.now);
        // The slot has failed if it missed the deadline, or if a new task of this rollout failed now or
        // earlier.
        let overdue = self.check_deadline(slot_tasks, draft);
        let rollout_started_at = self.scope.running_rollout().map(|rollout| rollout.started_at);
        let failed_earlier =
            rollout_started_at.is_some() && slot.and_then(|slot| slot.update_failed_at) >= rollout_started_at;
        let has_failed = |task: &Arc<Task>| !is_unfinished(task) && counts_as_failure(self.scope, task);
        let given_up = self.given_up_slot(slot_tasks);
        let gave_up_now = given_up.is_some_and(|slot| slot.attempts.last().copied() >= rollout_started_at);
        let failed = overdue || failed_earlier || gave_up_now || slot_tasks.live().any(has_failed);
        // A retried rollout gives such a slot new attempts, because the operator may have removed the cause.
        let is_revived = given_up.is_some() && !failed;
        if failed {
            self.failed.push(slot_tasks.key);
        } else if is_revived && slot_tasks.main.is_none() {
            self.retry.insert(slot_tasks.key);
            self.unproven.push(slot_tasks.key);
            return;
        } else if is_unproven {
            self.unproven.push(slot_tasks.key);
        }
        let is_new_task = |task: &&Arc<Task>| is_update_replacement(task) && self.scope.is_up_to_date(task);
        let new_task = slot_tasks.live().find(is_new_task);
        self.begun |= failed
            || slot_tasks
                .live()
                .any(|task| has_rollout_template(self.scope, task));
        if !failed {
            self.extend_monitoring(slot_tasks);
        }
        // A slot that is in progress counts against the parallelism, and needs no further classification.
        if !failed && self.is_in_progress(slot_tasks, now) {
            let is_ending = self.has_handed_over(slot_tasks);
            self.in_progress += u64::from(!is_ending);
            self.lagging |= is_ending;
            self.stop_deadline = self
                .stop_deadline
                .or(self.old_task_deadline(slot_tasks).filter(|until| *until > now));
            return;
        }
        let only_pending = new_task.is_some() && is_only_pending(self.scope.state, slot_tasks);
        self.may_be_placed += u64::from(only_pending);
        // A slot that missed the deadline delays completion only while its old task is still active.
        self.lagging |= !overdue && (only_pending || self.is_restarting(slot_tasks));
        let is_unreplaced = |main: &Arc<Task>| !self.scope.is_up_to_date(main) && !self.on_lost_node(main);
        self.lagging |= slot_tasks.next.is_some() && (failed || slot_tasks.main.is_some_and(is_unreplaced));
        self.lagging |= self.is_outdated_pair(slot_tasks);
        self.lagging |= self.has_lost_replacement(slot_tasks);
        // The slot gets its first task in this step. On a global service's new node, that may replace the task of another node.
        self.lagging |= (self.scope.is_global() || self.scope.began_empty())
            && slot_tasks.main.is_none()
            && self.scope.exhausted_slot(slot_tasks.key).is_none();
        // An outdated slot is retried, skipped for now, or queued for replacement.
        if !self.is_outdated(slot_tasks, slot.filter(|_| !is_revived)) {
            return;
        }
        if failed {
            self.retry.insert(slot_tasks.key);
        } else if self.should_skip(slot_tasks, draft) {
            self.lagging = true;
        } else {
            self.outdated.push(slot_tasks.key);
        }
    }

    /// Extends the monitoring period to cover the slot's new tasks, and its tasks that existed when the
    /// rollout was resumed. The period starts when a task starts running.
    fn extend_monitoring(&mut self, slot_tasks: &SlotTasks<'a>) {
        let (scope, rollout) = (self.scope, self.scope.running_rollout());
        let is_monitored = |task: &&Arc<Task>| {
            let is_resumed_task = rollout.is_some_and(|rollout| existed_at_resume(rollout, task));
            scope.is_up_to_date(task) && (is_rollout_task(scope, task) || is_resumed_task)
        };
        let live = slot_tasks.live();
        let since = live
            .filter(is_monitored)
            .filter_map(|task| task.status.running_since);
        let until = since.max().map(|since| since + scope.policy().monitor_ms);
        self.monitored_until = self.monitored_until.max(until);
        let mut monitored = slot_tasks.live().filter(is_monitored);
        self.lagging |= monitored.any(|task| awaits_confirmation(scope.state, task));
    }

    /// Returns whether a slot is being replaced: from the creation of the new task until it runs and the old
    /// task has stopped.
    fn is_in_progress(&self, slot_tasks: &SlotTasks<'a>, now: Timestamp) -> bool {
        let scope = self.scope;
        // A replacement for another reason, such as a node drain, is not part of the rollout.
        let has_update_replacement = slot_tasks.next.is_some_and(|next| is_update_replacement(next));
        let mut live = slot_tasks.live();
        let is_replacing = live.any(|task| {
            let is_new_task = is_update_replacement(task)
                && scope.is_up_to_date(task)
                && is_unfinished(task)
                && !is_only_pending(self.scope.state, slot_tasks);
            is_new_task
                && (task.status.running_since.is_none() || has_update_replacement)
                && !self.on_lost_node(task)
        });
        is_replacing
            || super::blame::holds_rollout(scope, slot_tasks)
            || self
                .old_task_deadline(slot_tasks)
                .is_some_and(|until| until > now)
    }

    /// Returns whether the slot has an up-to-date task that has yet to start, such as the restart of a new
    /// task. The earlier exit need not have counted as a failure.
    fn is_restarting(&self, slot_tasks: &SlotTasks<'a>) -> bool {
        let main = slot_tasks.main.filter(|_| slot_tasks.next.is_none());
        // If `main` is on a lost node, its replacement stands in for it.
        let substitute = slot_tasks
            .next
            .filter(|_| slot_tasks.main.is_some_and(|main| self.on_lost_node(main)));
        main.or(substitute).is_some_and(|task| {
            is_starting(task) && self.scope.is_up_to_date(task) && !self.on_lost_node(task)
        })
    }

    /// Returns the stop deadline of the slot's old tasks, after which they are treated as stopped.
    fn old_task_deadline(&self, slot_tasks: &SlotTasks<'a>) -> Option<Timestamp> {
        let stopping = slot_tasks.all.iter().filter(|task| {
            let is_stopping_for_update =
                task.plan.stop_reason.as_deref() == Some(&Reason::Updated) && is_unfinished(task);
            is_stopping_for_update && task.status.running_since.is_some() && !self.on_lost_node(task)
        });
        stopping
            .filter_map(|task| Some(task.plan.stop_since? + stop_timeout_ms(self.scope.state, task)))
            .max()
    }

    /// Returns whether the rollout has yet to replace the slot and can do so. An empty slot is outdated if it
    /// exhausted its restarts with another template. One that exhausted them with the desired template is
    /// not.
    fn is_outdated(&self, slot_tasks: &SlotTasks<'a>, slot: Option<&Slot>) -> bool {
        let policy = &self.scope.service.settings.restart;
        let exhausted = slot.filter(|slot| restart::is_exhausted(policy, slot));
        let desired_is_exhausted =
            exhausted.is_some_and(|slot| self.scope.has_desired_template(slot.revision));
        match (slot_tasks.main, slot_tasks.next) {
            (None, _) => exhausted.is_some() && !desired_is_exhausted,
            (Some(main), None) => {
                !self.scope.is_up_to_date(main) && !desired_is_exhausted && self.can_replace(main)
            }
            // An outdated replacement created by a node drain is itself replaced when the slot's turn comes.
            (Some(_), Some(next)) => {
                self.is_outdated_pair(slot_tasks)
                    && !is_update_replacement(next)
                    && !desired_is_exhausted
                    && next.status.state < TaskState::Running
            }
        }
    }

    /// Returns whether both a task and its replacement are outdated. The replacement is then from a move to another
    /// node, or from an earlier rollout.
    fn is_outdated_pair(&self, slot_tasks: &SlotTasks<'a>) -> bool {
        let pair = slot_tasks.main.zip(slot_tasks.next);
        pair.is_some_and(|(main, next)| !self.scope.is_up_to_date(main) && !self.scope.is_up_to_date(next))
    }

    /// Returns whether the slot's new task was lost with its node before it took over, and can be replaced.
    fn has_lost_replacement(&self, slot_tasks: &SlotTasks<'a>) -> bool {
        let Some(main) = slot_tasks.main else {
            return false;
        };
        let is_lost = match slot_tasks.next {
            Some(next) => self.on_lost_node(next) && !self.scope.is_up_to_date(main),
            None => {
                main.status.running_since.is_none()
                    && is_rollout_task(self.scope, main)
                    && self.on_lost_node(main)
            }
        };
        is_lost && self.can_replace(main)
    }

    fn on_lost_node(&self, task: &Task) -> bool {
        task.plan.node.is_some() && !is_reachable(self.scope.state, task)
    }

    /// Returns the slots to start replacing now. With a delay, a batch starts only after the previous batch
    /// has finished. Without one, slots start whenever the parallelism allows.
    fn select_next_slots(&self, draft: &mut Draft<'_>, rollout: Option<&mut Rollout>) -> BTreeSet<SlotKey> {
        let policy = self.scope.policy();
        if !self.scope.service.waits_for.is_empty() {
            // The service is still waiting for dependencies, so it has no running task to protect.
            return self.outdated.iter().copied().collect();
        }
        if self.needs_approval(draft) {
            if let Some(rollout) = rollout {
                self.pause_for_approval(draft, rollout);
            }
            return BTreeSet::new();
        }
        let parallelism = if policy.parallelism == 0 {
            u64::MAX
        } else {
            policy.parallelism
        };
        let free_parallelism = parallelism.saturating_sub(self.in_progress);
        if self.outdated.is_empty() || free_parallelism == 0 || self.awaits_earlier_slot() {
            return BTreeSet::new();
        }
        if draft.retries_pending && free_parallelism <= self.may_be_placed {
            // The scheduler may place the pending tasks in this step, which would use up the parallelism.
            // Decide in the next step.
            draft.wake_by(draft.now);
            return BTreeSet::new();
        }
        if self.awaits_report(draft) || !self.is_batch_due(draft, rollout) {
            return BTreeSet::new();
        }
        let free_parallelism = usize::try_from(free_parallelism).unwrap_or(usize::MAX);
        self.outdated.iter().copied().take(free_parallelism).collect()
    }

    /// Returns whether the delay since the last batch has passed, and updates the rollout's batch timer.
    fn is_batch_due(&self, draft: &mut Draft<'_>, rollout: Option<&mut Rollout>) -> bool {
        let delay_ms = self.scope.policy().delay_ms;
        let rollout = rollout.filter(|rollout| rollout.state == RolloutState::Running);
        let Some(rollout) = rollout else {
            return true;
        };
        if self.awaits_first_batch(draft) {
            rollout.batch_done_at =
                (self.in_progress == 0).then(|| rollout.batch_done_at.unwrap_or(draft.now));
            return false;
        }
        if delay_ms == 0 || !self.begun {
            rollout.batch_done_at = None;
            return true;
        }
        if self.in_progress > 0 {
            rollout.batch_done_at = None;
            return false;
        }
        let due_at = *rollout.batch_done_at.get_or_insert(draft.now) + delay_ms;
        if due_at > draft.now {
            draft.wake_by(due_at);
            return false;
        }
        rollout.batch_done_at = None;
        true
    }
}

/// Returns whether a slot holds only a pending task and had no running task when the update reached it. Such
/// a slot holds no resources, so the rollout can proceed without it.
fn is_only_pending(state: &State, slot_tasks: &SlotTasks<'_>) -> bool {
    let main = slot_tasks
        .main
        .filter(|main| main.plan.node.is_none() && is_unfinished(main));
    let predecessor = main
        .and_then(|main| main.plan.replaces())
        .and_then(|(predecessor, _)| state.task(predecessor));
    let had_run = predecessor.is_some_and(|predecessor| {
        predecessor.status.running_since.is_some() && !was_final_attempt(predecessor)
    });
    main.is_some() && !had_run && slot_tasks.next.is_none() && slot_tasks.stopping_task().is_none()
}

/// Returns whether the restart policy left the slot empty after this task.
fn was_final_attempt(task: &Task) -> bool {
    matches!(
        task.plan.stop_reason.as_deref(),
        Some(Reason::AttemptsExhausted { .. } | Reason::RestartNotRequired)
    )
}

/// Returns a rollout that starts at `now`.
pub(crate) fn new_rollout(
    direction: RolloutDirection,
    from: RevisionId,
    to: RevisionId,
    now: Timestamp,
) -> Rollout {
    Rollout {
        direction,
        state: RolloutState::Running,
        from,
        to,
        started_at: now,
        ended_at: None,
        batch_done_at: None,
        failed_slots: 0,
        reason: None,
        reason_before_pause: None,
        resumed_at: None,
        approval: Approval::NotRequested,
        stop_first: None,
    }
}
