//! Explains a job: its progress, the state of its newest iteration, and its unfinished slots.

use std::collections::BTreeMap;

use shoal_proto::object::job::JobState;
use shoal_proto::object::service::{SchedulingMode, Service, SlotKey};
use shoal_proto::object::task::TaskState;

use super::{ExplainContext, Issue, service};
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::job::{JobSlotStage, stage};
use crate::orchestrator::slot::{self, SlotTasks};
use crate::text;

/// Summarizes a job's progress, such as `2 of 5 completions are done, 1 running`.
pub(super) fn summary(ctx: &ExplainContext<'_>, job: &Service) -> Option<String> {
    let scope = ServiceContext::new(ctx.state, ctx.state.service(job.id)?)?;
    let slots = slot::classify_slots(&scope, &slot::tasks_by_slot(ctx.state, job.id));
    let stages: Vec<JobSlotStage> = slots
        .values()
        .map(|slot_tasks| stage(&scope, slot_tasks, ctx.now))
        .collect();
    let count = |wanted: JobSlotStage| stages.iter().filter(|stage| **stage == wanted).count();
    let done = count(JobSlotStage::Complete);
    let mut progress = match job.settings.mode {
        SchedulingMode::ReplicatedJob {
            total_completions, ..
        } => format!("{done} of {total_completions} completions are done"),
        _ => format!(
            "done on {done} of {} nodes",
            done + count(JobSlotStage::Active) + count(JobSlotStage::Exhausted)
        ),
    };
    let running = slots.values().filter(|slot_tasks| {
        slot_tasks
            .main
            .is_some_and(|main| main.status.state == TaskState::Running)
    });
    for (number, label) in [
        (running.count(), "running"),
        (count(JobSlotStage::Exhausted), "out of retries"),
    ] {
        if number > 0 {
            progress += &format!(", {number} {label}");
        }
    }
    let number = scope.desired.number;
    Some(format!("{progress}; the current run is revision {number}"))
}

/// Describes the state of the current iteration.
pub(super) fn iteration_status(ctx: &ExplainContext<'_>, job: &Service) -> Option<String> {
    let job = job.job.as_ref()?;
    let since = text::since(ctx.now, job.since);
    let reason = job
        .reason
        .as_ref()
        .map(|reason| format!(": {}", text::reason(ctx.state, reason)));
    let reason = reason.unwrap_or_default();
    Some(match job.state {
        JobState::Running => format!("the job has been running for {since}"),
        JobState::Complete => {
            format!("the job completed {since} ago; run it again with `service update --force`")
        }
        JobState::Failed => {
            format!("the job failed {since} ago{reason}; rerun the whole job with `service update --force`")
        }
    })
}

/// Returns the issues of slots that are active or have failed for good. Slots that have not started yet are
/// excluded.
pub(super) fn issues(
    ctx: &ExplainContext<'_>,
    scope: &ServiceContext<'_>,
    slots: &BTreeMap<SlotKey, SlotTasks<'_>>,
) -> Vec<Issue> {
    let open = |slot_tasks: &&SlotTasks<'_>| {
        matches!(
            stage(scope, slot_tasks, ctx.now),
            JobSlotStage::Active | JobSlotStage::Exhausted
        )
    };
    let open = slots.values().filter(open);
    open.filter_map(|slot_tasks| service::slot_issue(ctx, scope, slot_tasks))
        .collect()
}
