//! The runs of a scheduled job.

use shoal_proto::object::health::HealthState;
use shoal_proto::object::job::{JobRun, JobRunState};
use shoal_proto::object::service::Service;
use shoal_text::values::format_duration;
use shoal_text::words::{count_of, text_or_empty};

use super::cell::{Cell, name_nodes, path_of};
use super::table::TableSection;
use crate::model::Snapshot;

/// Lists the runs, newest first. Renders nothing for a service without a schedule.
pub(super) fn run_table(snapshot: &Snapshot, service: &Service) -> TableSection {
    let table = TableSection::new("runs", "Runs");
    let Some(runs) = &service.runs else {
        return table;
    };
    let rows = runs.history.iter().rev().map(|run| {
        let last_task = snapshot
            .tasks_of(service.id)
            .filter(|row| Some(row.task.plan.replica_set) == run.number)
            .last();
        let duration = run
            .duration_ms
            .map(|ms| format_duration(ms.next_multiple_of(1_000)));
        let cells = [
            Cell::text(text_or_empty(run.number)),
            run_state(snapshot, run),
            Cell::time(run.at),
            Cell::text(if run.instants == 0 { "manual" } else { "schedule" }),
            Cell::text(text_or_empty(duration)),
            last_task
                .map(|row| Cell::link(&row.name(), path_of("task", &row.task.id.to_string())))
                .unwrap_or_default(),
        ];
        (run.at.as_ms().to_string(), cells)
    });
    table
        .with_rows(["Run", "State", "Time", "Trigger", "Duration", "Last task"], rows)
        .if_empty("The job has not run yet.")
}

pub(super) fn run_state(snapshot: &Snapshot, run: &JobRun) -> Cell {
    let look = match run.state {
        JobRunState::Complete => HealthState::Healthy,
        JobRunState::Failed => HealthState::Down,
        state if state.is_active() => HealthState::Updating,
        _ => HealthState::Unknown,
    };
    let note = match run.state {
        JobRunState::Skipped => format!("the previous run was active ({})", count_of(run.instants, "time")),
        JobRunState::Missed => "the deadline had passed".to_owned(),
        _ => name_nodes(snapshot, text_or_empty(run.reason.as_ref())),
    };
    Cell::badge(look, run.state).with_note(&note)
}
