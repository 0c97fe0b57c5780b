//! Task reconciliation. Compares the node's assignments with the containers that the Engine reports and
//! returns the actions that bring them together.
//!
//! Reconciliation is level-triggered: the same pass handles the first start, an agent restart and every later
//! change. It is pure, with no I/O and no clock. Each pass:
//!
//! 1. creates a record for each new task;
//! 2. steps each task's state machine, which yields at most one action per task;
//! 3. lists the unknown containers, which carry the cluster's label but match no assignment;
//! 4. removes unknown containers that have not been running for a grace period;
//! 5. drops the records of tasks that have no assignment, container or job left.
//!
//! Steps 3 to 5 are skipped while the Engine is unresponsive. A missing assignment never stops a container: a
//! running unknown container is reported to the managers, which decide whether to keep or remove it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::TaskId;
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

use crate::engine::data::kept_volumes;
use crate::engine::{ContainerState, ObservedContainer};
use crate::task::assignments::{AssignedTask, Assignments};
use crate::task::lease::{self, HeldLease};
use crate::task::{DesiredTask, JobOutcome, NodeEnv, ShutdownPhase, TaskAction, TaskJob, TaskRecord};

/// How long a stopped container without an assignment is kept before it is removed.
pub const LEFTOVER_GRACE_MS: u64 = 60_000;

/// The agent's complete task state, desired and observed.
#[derive(Debug, Clone, Default)]
pub struct LocalState {
    /// The desired state, as received from the managers.
    pub assignments: Assignments,
    /// Whether a complete assignment set has arrived since the agent started. Before then, no leftover
    /// container is removed, and no task starts that may write to shared storage.
    pub has_complete_set: bool,
    /// The state machine of each task.
    pub records: BTreeMap<TaskId, TaskRecord>,
    /// The containers that the Engine reports, by container id.
    pub containers: BTreeMap<String, ObservedContainer>,
    /// Tasks with a container that awaits its inspection, each with a message if that has failed or hangs. Their
    /// state machines are not stepped.
    pub unreadable: BTreeMap<TaskId, Option<String>>,
    /// Tasks that may not start because of containers outside the cluster, each with its status message.
    pub held_back: BTreeMap<TaskId, String>,
    /// The leases that the node holds.
    pub leases: BTreeMap<TaskId, HeldLease>,
    /// When each stopped, unassigned container was first seen as a leftover, by container id.
    pub leftover_since: BTreeMap<String, Timestamp>,
    /// The phase of the host shutdown, if one is in progress.
    pub shutdown: Option<ShutdownPhase>,
}

/// The result of one reconcile pass.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconcilePlan {
    /// Actions to execute, in order.
    pub actions: Vec<TaskAction>,
    /// Containers to report to the managers for a keep-or-remove decision.
    pub unknown: Vec<UnknownContainer>,
    /// When to reconcile again even if no event arrives.
    pub wake_at: Option<Timestamp>,
}

/// A container that has the cluster's label but no assignment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnknownContainer {
    /// The task that the container was created for.
    pub task: TaskId,
    pub name: String,
}

/// Runs one reconcile pass. Updates the task records and returns the actions to execute.
pub fn reconcile(local: &mut LocalState, env: &NodeEnv) -> ReconcilePlan {
    let mut plan = ReconcilePlan::default();
    local.pass_on_written_volumes();
    create_missing_records(local, env);
    // Move the containers out for the pass, so that `local` can be borrowed mutably. The pass does not modify
    // them, and they are too many to clone.
    let containers = std::mem::take(&mut local.containers);
    let by_task = ContainersByTask::new(&containers);
    for task in local.records.keys().copied().collect::<Vec<_>>() {
        step_task(local, &by_task, task, env, &mut plan);
    }
    if env.instance.is_some() {
        find_unknown_containers(local, &by_task, env, &mut plan);
        remove_leftovers(local, &containers, env, &mut plan);
        prune_records(local, &by_task);
    }
    local.containers = containers;
    plan
}

