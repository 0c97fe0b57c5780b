//! The table of a service's or a node's tasks.

use std::cmp::Reverse;

use shoal_client::api::TaskRow;
use shoal_client::view::ports;
use shoal_client::view::task::error_text;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::task::TaskState;

use super::cell::{Cell, name_nodes, path_of};
use super::table::TableSection;
use crate::model::Snapshot;

/// The object whose tasks a table lists. The table does not link back to it.
#[derive(Clone, Copy)]
pub(super) enum TaskOwner<'a> {
    Service(&'a str),
    Node(&'a str),
}

/// Returns the table of the current tasks, the worst state first, and that of the ended ones, the latest first.
pub(super) fn task_tables<'a>(
    snapshot: &Snapshot,
    owner: TaskOwner<'_>,
    tasks: impl Iterator<Item = &'a TaskRow>,
) -> (TableSection, TableSection) {
    let (mut ended, mut current): (Vec<_>, Vec<_>) =
        tasks.partition(|row| row.task.status.state.is_terminal());
    current.sort_by_cached_key(|&row| {
        (
            Reverse(task_state(row).0),
            &row.service,
            row.task.plan.slot,
            row.task.id,
        )
    });
    ended.sort_by_key(|row| Reverse((row.task.status.since, row.task.id)));
    let hint = match owner {
        TaskOwner::Service(name) => format!("`shoal service ps {name}` lists them all."),
        TaskOwner::Node(name) => format!("`shoal node ps {name}` lists them all."),
    };
    let table = |id, title, tasks: Vec<&TaskRow>| {
        let headings = ["Task", "State", "Since", "Node", "Revision", "Image", "Ports"];
        let rows = tasks
            .iter()
            .map(|row| (row.task.id.to_string(), cells(snapshot, owner, row)));
        TableSection::new(id, title)
            .with_rows(headings, rows)
            .if_cut(&hint)
    };
    (
        table("tasks", "Tasks", current).if_empty("No task is running or waiting to run."),
        table("ended-tasks", "Ended tasks", ended),
    )
}

fn cells(snapshot: &Snapshot, owner: TaskOwner<'_>, row: &TaskRow) -> [Cell; 7] {
    let status = &row.task.status;
    let node = match owner {
        TaskOwner::Service(_) => Cell::object("node", &row.node),
        TaskOwner::Node(_) => Cell::default(),
    };
    let revision = match row.role {
        TaskRole::Live | TaskRole::Retired => row.revision.to_string(),
        TaskRole::Check => row.role.to_string(),
        role => format!("{} ({role})", row.revision),
    };
    [
        Cell::link(&row.name(), path_of("task", &row.task.id.to_string())),
        state_cell(snapshot, row),
        Cell::time(row.unknown_since.unwrap_or(status.since)),
        node,
        Cell::text(revision),
        Cell::code(&row.image),
        Cell::code(&ports::host(&row.host_ports, &status.host_ports)),
    ]
}

pub(super) fn state_cell(snapshot: &Snapshot, row: &TaskRow) -> Cell {
    let (state, word) = task_state(row);
    let note = match error_text(row) {
        _ if row.unknown_since.is_some() => format!("was {}; node marked down", row.task.status.state),
        error if error.is_empty() && row.progress != word => row.progress.clone(),
        error => name_nodes(snapshot, error),
    };
    Cell::badge(state, word).with_note(&note)
}

/// Returns the word for a task's state, and the health state whose shape and colour go with it.
pub(super) fn task_state(row: &TaskRow) -> (HealthState, String) {
    let state = row.current_state();
    let (look, word) = match state {
        TaskState::Complete => (HealthState::Healthy, None),
        TaskState::Shutdown | TaskState::Orphaned => (HealthState::Unknown, None),
        TaskState::Failed | TaskState::Rejected => (HealthState::Down, None),
        _ if row.unknown_since.is_some() => (HealthState::Unknown, Some("unknown")),
        _ if !row.task.plan.desired.wants_to_run() => (HealthState::Updating, Some("stopping")),
        TaskState::Running if row.task.status.healthy == Some(false) => {
            (HealthState::Degraded, Some("unhealthy"))
        }
        TaskState::Running => (HealthState::Healthy, None),
        TaskState::Pending => (HealthState::Degraded, None),
        _ => (HealthState::Updating, None),
    };
    (look, word.map_or_else(|| state.to_string(), str::to_owned))
}
