//! Reconciles one slot: fills it if it is empty, replaces a task that ended or must leave its node, and hands
//! over to the replacement.
//!
//! A slot has a current task (`main`) and at most one replacement (`next`). A replacement is usually created
//! with the desired state `Ready`, so that the agent prepares it, and is promoted when it may start.
//!
//! Each step takes one action per slot. The next step follows immediately and sees the result.

mod end;
mod pair;

use std::sync::Arc;

use shoal_proto::id::{RevisionId, TaskId};
use shoal_proto::reason::Reason;
use shoal_proto::service::{Slot, SlotKey};
use shoal_proto::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::draft::{Draft, NewTask};
use super::evict::Allowance;
use super::job;
use super::restart;
use super::scope::{Scope, Standing};
use super::slot::{Facts, is_open, still_there};
use super::surge;
use super::update::{self, Plan};
use crate::scheduler::volumes::{moving, node_bound};
use crate::state::State;

/// Pending reason of a task that must leave its node but waits for its turn in the update.
const WAITS_FOR_UPDATE: &str = "moves when the update of its service comes to it";

/// Pending reason of a task that must leave its node when the restart policy allows no replacement.
const HAS_NO_HEIR: &str =
    "no attempt is left for a task in its place; the next update of its service moves it";

/// When a new task may start.
#[derive(Debug, Clone, Copy)]
enum Start {
    /// As soon as its predecessor has stopped.
    Now,
    /// When a later step promotes it. Until then it is only prepared.
    Prepared,
    /// Like `Prepared`, but not before the restart delay ends. Holds the delay's start and its length in
    /// milliseconds.
    Held(Timestamp, u64),
}

/// Reconciles the slots of one service.
pub struct Actor<'r, 'd, 'a> {
    draft: &'r mut Draft<'d>,
    scope: &'r Scope<'a>,
    plan: &'r Plan,
}

impl<'r, 'd, 'a> Actor<'r, 'd, 'a> {
    /// Creates a reconciler for one service in one step.
    pub fn new(draft: &'r mut Draft<'d>, scope: &'r Scope<'a>, plan: &'r Plan) -> Self {
        Self { draft, scope, plan }
    }

    /// Reconciles one slot, and cancels the connection drain of its tasks that no longer have to stop.
    /// Returns `false` if the step is already full, which leaves the slot to the next step.
    pub fn act_within_limit(&mut self, facts: &Facts<'a>) -> bool {
        let room = !self.draft.is_full();
        if room {
            self.act(facts);
            let live = facts.main.into_iter().chain(facts.next);
            for task in live.chain(facts.extra.iter().copied()) {
                if self.draft.as_decided(task).plan.leaving.is_some() {
                    self.draft.stay(task.id);
                }
            }
        }
        room
    }

    /// Reconciles one desired slot.
    pub fn act(&mut self, facts: &Facts<'a>) {
        for extra in &facts.extra {
            let kept = facts.main.map_or(extra.id, |main| main.id);
            self.draft
                .stop(extra.id, DesiredState::Shutdown, Reason::Superseded(kept));
        }
        if self.stop_for_volume_move(facts) {
            return;
        }
        match (facts.main, facts.next) {
            (None, _) => self.fill(facts),
            (Some(main), None) => self.alone(facts, main),
            (Some(main), Some(next)) if self.is_stranded(main, next) => {
                self.draft.stop(next.id, DesiredState::Shutdown, Reason::Updated);
            }
            (Some(main), Some(next)) => self.pair(facts, main, next),
        }
    }

    /// Returns whether `next` is an unassigned replacement with outdated placement rules. No rollout will
    /// replace it, because `main` already satisfies the new rules.
    fn is_stranded(&self, main: &Task, next: &Task) -> bool {
        let scope = self.scope;
        next.plan.node.is_none()
            && scope.rolling().is_none()
            && !scope.is_paused()
            && scope.is_current(main)
            && !scope.is_current(next)
    }

    /// Stops the slot's tasks that mount a volume that is being moved, and returns whether there were any.
    /// Their replacement stays pending until the move ends.
    fn stop_for_volume_move(&mut self, facts: &Facts<'a>) -> bool {
        let state = self.scope.state;
        let mut found = false;
        for task in facts
            .main
            .into_iter()
            .chain(facts.next)
            .filter(|task| task.plan.node.is_some())
        {
            let template = state.template_of(task);
            if let Some(volume) = template.and_then(|template| moving(state, template, task.plan.node)) {
                self.draft.stop(
                    task.id,
                    DesiredState::Shutdown,
                    Reason::VolumeMoving(volume.to_owned()),
                );
                found = true;
            }
        }
        found
    }

