//! Reconciles replicated and global jobs: limits concurrency, tracks completions and updates the job status.
//!
//! Each revision is one iteration of the job. Tasks of older iterations are stopped and their results do not
//! count. A completed task is kept as the record that its slot is done, and the slot never runs again in that
//! iteration. A failed task is retried according to the restart policy, as in any other service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::job::{JobState, JobStatus};
use shoal_proto::node::{Availability, Node};
use shoal_proto::reason::Reason;
use shoal_proto::service::{Mode, SlotKey};
use shoal_proto::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::act::Actor;
use super::draft::{Draft, step_budget};
use super::scope::{Scope, Standing};
use super::slot::{Facts, stop_limit_ms};
use super::update::Plan;
use super::{Roster, Surplus, dismiss, restart};
use crate::scheduler::filter;
use crate::state::State;

/// The progress of a slot in the current iteration. On scale-down, slots with earlier variants are kept
/// first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// A task of the slot has completed successfully.
    Complete,
    /// The slot has a task that should run to completion.
    Active,
    /// A task failed and the restart policy allows no retry.
    GivenUp,
    /// The slot has no active task, and its previous task is still stopping.
    Stopping,
    /// The slot has no active or stopping task.
    Empty,
}

/// The slot changes that one step makes to a job.
#[derive(Debug, Default)]
struct Course {
    roster: Roster,
    /// Number of slots that are not started in this step, because of the concurrency limit or the step
    /// budget.
    later: usize,
}

/// Returns the desired state for a started task of this service: `Complete` for a job, otherwise `Running`.
#[must_use]
pub fn goal(state: &State, service: ServiceId) -> DesiredState {
    match state.service(service) {
        Some(service) if service.settings.mode.is_job() => DesiredState::Complete,
        _ => DesiredState::Running,
    }
}

/// Returns whether a task records the completion of a job slot. Deleting such a task would make the slot run
/// again.
#[must_use]
pub fn is_record(state: &State, task: &Task) -> bool {
    let is_of_job = || {
        state
            .service(task.plan.service)
            .filter(|service| service.settings.mode.is_job())
    };
    task.status.state == TaskState::Complete
        && is_of_job().is_some_and(|service| is_done(task, service.revision))
}

/// Returns the progress of a slot in the current iteration.
#[must_use]
pub fn stage(scope: &Scope<'_>, facts: &Facts<'_>, now: Timestamp) -> Stage {
    let iteration = scope.wanted.id;
    if facts.all.iter().any(|task| is_done(task, iteration)) {
        return Stage::Complete;
    }
    if facts.main.is_some() {
        return Stage::Active;
    }
    let policy = &scope.service.settings.restart;
    let slot = scope.state.slot(scope.service.id, facts.key);
    if slot.is_some_and(|slot| slot.revision == iteration && restart::is_spent(policy, slot)) {
        return Stage::GivenUp;
    }
    match stops_until(scope, facts) {
        Some(until) if until > now => Stage::Stopping,
        _ => Stage::Empty,
    }
}

/// Reconciles one job and returns the keys of its desired slots.
pub(super) fn reconcile<'a>(
    draft: &mut Draft<'_>,
    scope: &Scope<'a>,
    slots: &BTreeMap<SlotKey, Facts<'a>>,
) -> BTreeSet<SlotKey> {
    if !end_older(draft, scope, slots) {
        return slots.keys().copied().collect();
    }
    let stages = slots
        .values()
        .map(|facts| (facts.key, stage(scope, facts, draft.now)));
    let stages: BTreeMap<SlotKey, Stage> = stages.collect();
    let course = match scope.service.settings.mode {
        Mode::ReplicatedJob {
            max_concurrent,
            total_completions,
        } => {
            let done = slots
                .values()
                .filter(|facts| stages.get(&facts.key) == Some(&Stage::Complete));
            let needless = done.filter(|facts| is_busy(scope, facts, draft.now)).count();
            numbered(&stages, total_completions, max_concurrent, needless)
        }
        _ => on_nodes(scope, &stages),
    };
    for (key, surplus) in &course.roster.surplus {
        if let Some(facts) = slots.get(key) {
            dismiss(draft, facts, surplus);
        }
    }
    settle(draft, scope, slots, &stages, &course);
    act(draft, scope, slots, &stages, &course.roster);
    let gone: BTreeSet<&SlotKey> = course.roster.surplus.iter().map(|(key, _)| key).collect();
    let left = slots.keys().filter(|key| !gone.contains(key));
    left.chain(&course.roster.create).copied().collect()
}

/// Stops the tasks of older iterations. Returns `true` if there were none to stop, so the new iteration can
/// begin.
fn end_older(draft: &mut Draft<'_>, scope: &Scope<'_>, slots: &BTreeMap<SlotKey, Facts<'_>>) -> bool {
    let tasks = slots.values().flat_map(|facts| &facts.all);
    let older =
        tasks.filter(|task| task.plan.desired.wants_to_run() && task.plan.revision != scope.wanted.id);
    let mut none = true;
    for task in older {
        none = false;
        if draft.is_full() {
            draft.wake_by(draft.now);
            break;
        }
        draft.stop(task.id, DesiredState::Shutdown, Reason::Updated);
    }
    none
}

