//! Computes the progress of a job: its completion count and the status of its slots. The managers decide when
//! a job has finished.

use shoal_client::api::{ServiceRow, TaskRow};
use shoal_proto::object::convergence::per_slot;
use shoal_proto::object::job::{JobState, JobStatus};
use shoal_proto::object::service::SchedulingMode;
use shoal_text::words::text_or_empty;

use crate::wait::progress::{Phase, Progress, ProgressState, SlotStatus, last_failed, slot_status};

/// Computes the progress of a job's current iteration. `tasks` may include earlier iterations. An
/// iteration is one run of the job, and is identified by its revision.
pub(crate) fn for_job(row: &ServiceRow, job: &JobStatus, tasks: &[TaskRow]) -> Progress {
    if let Some(runs) = &row.service.runs {
        // A change neither starts a run nor waits for one. Only a stop of the stack has tasks to wait for.
        let is_done = !runs.is_stopped || row.running == 0;
        return Progress {
            id: row.service.id.to_string(),
            name: row.service.name.clone(),
            done: u64::from(is_done),
            total: 1,
            phase: if runs.is_stopped {
                Phase::Stopped
            } else {
                Phase::Scheduled
            },
            state: ProgressState::converged_if(is_done),
            ..Progress::default()
        };
    }
    let current = tasks.iter().filter(|row| row.task.plan.revision == job.iteration);
    let newest = per_slot(current.clone(), |row| {
        (row.task.plan.desired.wants_to_run(), row.task.id)
    });
    let slots: Vec<SlotStatus> = newest.values().map(|row| slot_status(row)).collect();
    let total = match row.service.settings.mode {
        SchedulingMode::ReplicatedJob {
            total_completions, ..
        } => total_completions,
        _ => row.desired,
    };
    let state = match job.state {
        JobState::Running => ProgressState::InProgress,
        JobState::Complete => ProgressState::Converged,
        JobState::Failed => ProgressState::Failed(text_or_empty(job.reason.as_ref())),
    };
    Progress {
        id: row.service.id.to_string(),
        name: row.service.name.clone(),
        done: row.completed,
        total,
        phase: Phase::Completed,
        slots,
        state,
        failed: last_failed(current),
        is_crashing: row.status.crashing > 0,
        ..Progress::default()
    }
}