    /// Creates a task for an empty slot, unless the slot's restart attempts are exhausted.
    pub fn fill(&mut self, facts: &Facts<'a>) {
        let policy = &self.scope.service.settings.restart;
        let slot = self.slot(facts.key);
        let spent = slot.is_some_and(|slot| restart::is_spent(policy, slot));
        // Include `retry`: a slot that failed in the rollout never appears in `begin` again, and the rollout
        // waits for it.
        let begins = self.plan.begin.contains(&facts.key) || self.plan.retry.contains(&facts.key);
        if spent && !begins {
            return;
        }
        let start_after = self.held(facts.key, self.scope.wanted.id).filter(|_| !begins);
        if slot.is_some_and(|slot| slot.spent.is_some()) {
            let revision = self.scope.wanted.id;
            restart::forget(
                self.draft.slot_mut(self.scope.service.id, facts.key, revision),
                revision,
            );
        }
        // Two tasks must never run the same job slot or write to the same data, even if the old task is
        // leaving its node.
        let (service, template) = (self.scope.service, &self.scope.wanted.template);
        let alone = service.settings.mode.is_job() || !surge::may_overlap(service, template);
        let in_the_way = |task: &&Arc<Task>| match self.scope.standing(task) {
            Standing::Fine => true,
            Standing::Leaving(_) => alone,
            Standing::Lost(_) | Standing::Gone(_) => false,
        };
        let leaving = facts.leaving().filter(in_the_way);
        let before = leaving
            .or(facts.all.last().copied().filter(|_| begins))
            .map(|task| {
                let reason = if begins {
                    Some(Reason::Updated)
                } else {
                    task.plan.stop_reason.as_deref().cloned()
                };
                (task.id, reason.unwrap_or(Reason::Updated))
            });
        let start = Start::when(leaving.is_some(), start_after);
        self.create(facts.key, self.scope.wanted.id, before, start);
    }

    fn alone(&mut self, facts: &Facts<'a>, main: &'a Arc<Task>) {
        self.keep_home(main);
        if !is_open(main) {
            return self.ended(facts, main);
        }
        match self.scope.standing(main) {
            Standing::Gone(reason) => {
                self.draft.orphan(main.id, reason.clone());
                self.replace_now(main, reason);
            }
            Standing::Lost(reason) if self.scope.bound_by(main).is_none() => self.evict(facts, main, reason),
            // The update takes priority and moves the task as well. The new template may fit where the old
            // one no longer does.
            Standing::Leaving(_) if self.plan.begin.contains(&facts.key) => self.begin_update(main),
            Standing::Leaving(_) if self.plan.waits.contains(&facts.key) => {
                let why = Reason::Other(WAITS_FOR_UPDATE.to_owned());
                self.draft.set_pending(main.id, Some(why));
            }
            Standing::Leaving(reason) if self.scope.bound_by(main).is_none() => self.leave(main, reason),
            Standing::Lost(_) | Standing::Leaving(_) => self.stay_bound(main),
            Standing::Fine => {
                let plan = self.plan;
                let updates = [&plan.begin, &plan.retry, &plan.waits];
                let updates = updates.iter().any(|slots| slots.contains(&facts.key));
                match self.scope.goal(main).filter(|_| !updates) {
                    Some(to) if main.status.state == TaskState::Running => {
                        return self.leave(main, Reason::Rebalanced(to));
                    }
                    _ => self.moves_no_more(main),
                }
                self.say_pending(main);
                self.settled(facts, main);
            }
        }
    }

    /// Replaces a task on a down node, subject to the cluster's eviction rate limit.
    ///
    /// A running task keeps its slot until the replacement runs, because its node may recover first. A job
    /// task is stopped immediately, because a job slot must never have two tasks that should run.
    fn evict(&mut self, facts: &Facts<'a>, main: &'a Arc<Task>, reason: Reason) {
        let Some(revision) = self.heir_of(facts, main) else {
            return;
        };
        if !self.may_evict() {
            return;
        }
        let is_job = self.scope.service.settings.mode.is_job();
        let may_return = main.status.state == TaskState::Running && !is_job;
        if may_return {
            let start = Start::when(false, self.held(facts.key, revision));
            self.create(facts.key, revision, Some((main.id, reason)), start);
        } else {
            self.replace_now_with(main, reason, revision);
        }
    }