/// Applies the outcome of a job to its task's record, if the record still exists.
pub fn apply_outcome(local: &mut LocalState, task: TaskId, job_outcome: JobOutcome, now: Timestamp) {
    if let Some(record) = local.records.get_mut(&task) {
        record.apply_outcome(job_outcome, now);
    }
}

/// Returns the tasks that still need their secret and config files: those that are not terminal, have a job
/// in progress, or have no record but a container that has not exited.
pub fn tasks_needing_files(local: &LocalState) -> BTreeSet<TaskId> {
    let live = local
        .records
        .values()
        .filter(|record| !record.status.state.is_terminal() || record.job.is_some());
    let unknown = local
        .containers
        .values()
        .filter(|observed| observed.state != ContainerState::Exited);
    let unknown = unknown
        .map(|observed| observed.task)
        .filter(|task| !local.records.contains_key(task));
    live.map(|record| record.task).chain(unknown).collect()
}

/// Creates the missing records: for assigned tasks, and for containers that must stop because the managers
/// removed their task or the host is shutting down.
fn create_missing_records(local: &mut LocalState, env: &NodeEnv) {
    for (task, assigned) in &local.assignments.tasks {
        let record = local.records.entry(*task);
        let record = record.or_insert_with(|| TaskRecord::resume(*task, &assigned.status, env));
        record
            .template
            .get_or_insert_with(|| Arc::clone(&assigned.template));
        record.remember_kept_data(assigned);
    }
    let container_tasks = local.containers.values().map(|observed| observed.task);
    for task in
        container_tasks.filter(|task| local.shutdown.is_some() || local.assignments.removed.contains(task))
    {
        local
            .records
            .entry(task)
            .or_insert_with(|| TaskRecord::new(task, env.now));
    }
}

/// Containers sorted by task. Within a task, running containers come first, and ties are ordered by container
/// id.
struct ContainersByTask<'c>(Vec<&'c ObservedContainer>);

impl<'c> ContainersByTask<'c> {
    fn new(containers: &'c BTreeMap<String, ObservedContainer>) -> Self {
        let mut sorted: Vec<&ObservedContainer> = containers.values().collect();
        sorted.sort_by_key(|observed| (observed.task, observed.state != ContainerState::Running));
        Self(sorted)
    }

    fn get(&self, task: TaskId) -> &[&'c ObservedContainer] {
        let first = self.0.partition_point(|observed| observed.task < task);
        let end = self.0.partition_point(|observed| observed.task <= task);
        &self.0[first..end]
    }

    fn contains(&self, task: TaskId) -> bool {
        self.0
            .binary_search_by_key(&task, |observed| observed.task)
            .is_ok()
    }
}

/// Returns a status message while a task that may write to shared storage is known only from the state file. While the host
/// was off, an operator may have declared the task ended, so that another one writes now.
fn stale_writer_wait_message(local: &LocalState, assigned: &AssignedTask) -> Option<String> {
    let mut mounts = assigned.template.container.mounts.iter();
    (!local.has_complete_set && mounts.any(|mount| mount.may_be_shared()))
        .then(|| "waiting for a manager to confirm that no other task writes to its storage".to_owned())
}

