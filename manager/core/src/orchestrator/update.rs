//! Rolling updates and rollbacks. Decides which slots may be replaced in this step and maintains the rollout
//! status.
//!
//! Each step recomputes the rollout's progress from the stored tasks, slots and rollout, so a new leader
//! continues where the old one stopped. Unless the rollout is paused or waits for a dependency, `plan` does
//! the following:
//!
//! 1. It classifies the slots as outdated, in progress or failed. A slot is in progress from the creation of
//!    its new task until that task runs and the old one has stopped. It has failed if the new task exited
//!    before the end of the monitoring period, or missed the progress deadline.
//! 2. If the share of failed slots exceeds the policy's ratio, it applies the failure action: pause, continue
//!    or roll back.
//! 3. It selects the next outdated slots, subject to the parallelism, the delay between batches and any
//!    required approval.
//! 4. It completes the rollout once no slot is left and the newest task has passed the monitoring period.
//!
//! This module only selects slots. The `act` module replaces their tasks.

mod approval;
mod deadline;
mod failure;
mod in_place;
mod returns;
mod settle;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::reason::Reason;
use shoal_proto::service::{RestartCondition, Service, Slot, SlotKey};
use shoal_proto::task::{Fault, Task, TaskState};
use shoal_proto::time::Timestamp;
use shoal_proto::update::{Rollout, RolloutState, UpdateOrder};

use super::depends;
use super::draft::Draft;
use super::evict::is_lost;
use super::restart;
use super::scope::{Scope, Standing, policy_of};
use super::slot::{Facts, is_open, stop_limit_ms};
use crate::scheduler::filter::{Request, availability};
use crate::state::State;

/// The actions that the rollout allows in this step.
#[derive(Debug, Default)]
pub struct Plan {
    /// Slots to start replacing now.
    pub begin: BTreeSet<SlotKey>,
    /// Outdated slots that wait for a later batch.
    pub waits: BTreeSet<SlotKey>,
    /// Slots in which the new task failed during this rollout. The restart policy retries them.
    pub retry: BTreeSet<SlotKey>,
    /// Whether a failure action changed the service. If so, its slots are reconciled in the next step.
    pub turned: bool,
}

/// Returns the update order of the unfinished rollout, or of the next update if there is none.
#[must_use]
pub fn order_of(service: &Service) -> UpdateOrder {
    let rollout = service.rollout.as_ref();
    if rollout.is_some_and(|rollout| rollout.state != RolloutState::Completed) {
        policy_of(service).order
    } else {
        service.settings.update.order
    }
}

/// Returns whether an ended task counts as a failure of the running rollout.
///
/// The task must belong to the rollout, be up to date, and have failed through its own fault before it ran or
/// during the monitoring period.
#[must_use]
pub fn counts_as_failure(scope: &Scope<'_>, task: &Task) -> bool {
    let Some(rollout) = scope.rolling() else {
        return false;
    };
    let of_it = is_replacement(task) || takes_over(scope, task);
    let made_by_it = task.meta.created_at >= rollout.started_at && of_it;
    let answers =
        made_by_it || (was_under_way(rollout, task) && Some(task.status.since) >= rollout.resumed_at);
    let monitor_ms = scope.policy().monitor_ms;
    let early = match task.status.running_since {
        None => true,
        Some(since) => monitor_ms > 0 && task.status.since.ms_since(since) <= monitor_ms,
    };
    // A run-once task that completed has not failed.
    let over = task.status.state == TaskState::Complete
        && scope.service.settings.restart.condition != RestartCondition::Any;
    task.status.fault == Fault::Own && answers && early && !over && scope.is_current(task)
}

/// Returns whether a task existed when an operator resumed the rollout. Only its failures after the resume
/// count, even if the restart policy created the task.
fn was_under_way(rollout: &Rollout, task: &Task) -> bool {
    rollout.resumed_at.is_some_and(|at| task.meta.created_at <= at)
}

