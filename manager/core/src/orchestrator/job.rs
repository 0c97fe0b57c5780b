//! Reconciles replicated and global jobs: limits concurrency, tracks completions and updates the job status.
//!
//! Each revision is one iteration of the job. Tasks of older iterations are stopped and their results do not
//! count. A completed task is kept as the record that its slot is done, and the slot never runs again in that
//! iteration. A failed task is retried according to the restart policy, as in any other service.
//!
//! A *slot* is one unit of the job's work: a numbered completion of a replicated job, or a node of a global
//! job. A *step* is one reconcile pass of the leader, and the `Draft` buffers its changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::object::job::{JobState, JobStatus};
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::context::{ServiceContext, TaskNodeState};
use super::global::ineligible_reason;
use super::slot::{SlotMap, SlotTasks, stop_timeout_ms};
use super::slot_reconciler::SlotReconciler;
use super::update::RolloutPlan;
use super::{DesiredSlots, SlotRemoval, job_run, remove_slot, restart};
use crate::draft::{Draft, step_budget};
use crate::scheduler::filter;
use crate::state::State;

/// The progress of a slot in the current iteration. On scale-down, slots with earlier variants are kept
/// first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobSlotStage {
    /// A task of the slot has completed successfully.
    Complete,
    /// The slot has a task that should run to completion.
    Active,
    /// A task failed and the restart policy allows no retry.
    Exhausted,
    /// The slot has no active task, and its previous task is still stopping.
    Stopping,
    /// The slot has no active or stopping task.
    Empty,
}

/// The slot changes that one step makes to a job.
#[derive(Debug, Default)]
struct JobPlan {
    desired: DesiredSlots,
    /// Number of slots that are not started in this step, because of the concurrency limit or the step
    /// budget.
    deferred: usize,
}

/// Returns the desired state for a started task of this service: `Complete` for a job, otherwise `Running`.
pub fn started_state(state: &State, service: ServiceId) -> DesiredState {
    match state.service(service) {
        Some(service) if service.settings.mode.is_job() => DesiredState::Complete,
        _ => DesiredState::Running,
    }
}

/// Returns whether a task records the completion of a job slot. Deleting such a task would make the slot run
/// again.
pub fn is_completion_record(state: &State, task: &Task) -> bool {
    let job_service = || {
        state
            .service(task.plan.service)
            .filter(|service| service.settings.mode.is_job())
    };
    task.status.state == TaskState::Complete
        && job_service().is_some_and(|service| {
            task.plan.replica_set == service.live_set && is_done(task, service.task_revision())
        })
}

/// Returns the progress of a slot in the current iteration.
pub fn stage(scope: &ServiceContext<'_>, slot_tasks: &SlotTasks<'_>, now: Timestamp) -> JobSlotStage {
    let iteration = scope.desired.id;
    if slot_tasks.all.iter().any(|task| is_done(task, iteration)) {
        return JobSlotStage::Complete;
    }
    if slot_tasks.main.is_some() {
        return JobSlotStage::Active;
    }
    let exhausted = scope.exhausted_slot(slot_tasks.key);
    if exhausted.is_some_and(|slot| slot.revision == iteration) {
        return JobSlotStage::Exhausted;
    }
    match stop_deadline(scope, slot_tasks) {
        Some(until) if until > now => JobSlotStage::Stopping,
        _ => JobSlotStage::Empty,
    }
}