/// Plans a replicated job with `total` slots, of which `at_once` may run concurrently (0 for no limit).
///
/// On scale-down, completed and active slots are kept in preference to failed ones. `needless` is the number
/// of completed slots in which another task still runs; these count against the concurrency limit.
fn numbered(stages: &BTreeMap<SlotKey, Stage>, total: u64, at_once: u64, needless: usize) -> Course {
    let total = usize::try_from(total).unwrap_or(usize::MAX);
    let at_once = match at_once {
        0 => usize::MAX,
        some => usize::try_from(some).unwrap_or(usize::MAX),
    };
    let count = |wanted: Stage| stages.values().filter(|stage| **stage == wanted).count();
    let filled = stages.iter().filter(|(_, stage)| **stage <= Stage::GivenUp);
    let mut filled: Vec<(Stage, SlotKey)> = filled.map(|(key, stage)| (*stage, *key)).collect();
    filled.sort_unstable();
    filled.truncate(total);
    let kept: BTreeSet<SlotKey> = filled.into_iter().map(|(_, key)| key).collect();
    let free = (1_u64..).map(SlotKey::Number).filter(|key| !kept.contains(key));
    let free: Vec<SlotKey> = free.take(total - kept.len()).collect();
    // A stopping task counts against the concurrency limit, except for its own slot, where the new task waits
    // for it.
    let room = at_once.saturating_sub(count(Stage::Active) + needless);
    let stops = |key: &&SlotKey| stages.get(key) == Some(&Stage::Stopping);
    let in_turn = free.iter().filter(stops).take(room);
    let fresh = free.iter().filter(|key| !stops(key));
    let fresh = fresh.take(room.saturating_sub(count(Stage::Stopping)));
    let mut create: Vec<SlotKey> = in_turn.chain(fresh).copied().collect();
    create.sort_unstable();
    let budget = step_budget(stages.len());
    let more = create.len() > budget;
    create.truncate(budget);
    let gone = stages
        .keys()
        .filter(|key| !kept.contains(key) && free.binary_search(key).is_err());
    let surplus = gone.map(|key| (*key, Surplus::ScaledDown)).collect();
    Course {
        later: free.len() - create.len(),
        roster: Roster {
            kept,
            create,
            surplus,
            more,
        },
    }
}

/// Plans a global job, which runs once on every suitable node. A task on a lost node keeps its slot, because
/// it may still be running.
fn on_nodes(scope: &Scope<'_>, stages: &BTreeMap<SlotKey, Stage>) -> Course {
    let mut roster = Roster::default();
    for node in scope.state.nodes() {
        let key = SlotKey::Node(node.id);
        let stage = stages.get(&key).copied().unwrap_or(Stage::Empty);
        match (stage, unfit(scope, node)) {
            (Stage::Complete | Stage::GivenUp, _) | (Stage::Active, None) => drop(roster.kept.insert(key)),
            (Stage::Active, Some(reason)) => roster.surplus.push((key, Surplus::Stopped(reason))),
            (_, None) if filter::availability(node).is_none() => roster.create.push(key),
            (Stage::Stopping | Stage::Empty, _) => {}
        }
    }
    let gone = stages.keys().filter_map(|key| match key {
        SlotKey::Node(node) if scope.state.node(*node).is_none() => {
            Some((*key, Surplus::Gone(Reason::NodeRemoved(*node))))
        }
        _ => None,
    });
    roster.surplus.extend(gone);
    Course { roster, later: 0 }
}

/// Returns the nodes that should have a task of a global service or job, whether or not the tasks exist yet.
pub fn nodes_of<'a>(scope: &Scope<'a>) -> impl Iterator<Item = &'a Arc<Node>> {
    let nodes = scope.state.nodes();
    nodes.filter(move |node| filter::availability(node).is_none() && unfit(scope, node).is_none())
}

/// Returns the reason why a node must not run a task of a global service or job.
pub(super) fn unfit(scope: &Scope<'_>, node: &Node) -> Option<Reason> {
    if node.plan.removing_since.is_some() || node.plan.availability == Availability::Drain {
        return Some(Reason::NodeDrained(node.id));
    }
    let request = scope.request(scope.wanted.id)?;
    let obstacle = request.suitability(node)?;
    Some(Reason::NodeUnsuitable(node.id, Box::new(obstacle)))
}

