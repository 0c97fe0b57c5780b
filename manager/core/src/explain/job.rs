//! Explains a job for `shoal why`: its progress, the state of its newest run, and its unfinished slots.
//!
//! A job has one slot per required completion, or per node if it is global. A slot is *exhausted* once the
//! restart policy allows it no more tasks.

use shoal_proto::object::job::{JobState, JobStatus};
use shoal_proto::object::service::{SchedulingMode, Service};

use super::ExplainContext;
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::job::{JobSlotStage, stage};
use crate::orchestrator::slot::{self, SlotTasks};
use crate::text;

/// Summarizes a job's progress, such as `2 of 5 completions are done, 1 running`.
pub(super) fn progress(ctx: &ExplainContext<'_>, service_ctx: &ServiceContext<'_>, running: u64) -> String {
    let slots = slot::classify_slots(
        service_ctx,
        &slot::live_tasks(
            service_ctx.service,
            &slot::tasks_by_slot(service_ctx.state, service_ctx.service.id),
        ),
    );
    let stages: Vec<JobSlotStage> = slots
        .values()
        .map(|slot| stage(service_ctx, slot, ctx.now))
        .collect();
    let count = |wanted: JobSlotStage| stages.iter().filter(|stage| **stage == wanted).count() as u64;
    let (done, exhausted) = (count(JobSlotStage::Complete), count(JobSlotStage::Exhausted));
    let mut progress = match service_ctx.service.settings.mode {
        SchedulingMode::ReplicatedJob {
            total_completions, ..
        } => format!("{done} of {total_completions} completions are done"),
        _ => format!(
            "done on {done} of {} nodes",
            done + count(JobSlotStage::Active) + exhausted
        ),
    };
    for (tasks, label) in [(running, "running"), (exhausted, "out of retries")] {
        if tasks > 0 {
            progress += &format!(", {tasks} {label}");
        }
    }
    progress
}

/// Describes the state of the newest run of a job.
pub(super) fn run_status(ctx: &ExplainContext<'_>, service: &Service, job: &JobStatus) -> String {
    let name = &service.name;
    match &service.runs {
        Some(runs) if runs.is_stopped => {
            return "the schedule starts no run until `shoal stack start`".to_owned();
        }
        Some(runs) if runs.is_suspended => {
            return format!("the schedule is suspended until `shoal job resume {name}`");
        }
        Some(_) => {
            return format!(
                "`shoal job history {name}` lists the runs, and `shoal job run {name}` starts one"
            );
        }
        None => {}
    }
    let since = text::since(ctx.now, job.since);
    let reason = text::because(ctx.state, job.reason.as_ref());
    let rerun = format!("to run the whole job again, use `shoal service update --force {name}`");
    match job.state {
        JobState::Running => format!("the job has been running for {since}"),
        JobState::Complete => format!("the job completed {since} ago; {rerun}"),
        JobState::Failed => format!("the job failed {since} ago{reason}; {rerun}"),
    }
}

/// Returns whether a job slot is active or has failed for good, unlike one that is complete or has not started.
pub(super) fn is_unfinished_slot(
    ctx: &ExplainContext<'_>,
    service_ctx: &ServiceContext<'_>,
    slot: &SlotTasks<'_>,
) -> bool {
    let stage = stage(service_ctx, slot, ctx.now);
    matches!(stage, JobSlotStage::Active | JobSlotStage::Exhausted)
}
