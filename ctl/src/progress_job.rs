//! How far a job has come: its completions, and what its slots are at. The cluster itself says when it is over.

use shoal_proto::job::{JobState, JobStatus};
use shoal_proto::service::Mode;

use crate::client::{ServiceRow, TaskRow};
use crate::progress::{Progress, SlotLine, Verdict, last_failed, per_slot, slot_line};

/// What a job's slots are once they are done.
pub(crate) const COMPLETED: &str = "completed";

/// Looks at a job's newest iteration and all tasks of the service.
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