fn act<'a>(
    draft: &mut Draft<'_>,
    scope: &Scope<'a>,
    slots: &BTreeMap<SlotKey, Facts<'a>>,
    stages: &BTreeMap<SlotKey, Stage>,
    roster: &Roster,
) {
    let is_first = |key: &&SlotKey| {
        let last = slots.get(key).and_then(|facts| facts.all.last());
        last.is_some_and(|last| last.plan.revision != scope.wanted.id)
    };
    let plan = Plan {
        begin: roster.create.iter().filter(is_first).copied().collect(),
        ..Plan::default()
    };
    let active = roster
        .kept
        .iter()
        .filter(|key| stages.get(key) == Some(&Stage::Active));
    let keys: Vec<SlotKey> = active.chain(&roster.create).copied().collect();
    let mut actor = Actor::new(draft, scope, &plan);
    let mut full = false;
    for key in keys {
        let empty = Facts::empty(key);
        full |= !actor.act_within_limit(slots.get(&key).unwrap_or(&empty));
    }
    if full || roster.more {
        draft.wake_by(draft.now);
    }
}

/// Stops leftover tasks in completed slots and updates the job status.
fn settle(
    draft: &mut Draft<'_>,
    scope: &Scope<'_>,
    slots: &BTreeMap<SlotKey, Facts<'_>>,
    stages: &BTreeMap<SlotKey, Stage>,
    course: &Course,
) {
    let kept = |wanted: Stage| {
        let of = move |key: &&SlotKey| stages.get(key) == Some(&wanted);
        course
            .roster
            .kept
            .iter()
            .filter(of)
            .filter_map(|key| slots.get(key))
    };
    for facts in kept(Stage::Complete) {
        end_besides(draft, scope.wanted.id, facts);
    }
    let stopping = slots.values().filter_map(|facts| stops_until(scope, facts));
    if let Some(until) = stopping.filter(|until| *until > draft.now).min() {
        draft.wake_by(until);
    }
    let open = course.later + course.roster.create.len() + kept(Stage::Active).count();
    let failed = kept(Stage::GivenUp).count();
    // A global job without any suitable node has not run yet, so it is not complete.
    let nowhere = scope.is_global() && course.roster.kept.is_empty();
    let (state, reason) = match failed {
        _ if open > 0 || nowhere => (JobState::Running, None),
        0 => (JobState::Complete, None),
        failed => {
            let reason = Reason::TooManyFailures {
                failed: failed as u64,
                total: course.roster.kept.len() as u64,
                last: last_words(kept(Stage::GivenUp)),
            };
            (JobState::Failed, Some(reason))
        }
    };
    write(draft, scope, state, reason);
}

fn write(draft: &mut Draft<'_>, scope: &Scope<'_>, state: JobState, reason: Option<Reason>) {
    let iteration = scope.wanted.id;
    let known = scope.service.job.as_ref();
    if known.is_some_and(|job| job.iteration == iteration && job.state == state && job.reason == reason) {
        return;
    }
    let Some(mut service) = draft.service(scope.service.id) else {
        return;
    };
    service.job = Some(JobStatus {
        iteration,
        state,
        since: draft.now,
        reason,
    });
    draft.put_service(service);
}

/// Stops the other tasks of a completed slot. They exist if a lost node returned with a completed task, or if
/// a task completed while it was being moved.
fn end_besides(draft: &mut Draft<'_>, iteration: RevisionId, facts: &Facts<'_>) {
    let done = facts.all.iter().find(|task| is_done(task, iteration));
    let Some(done) = done.map(|task| task.id) else {
        return;
    };
    let others = facts.all.iter().filter(|task| task.id != done);
    for task in others.filter(|task| task.plan.desired.wants_to_run()) {
        draft.stop(task.id, DesiredState::Shutdown, Reason::Superseded(done));
    }
}

fn is_done(task: &Task, iteration: RevisionId) -> bool {
    task.plan.revision == iteration && task.status.state == TaskState::Complete
}

/// Returns whether a task of the slot is still active or stopping.
fn is_busy(scope: &Scope<'_>, facts: &Facts<'_>, now: Timestamp) -> bool {
    let works = facts
        .all
        .iter()
        .any(|task| task.plan.desired.wants_to_run() && !task.status.state.is_terminal());
    works || stops_until(scope, facts).is_some_and(|until| until > now)
}

/// Returns the deadline for the slot's stopping task, after which the task is treated as stopped.
fn stops_until(scope: &Scope<'_>, facts: &Facts<'_>) -> Option<Timestamp> {
    let leaving = facts.leaving().filter(|task| task.plan.node.is_some())?;
    let answers = matches!(scope.standing(leaving), Standing::Fine | Standing::Leaving(_));
    let since = leaving.plan.stop_since.filter(|_| answers)?;
    Some(since + stop_limit_ms(scope.state, leaving))
}

/// Returns the exit reason of the most recent task in the exhausted slots.
fn last_words<'f, 'a: 'f>(given_up: impl Iterator<Item = &'f Facts<'a>>) -> String {
    let last = given_up.filter_map(|facts| facts.all.last());
    let last = last.max_by_key(|task| (task.status.since, task.id));
    last.map(|task| restart::end_reason(task).to_string())
        .unwrap_or_default()
}
