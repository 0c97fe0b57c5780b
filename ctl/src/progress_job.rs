//! Computes the progress of a job: its completion count and the status of its slots. The managers decide when
//! a job has finished.

use shoal_proto::job::{JobState, JobStatus};
use shoal_proto::service::Mode;

use crate::client::{ServiceRow, TaskRow};
use crate::progress::{Progress, SlotLine, Verdict, last_failed, per_slot, slot_line};

/// Count label for a job's finished slots.
pub(crate) const COMPLETED: &str = "completed";

/// Computes the progress of a job's current iteration. `tasks` may include earlier iterations.
pub(crate) fn look(row: &ServiceRow, job: &JobStatus, tasks: &[TaskRow]) -> Progress {
    let now = tasks.iter().filter(|row| row.task.plan.revision == job.iteration);
    let newest = per_slot(now.clone(), |row| {
        (row.task.plan.desired.wants_to_run(), row.task.id)
    });
    let slots: Vec<SlotLine> = newest.values().map(|row| slot_line(row)).collect();
    let total = match row.service.settings.mode {
        Mode::ReplicatedJob {
            total_completions, ..
        } => total_completions,
        _ => row.desired,
    };
    let verdict = match job.state {
        JobState::Running => Verdict::Going,
        JobState::Complete => Verdict::Converged,
        JobState::Failed => {
            Verdict::GivenUp(job.reason.as_ref().map(ToString::to_string).unwrap_or_default())
        }
    };
    Progress {
        id: row.service.id.to_string(),
        service: row.service.name.clone(),
        done: row.completed,
        total,
        word: COMPLETED,
        slots,
        verdict,
        watched_ms: None,
        down_nodes: Default::default(),
        failed: last_failed(now),
        is_crashing: row.status.crashing > 0,
        decision: None,
    }
}
