//! The page of a task: its health check's results and the history of its slot. The script fills in the logs.

use askama::Template;
use shoal_client::api::TaskRow;
use shoal_client::api::usage::HealthResult;
use shoal_proto::object::health::HealthState;
use shoal_proto::time::Timestamp;
use shoal_text::escape;
use shoal_text::words::text_or_empty;

use super::cell::Cell;
use super::header::PageHeader;
use super::render_missing;
use super::table::TableSection;
use super::tasks::{TaskOwner, state_cell, task_tables};
use crate::action::ActionButtons;
use crate::model::{LiveCluster, Snapshot};

#[derive(Template)]
#[template(path = "task.html")]
struct TaskPage {
    header: PageHeader,
    health: TableSection,
    history: TableSection,
}

pub(super) async fn render(live: &LiveCluster, id: &str) -> askama::Result<String> {
    let snapshot = live.snapshot();
    let Some(row) = snapshot.task(id) else {
        return render_missing("task", id, std::iter::empty::<&str>());
    };
    let plan = &row.task.plan;
    let in_slot = snapshot
        .tasks_of(plan.service)
        .filter(|other| other.task.plan.slot == plan.slot);
    let (_, history) = task_tables(&snapshot, TaskOwner::Service(&row.service), in_slot);
    let page = TaskPage {
        header: header(&snapshot, row),
        health: read_health(live, row).await,
        history: history.if_empty("No task of this slot has ended."),
    };
    page.render()
}

fn header(snapshot: &Snapshot, row: &TaskRow) -> PageHeader {
    let (plan, status) = (&row.task.plan, &row.task.status);
    let addresses: Vec<String> = plan
        .addresses
        .iter()
        .map(|(_, address)| address.to_string())
        .collect();
    PageHeader {
        kind: "Task",
        name: row.name(),
        health: state_cell(snapshot, row),
        actions: ActionButtons::NONE,
        facts: vec![
            ("Service", Cell::object("service", &row.service)),
            ("Node", Cell::object("node", &row.node)),
            ("Image", Cell::code(&row.image)),
            ("Revision", Cell::text(row.revision)),
            ("Created", Cell::time(row.task.id.created_at())),
            ("Started", Cell::time(status.running_since)),
            (
                "Ended",
                Cell::time(status.state.is_terminal().then_some(status.since)),
            ),
            ("Exit code", Cell::text(text_or_empty(status.exit_code))),
            ("Addresses", Cell::code(&addresses.join(" "))),
            ("ID", Cell::code(&row.task.id.to_string())),
        ],
    }
}

async fn read_health(live: &LiveCluster, row: &TaskRow) -> TableSection {
    let table = TableSection::new("health", "Health check");
    if row.task.status.container.is_none() {
        return table;
    }
    let id = row.task.id.to_string();
    let key = format!("health {id}");
    match live
        .measured(&key, async move |client| client.health_log(&id).await)
        .await
    {
        Ok(results) => table
            .with_rows(["Time", "Result"], results.iter().rev().map(result_row))
            .if_empty("No health check has run."),
        Err(error) => table.with_error("the health check's results", &error),
    }
}

fn result_row(result: &HealthResult) -> (String, [Cell; 2]) {
    let outcome = match result.exit_code {
        0 => Cell::badge(HealthState::Healthy, "passed"),
        code => Cell::badge(HealthState::Down, format!("failed with exit code {code}")),
    };
    let output = escape::line(result.output.trim());
    (
        result.at_ms.to_string(),
        [
            Cell::time(Timestamp::from_ms(result.at_ms)),
            outcome.with_note(&output),
        ],
    )
}
