//! Jobs: which slots are done, how many tasks run at once, and how far the whole is. An iteration is a revision: tasks of
//! an older one stop, and nothing of theirs counts. A task that ended well stays as the record of its slot and is never
//! run again; one that failed is tried again by the restart policy, as everywhere.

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

/// Where a slot stands in the newest iteration. What is worth most comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// A task of it ended well.
    Complete,
    /// A task is to run to its end.
    Active,
    /// A task failed, and none is tried again.
    GivenUp,
    /// Nothing fills it, and what did before has not stopped yet.
    Stopping,
    /// Nothing fills it.
    Empty,
}

/// What a step does to a job's slots.
#[derive(Debug, Default)]
struct Course {
    roster: Roster,
    /// Slots whose turn comes when others have ended.
    later: usize,
}

/// Where tasks of a service should go: those of a job to their end.
#[must_use]
pub fn goal(state: &State, service: ServiceId) -> DesiredState {
    match state.service(service) {
        Some(service) if service.settings.mode.is_job() => DesiredState::Complete,
        _ => DesiredState::Running,
    }
}

/// Whether a task is the record of a slot that is done: without it the slot would run again.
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

/// Where a slot stands.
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

/// Looks at one job and decides what its tasks should be. Returns the slots that are wanted.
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

/// Stops what is left of older iterations; whether nothing is. The new one begins when all were told.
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

/// So many slots, and so many of them at once. What runs or is done stays before what failed when fewer are asked for.
/// `needless` tasks still work in slots that another has done.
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
    // A new task may wait in a slot whose old one still stops; elsewhere that one takes up room.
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

/// Every node that fits, once. A task on a lost node is waited for: it may well go on there.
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

/// The nodes on which a service that is on every node is to have a task, also before the leader has made them.
pub fn nodes_of<'a>(scope: &Scope<'a>) -> impl Iterator<Item = &'a Arc<Node>> {
    let nodes = scope.state.nodes();
    nodes.filter(move |node| filter::availability(node).is_none() && unfit(scope, node).is_none())
}

/// What makes a node none for tasks of a service that is on every node.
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

/// Stops what still runs in slots that are done, and writes down how far the job is.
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
    // A job for every node that finds none has not done anything yet.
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

/// One task did the work: a lost one that came back with its result, or one that ended while it was to move.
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

/// Whether a task of the slot is still to work, or has not stopped yet.
fn is_busy(scope: &Scope<'_>, facts: &Facts<'_>, now: Timestamp) -> bool {
    let works = facts
        .all
        .iter()
        .any(|task| task.plan.desired.wants_to_run() && !task.status.state.is_terminal());
    works || stops_until(scope, facts).is_some_and(|until| until > now)
}

/// Until when a task that was told to stop counts as not gone.
fn stops_until(scope: &Scope<'_>, facts: &Facts<'_>) -> Option<Timestamp> {
    let leaving = facts.leaving().filter(|task| task.plan.node.is_some())?;
    let answers = matches!(scope.standing(leaving), Standing::Fine | Standing::Leaving(_));
    let since = leaving.plan.stop_since.filter(|_| answers)?;
    Some(since + stop_limit_ms(scope.state, leaving))
}

/// What the newest task said that was not tried again.
fn last_words<'f, 'a: 'f>(given_up: impl Iterator<Item = &'f Facts<'a>>) -> String {
    let last = given_up.filter_map(|facts| facts.all.last());
    let last = last.max_by_key(|task| (task.status.since, task.id));
    last.map(|task| restart::end_reason(task).to_string())
        .unwrap_or_default()
}
