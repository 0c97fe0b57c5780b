//! The table row, the JSON and the status texts of a service.

use serde_json::json;
use shoal_proto::calendar::SystemCalendar;
use shoal_proto::id::SHORT_ID_OFFSET;
use shoal_proto::object::job::JobRuns;
use shoal_proto::object::service::{SchedulingMode, Service};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::spec::schedule::Calendar as _;
use shoal_proto::time::Timestamp;
use shoal_text::time::format_age;

use super::{ListItem, health_label, ports};
use crate::api::ServiceRow;
use crate::{clock, inspect};

pub fn list_item(row: &ServiceRow) -> ListItem {
    let service = &row.service;
    let tasks = format!("{}/{}", row.running, row.desired);
    let next_run = next_run(service, clock::now());
    let last_run = service.runs.as_ref().and_then(|runs| runs.latest());
    let mode = match service.settings.mode {
        SchedulingMode::Replicated { .. } => "replicated",
        SchedulingMode::Global => "global",
        SchedulingMode::ReplicatedJob { .. } => "replicated-job",
        SchedulingMode::GlobalJob => "global-job",
    };
    // Scripts read this field, so a job's has Docker's form.
    let replicas = match job_status(row) {
        Some(status) => format!("{tasks} ({status})"),
        None => tasks,
    };
    let published = ports::ingress(&service.settings.ingress_ports);
    ListItem {
        id: service.id.to_string(),
        cells: vec![
            // Show only the end of the ID, as for tasks.
            service.id.text()[SHORT_ID_OFFSET..].to_owned(),
            service.name.clone(),
            mode.to_owned(),
            replicas_label(row),
            row.image.clone(),
            published.clone(),
            health_label(&row.status.health),
            update_status(row),
        ],
        data: json!({
            "ID": service.id.to_string(),
            "Name": service.name,
            "Mode": mode,
            "Replicas": replicas,
            "Running": row.running,
            "Desired": row.desired,
            "Completed": row.completed,
            "LastRun": last_run.map(|run| run.state.to_string()),
            "NextRun": next_run.map(inspect::time),
            "Image": row.image,
            "Ports": published,
            "Stack": row.stack,
            "Labels": service.settings.labels,
            "Health": inspect::health(&row.status.health),
            "Update": update_status(row),
            "Release": service.release.as_ref().map(|release| inspect::release::status(release, row.release_left_ms)),
        }),
    }
}

/// Returns the text of the `REPLICAS` column. A job shows its progress, because `0/1` would look like an outage.
pub fn replicas_label(row: &ServiceRow) -> String {
    match job_status(row) {
        None => format!("{}/{}", row.running, row.desired),
        Some(status) if row.running > 0 && row.service.runs.is_none() => {
            format!("{status}, {} running", row.running)
        }
        Some(status) => status,
    }
}

/// Formats a job's completions, or the state of its schedule. Returns `None` for other services.
fn job_status(row: &ServiceRow) -> Option<String> {
    let total = match row.service.settings.mode {
        SchedulingMode::Replicated { .. } | SchedulingMode::Global => return None,
        SchedulingMode::ReplicatedJob {
            total_completions, ..
        } => total_completions,
        SchedulingMode::GlobalJob => row.desired,
    };
    let now = clock::now();
    Some(match &row.service.runs {
        Some(runs) => schedule_status(runs, next_run(&row.service, now).map(|at| at.ms_since(now))),
        None => format!("{}/{total} completed", row.completed),
    })
}

pub fn next_run(service: &Service, now: Timestamp) -> Option<Timestamp> {
    let (policy, runs) = (service.settings.schedule.as_ref()?, service.runs.as_ref()?);
    SystemCalendar
        .next_after(&policy.schedule, now)
        .filter(|_| runs.is_enabled())
}

/// Formats the last result and the next time of a scheduled job, such as `last failed, next in 3 hours`.
fn schedule_status(runs: &JobRuns, next_in_ms: Option<u64>) -> String {
    let last = match runs.latest() {
        Some(run) if run.state.is_active() => run.state.to_string(),
        Some(run) => format!("last {}", run.state),
        None => "no runs".to_owned(),
    };
    match next_in_ms {
        Some(ms) => format!("{last}, next in {}", format_age(ms)),
        None if runs.is_stopped => format!("{last}, stopped"),
        None => format!("{last}, suspended"),
    }
}

/// Formats the state of the last update. Returns an empty string if it completed.
pub fn update_status(row: &ServiceRow) -> String {
    if let Some(release) = row.release_status() {
        return release;
    }
    let Some(rollout) = &row.service.rollout else {
        return String::new();
    };
    let count = format!("{}/{}", row.status.updated, row.desired);
    match (rollout.direction, rollout.state) {
        (RolloutDirection::Update, RolloutState::Running) => format!("updating {count}"),
        (RolloutDirection::Update, RolloutState::Paused) => format!("paused at {count}"),
        (RolloutDirection::Update, RolloutState::Completed) => String::new(),
        (RolloutDirection::Rollback, RolloutState::Running) => format!("rolling back {count}"),
        (RolloutDirection::Rollback, RolloutState::Paused) => format!("rollback paused at {count}"),
        (RolloutDirection::Rollback, RolloutState::Completed) => "rolled back".to_owned(),
    }
}
