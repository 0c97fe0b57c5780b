//! From what is assigned and what is seen to what is to be done: pure, level-triggered, the same for a first start,
//! a restart of the agent, and any later moment.
//!
//! It holds no socket and reads no clock. A container without a word about it is reported, never touched.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::TaskId;
use shoal_proto::task::TaskState;
use shoal_proto::time::Timestamp;

use crate::assignments::{Assigned, Assignments};
use crate::engine::{ContainerState, Observed};
use crate::task::{Action, Job, Outcome, Predecessor, Record, ShutdownPhase, Wanted, World};

/// How long an ended container that nobody names is left alone.
pub const LEFTOVER_GRACE_MS: u64 = 60_000;

/// All an agent knows about tasks.
#[derive(Debug, Clone, Default)]
pub struct Local {
    /// What the managers want.
    pub assignments: Assignments,
    /// A complete set came since this agent runs: only then is an ended container nobody names a leftover.
    pub confirmed: bool,
    /// What is remembered of each task.
    pub records: BTreeMap<TaskId, Record>,
    /// What the Engine has, by container id.
    pub containers: BTreeMap<String, Observed>,
    /// Tasks whose container is there and could not be read: left alone.
    pub unreadable: BTreeSet<TaskId>,
    /// Since when an ended container is a leftover.
    pub leftover_since: BTreeMap<String, Timestamp>,
    /// Set while the host shuts down.
    pub shutdown: Option<ShutdownPhase>,
}

/// What is to be done now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Things to do, in order.
    pub actions: Vec<Action>,
    /// Tasks whose containers are here and that no word covers: the managers are asked.
    pub unknown: Vec<Unknown>,
    /// When to look again even if nothing happens.
    pub wake_at: Option<Timestamp>,
}

/// A container with the cluster's label that is not in the set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unknown {
    /// The task it was made for.
    pub task: TaskId,
    /// The Engine's id.
    pub container: String,
    /// Name.
    pub name: String,
    /// Whether it still runs.
    pub state: UnknownState,
}

/// Whether an unknown container still runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnknownState {
    /// It runs.
    Running,
    /// It does not.
    Ended,
}

/// Decides what is next on this node.
pub fn reconcile(local: &mut Local, world: &World) -> Plan {
    let mut plan = Plan::default();
    note_assigned(local, world);
    // Taken out for as long as they are looked at: nothing here changes them, and they are too many to copy.
    let containers = std::mem::take(&mut local.containers);
    let by_task = ByTask::of(&containers);
    for task in local.records.keys().copied().collect::<Vec<_>>() {
        step_task(local, &by_task, task, world, &mut plan);
    }
    if world.instance.is_some() {
        strangers(local, &by_task, world, &mut plan);
        sweep_leftovers(local, &containers, world, &mut plan);
        forget(local, &by_task);
    }
    local.containers = containers;
    plan
}

/// Takes in what came of a job.
pub fn outcome(local: &mut Local, task: TaskId, outcome: Outcome, now: Timestamp) {
    if let Some(record) = local.records.get_mut(&task) {
        record.outcome(outcome, now);
    }
}

/// Tasks whose files must be there: those that have not ended.
#[must_use]
pub fn files_wanted(local: &Local) -> BTreeSet<TaskId> {
    let live = local
        .records
        .values()
        .filter(|record| !record.status.state.is_terminal() || record.job.is_some());
    let unknown = local
        .containers
        .values()
        .filter(|seen| seen.state != ContainerState::Exited);
    let unknown = unknown
        .map(|seen| seen.task)
        .filter(|task| !local.records.contains_key(task));
    live.map(|record| record.task).chain(unknown).collect()
}

/// Every assigned task has a record, and so has every task that is to go while something of it is left.
fn note_assigned(local: &mut Local, world: &World) {
    for (task, assigned) in &local.assignments.tasks {
        local
            .records
            .entry(*task)
            .or_insert_with(|| Record::resume(*task, &assigned.status, world));
    }
    let left = local.containers.values().map(|seen| seen.task);
    for task in left.filter(|task| local.shutdown.is_some() || local.assignments.removed.contains(task)) {
        local
            .records
            .entry(task)
            .or_insert_with(|| Record::new(task, world.now));
    }
}

/// Containers, task by task: the running one first where a task has several, then by their ids.
struct ByTask<'c>(Vec<&'c Observed>);

impl<'c> ByTask<'c> {
    fn of(containers: &'c BTreeMap<String, Observed>) -> Self {
        let mut all: Vec<&Observed> = containers.values().collect();
        all.sort_by_key(|seen| (seen.task, seen.state != ContainerState::Running));
        Self(all)
    }

    /// Those of one task.
    fn get(&self, task: TaskId) -> &[&'c Observed] {
        let first = self.0.partition_point(|seen| seen.task < task);
        let end = self.0.partition_point(|seen| seen.task <= task);
        &self.0[first..end]
    }

    fn has(&self, task: TaskId) -> bool {
        self.0.binary_search_by_key(&task, |seen| seen.task).is_ok()
    }
}

fn step_task(local: &mut Local, by_task: &ByTask<'_>, task: TaskId, world: &World, plan: &mut Plan) {
    let assigned = local.assignments.tasks.get(&task);
    let wanted = match assigned {
        Some(assigned) => Some(Wanted::Assigned(
            assigned,
            volume_holder(local, by_task, assigned)
                .unwrap_or_else(|| predecessor(local, by_task, assigned.inherits)),
        )),
        None => local.assignments.removed.contains(&task).then_some(Wanted::Gone),
    };
    let is_stopped = assigned.map_or(wanted.is_some(), |assigned| !assigned.desired.wants_to_run());
    if local.unreadable.contains(&task) {
        return;
    }
    let container = by_task.get(task).first().copied();
    let Some(record) = local.records.get_mut(&task) else {
        return;
    };
    let action = match (local.shutdown, wanted) {
        (Some(phase), _) if !is_stopped => record.step_shutdown(phase, container, world),
        (_, Some(wanted)) => record.step(wanted, container, world),
        // An unassigned task stays as it is until the managers decide.
        (_, None) => return,
    };
    if let Some(then) = record.not_before.filter(|then| *then > world.now) {
        plan.wake_at = Some(plan.wake_at.map_or(then, |other| other.min(then)));
    }
    plan.actions.extend(action);
}

