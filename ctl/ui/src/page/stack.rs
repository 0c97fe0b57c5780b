//! The page of a stack: its services, routes, schedules and revisions.

use askama::Template;
use shoal_client::api::backup_target::BackupSeriesRow;
use shoal_client::api::{ServiceRow, StackRow};
use shoal_client::clock;
use shoal_client::view::service::next_run;

use super::cell::Cell;
use super::header::PageHeader;
use super::revisions::{DiffSection, current_revision, read_running, revision_table};
use super::runs::run_state;
use super::services::service_table;
use super::table::TableSection;
use super::{PageQuery, render_missing};
use crate::action;
use crate::model::{LiveCluster, Snapshot};

#[derive(Template)]
#[template(path = "stack.html")]
struct StackPage {
    header: PageHeader,
    tables: [TableSection; 4],
    diff: DiffSection,
}

pub(super) async fn render(live: &LiveCluster, name: &str, query: &PageQuery) -> askama::Result<String> {
    let snapshot = live.snapshot();
    let Some(row) = snapshot.stack(name) else {
        return render_missing("stack", name, snapshot.stacks.iter().map(|row| &row.stack.name));
    };
    let services = snapshot
        .services
        .iter()
        .filter(|service| service.service.stack == Some(row.stack.id));
    let services: Vec<ServiceRow> = services.cloned().collect();
    let (routes, schedules, diff, running) = futures::join!(
        read_routes(live, vec![format!("stack={name}")], &services),
        read_schedules(live, &snapshot, &services),
        DiffSection::read(live, &row.stack, query),
        read_running(live, &row.stack, &services),
    );
    let no_routes = "No routes. Add `x-shoal.routes` to a service to serve it over HTTPS.";
    let page = StackPage {
        header: header(&snapshot, row, running),
        tables: [
            service_table(services.iter().collect()).if_empty("The stack has no services."),
            routes.unwrap_or_else(|| TableSection::new("routes", "Routes").if_empty(no_routes)),
            schedules,
            revision_table(&snapshot, row, running),
        ],
        diff,
    };
    page.render()
}

fn header(snapshot: &Snapshot, row: &StackRow, running: Option<u64>) -> PageHeader {
    let mut facts = Vec::new();
    if let Some((current, number)) = current_revision(&row.stack, running) {
        facts.push(("Revision", number));
        facts.push(("Deployed", Cell::time(current.created_at)));
        facts.push(("By", Cell::text(&current.deployed_by)));
    }
    let drift = Cell::text(row.drifted_services.join(", "));
    facts.push((
        "Changed by hand",
        drift.with_note("`shoal deploy --dry-run` shows the changes and their authors"),
    ));
    PageHeader {
        kind: "Stack",
        name: row.stack.name.clone(),
        health: Cell::health_label(&row.health),
        actions: action::for_stack(snapshot, row),
        facts,
    }
}

/// Lists the routes of `services`, which `filters` select. Returns `None`, without a call, if they have none.
pub(super) async fn read_routes(
    live: &LiveCluster,
    filters: Vec<String>,
    services: &[ServiceRow],
) -> Option<TableSection> {
    if services.iter().all(|row| row.service.settings.routes.is_empty()) {
        return None;
    }
    let table = TableSection::new("routes", "Routes").if_cut("`shoal route ls` lists them all.");
    let key = format!("routes {filters:?}");
    let routes = live.cached(&key, async move |client| client.routes(filters).await);
    let routes = match routes.await {
        Ok(routes) => routes,
        Err(error) => return Some(table.with_error("the routes", &error)),
    };
    let rows = routes.iter().map(|row| {
        let certificate = row.certificate.as_ref();
        let cells = [
            Cell::code(&row.url),
            Cell::health(&row.health),
            Cell::object("service", &row.service),
            Cell::text(row.tasks.len()),
            certificate
                .map(|certificate| Cell::text(&certificate.name).with_note(&certificate.issuer))
                .unwrap_or_default(),
            Cell::time(certificate.and_then(|certificate| certificate.expires_at)),
        ];
        (row.url.clone(), cells)
    });
    Some(table.with_rows(
        ["URL", "Status", "Service", "Tasks", "Certificate", "Expires"],
        rows,
    ))
}

/// Lists the scheduled jobs and volume backups of `services`.
async fn read_schedules(live: &LiveCluster, snapshot: &Snapshot, services: &[ServiceRow]) -> TableSection {
    let mut table = TableSection::new("schedules", "Schedules").if_empty("No scheduled jobs or backups.");
    let mut rows: Vec<_> = services.iter().filter_map(|row| job_row(snapshot, row)).collect();
    if services
        .iter()
        .any(|row| !row.service.settings.backups.is_empty())
    {
        let is_own =
            |series: &&BackupSeriesRow| services.iter().any(|row| row.service.name == series.service);
        let backups = live.cached("backups", async |client| client.backup_series().await);
        match backups.await {
            Ok(series) => rows.extend(series.iter().filter(is_own).filter_map(backup_row)),
            Err(error) => table = table.if_empty("").with_error("the backups", &error),
        }
    }
    table.with_rows(["Name", "Status", "Schedule", "Last", "Next"], rows.into_iter())
}

fn job_row(snapshot: &Snapshot, row: &ServiceRow) -> Option<(String, [Cell; 5])> {
    let service = &row.service;
    let (job, runs) = (service.settings.schedule.as_ref()?, service.runs.as_ref()?);
    let status = runs.latest().map(|run| run_state(snapshot, run));
    let cells = [
        Cell::object("service", &service.name).with_note("job"),
        status.unwrap_or_else(|| Cell::text("no runs")),
        Cell::code(&job.schedule.to_string()),
        Cell::time(runs.latest().map(|run| run.at)),
        match next_run(service, clock::now()) {
            Some(at) => Cell::time(at),
            None if runs.is_stopped => Cell::text("stopped"),
            None => Cell::text("suspended"),
        },
    ];
    Some((service.id.to_string(), cells))
}

fn backup_row(series: &BackupSeriesRow) -> Option<(String, [Cell; 5])> {
    let cells = [
        Cell::text(&series.volume).with_note(&format!("backup to {}", series.target)),
        Cell::health(&series.health),
        Cell::code(&series.schedule.as_ref()?.to_string()),
        Cell::time(series.last_success.as_ref().map(|success| success.ended_at)),
        Cell::time(series.next_at),
    ];
    Some((series.volume.clone(), cells))
}
