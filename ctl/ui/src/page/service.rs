//! The page of a service. The script fills in the logs.

use askama::Template;
use shoal_client::api::ServiceRow;
use shoal_client::view::service::{list_item, replicas_label};
use shoal_text::words::text_or_empty;

use super::cell::Cell;
use super::header::PageHeader;
use super::problem::ProblemCard;
use super::render_missing;
use super::rollout::RolloutSection;
use super::runs::run_table;
use super::service_history::read_history;
use super::settings::SettingsSection;
use super::stack::read_routes;
use super::table::TableSection;
use super::tasks::{TaskOwner, task_tables};
use crate::action;
use crate::model::{LiveCluster, Snapshot};
use crate::plot::{self, Plot};
use crate::usage::UsageHistory;
use crate::values::Values;

#[derive(Template)]
#[template(path = "service.html")]
struct ServicePage {
    header: PageHeader,
    problem: Option<ProblemCard>,
    rollout: Option<RolloutSection>,
    runs: TableSection,
    tasks: TableSection,
    plots: [Plot; 3],
    settings: SettingsSection,
    routes: TableSection,
    history: TableSection,
    ended_tasks: TableSection,
}

pub(super) async fn render(
    live: &LiveCluster,
    usage: &UsageHistory,
    name: &str,
    values: Values,
) -> askama::Result<String> {
    let snapshot = live.snapshot();
    let Some(row) = snapshot.service(name) else {
        return render_missing(
            "service",
            name,
            snapshot.services.iter().map(|row| &row.service.name),
        );
    };
    let (problem, settings, routes, history) = futures::join!(
        ProblemCard::read(live, "service", name, &row.status.health),
        SettingsSection::read(live, name, values),
        read_routes(live, vec![format!("service={name}")], std::slice::from_ref(row)),
        read_history(live, &snapshot, row),
    );
    let (tasks, ended_tasks) = task_tables(
        &snapshot,
        TaskOwner::Service(name),
        snapshot.tasks_of(row.service.id),
    );
    let (samples, since) = (usage.of_service(name), usage.started_at());
    let page = ServicePage {
        header: header(&snapshot, row),
        problem,
        rollout: RolloutSection::new(&snapshot, row),
        runs: run_table(&snapshot, &row.service),
        tasks,
        plots: [plot::cpu, plot::memory, plot::requests].map(|plot| plot(&samples, since)),
        settings,
        routes: routes.unwrap_or_default(),
        history,
        ended_tasks,
    };
    page.render()
}

fn header(snapshot: &Snapshot, row: &ServiceRow) -> PageHeader {
    let item = list_item(row);
    let schedule = row.service.settings.schedule.as_ref().map(|job| &job.schedule);
    PageHeader {
        kind: "Service",
        name: row.service.name.clone(),
        health: Cell::health_label(&row.status.health),
        actions: action::for_service(snapshot, row),
        facts: vec![
            ("Stack", Cell::object("stack", &row.stack)),
            ("Replicas", Cell::text(replicas_label(row))),
            ("Mode", Cell::listed(&item, "Mode")),
            ("Image", Cell::code(&row.image)),
            ("Ports", Cell::listed(&item, "Ports")),
            ("Schedule", Cell::code(&text_or_empty(schedule))),
            ("Changed", Cell::time(row.service.meta.updated_at)),
        ],
    }
}