/// A running container that mounts a volume of a task which is about to start, and that is either in no assignment or a
/// stopping task of another service. A renamed service must not write to its volume together with its former self.
fn volume_holder<'c>(local: &Local, by_task: &ByTask<'c>, assigned: &Assigned) -> Option<Predecessor<'c>> {
    local
        .records
        .get(&assigned.task)
        .filter(|record| record.status.state == TaskState::Ready)?;
    let mounts = &assigned.template.container.mounts;
    let running = by_task
        .0
        .iter()
        .filter(|seen| seen.state == ContainerState::Running);
    let is_leaving = |other: &Assigned| other.service != assigned.service && !other.desired.wants_to_run();
    let mut holders = running.filter(|seen| local.assignments.tasks.get(&seen.task).is_none_or(is_leaving));
    holders.find_map(|seen| {
        let volume = seen
            .volumes
            .iter()
            .find(|name| mounts.iter().any(|mount| mount.volume() == Some(name)))?;
        let is_known = local.assignments.tasks.contains_key(&seen.task)
            || local.assignments.removed.contains(&seen.task);
        Some(if is_known {
            Predecessor::Present(seen.task)
        } else {
            Predecessor::HoldsVolume {
                container: &seen.name,
                volume,
            }
        })
    })
}

fn predecessor(local: &Local, by_task: &ByTask<'_>, inherits: Option<TaskId>) -> Predecessor<'static> {
    let Some(task) = inherits else {
        return Predecessor::Gone;
    };
    let mut containers = by_task.get(task).iter();
    let there =
        containers.any(|seen| matches!(seen.state, ContainerState::Running | ContainerState::Removing));
    let record = local.records.get(&task);
    let busy = record.is_some_and(|record| matches!(record.job, Some(Job::Start | Job::Stop | Job::Prepare)));
    let may_run = local
        .assignments
        .tasks
        .get(&task)
        .is_some_and(|assigned| assigned.desired.wants_to_run())
        && !record.is_some_and(|record| record.status.state.is_terminal());
    if there || busy || may_run {
        Predecessor::Present(task)
    } else {
        Predecessor::Gone
    }
}

/// Containers of the cluster that no assignment names.
fn strangers(local: &mut Local, by_task: &ByTask<'_>, world: &World, plan: &mut Plan) {
    let mut leftovers = BTreeMap::new();
    for list in by_task.0.chunk_by(|one, next| one.task == next.task) {
        let task = list[0].task;
        let known = local.assignments.tasks.contains_key(&task);
        if known || local.assignments.removed.contains(&task) {
            continue;
        }
        for seen in list {
            let running = matches!(seen.state, ContainerState::Running | ContainerState::Removing);
            if !local.assignments.kept.contains(&task) {
                let state = if running {
                    UnknownState::Running
                } else {
                    UnknownState::Ended
                };
                let (container, name) = (seen.id.clone(), seen.name.clone());
                plan.unknown.push(Unknown {
                    task,
                    container,
                    name,
                    state,
                });
            }
            if !running && local.confirmed && !local.assignments.kept.contains(&task) {
                let since = local.leftover_since.get(&seen.id).copied().unwrap_or(world.now);
                leftovers.insert(seen.id.clone(), since);
            }
        }
    }
    local.leftover_since = leftovers;
}

/// Removes what has ended and was named by nobody for long enough.
fn sweep_leftovers(
    local: &mut Local,
    containers: &BTreeMap<String, Observed>,
    world: &World,
    plan: &mut Plan,
) {
    for (container, since) in &local.leftover_since {
        let due = *since + LEFTOVER_GRACE_MS;
        if due > world.now {
            plan.wake_at = Some(plan.wake_at.map_or(due, |other| other.min(due)));
            continue;
        }
        let Some(seen) = containers.get(container) else {
            continue;
        };
        let record = local
            .records
            .entry(seen.task)
            .or_insert_with(|| Record::new(seen.task, world.now));
        if record.job.is_none() && record.not_before.is_none_or(|then| then <= world.now) {
            record.job = Some(Job::Remove);
            plan.actions.push(Action::Remove(seen.task, container.clone()));
        }
    }
}

/// Records of tasks that no word and no container holds are dropped.
fn forget(local: &mut Local, by_task: &ByTask<'_>) {
    let Local {
        assignments, records, ..
    } = local;
    records.retain(|task, record| {
        assignments.tasks.contains_key(task) || record.job.is_some() || by_task.has(*task)
    });
    let gone = |task: &&TaskId| !records.contains_key(task) && !by_task.has(**task);
    let ended: Vec<TaskId> = assignments
        .removed
        .iter()
        .chain(&assignments.kept)
        .filter(gone)
        .copied()
        .collect();
    for task in ended {
        assignments.is_gone(task);
    }
}

/// Whether a task's container may be sent connections.
#[must_use]
pub fn takes_connections(record: &Record) -> bool {
    record.status.state == TaskState::Running && record.ending.is_none() && record.job != Some(Job::Stop)
}

#[cfg(test)]
#[path = "reconcile_test.rs"]
mod tests;
