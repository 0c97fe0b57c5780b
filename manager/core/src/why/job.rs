//! Explains a job: its progress, the state of its newest iteration, and its unfinished slots.

use std::collections::BTreeMap;

use shoal_proto::job::JobState;
use shoal_proto::service::{Mode, Service, SlotKey};
use shoal_proto::task::TaskState;

use super::{Look, Matter, service, words};
use crate::orchestrator::job::{Stage, stage};
use crate::orchestrator::scope::Scope;
use crate::orchestrator::slot::{self, Facts};

/// Summarizes a job's progress, such as `2 of 5 completions are done, 1 running`.
pub(super) fn summary(look: &Look<'_>, job: &Service) -> Option<String> {
    let scope = Scope::of(look.state, look.state.service(job.id)?)?;
    let slots = slot::slots_of(&scope, &slot::tasks_by_slot(look.state, job.id));
    let stages: Vec<Stage> = slots
        .values()
        .map(|facts| stage(&scope, facts, look.now))
        .collect();
    let count = |wanted: Stage| stages.iter().filter(|stage| **stage == wanted).count();
    let done = count(Stage::Complete);
    let mut said = match job.settings.mode {
        Mode::ReplicatedJob {
            total_completions, ..
        } => format!("{done} of {total_completions} completions are done"),
        _ => format!(
            "done on {done} of {} nodes",
            done + count(Stage::Active) + count(Stage::GivenUp)
        ),
    };
    let running = slots.values().filter(|facts| {
        facts
            .main
            .is_some_and(|main| main.status.state == TaskState::Running)
    });
    for (number, what) in [(running.count(), "running"), (count(Stage::GivenUp), "given up")] {
        if number > 0 {
            said += &format!(", {number} {what}");
        }
    }
    let number = scope.wanted.number;
    Some(format!("{said}; revision {number} is its iteration"))
}

/// Describes the state of the current iteration.
pub(super) fn stands(look: &Look<'_>, job: &Service) -> Option<String> {
    let job = job.job.as_ref()?;
    let since = words::since(look.now, job.since);
    let why = job
        .reason
        .as_ref()
        .map(|why| format!(": {}", words::reason(look.state, why)));
    let why = why.unwrap_or_default();
    Some(match job.state {
        JobState::Running => format!("the job is under way for {since}"),
        JobState::Complete => {
            format!("the job is complete for {since}; `service update --force` runs it again")
        }
        JobState::Failed => {
            format!("the job failed {since} ago{why}; `service update --force` runs all of it again")
        }
    })
}

/// Returns the issues of slots that are active or have failed for good. Slots that have not started yet are
/// excluded.
pub(super) fn matters(
    look: &Look<'_>,
    scope: &Scope<'_>,
    slots: &BTreeMap<SlotKey, Facts<'_>>,
) -> Vec<Matter> {
    let open = |facts: &&Facts<'_>| matches!(stage(scope, facts, look.now), Stage::Active | Stage::GivenUp);
    let open = slots.values().filter(open);
    open.filter_map(|facts| service::matter(look, scope, facts))
        .collect()
}