    /// Returns the revision for the replacement of a task on a down node. This is normally the task's own
    /// revision, or the update's revision once the own one has exhausted its attempts. Returns `None` if no
    /// attempt is left.
    fn heir_of(&self, facts: &Facts<'a>, main: &Task) -> Option<RevisionId> {
        let (like, wanted) = (self.revision_for(main), self.scope.wanted.id);
        let is_spent = |revision| self.is_spent_for(facts.key, revision);
        let last = facts.all.last();
        let took_over = last.is_some_and(|last| update::takes_over(self.scope, last));
        let heir = if !self.scope.is_paused() && (took_over || is_spent(like)) {
            wanted
        } else {
            like
        };
        (!is_spent(heir)).then_some(heir)
    }

    /// Takes one eviction from the rate limit. If none is available, schedules a wake-up for the next one and
    /// returns `false`.
    fn may_evict(&mut self) -> bool {
        let (state, now) = (self.draft.state, self.draft.now);
        let evictions = self
            .draft
            .evictions
            .get_or_insert_with(|| Allowance::of(state, now));
        let taken = evictions.take();
        if let Err(next_at) = taken {
            self.draft.wake_by(next_at);
        }
        taken.is_ok()
    }

    /// Returns whether the slot has exhausted its restart attempts for `revision`.
    fn is_spent_for(&self, key: SlotKey, revision: RevisionId) -> bool {
        let policy = &self.scope.service.settings.restart;
        let own = self.slot(key).filter(|slot| slot.revision == revision);
        own.is_some_and(|slot| restart::is_spent(policy, slot))
    }

    fn settled(&mut self, facts: &Facts<'a>, main: &'a Arc<Task>) {
        if self.plan.begin.contains(&facts.key) {
            self.begin_update(main);
        } else if self.plan.retry.contains(&facts.key) {
            let held = self.held(facts.key, self.scope.wanted.id);
            let before = Some((main.id, Reason::Updated));
            self.create(facts.key, self.scope.wanted.id, before, Start::when(true, held));
        } else if main.plan.desired == DesiredState::Ready {
            self.promote_when_due(main);
        }
    }

    /// Starts the update of a slot. The old task keeps running until the new one is prepared. An old task
    /// that has not started yet is replaced immediately.
    fn begin_update(&mut self, main: &'a Arc<Task>) {
        if main.status.state < TaskState::Starting {
            return self.replace_now_with(main, Reason::Updated, self.scope.wanted.id);
        }
        self.draft.set_pending(main.id, None);
        let held = self.held(main.plan.slot, self.scope.wanted.id);
        let before = Some((main.id, Reason::Updated));
        self.create(
            main.plan.slot,
            self.scope.wanted.id,
            before,
            Start::when(true, held),
        );
    }

    /// Starts to move a task off its node. The task keeps running until its replacement can take over. A task
    /// that has not started yet is replaced immediately.
    fn leave(&mut self, main: &'a Arc<Task>, reason: Reason) {
        if main.status.state < TaskState::Starting {
            return self.replace_now(main, reason);
        }
        if self.is_spent_for(main.plan.slot, self.revision_for(main)) {
            self.moves_no_more(main);
            let must_leave = !matches!(reason, Reason::Rebalanced(_));
            let why = must_leave.then(|| Reason::Other(HAS_NO_HEIR.to_owned()));
            return self.draft.set_pending(main.id, why);
        }
        if !self.draft.may_move() {
            return self.draft.waits_to_move(main.id);
        }
        self.draft.set_pending(main.id, None);
        let start_after = self.held(main.plan.slot, self.revision_for(main));
        let before = Some((main.id, reason));
        self.create(
            main.plan.slot,
            self.revision_for(main),
            before,
            Start::when(true, start_after),
        );
    }

    fn replace_now(&mut self, main: &'a Arc<Task>, reason: Reason) {
        self.replace_now_with(main, reason, self.revision_for(main));
    }

