//! What happens to one slot in one step: fill it, replace what ended or must leave, hand over to the next task.
//! One matter per slot and step; the next step follows at once and sees the outcome.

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

/// What is said of a task on a node that is to be left, while the update has not come to it.
const WAITS_FOR_UPDATE: &str = "moves when the update of its service comes to it";

/// The same, where the restart policy allows no other task in its slot.
const HAS_NO_HEIR: &str =
    "no attempt is left for a task in its place; the next update of its service moves it";

/// When a new task may run.
#[derive(Debug, Clone, Copy)]
enum Start {
    /// As soon as it can: when what it replaces has stopped.
    Now,
    /// When something else is out of its way.
    Prepared,
    /// The same, and not before a delay is over.
    Held(Timestamp, u64),
}

/// Decides for the slots of one service.
pub struct Actor<'r, 'd, 'a> {
    draft: &'r mut Draft<'d>,
    scope: &'r Scope<'a>,
    plan: &'r Plan,
}

impl<'r, 'd, 'a> Actor<'r, 'd, 'a> {
    /// For one service in one step.
    pub fn new(draft: &'r mut Draft<'d>, scope: &'r Scope<'a>, plan: &'r Plan) -> Self {
        Self { draft, scope, plan }
    }

    /// Decides for one slot, unless the step has decided enough already: then the next step does.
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

    /// Decides for one slot that is wanted.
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

    /// Whether a replacement still waits with an old placement that no rollout will change, because the task that it replaces
    /// meets the new one.
    fn is_stranded(&self, main: &Task, next: &Task) -> bool {
        let scope = self.scope;
        next.plan.node.is_none()
            && scope.rolling().is_none()
            && !scope.is_paused()
            && scope.is_current(main)
            && !scope.is_current(next)
    }

    /// Stops the slot's tasks that mount a volume which is being moved, and returns whether there are any. Their replacement
    /// stays pending until the move ends.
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

    /// A slot nobody fills gets a task, unless its attempts are used up.
    pub fn fill(&mut self, facts: &Facts<'a>) {
        let policy = &self.scope.service.settings.restart;
        let slot = self.slot(facts.key);
        let spent = slot.is_some_and(|slot| restart::is_spent(policy, slot));
        // One that failed in the rollout gets no other turn, and the rollout waits for it.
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
        // Work of a job is never done twice at once, and data not written to by two, also where the node is to be left.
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
            // The rollout takes it first, and somewhere else; what no longer fits may well fit with the new content.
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

    /// Replaces a task of a lost node, as far as the cluster's limit goes. One that ran keeps its slot until the other runs:
    /// its node may come back first, and with it the task. Work of a job is never wanted twice.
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

    /// What is to take the place of a task on a lost node: the like of it or, once no attempt of that is left, the new
    /// content of an update. None when nothing is to be tried any more.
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

    /// Whether one more task may be given up for a lost node now; if not, the next look is when it may.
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

    /// Whether no further task of this revision is to fill the slot.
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

    /// The old task is touched only when the new one is prepared; one that does not work yet has nothing to lose.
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

    /// A drained or unsuitable node is left only when the replacement runs; a task that does not yet run moves.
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

    /// The old task stops and the new one is made in one go. On a node that still speaks the new one starts
    /// when the old one is gone.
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

    /// The data of a slot is where its task works on it, also where another was about to begin elsewhere.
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

    /// A task that its data binds waits for its node, and says so.
    fn stay_bound(&mut self, main: &'a Arc<Task>) {
        let volume = self.scope.bound_by(main).unwrap_or_default();
        self.draft
            .set_pending(main.id, self.scope.bound_reason(main, volume));
    }

    /// A move for an even load that did not come about is not tried again: nothing is wrong where the task is.
    fn moves_no_more(&mut self, main: &Task) {
        if main.plan.moves_to.is_some()
            && let Some(task) = self.draft.task_mut(main.id)
        {
            (task.plan.moves_to, task.plan.pending) = (None, None);
        }
    }

    /// A task that has its place waits for nothing, or for another service.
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

    /// Outdated tasks are replaced by the rollout; what ends meanwhile comes back as it was.
    fn revision_for(&self, task: &Task) -> RevisionId {
        let rollout = self.scope.is_paused() || self.scope.rolling().is_some();
        if rollout && !self.scope.is_current(task) {
            task.plan.revision
        } else {
            self.scope.wanted.id
        }
    }

    /// The restart delay that is left since a task of this content ended in the slot by its own fault.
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