/// Reconciles one job and returns the sorted keys of its desired slots.
pub(super) fn reconcile<'a>(
    draft: &mut Draft<'_>,
    scope: &ServiceContext<'a>,
    slots: &SlotMap<'a>,
) -> Vec<SlotKey> {
    if !stop_old_iterations(draft, scope, slots) {
        return slots.keys().copied().collect();
    }
    // Classify the slots, and plan which ones to keep, start and remove.
    let stages = slots
        .values()
        .map(|slot_tasks| (slot_tasks.key, stage(scope, slot_tasks, draft.now)));
    let stages: BTreeMap<SlotKey, JobSlotStage> = stages.collect();
    let job_plan = match scope.service.settings.mode {
        SchedulingMode::ReplicatedJob {
            max_concurrent,
            total_completions,
        } => {
            let done = slots
                .values()
                .filter(|slot_tasks| stages.get(&slot_tasks.key) == Some(&JobSlotStage::Complete));
            let redundant = done
                .filter(|slot_tasks| is_busy(scope, slot_tasks, draft.now))
                .count();
            plan_replicated(&stages, total_completions, max_concurrent, redundant)
        }
        _ => plan_global(scope, &stages),
    };
    // Apply the plan.
    for (key, surplus) in &job_plan.desired.surplus {
        if let Some(slot_tasks) = slots.get(key) {
            remove_slot(draft, slot_tasks, surplus);
        }
    }
    update_status(draft, scope, slots, &stages, &job_plan);
    // A scheduled run that has just ended, or changed its revision, gets no tasks from this plan.
    if scope.service.runs.is_none() || !draft.services.contains_key(&scope.service.id) {
        reconcile_slots(draft, scope, slots, &stages, &job_plan.desired);
    }
    let removed: BTreeSet<&SlotKey> = job_plan.desired.surplus.iter().map(|(key, _)| key).collect();
    let remaining = slots.keys().filter(|key| !removed.contains(key));
    let mut keys: Vec<SlotKey> = remaining.chain(&job_plan.desired.create).copied().collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Stops the tasks of older iterations. Returns `true` if there were none to stop, so the new iteration can
/// begin.
fn stop_old_iterations(draft: &mut Draft<'_>, scope: &ServiceContext<'_>, slots: &SlotMap<'_>) -> bool {
    let tasks = slots.values().flat_map(|slot_tasks| &slot_tasks.all);
    let older =
        tasks.filter(|task| task.plan.desired.wants_to_run() && task.plan.revision != scope.desired.id);
    let mut all_stopped = true;
    for task in older {
        all_stopped = false;
        if draft.is_full() {
            draft.wake_by(draft.now);
            break;
        }
        draft.stop(task.id, DesiredState::Shutdown, Reason::Updated);
    }
    all_stopped
}

/// Plans a replicated job with `total` slots, of which `concurrency` may run concurrently (0 for no limit).
///
/// On scale-down, completed and active slots are kept in preference to failed ones. `redundant` is the number
/// of completed slots in which another task still runs; these count against the concurrency limit.
fn plan_replicated(
    stages: &BTreeMap<SlotKey, JobSlotStage>,
    total: u64,
    concurrency: u64,
    redundant: usize,
) -> JobPlan {
    let total = usize::try_from(total).unwrap_or(usize::MAX);
    let concurrency = match concurrency {
        0 => usize::MAX,
        limit => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    let count = |wanted: JobSlotStage| stages.values().filter(|stage| **stage == wanted).count();
    // Keep up to `total` of the slots that are complete, active or exhausted.
    let filled = stages
        .iter()
        .filter(|(_, stage)| **stage <= JobSlotStage::Exhausted);
    let mut filled: Vec<(JobSlotStage, SlotKey)> = filled.map(|(key, stage)| (*stage, *key)).collect();
    filled.sort_unstable();
    filled.truncate(total);
    let kept: BTreeSet<SlotKey> = filled.into_iter().map(|(_, key)| key).collect();
    // The remaining work goes to the lowest slot numbers that are not kept. Start as many as the limit
    // allows.
    let free = (1_u64..).map(SlotKey::Number).filter(|key| !kept.contains(key));
    let free: Vec<SlotKey> = free.take(total - kept.len()).collect();
    // A stopping task counts against the concurrency limit, except for its own slot, where the new task waits
    // for it.
    let capacity = concurrency.saturating_sub(count(JobSlotStage::Active) + redundant);
    let is_stopping = |key: &&SlotKey| stages.get(key) == Some(&JobSlotStage::Stopping);
    let stopping_slots = free.iter().filter(is_stopping).take(capacity);
    let empty_slots = free.iter().filter(|key| !is_stopping(key));
    let empty_slots = empty_slots.take(capacity.saturating_sub(count(JobSlotStage::Stopping)));
    let mut create: Vec<SlotKey> = stopping_slots.chain(empty_slots).copied().collect();
    create.sort_unstable();
    let budget = step_budget(stages.len());
    let truncated = create.len() > budget;
    create.truncate(budget);
    // Remove the slots that are neither kept nor needed for a later task.
    let unwanted = stages
        .keys()
        .filter(|key| !kept.contains(key) && free.binary_search(key).is_err());
    let surplus = unwanted.map(|key| (*key, SlotRemoval::ScaledDown)).collect();
    JobPlan {
        deferred: free.len() - create.len(),
        desired: DesiredSlots {
            kept: kept.into_iter().collect(),
            create,
            surplus,
            truncated,
        },
    }
}

/// Plans a global job, which runs once on every suitable node. A task on a lost node keeps its slot, because
/// it may still be running.
fn plan_global(scope: &ServiceContext<'_>, stages: &BTreeMap<SlotKey, JobSlotStage>) -> JobPlan {
    let mut desired = DesiredSlots::default();
    for node in scope.state.nodes() {
        let key = SlotKey::Node(node.id);
        let stage = stages.get(&key).copied().unwrap_or(JobSlotStage::Empty);
        match (stage, ineligible_reason(scope, node)) {
            (JobSlotStage::Complete | JobSlotStage::Exhausted, _) | (JobSlotStage::Active, None) => {
                desired.kept.push(key);
            }
            (JobSlotStage::Active, Some(reason)) => desired.surplus.push((key, SlotRemoval::Stopped(reason))),
            (_, None) if filter::availability_obstacle(node).is_none() => desired.create.push(key),
            (JobSlotStage::Stopping | JobSlotStage::Empty, _) => {}
        }
    }
    desired.remove_slots_of_removed_nodes(scope.state, stages.keys());
    JobPlan { desired, deferred: 0 }
}

/// Returns the nodes that should have a task of a global service or job, whether or not the tasks exist yet.
pub fn eligible_nodes<'a>(scope: &ServiceContext<'a>) -> impl Iterator<Item = &'a Arc<Node>> {
    let nodes = scope.state.nodes();
    nodes.filter(move |node| {
        filter::availability_obstacle(node).is_none() && ineligible_reason(scope, node).is_none()
    })
}