/// Steps one task's state machine, and adds its action and retry time to the plan.
fn step_task(
    local: &mut LocalState,
    by_task: &ContainersByTask<'_>,
    task: TaskId,
    env: &NodeEnv,
    plan: &mut ReconcilePlan,
) {
    let assigned = local.assignments.tasks.get(&task);
    let wait_message = assigned.and_then(|assigned| {
        volume_wait_message(local, by_task, assigned)
            .or_else(|| predecessor_wait_message(local, by_task, assigned.inherits?))
            .or_else(|| scan_wait_message(local, by_task, assigned))
            .or_else(|| local.held_back.get(&task).cloned())
            .or_else(|| lease::wait_message(assigned, local.leases.get(&task)))
            .or_else(|| stale_writer_wait_message(local, assigned))
    });
    let desired = match assigned {
        Some(assigned) => Some(DesiredTask::Assigned(assigned, wait_message.as_deref())),
        None => local
            .assignments
            .removed
            .contains(&task)
            .then_some(DesiredTask::Removed),
    };
    // Whether the managers have stopped or removed the task. Such a task takes its usual steps even during a
    // host shutdown.
    let stop_requested = match assigned {
        Some(assigned) => !assigned.desired.wants_to_run(),
        None => local.assignments.removed.contains(&task),
    };
    let container = by_task.get(task).first().copied();
    let Some(record) = local.records.get_mut(&task) else {
        return;
    };
    if let Some(assigned) = assigned {
        record.observe_lease(assigned, local.leases.get(&task), container, env.now);
    }
    if let Some(problem) = local.unreadable.get(&task) {
        if let Some(message) = problem {
            record.report_unreadable(message, container, env.now);
        }
        return;
    }
    let action = match (local.shutdown, desired) {
        (Some(phase), _) if !stop_requested => record.step_shutdown(phase, container, env),
        (_, Some(desired)) => record.step(desired, container, env),
        // Leave an unassigned task unchanged until the managers decide to keep or remove it.
        (_, None) => return,
    };
    let times = [
        plan.wake_at,
        record.not_before,
        record.readiness.due_at,
        record.trial.due_at,
    ];
    plan.wake_at = times.into_iter().flatten().filter(|at| *at > env.now).min();
    plan.actions.extend(action);
}

/// Returns a status message if a task that is about to start must wait for a volume. That is the case while a
/// running container mounts the volume and is either unassigned, as after a cluster restore, or a stopping task
/// of another service. This keeps a renamed service from writing to its volume while a task under the old name
/// still does.
fn volume_wait_message(
    local: &LocalState,
    by_task: &ContainersByTask<'_>,
    assigned: &AssignedTask,
) -> Option<String> {
    let mounts = &assigned.template.container.mounts;
    let is_kept = |name: &String| kept_volumes(&assigned.kept_data).any(|kept| kept.source == *name);
    let has_data = !mounts.is_empty() || !assigned.kept_data.mounts.is_empty();
    if !has_data || local.records.get(&assigned.task)?.status.state != TaskState::Ready {
        return None;
    }
    // Among the running containers that are unassigned or leaving, find one that shares a volume.
    let running = by_task
        .0
        .iter()
        .filter(|observed| observed.state == ContainerState::Running);
    let is_leaving =
        |other: &Arc<AssignedTask>| other.service != assigned.service && !other.desired.wants_to_run();
    let mut holders =
        running.filter(|observed| local.assignments.tasks.get(&observed.task).is_none_or(is_leaving));
    holders.find_map(|observed| {
        let volume = observed
            .volumes
            .iter()
            .find(|name| is_kept(name) || mounts.iter().any(|mount| mount.volume() == Some(name)))?;
        let is_known = local.assignments.tasks.contains_key(&observed.task)
            || local.assignments.removed.contains(&observed.task);
        let name = &observed.name;
        Some(if is_known {
            stop_wait_message(name)
        } else {
            format!(
                "waiting for volume {volume}: in use by container {name}, which is unknown to the managers; \
                 remove it with `shoal cluster purge`"
            )
        })
    })
}

/// Returns a status message while the volumes of a predecessor that has stopped await their last scan.
fn scan_wait_message(
    local: &LocalState,
    by_task: &ContainersByTask<'_>,
    assigned: &AssignedTask,
) -> Option<String> {
    let (predecessor, own) = (assigned.inherits?, by_task.get(assigned.task).first()?);
    let name = || local.assignments.task_name(predecessor);
    local
        .awaits_scan(assigned, own)
        .then(|| format!("waiting for the volumes of task {}", name()))
}

fn stop_wait_message(task_name: &str) -> String {
    format!("waiting for task {task_name} to stop")
}