    /// Stops the old task and creates its replacement in the same step. If the old task's node is reachable,
    /// the replacement starts only after the old task is gone.
    fn replace_now_with(&mut self, main: &'a Arc<Task>, reason: Reason, revision: RevisionId) {
        let fresh_content = reason == Reason::Updated;
        let held = main
            .plan
            .start_after()
            .filter(|_| restart::held_until(main, self.draft.now).is_some());
        let start_after = held.filter(|_| !fresh_content);
        self.draft.stop(main.id, DesiredState::Shutdown, reason.clone());
        let start = Start::when(false, start_after);
        self.create(main.plan.slot, revision, Some((main.id, reason)), start);
    }

    /// Pins the slot's volumes to the node of `main`, in case an abandoned replacement had pinned them to
    /// another node.
    fn keep_home(&mut self, main: &Task) {
        let home = self.slot(main.plan.slot).and_then(|slot| slot.home);
        let node = main
            .plan
            .node
            .filter(|node| home.is_some_and(|home| home != *node));
        if let Some(node) = node
            && let Some(template) = self.scope.state.template_of(main)
            && self.scope.standing(main).is_fine()
        {
            let names: Vec<String> = node_bound(template).map(str::to_owned).collect();
            self.draft.hold_volumes(main, &names, node);
        }
    }

    /// Leaves a task that a local volume pins to its node in place, and records that as its pending reason.
    fn stay_bound(&mut self, main: &'a Arc<Task>) {
        let volume = self.scope.bound_by(main).unwrap_or_default();
        self.draft
            .set_pending(main.id, self.scope.bound_reason(main, volume));
    }

    /// Cancels a rebalance move. It is not retried, because the task is healthy where it is.
    fn moves_no_more(&mut self, main: &Task) {
        if main.plan.moves_to.is_some()
            && let Some(task) = self.draft.task_mut(main.id)
        {
            (task.plan.moves_to, task.plan.pending) = (None, None);
        }
    }

    /// Updates the pending reason of an assigned task, which can only be waiting for a dependency.
    fn say_pending(&mut self, main: &'a Arc<Task>) {
        let waits = match main.plan.desired {
            DesiredState::Ready => self.draft.waits_for(main.plan.service, main.plan.revision),
            _ => None,
        };
        let said = self.draft.as_decided(main).plan.pending.as_deref();
        if main.plan.node.is_some() && said != waits.as_ref() {
            self.draft.set_pending(main.id, waits);
        }
    }

    /// Returns the revision for a replacement of `task`. During a rollout an outdated task restarts with its
    /// own revision, because only the rollout updates slots.
    fn revision_for(&self, task: &Task) -> RevisionId {
        let rollout = self.scope.is_paused() || self.scope.rolling().is_some();
        if rollout && !self.scope.is_current(task) {
            task.plan.revision
        } else {
            self.scope.wanted.id
        }
    }

    /// Returns the start and length of the restart delay that still applies after a task with this revision's
    /// template failed in the slot.
    fn held(&self, key: SlotKey, revision: RevisionId) -> Option<(Timestamp, u64)> {
        let content = |id| self.scope.state.revision(id).map(|revision| revision.digest);
        let slot = self
            .slot(key)
            .filter(|slot| content(slot.revision) == content(revision));
        restart::hold_back(&self.scope.service.settings.restart, slot, self.draft.now)
    }

    fn slot(&self, key: SlotKey) -> Option<&'a Slot> {
        let state: &'a State = self.scope.state;
        state.slot(self.scope.service.id, key).map(Arc::as_ref)
    }

    fn create(
        &mut self,
        slot: SlotKey,
        revision: RevisionId,
        replaces: Option<(TaskId, Reason)>,
        start: Start,
    ) {
        let service = self.scope.service.id;
        let old = replaces.as_ref().map(|(old, _)| *old);
        let waits = old.is_some_and(|old| still_there(self.draft, old, None).is_some());
        let (desired, start_after) = match start {
            Start::Now if !waits => (job::goal(self.scope.state, service), None),
            Start::Now | Start::Prepared => (DesiredState::Ready, None),
            Start::Held(since, delay_ms) => (DesiredState::Ready, Some((since, delay_ms))),
        };
        self.draft.create(NewTask {
            service,
            slot,
            revision,
            desired,
            replaces,
            start_after,
        });
    }
}

impl Start {
    fn when(prepared_first: bool, held: Option<(Timestamp, u64)>) -> Self {
        match held {
            Some((since, delay_ms)) => Self::Held(since, delay_ms),
            None if prepared_first => Self::Prepared,
            None => Self::Now,
        }
    }
}