/// Runs the slot reconciler on the active slots and on those that need a new task.
fn reconcile_slots<'a>(
    draft: &mut Draft<'_>,
    scope: &ServiceContext<'a>,
    slots: &SlotMap<'a>,
    stages: &BTreeMap<SlotKey, JobSlotStage>,
    desired: &DesiredSlots,
) {
    // Treat a slot from an older iteration as being updated, so that its restart history does not hold it
    // back.
    let has_old_iteration = |key: &&SlotKey| {
        let last = slots.get(key).and_then(|slot_tasks| slot_tasks.all.last());
        last.is_some_and(|last| last.plan.revision != scope.desired.id)
    };
    let plan = RolloutPlan {
        begin: desired.create.iter().filter(has_old_iteration).copied().collect(),
        ..RolloutPlan::default()
    };
    let active = desired
        .kept
        .iter()
        .filter(|key| stages.get(key) == Some(&JobSlotStage::Active));
    let new_slots: Vec<SlotTasks<'_>> = desired.create.iter().copied().map(SlotTasks::empty).collect();
    let created = new_slots
        .iter()
        .map(|empty| slots.get(&empty.key).unwrap_or(empty));
    let slots_to_reconcile = active.filter_map(|key| slots.get(key)).chain(created);
    SlotReconciler::new(draft, scope, &plan).reconcile_all(slots_to_reconcile, desired.truncated);
}

