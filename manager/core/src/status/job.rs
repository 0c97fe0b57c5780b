//! The health of jobs and of their schedules.

use shoal_proto::object::health::Health;
use shoal_proto::object::health::HealthState::{Degraded, Down, Healthy, Updating};
use shoal_proto::object::job::{JobRunState, JobRuns, JobState, JobStatus};

use super::StatusEvaluator;
use crate::text;

/// The number of consecutive skipped or replaced runs from which an overlap is a problem.
const LASTING_OVERLAPS: u64 = 3;

impl StatusEvaluator<'_> {
    /// Returns the health of a job from its state and the health of its slots.
    pub(super) fn job_health(&self, job: &JobStatus, slots: &[Health]) -> Health {
        match (job.state, slots.iter().find(|slot| slot.state == Down)) {
            (JobState::Complete, _) => Healthy.with_reason("", job.since),
            (JobState::Running, None) => Updating.with_reason("the job is running", job.since),
            (JobState::Running, Some(slot)) => Degraded.with_reason(&slot.reason, slot.since),
            (JobState::Failed, _) => {
                let reason = text::because(self.state, job.reason.as_ref());
                Down.with_reason(format!("the job failed{reason}"), job.since)
            }
        }
    }

    /// Returns the health of a scheduled job. A run is routine, and a failure counts until a run completes.
    pub(super) fn scheduled_health(&self, job: &JobStatus, runs: &JobRuns, slots: &[Health]) -> Health {
        if let Some(run) = runs.failure() {
            let (number, reason) = (
                run.number.unwrap_or_default(),
                text::because(self.state, run.reason.as_ref()),
            );
            return Degraded.with_reason(format!("run {number} failed{reason}"), job.since);
        }
        match slots
            .iter()
            .find(|slot| slot.state == Down && job.state == JobState::Running)
        {
            Some(slot) => Degraded.with_reason(&slot.reason, slot.since),
            None => self
                .schedule_problem(job, runs)
                .unwrap_or_else(|| Healthy.with_reason("", job.since)),
        }
    }

    /// Returns the problem of a schedule that completes no runs although none fails. The reason quotes no task.
    pub(crate) fn schedule_problem(&self, job: &JobStatus, runs: &JobRuns) -> Option<Health> {
        let last = runs.history.last().filter(|_| runs.is_enabled())?;
        if last.state == JobRunState::Missed {
            let reason = "a scheduled run missed its deadline: start one with `shoal job run`";
            return Some(Degraded.with_reason(reason, self.cluster_time(last.at)));
        }
        let active = runs.latest().filter(|run| run.state.is_active())?.number?;
        let completed = runs
            .history
            .iter()
            .filter(|run| run.state == JobRunState::Complete);
        // A job whose runs always outlast its interval is not hung.
        let usual_ms = completed.filter_map(|run| run.duration_ms).max().unwrap_or(0);
        let is_overdue = self.now.ms_since(job.since) > 2 * usual_ms;
        if last.state == JobRunState::Skipped && last.instants >= LASTING_OVERLAPS && is_overdue {
            let reason = format!(
                "run {active} has not ended, so {} runs were skipped: use `shoal job run --replace`, or set a timeout",
                last.instants
            );
            return Some(Degraded.with_reason(reason, job.since));
        }
        let unfinished = runs
            .history
            .iter()
            .rev()
            .take_while(|run| run.state != JobRunState::Complete);
        let replaced = unfinished.filter(|run| run.state == JobRunState::Replaced);
        let (count, first) = (replaced.clone().count() as u64, replaced.last()?);
        (count >= LASTING_OVERLAPS).then(|| {
            let reason = format!("{count} runs were replaced before they completed: see `shoal job history`");
            Degraded.with_reason(reason, self.cluster_time(first.at))
        })
    }
}
