//! Takes a run of a scheduled job from its start to its end. `ops::service::scheduled` decides when one starts.
//!
//! ```text
//! Starting   stop the tasks of earlier runs, wait for them, and reset the slots' attempts
//!    |
//! Running    the `job` module fills the slots of the run's replica set
//!    |
//! ended      stop the tasks that are left, and keep them for their logs
//! ```
//!
//! Between runs a job has no timer, so it adds nothing to the leader's step.

use std::sync::Arc;

use shoal_proto::object::job::{JobRun, JobRunState, JobState, JobStatus};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::context::ServiceContext;
use super::restart;
use super::slot::{SlotMap, stop_timeout_ms};
use crate::draft::Draft;
use crate::state::predicates::{is_reachable, is_unfinished, lost_since};
use crate::text;

/// The number of records in a job's history.
pub(crate) const HISTORY_MAX: usize = 20;

/// Clears the way for the job's current run. Returns whether its slots are to be reconciled now.
pub(super) fn prepare(draft: &mut Draft<'_>, service: &Service, tasks: &[&Arc<Task>]) -> bool {
    let run_state = service.active_run().map(|run| run.state);
    let is_running = service.runs.is_none() || run_state == Some(JobRunState::Running);
    let mut is_clear = true;
    for task in tasks {
        if draft.is_full() && service.runs.is_some() {
            draft.wake_by(draft.now);
            return false;
        }
        if !is_running || task.plan.replica_set != service.live_set {
            is_clear &= retire(draft, service, task);
        }
    }
    if run_state == Some(JobRunState::Starting) && is_clear && reset_slots(draft, service) {
        begin(draft, service);
    }
    is_running
}

/// Stops a task whose run has ended. Returns whether the next run need not wait for it.
fn retire(draft: &mut Draft<'_>, service: &Service, task: &Task) -> bool {
    let is_forgotten = task.plan.replica_set + HISTORY_MAX as u64 <= service.live_set;
    let desired = if is_forgotten {
        DesiredState::Remove
    } else {
        DesiredState::Shutdown
    };
    if task.plan.desired < desired {
        let reason = match is_unfinished(task) {
            true => Reason::Other("its run has ended".to_owned()),
            false => restart::end_reason(task),
        };
        draft.stop(task.id, desired, reason);
        return false;
    }
    let state = draft.state;
    let stopping_since = task
        .plan
        .stop_since
        .filter(|_| is_unfinished(task) && is_reachable(state, task));
    stopping_since.is_none_or(|since| draft.is_due(since + stop_timeout_ms(state, task)))
}

/// Forgets the attempts of earlier runs. Returns whether there were none.
fn reset_slots(draft: &mut Draft<'_>, service: &Service) -> bool {
    let state = draft.state;
    let mut is_reset = true;
    for slot in state
        .slots_of(service.id)
        .filter(|slot| slot.attempts_total > 0 || slot.crashes.is_some())
    {
        is_reset = false;
        if draft.is_full() {
            draft.wake_by(draft.now);
            break;
        }
        restart::reset_attempts(
            draft.slot_mut(service.id, slot.key, slot.revision),
            service.revision,
        );
    }
    is_reset
}

/// Makes the active run use the service's current revision, and starts its timeout.
fn begin(draft: &mut Draft<'_>, service: &Service) {
    let mut service = service.clone();
    service.job = Some(JobStatus::started(service.revision, draft.now));
    if let Some(run) = active_mut(&mut service) {
        run.state = JobRunState::Running;
    }
    draft.put_service(service);
}

/// Ends the active run if its slots have a result, or if it cannot go on.
pub(super) fn update(
    draft: &mut Draft<'_>,
    scope: &ServiceContext<'_>,
    slots: &SlotMap<'_>,
    state: JobState,
    reason: Option<Reason>,
) {
    let (state, reason) = match state {
        JobState::Complete => (JobRunState::Complete, None),
        JobState::Failed => (JobRunState::Failed, reason),
        JobState::Running => match timeout(draft, scope.service).or_else(|| lost_node(scope, slots)) {
            Some(reason) => (JobRunState::Failed, Some(reason)),
            None => return follow_deploy(draft, scope, slots),
        },
    };
    let mut service = Service::clone(scope.service);
    end(&mut service, state, reason, draft.now);
    draft.put_service(service);
}

/// Switches a run in which no task could start yet to a newly deployed revision, which may be its repair.
fn follow_deploy(draft: &mut Draft<'_>, scope: &ServiceContext<'_>, slots: &SlotMap<'_>) {
    let mut tasks = slots.values().flat_map(|slot| &slot.all);
    if scope.desired.id != scope.service.revision
        && tasks.all(|task| task.plan.node.is_none() || task.plan.desired == DesiredState::Ready)
    {
        begin(draft, scope.service);
    }
}

fn timeout(draft: &mut Draft<'_>, service: &Service) -> Option<Reason> {
    let timeout_ms = service.settings.schedule.as_ref()?.timeout_ms?;
    let is_over = draft.is_due(service.job.as_ref()?.since + timeout_ms);
    is_over.then(|| Reason::Other(format!("timed out after {}", text::duration(timeout_ms))))
}

/// Returns a reason if all unfinished tasks are tied to nodes that are down. They would block every later run.
fn lost_node(scope: &ServiceContext<'_>, slots: &SlotMap<'_>) -> Option<Reason> {
    let mut node = None;
    let tasks = slots.values().filter_map(|slot| slot.main);
    for task in tasks.filter(|task| task.status.state != TaskState::Complete) {
        let is_tied = scope.is_global() || scope.pinning_volume(task).is_some();
        if !is_tied || lost_since(scope.state, task).is_none() {
            return None;
        }
        node = task.plan.node;
    }
    node.map(Reason::NodeDown)
}

/// Ends the active run, if there is one. A later step stops its tasks.
pub(crate) fn end(service: &mut Service, state: JobRunState, reason: Option<Reason>, now: Timestamp) {
    let iteration = service.task_revision();
    let duration_ms = service.job.as_ref().map(|job| now.ms_since(job.since));
    let Some(run) = active_mut(service) else {
        return;
    };
    (run.state, run.duration_ms, run.reason) = (state, duration_ms, reason.clone());
    let state = match state {
        JobRunState::Failed => JobState::Failed,
        _ => JobState::Complete,
    };
    service.job = Some(JobStatus {
        iteration,
        state,
        since: now,
        reason,
    });
}

fn active_mut(service: &mut Service) -> Option<&mut JobRun> {
    service
        .runs
        .as_mut()?
        .latest_mut()
        .filter(|run| run.state.is_active())
}