/// Advances the rollout and returns the actions allowed in this step. `slots` must hold only the desired
/// slots.
pub fn plan<'a>(draft: &mut Draft<'_>, scope: &Scope<'a>, slots: &BTreeMap<SlotKey, Facts<'a>>) -> Plan {
    let mut plan = Plan::default();
    if scope.is_paused() || depends::holds_rollout(draft, scope) {
        return plan;
    }
    let round = Round::look(draft, scope, slots);
    if let Some(rollout) = scope.rolling()
        && round.too_many_failures()
        && let Some(turned) = round.act_on_failures(draft, rollout)
    {
        draft.put_service(turned);
        draft.wake_by(draft.now);
        plan.turned = true;
        return plan;
    }
    let service = scope.service;
    let mut rollout = service.rollout.clone();
    plan.begin = round.begin(draft, rollout.as_mut());
    round.settle(draft, rollout.as_mut(), plan.begin.is_empty());
    let good_revision = round.good_revision(draft);
    plan.waits = round
        .dirty
        .into_iter()
        .filter(|key| !plan.begin.contains(key))
        .collect();
    plan.retry = round.retry;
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
struct Round<'r, 'a> {
    scope: &'r Scope<'a>,
    slots: &'r BTreeMap<SlotKey, Facts<'a>>,
    /// Outdated slots that have not been started, in replacement order.
    dirty: Vec<SlotKey>,
    retry: BTreeSet<SlotKey>,
    in_progress: u64,
    /// Whether a slot is unfinished but does not count against the parallelism. For example, its new task is
    /// pending as the old one was, or it failed and is being retried while the old one runs.
    lagging: bool,
    /// Number of pending new tasks, which the scheduler may place in this step.
    may_be_placed: u64,
    /// The time at which the rollout stops waiting for an old task to stop.
    look_again: Option<Timestamp>,
    failed: Vec<SlotKey>,
    /// The failed slots that missed the progress deadline.
    late: Vec<SlotKey>,
    /// The earliest progress deadline that is still in the future.
    late_at: Option<Timestamp>,
    /// Whether this rollout has started to replace any slot.
    begun: bool,
    /// End of the monitoring period of the most recently started new task.
    watched_until: Option<Timestamp>,
    /// Whether a slot falls back to its old template because the new one fits on no node.
    returns: bool,
    /// Placement requirements of the new template, with this step's tentative reservations counted for
    /// `max_skew`.
    request: Option<Request<'a>>,
    /// Number of leading nodes, in id order, that are known not to fit the new template. Searches skip them.
    full: usize,
}

impl<'r, 'a> Round<'r, 'a> {
    fn look(draft: &mut Draft<'_>, scope: &'r Scope<'a>, slots: &'r BTreeMap<SlotKey, Facts<'a>>) -> Self {
        let mut round = Self {
            scope,
            slots,
            dirty: Vec::new(),
            retry: BTreeSet::new(),
            in_progress: 0,
            lagging: false,
            look_again: None,
            may_be_placed: 0,
            failed: Vec::new(),
            late: Vec::new(),
            late_at: None,
            begun: false,
            watched_until: None,
            returns: false,
            request: None,
            full: 0,
        };
        for facts in slots.values() {
            round.look_at(facts, draft);
        }
        round.put_in_order();
        round
    }

    fn look_at(&mut self, facts: &Facts<'a>, draft: &mut Draft<'_>) {
        let (slot, now) = (draft.slot(self.scope.service.id, facts.key), draft.now);
        let late = self.is_late(facts, draft);
        let started = self.scope.rolling().map(|rollout| rollout.started_at);
        let recorded = started.is_some() && slot.and_then(|slot| slot.update_failed_at) >= started;
        let mut live = [facts.main, facts.next].into_iter().flatten();
        let failed =
            late || recorded || live.any(|task| !is_open(task) && counts_as_failure(self.scope, task));
        if failed {
            self.failed.push(facts.key);
        }
        let fresh = [facts.main, facts.next].into_iter().flatten();
        let mut fresh = fresh.filter(|task| is_replacement(task) && self.scope.is_current(task));
        let fresh = fresh.next();
        self.begun |= failed || fresh.is_some_and(|task| Some(task.meta.created_at) >= started);
        if !failed {
            self.watch(facts);
        }
        if !failed && self.is_in_progress(facts, now) {
            self.in_progress += 1;
            self.look_again = self
                .look_again
                .or(self.leaves_until(facts).filter(|until| *until > now));
            return;
        }
        self.may_be_placed += u64::from(fresh.is_some() && waits_alone(self.scope.state, facts));
        // A slot that missed the deadline delays completion only while its old task is still active.
        let alone = fresh.is_some() && waits_alone(self.scope.state, facts);
        self.lagging |= !late && (alone || self.comes_again(facts));
        self.lagging |= (failed && facts.next.is_some()) || self.is_outdated_pair(facts);
        if !self.is_dirty(facts, slot) {
            return;
        }
        if failed {
            self.retry.insert(facts.key);
        } else if self.is_left_alone(facts, draft) {
            self.lagging = true;
        } else {
            self.dirty.push(facts.key);
        }
    }

    /// Extends the monitoring period to cover the slot's new tasks, and its tasks that existed when the
    /// rollout was resumed. The period starts when a task starts running.
    fn watch(&mut self, facts: &Facts<'a>) {
        let (scope, rollout) = (self.scope, self.scope.rolling());
        let watched = |task: &&Arc<Task>| {
            let under_way = rollout.is_some_and(|rollout| was_under_way(rollout, task));
            scope.is_current(task) && (is_replacement(task) || under_way)
        };
        let live = [facts.main, facts.next].into_iter().flatten();
        let since = live.filter(watched).filter_map(|task| task.status.running_since);
        let until = since.max().map(|since| since + scope.policy().monitor_ms);
        self.watched_until = self.watched_until.max(until);
    }

    /// Returns whether a slot is being replaced: from the creation of the new task until it runs and the old
    /// task has stopped.
    fn is_in_progress(&self, facts: &Facts<'a>, now: Timestamp) -> bool {
        let scope = self.scope;
        // A replacement for another reason, such as a node drain, is not part of the rollout.
        let pair = facts.next.is_some_and(|next| is_replacement(next));
        let mut live = [facts.main, facts.next].into_iter().flatten();
        let comes = live.any(|task| {
            let fresh = is_replacement(task)
                && scope.is_current(task)
                && is_open(task)
                && !waits_alone(self.scope.state, facts);
            fresh && (task.status.running_since.is_none() || pair) && !self.on_lost_node(task)
        });
        comes || self.leaves_until(facts).is_some_and(|until| until > now)
    }

    /// Returns whether the slot has an up-to-date task that has yet to start, such as the restart of a new
    /// task. The earlier exit need not have counted as a failure.
    fn comes_again(&self, facts: &Facts<'a>) -> bool {
        let main = facts.main.filter(|_| facts.next.is_none());
        let stands_in = facts
            .next
            .filter(|_| facts.main.is_some_and(|main| self.on_lost_node(main)));
        main.or(stands_in).is_some_and(|task| {
            let comes = is_open(task) && task.status.running_since.is_none();
            comes && self.scope.is_current(task) && !self.on_lost_node(task)
        })
    }

    /// Returns the stop deadline of the slot's old tasks, after which they are treated as stopped.
    fn leaves_until(&self, facts: &Facts<'a>) -> Option<Timestamp> {
        let going = facts.all.iter().filter(|task| {
            let old = task.plan.stop_reason.as_deref() == Some(&Reason::Updated) && is_open(task);
            old && task.status.running_since.is_some() && !self.on_lost_node(task)
        });
        going
            .filter_map(|task| Some(task.plan.stop_since? + stop_limit_ms(self.scope.state, task)))
            .max()
    }

    fn is_dirty(&self, facts: &Facts<'a>, slot: Option<&Slot>) -> bool {
        let spent_for = |wanted: bool| {
            let policy = &self.scope.service.settings.restart;
            slot.is_some_and(|slot| {
                restart::is_spent(policy, slot) && self.scope.is_content_wanted(slot.revision) == wanted
            })
        };
        match (facts.main, facts.next) {
            (None, _) => spent_for(false),
            (Some(main), None) => !self.scope.is_current(main) && !spent_for(true) && self.can_replace(main),
            // An outdated replacement created by a node drain is itself replaced when the slot's turn comes.
            (Some(_), Some(next)) => {
                self.is_outdated_pair(facts) && !spent_for(true) && next.status.state < TaskState::Running
            }
        }
    }

    /// Returns whether an outdated task is being moved to another node, and its replacement is also outdated
    /// and was not created by the rollout.
    fn is_outdated_pair(&self, facts: &Facts<'a>) -> bool {
        let pair = facts.main.zip(facts.next);
        pair.is_some_and(|(main, next)| {
            !is_replacement(next) && !self.scope.is_current(main) && !self.scope.is_current(next)
        })
    }

    /// Returns whether a task can be replaced now. A global or volume-pinned task can only be replaced while
    /// its node is available.
    fn can_replace(&self, task: &Task) -> bool {
        let node = task.plan.node.and_then(|node| self.scope.state.node(node));
        let Some(node) = node else {
            return true;
        };
        let must_stay = self.scope.is_global() || self.scope.bound_by(task).is_some();
        !must_stay || availability(node).is_none()
    }

    fn on_lost_node(&self, task: &Task) -> bool {
        task.plan
            .node
            .is_some_and(|node| self.scope.state.node(node).is_none_or(|node| is_lost(node)))
    }

    /// Returns the slots to start replacing now. With a delay, a batch starts only after the previous batch
    /// has finished. Without one, slots start whenever the parallelism allows.
    fn begin(&self, draft: &mut Draft<'_>, rollout: Option<&mut Rollout>) -> BTreeSet<SlotKey> {
        let policy = self.scope.policy();
        if !self.scope.service.waits_for.is_empty() {
            // The service is still waiting for dependencies, so it has no running task to protect.
            return self.dirty.iter().copied().collect();
        }
        if self.needs_approval(draft) {
            if let Some(rollout) = rollout {
                self.ask_for_approval(draft, rollout);
            }
            return BTreeSet::new();
        }
        let at_once = if policy.parallelism == 0 {
            u64::MAX
        } else {
            policy.parallelism
        };
        let free = at_once.saturating_sub(self.in_progress);
        if self.dirty.is_empty() || free == 0 {
            return BTreeSet::new();
        }
        if draft.retries_waiting && free <= self.may_be_placed {
            // The scheduler may place the pending tasks in this step, which would use up the parallelism.
            // Decide in the next step.
            draft.wake_by(draft.now);
            return BTreeSet::new();
        }
        let due = self.is_batch_due(draft, rollout);
        let free = usize::try_from(free).unwrap_or(usize::MAX);
        let next = self.dirty.iter().copied();
        next.filter(|key| due || self.must_leave(*key))
            .take(free)
            .collect()
    }

    /// Returns whether the delay since the last batch has passed, and updates the rollout's batch timer.
    fn is_batch_due(&self, draft: &mut Draft<'_>, rollout: Option<&mut Rollout>) -> bool {
        let delay_ms = self.scope.policy().delay_ms;
        let rollout = rollout.filter(|rollout| rollout.state == RolloutState::Running);
        let Some(rollout) = rollout.filter(|_| delay_ms > 0 && self.begun) else {
            return true;
        };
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

    /// Returns whether the slot's node is drained. Such a slot does not wait for the delay between batches.
    fn must_leave(&self, key: SlotKey) -> bool {
        let main = self.slots.get(&key).and_then(|facts| facts.main);
        main.is_some_and(|main| {
            matches!(
                self.scope.standing(main),
                Standing::Leaving(Reason::NodeDrained(_))
            )
        })
    }
}

/// Returns whether a slot holds only a pending task and had no running task when the update reached it. Such
/// a slot holds no resources, so the rollout can proceed without it.
fn waits_alone(state: &State, facts: &Facts<'_>) -> bool {
    let main = facts
        .main
        .filter(|main| main.plan.node.is_none() && is_open(main));
    let before = main
        .and_then(|main| main.plan.replaces())
        .and_then(|(before, _)| state.task(before));
    let had_run = before.is_some_and(|before| before.status.running_since.is_some() && !was_last(before));
    main.is_some() && !had_run && facts.next.is_none() && facts.leaving().is_none()
}

/// Returns whether the restart policy left the slot empty after this task.
fn was_last(task: &Task) -> bool {
    matches!(
        task.plan.stop_reason.as_deref(),
        Some(Reason::AttemptsExhausted { .. } | Reason::ConditionMet)
    )
}

/// Returns whether an up-to-date task replaced an outdated task on a lost node. This happens when the
/// outdated template has no restart attempts left.
pub(super) fn takes_over(scope: &Scope<'_>, task: &Task) -> bool {
    let lost = match task.plan.replaces() {
        Some((old, Reason::NodeDown(_))) => scope.state.task(old),
        _ => None,
    };
    lost.is_some_and(|old| !scope.is_current(old) && scope.is_current(task))
}

/// Returns whether a rollout created the task.
fn is_replacement(task: &Task) -> bool {
    matches!(task.plan.replaces(), Some((_, Reason::Updated)))
}
