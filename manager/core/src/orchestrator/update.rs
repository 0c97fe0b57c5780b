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
//! 1. It finds the phase of each slot. A slot has failed if its new task exited before the end of the
//!    monitoring period, keeps crashing, or missed the progress deadline.
//! 2. If the share of failed slots exceeds the policy's ratio, it applies the failure action: pause, continue
//!    or roll back.
//! 3. It selects the next outdated slots, subject to the failure budget, the parallelism, the pace, the
//!    delay between batches and any required approval.
//! 4. It completes the rollout once every slot has settled and the newest task has passed the monitoring period.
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
mod phase;
mod pinned;
mod status;
pub(super) mod undo;

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::RevisionId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{RestartCondition, Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::{Approval, Rollout, RolloutDirection, RolloutState};
use shoal_proto::time::Timestamp;

pub(super) use self::budget::{is_on_probation, tolerates};
pub(super) use self::origin::replaces_lost_outdated;
use self::origin::{has_rollout_template, is_rollout_task, is_update_replacement};
use self::phase::{SlotPhase, SlotVerdict};
use super::capacity::TentativeCapacity;
use super::context::ServiceContext;
use super::slot::{SlotMap, SlotTasks, stop_timeout_ms};
use super::{depends, listen, release};
use crate::draft::Draft;
use crate::scheduler::filter::PlacementRequest;
use crate::state::predicates::{is_reachable, is_unfinished};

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
/// slots. `abandoned` are those that a scale-down removes while they are on probation.
pub fn plan<'a>(
    draft: &mut Draft<'_>,
    capacity: &mut TentativeCapacity,
    scope: &ServiceContext<'a>,
    slots: &SlotMap<'a>,
    abandoned: &[SlotKey],
) -> RolloutPlan {
    let mut plan = RolloutPlan::default();
    if scope.is_paused() || release::is_in_progress(scope.service) || depends::blocks_rollout(draft, scope) {
        plan.withdrawn = budget::withdrawn_after_failure(scope, slots);
        return plan;
    }
    let progress = RolloutProgress::compute(draft, capacity, scope, slots);
    if let Some(updated) = progress.apply_failure_action(draft, abandoned) {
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
    progress.update_status(draft, rollout.as_mut());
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
    plan.retry = progress.retried(hold.is_some());
    plan.held = progress.outdated.first().copied().zip(hold);
    if rollout != service.rollout || good_revision != service.good_revision {
        let mut updated = Service {
            rollout,
            good_revision,
            ..Service::clone(service)
        };
        if good_revision != service.good_revision {
            listen::record_good_revision(scope, &mut updated);
        }
        draft.put_service(updated);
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
    /// Number of slots in which the rollout has nothing left to do.
    finished: usize,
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
            finished: 0,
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

    /// Records a slot's phase, and whether it counts against the failure budget.
    fn classify_slot(&mut self, slot_tasks: &SlotTasks<'a>, draft: &mut Draft<'_>) {
        let (key, now) = (slot_tasks.key, draft.now);
        let is_unproven = self.has_budget && self.is_unproven(slot_tasks, draft);
        let verdict = self.verdict(slot_tasks, draft);
        let phase = self.phase(slot_tasks, verdict, draft);
        let is_refilled = verdict == SlotVerdict::Revived && slot_tasks.main.is_none();
        if verdict.is_failure() {
            self.failed.push(key);
        } else if is_unproven || is_refilled {
            self.unproven.push(key);
        }
        self.begun |= verdict.is_failure()
            || slot_tasks
                .live()
                .any(|task| has_rollout_template(self.scope, task));
        if !verdict.is_failure() {
            let since = self
                .monitored_tasks(slot_tasks)
                .filter_map(|task| task.status.running_since);
            let until = since.max().map(|since| since + self.scope.policy().monitor_ms);
            self.monitored_until = self.monitored_until.max(until);
        }
        match phase {
            SlotPhase::Outdated => self.outdated.push(key),
            SlotPhase::Retrying => _ = self.retry.insert(key),
            SlotPhase::Replacing | SlotPhase::Draining => {
                self.in_progress += u64::from(phase == SlotPhase::Replacing);
                let deadline = self.old_task_deadline(slot_tasks).filter(|until| *until > now);
                self.stop_deadline = self.stop_deadline.or(deadline);
            }
            SlotPhase::Unplaced => self.may_be_placed += 1,
            SlotPhase::Skipped
            | SlotPhase::Starting
            | SlotPhase::Paired
            | SlotPhase::Confirming
            | SlotPhase::Settled => {}
        }
        // A slot that missed the deadline delays completion only while its old task is still active.
        let is_abandoned = phase == SlotPhase::Unplaced && verdict == SlotVerdict::Overdue;
        self.finished += usize::from(phase == SlotPhase::Settled || is_abandoned);
    }

    /// Returns the slot's new tasks, and its tasks that existed when the rollout was resumed. The monitor period of each
    /// starts when it runs.
    fn monitored_tasks(
        &self,
        slot_tasks: &SlotTasks<'a>,
    ) -> impl Iterator<Item = &'a Arc<Task>> + use<'r, 'a> {
        let (scope, rollout) = (self.scope, self.scope.running_rollout());
        slot_tasks.live().filter(move |task| {
            let is_resumed_task = rollout.is_some_and(|rollout| existed_at_resume(rollout, task));
            scope.is_up_to_date(task) && (is_rollout_task(scope, task) || is_resumed_task)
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
