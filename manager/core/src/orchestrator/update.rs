//! Rolling updates: which slots may be replaced now, and where the rollout stands. Everything is told from
//! stored tasks, slots and the rollout itself, so a new leader goes on where the last one was.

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

/// What the rollout lets the slots of a service do in this step.
#[derive(Debug, Default)]
pub struct Plan {
    /// Slots whose replacement may begin now.
    pub begin: BTreeSet<SlotKey>,
    /// Outdated slots whose turn comes later.
    pub waits: BTreeSet<SlotKey>,
    /// Slots whose new task failed in this rollout and that go on by the restart policy.
    pub retry: BTreeSet<SlotKey>,
    /// Whether the service itself changed so much that its slots are looked at in the next step.
    pub turned: bool,
}

/// Which task of a slot goes first under the rollout that is under way, or the next.
#[must_use]
pub fn order_of(service: &Service) -> UpdateOrder {
    let rollout = service.rollout.as_ref();
    if rollout.is_some_and(|rollout| rollout.state != RolloutState::Completed) {
        policy_of(service).order
    } else {
        service.settings.update.order
    }
}

/// Whether the end of a task counts against the rollout: a task that the rollout answers for, that has the wanted
/// content, and that failed before it ran or while it was watched.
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
    // What is to run once, and did, has not failed.
    let over = task.status.state == TaskState::Complete
        && scope.service.settings.restart.condition != RestartCondition::Any;
    task.status.fault == Fault::Own && answers && early && !over && scope.is_current(task)
}

/// Whether a task was there when an operator let the rollout go on: what happened to it before counts no longer, what
/// happens from then on does, also where the restart policy made it.
fn was_under_way(rollout: &Rollout, task: &Task) -> bool {
    rollout.resumed_at.is_some_and(|at| task.meta.created_at <= at)
}

/// Looks at the rollout and says what the slots may do. `slots` are those that are wanted.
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

/// Where the slots of a service stand in its rollout.
struct Round<'r, 'a> {
    scope: &'r Scope<'a>,
    slots: &'r BTreeMap<SlotKey, Facts<'a>>,
    /// Outdated, not begun, in the order of their turns.
    dirty: Vec<SlotKey>,
    retry: BTreeSet<SlotKey>,
    in_progress: u64,
    /// Whether some slot still has to get there without being in anybody's way: its new task waits for a place
    /// that the old one did not have either, or failed and is tried again beside the old one.
    lagging: bool,
    /// New tasks that wait for a place, and may get it in this very step.
    may_be_placed: u64,
    /// When an old task that does not stop is no longer waited for.
    look_again: Option<Timestamp>,
    failed: Vec<SlotKey>,
    /// Those of them whose new task took too long to run.
    late: Vec<SlotKey>,
    /// When the next new task will have taken too long.
    late_at: Option<Timestamp>,
    /// Whether any slot was replaced in this rollout.
    begun: bool,
    /// Until when the youngest new task is watched.
    watched_until: Option<Timestamp>,
    /// Whether some slot gets back what ran in it, for the new content has no place.
    returns: bool,
    /// What the new content asks of a node, among those that count on a place already.
    request: Option<Request<'a>>,
    /// So many nodes, from the first on, take no task of it any more.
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
        // What took too long holds nothing up but the end of its own old task.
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

    /// New tasks are watched from when they run, and so is what was under way when the rollout went on.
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

    /// From the making of the new task until it runs and the old one has stopped.
    fn is_in_progress(&self, facts: &Facts<'a>, now: Timestamp) -> bool {
        let scope = self.scope;
        // A pair that has another reason, such as a drain, is none of the rollout's.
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

    /// Whether a new task ended, and its successor is still to run: also one whose end does not count.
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

    /// Until when an old task that was told to stop counts as not gone.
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
            // What a drain has put beside an outdated task goes when the turn of the slot has come.
            (Some(_), Some(next)) => {
                self.is_outdated_pair(facts) && !spent_for(true) && next.status.state < TaskState::Running
            }
        }
    }

    /// Whether an outdated task leaves its node for one that is outdated, too, and that the rollout did not make.
    fn is_outdated_pair(&self, facts: &Facts<'a>) -> bool {
        let pair = facts.main.zip(facts.next);
        pair.is_some_and(|(main, next)| {
            !is_replacement(next) && !self.scope.is_current(main) && !self.scope.is_current(next)
        })
    }

    /// A task that must stay on its node is replaced when the node can take one.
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

    /// Slots that may begin now: with a delay a whole batch after the last one is done, without one as many as
    /// are free.
    fn begin(&self, draft: &mut Draft<'_>, rollout: Option<&mut Rollout>) -> BTreeSet<SlotKey> {
        let policy = self.scope.policy();
        if !self.scope.service.waits_for.is_empty() {
            // Nothing runs yet that could be lost.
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
            // Those that wait may come in just now; whoever does not is in nobody's way in the next step.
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

    /// Whether the delay since the last batch is over.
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

    /// Whether the node of a slot is drained: that does not wait for the delay between batches.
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

/// Whether all a slot has is a task that waits for a place, and nothing had run in it when the update came. It holds
/// nothing that another slot could need, and nothing is lost by going on.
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

/// Whether the restart policy asked for no other task when this one ended: its slot was empty from then on.
fn was_last(task: &Task) -> bool {
    matches!(
        task.plan.stop_reason.as_deref(),
        Some(Reason::AttemptsExhausted { .. } | Reason::ConditionMet)
    )
}

/// Whether a task of the wanted content took over from an outdated one on a lost node, because the like of that had no
/// attempt left.
pub(super) fn takes_over(scope: &Scope<'_>, task: &Task) -> bool {
    let lost = match task.plan.replaces() {
        Some((old, Reason::NodeDown(_))) => scope.state.task(old),
        _ => None,
    };
    lost.is_some_and(|old| !scope.is_current(old) && scope.is_current(task))
}

/// Whether a task was made by an update.
fn is_replacement(task: &Task) -> bool {
    matches!(task.plan.replaces(), Some((_, Reason::Updated)))
}