/// Stops leftover tasks in completed slots and updates the job status.
fn update_status(
    draft: &mut Draft<'_>,
    scope: &ServiceContext<'_>,
    slots: &SlotMap<'_>,
    stages: &BTreeMap<SlotKey, JobSlotStage>,
    job_plan: &JobPlan,
) {
    let kept_in_stage = |wanted: JobSlotStage| {
        let has_stage = move |key: &&SlotKey| stages.get(key) == Some(&wanted);
        job_plan
            .desired
            .kept
            .iter()
            .filter(has_stage)
            .filter_map(|key| slots.get(key))
    };
    for slot_tasks in kept_in_stage(JobSlotStage::Complete) {
        stop_redundant_tasks(draft, scope.desired.id, slot_tasks);
    }
    let stopping = slots
        .values()
        .filter_map(|slot_tasks| stop_deadline(scope, slot_tasks));
    if let Some(until) = stopping.filter(|until| *until > draft.now).min() {
        draft.wake_by(until);
    }
    // The job runs until no slot is active or waits to start. It has then failed if any slot is exhausted.
    let unfinished =
        job_plan.deferred + job_plan.desired.create.len() + kept_in_stage(JobSlotStage::Active).count();
    let failed = kept_in_stage(JobSlotStage::Exhausted).count();
    // A global job without any suitable node has not run yet, so it is not complete.
    let has_no_nodes = scope.is_global() && job_plan.desired.kept.is_empty();
    let is_scheduled = scope.service.runs.is_some();
    let (state, reason) = match failed {
        _ if has_no_nodes && unfinished == 0 && is_scheduled => (
            JobState::Failed,
            Some(Reason::Other("no node is eligible".to_owned())),
        ),
        _ if unfinished > 0 || has_no_nodes => (JobState::Running, None),
        0 => (JobState::Complete, None),
        failed => {
            let reason = Reason::TooManyFailures {
                failed: failed as u64,
                total: job_plan.desired.kept.len() as u64,
                last: last_error(kept_in_stage(JobSlotStage::Exhausted)),
            };
            (JobState::Failed, Some(reason))
        }
    };
    if is_scheduled {
        job_run::update(draft, scope, slots, state, reason);
    } else {
        write_status(draft, scope, state, reason);
    }
}

/// Writes the job status to the service if it has changed.
fn write_status(draft: &mut Draft<'_>, scope: &ServiceContext<'_>, state: JobState, reason: Option<Reason>) {
    let iteration = scope.desired.id;
    let current = scope.service.job.as_ref();
    if current.is_some_and(|job| job.iteration == iteration && job.state == state && job.reason == reason) {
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
fn stop_redundant_tasks(draft: &mut Draft<'_>, iteration: RevisionId, slot_tasks: &SlotTasks<'_>) {
    let done = slot_tasks.all.iter().find(|task| is_done(task, iteration));
    let Some(done) = done.map(|task| task.id) else {
        return;
    };
    let others = slot_tasks.all.iter().filter(|task| task.id != done);
    for task in others.filter(|task| task.plan.desired.wants_to_run()) {
        draft.stop(task.id, DesiredState::Shutdown, Reason::Superseded(done));
    }
}

fn is_done(task: &Task, iteration: RevisionId) -> bool {
    task.plan.revision == iteration && task.status.state == TaskState::Complete
}

/// Returns whether a task of the slot is still active or stopping.
fn is_busy(scope: &ServiceContext<'_>, slot_tasks: &SlotTasks<'_>, now: Timestamp) -> bool {
    let is_active = slot_tasks
        .all
        .iter()
        .any(|task| task.plan.desired.wants_to_run() && !task.status.state.is_terminal());
    is_active || stop_deadline(scope, slot_tasks).is_some_and(|until| until > now)
}

/// Returns the deadline for the slot's stopping task, after which the task is treated as stopped.
fn stop_deadline(scope: &ServiceContext<'_>, slot_tasks: &SlotTasks<'_>) -> Option<Timestamp> {
    let stopping = slot_tasks
        .stopping_task()
        .filter(|task| task.plan.node.is_some())?;
    let is_reachable = matches!(
        scope.task_node_state(stopping),
        TaskNodeState::Valid | TaskNodeState::MustLeave(_)
    );
    let since = stopping.plan.stop_since.filter(|_| is_reachable)?;
    Some(since + stop_timeout_ms(scope.state, stopping))
}

/// Returns the exit reason of the most recent task in the exhausted slots.
fn last_error<'f, 'a: 'f>(exhausted: impl Iterator<Item = &'f SlotTasks<'a>>) -> String {
    let last = exhausted.filter_map(|slot_tasks| slot_tasks.all.last());
    let last = last.max_by_key(|task| (task.status.since, task.id));
    last.map(|task| restart::end_reason(task).to_string())
        .unwrap_or_default()
}