/// Returns a status message while the container of the predecessor `task` is running or may yet run.
fn predecessor_wait_message(
    local: &LocalState,
    by_task: &ContainersByTask<'_>,
    task: TaskId,
) -> Option<String> {
    let mut containers = by_task.get(task).iter();
    if let Some(observed) = containers
        .find(|observed| matches!(observed.state, ContainerState::Running | ContainerState::Removing))
    {
        return Some(stop_wait_message(&observed.name));
    }
    let record = local.records.get(&task);
    let busy = record.is_some_and(|record| {
        matches!(
            record.job,
            Some(TaskJob::Start | TaskJob::Stop | TaskJob::Prepare)
        )
    });
    let may_run = local
        .assignments
        .tasks
        .get(&task)
        .is_some_and(|assigned| assigned.desired.wants_to_run())
        && !record.is_some_and(|record| record.status.state.is_terminal());
    (busy || may_run).then(|| stop_wait_message(&local.assignments.task_name(task)))
}

/// Adds the unassigned containers to the plan's unknown list, and tracks the stopped ones as leftovers. Skips
/// tasks that the managers have decided to keep or remove.
fn find_unknown_containers(
    local: &mut LocalState,
    by_task: &ContainersByTask<'_>,
    env: &NodeEnv,
    plan: &mut ReconcilePlan,
) {
    let mut leftovers = BTreeMap::new();
    for task_containers in by_task.0.chunk_by(|previous, next| previous.task == next.task) {
        let task = task_containers[0].task;
        let Assignments {
            tasks, removed, kept, ..
        } = &local.assignments;
        if tasks.contains_key(&task) || removed.contains(&task) || kept.contains(&task) {
            continue;
        }
        for observed in task_containers {
            let running = matches!(observed.state, ContainerState::Running | ContainerState::Removing);
            let name = observed.name.clone();
            plan.unknown.push(UnknownContainer { task, name });
            if !running && local.has_complete_set {
                let since = local.leftover_since.get(&observed.id).copied().unwrap_or(env.now);
                leftovers.insert(observed.id.clone(), since);
            }
        }
    }
    local.leftover_since = leftovers;
}

/// Plans the removal of leftover containers once their grace period has expired.
fn remove_leftovers(
    local: &mut LocalState,
    containers: &BTreeMap<String, ObservedContainer>,
    env: &NodeEnv,
    plan: &mut ReconcilePlan,
) {
    for (container, since) in &local.leftover_since {
        let due = *since + LEFTOVER_GRACE_MS;
        if due > env.now {
            plan.wake_at = Some(plan.wake_at.map_or(due, |other| other.min(due)));
            continue;
        }
        let Some(observed) = containers.get(container) else {
            continue;
        };
        let record = local
            .records
            .entry(observed.task)
            .or_insert_with(|| TaskRecord::new(observed.task, env.now));
        if record.job.is_none() && record.not_before.is_none_or(|retry_at| retry_at <= env.now) {
            record.job = Some(TaskJob::Remove);
            plan.actions
                .push(TaskAction::Remove(observed.task, container.clone()));
        }
    }
}

/// Drops the records of tasks that have no assignment, job or container, along with the managers' keep and
/// remove decisions for them.
fn prune_records(local: &mut LocalState, by_task: &ContainersByTask<'_>) {
    let LocalState {
        assignments, records, ..
    } = local;
    records.retain(|task, record| {
        assignments.tasks.contains_key(task) || record.job.is_some() || by_task.contains(*task)
    });
    let gone = |task: &&TaskId| !records.contains_key(task) && !by_task.contains(**task);
    let gone_tasks: Vec<TaskId> = assignments
        .removed
        .iter()
        .chain(&assignments.kept)
        .filter(gone)
        .copied()
        .collect();
    for task in gone_tasks {
        assignments.clear_marks(task);
    }
}

/// Returns whether connections may be routed to the task's container.
pub fn accepts_connections(record: &TaskRecord) -> bool {
    record.status.state == TaskState::Running
        && record.stop_cause.is_none()
        && record.job != Some(TaskJob::Stop)
}

#[cfg(test)]
mod tests;
