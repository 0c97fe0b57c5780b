//! Invariant 17: a job never repeats a completed slot or exceeds its concurrency limit. In a settled cluster,
//! where the leader has nothing left to change, it is complete or has a stored reason.
//!
//! A job has one slot per required completion, or per node if it is global. A slot is complete when one of
//! its tasks with the desired revision has completed successfully.

use std::collections::BTreeSet;

use shoal_proto::object::job::JobState;
use shoal_proto::object::service::{SchedulingMode, Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};

use super::settled::is_running_or_explained;
use super::{Transition, changed_tasks};
use crate::state::State;

/// Checks each job task that a leader step creates.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (_, task) in changed_tasks(transition).filter(|(before, _)| before.is_none()) {
        let service = transition.before.service(task.plan.service);
        let Some(service) = service.filter(|service| service.settings.mode.is_job()) else {
            continue;
        };
        let mut others = transition.before.tasks_of_slot(service.id, task.plan.slot);
        if let Some(done) = others.find(|other| is_completion_record(transition.before, other)) {
            violations.push(format!(
                "task {} repeats the work of completed task {}",
                task.id, done.id
            ));
        }
        let SchedulingMode::ReplicatedJob { max_concurrent, .. } = service.settings.mode else {
            continue;
        };
        let [before, after] =
            [transition.before, transition.after].map(|state| active_slots(state, service).len() as u64);
        // A job may already be above a limit that was lowered, so only an increase is a violation.
        if max_concurrent > 0 && after > max_concurrent.max(before) {
            violations.push(format!(
                "job {} has {after} tasks at once, {max_concurrent} are allowed",
                service.id
            ));
        }
    }
}

/// Returns the slots with a task that should run and has not completed.
fn active_slots(state: &State, service: &Service) -> BTreeSet<SlotKey> {
    let tasks = state.tasks_of_service(service.id);
    let active =
        tasks.filter(|task| task.plan.desired.wants_to_run() && task.status.state != TaskState::Complete);
    active.map(|task| task.plan.slot).collect()
}

/// Returns whether `task` proves that its job slot is complete.
pub(super) fn is_completion_record(state: &State, task: &Task) -> bool {
    let service = state.service(task.plan.service);
    let job = service.filter(|service| service.settings.mode.is_job());
    job.is_some_and(|job| (task.plan.revision, task.plan.replica_set) == (job.task_revision(), job.live_set))
        && task.status.state == TaskState::Complete
}

/// Checks that a job in a settled cluster has completed all its slots, has failed with a reason, or has a
/// task that runs or waits with a reason.
pub(super) fn check_converged(state: &State, service: &Service, violations: &mut Vec<String>) {
    if service.runs.is_some() && service.active_run().is_none() {
        if !active_slots(state, service).is_empty() {
            violations.push(format!("job {} has active tasks between its runs", service.name));
        }
        return;
    }
    let Some(job) = service
        .job
        .as_ref()
        .filter(|job| job.iteration == service.task_revision())
    else {
        violations.push(format!(
            "job {} has no status for its latest iteration",
            service.name
        ));
        return;
    };
    let done = state
        .tasks_of_service(service.id)
        .filter(|task| is_completion_record(state, task));
    let done = done.map(|task| task.plan.slot).collect::<BTreeSet<_>>().len() as u64;
    match (job.state, &service.settings.mode) {
        (
            JobState::Complete,
            SchedulingMode::ReplicatedJob {
                total_completions, ..
            },
        ) if done != *total_completions => {
            violations.push(format!(
                "job {} is complete with {done} of {total_completions} slots",
                service.name
            ));
        }
        (JobState::Failed, _) if job.reason.is_none() => {
            violations.push(format!("job {} failed without a reason", service.name));
        }
        (JobState::Running, _) => {
            let unfinished = state
                .tasks_of_service(service.id)
                .filter(|task| task.plan.desired.wants_to_run() && task.status.state != TaskState::Complete);
            let unfinished: Vec<_> = unfinished.collect();
            let no_eligible_node =
                service.settings.mode == SchedulingMode::GlobalJob && done == 0 && unfinished.is_empty();
            if !no_eligible_node && !unfinished.iter().any(|task| is_running_or_explained(state, task)) {
                violations.push(format!(
                    "job {} is unfinished, but no task is running or has a pending reason",
                    service.name
                ));
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NodeId;
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
    use shoal_proto::object::task::{DesiredState, TaskState};

    use super::super::check_settled;
    use crate::fixture::{Fixture, TestService};

    /// Creates a cluster with one node and a job without tasks. A `max_concurrent` of 0 means no limit.
    fn job(total_completions: u64, max_concurrent: u64) -> (Fixture, NodeId, TestService) {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let mode = SchedulingMode::ReplicatedJob {
            max_concurrent,
            total_completions,
        };
        let job = fixture.service_with("job", mode, TaskTemplate::default());
        (fixture, node, job)
    }

    #[test]
    fn detects_a_repeated_job_slot() {
        let (mut fixture, node, job) = job(2, 0);
        fixture.task_with(job, 1, Some(node), |task| {
            task.plan.desired = DesiredState::Complete;
            task.status.state = TaskState::Complete;
        });
        fixture.task(job, 2, Some(node), TaskState::Assigned);
        assert!(fixture.decision_violations().is_empty());
        fixture.task(job, 1, Some(node), TaskState::Assigned);
        assert_eq!(fixture.decision_violations(), ["job"]);
    }

    #[test]
    fn detects_exceeded_job_concurrency() {
        let (mut fixture, node, job) = job(3, 1);
        fixture.task(job, 1, Some(node), TaskState::Assigned);
        assert!(fixture.decision_violations().is_empty());
        fixture.task(job, 2, Some(node), TaskState::Assigned);
        assert_eq!(fixture.decision_violations(), ["job"]);
    }

    #[test]
    fn detects_a_stalled_job_without_a_reason() {
        let (mut fixture, node, job) = job(1, 0);
        fixture.edit_service(job.id, |service| {
            service.job = Some(shoal_proto::object::job::JobStatus::started(
                service.revision,
                Default::default(),
            ));
        });
        let violation_count = |fixture: &Fixture| check_settled(&fixture.state).len();
        assert_eq!(violation_count(&fixture), 1);
        fixture.task(job, 1, Some(node), TaskState::Running);
        assert_eq!(violation_count(&fixture), 0);
    }
}
