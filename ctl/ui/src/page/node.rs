//! The page of a node: its tasks, usage and volumes, and the simulation of its failure.

use askama::Template;
use shoal_client::api::NodeRow;
use shoal_client::api::simulate::Simulation;
use shoal_client::api::usage::HostUsage;
use shoal_client::view;
use shoal_client::view::node::{capacity, list_item};
use shoal_proto::object::health::HealthState;
use shoal_proto::object::node::NodeState;
use shoal_proto::spec::resources::Resources;
use shoal_text::values::format_bytes;

use super::cell::Cell;
use super::header::PageHeader;
use super::node_map::node_reference;
use super::problem::ProblemCard;
use super::render_missing;
use super::table::TableSection;
use super::tasks::{TaskOwner, task_tables};
use super::volumes::read_volumes;
use crate::action;
use crate::model::{LiveCluster, Snapshot};
use crate::plot::{self, Plot};
use crate::usage::UsageHistory;

#[derive(Template)]
#[template(path = "node.html")]
struct NodePage {
    header: PageHeader,
    problem: Option<ProblemCard>,
    tasks: TableSection,
    host: TableSection,
    plots: [Plot; 2],
    volumes: TableSection,
    failure: TableSection,
    ended_tasks: TableSection,
}

pub(super) async fn render(live: &LiveCluster, usage: &UsageHistory, name: &str) -> askama::Result<String> {
    let snapshot = live.snapshot();
    let Some(row) = snapshot.node(name) else {
        return render_missing("node", name, snapshot.nodes.iter().map(|row| row.node.name()));
    };
    let reference = node_reference(&snapshot, row);
    let (problem, host, volumes, failure) = futures::join!(
        ProblemCard::read(live, "node", &reference, &row.health),
        read_host_usage(live, row),
        read_volumes(live, &snapshot, vec![format!("node={}", row.node.id)]),
        read_failure_simulation(live, row),
    );
    let (tasks, ended_tasks) = task_tables(
        &snapshot,
        TaskOwner::Node(&reference),
        snapshot.tasks_on(row.node.id),
    );
    let (samples, since) = (usage.of_node(&row.node.name()), usage.started_at());
    let page = NodePage {
        header: header(&snapshot, row),
        problem,
        tasks,
        host,
        plots: [plot::cpu(&samples, since), plot::memory(&samples, since)],
        volumes: volumes.if_cut(format!("`shoal volume ls -f node={reference}` lists them all.")),
        failure: failure.if_cut(format!("`shoal simulate --kill {reference}` lists them all.")),
        ended_tasks,
    };
    page.render()
}

fn header(snapshot: &Snapshot, row: &NodeRow) -> PageHeader {
    let item = list_item(row);
    let (cpu, memory) = capacity(row);
    let labels = row
        .node
        .plan
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"));
    PageHeader {
        kind: "Node",
        name: row.node.name().into_owned(),
        health: Cell::state(row.health.state),
        actions: action::for_node(snapshot, row),
        facts: vec![
            ("Status", Cell::listed(&item, "Status")),
            ("Availability", Cell::listed(&item, "Availability")),
            ("Manager", Cell::listed(&item, "ManagerStatus")),
            ("Address", Cell::listed(&item, "Addr")),
            ("CPU unreserved", Cell::text(cpu)),
            ("Memory unreserved", Cell::text(memory)),
            ("Engine", Cell::listed(&item, "EngineVersion")),
            ("Shoal", Cell::listed(&item, "AgentVersion")),
            ("Labels", Cell::code(&labels.collect::<Vec<_>>().join(" "))),
        ],
    }
}

/// Lists what the whole host uses, beside what its tasks reserve.
async fn read_host_usage(live: &LiveCluster, row: &NodeRow) -> TableSection {
    let table = TableSection::new("host", "Host");
    let (NodeState::Ready, Some(description), Some(unreserved)) = (
        row.node.status.state,
        &row.node.status.description,
        &row.unreserved,
    ) else {
        return table;
    };
    let id = row.node.id.to_string();
    let key = format!("host {id}");
    match live
        .measured(&key, async move |client| client.host_usage(&id).await)
        .await
    {
        Ok(used) => host_table(table, &used, &description.resources, unreserved),
        Err(error) => table.with_error("the host's usage", &error),
    }
}

pub(super) fn host_table(
    table: TableSection,
    used: &HostUsage,
    total: &Resources,
    unreserved: &Resources,
) -> TableSection {
    let cores = |nano_cpus: u64| format!("{:.2}", nano_cpus as f64 / 1e9);
    let cpu = [
        used.nano_cpus,
        total.nano_cpus.saturating_sub(unreserved.nano_cpus),
        total.nano_cpus,
    ];
    let memory = [
        used.memory_bytes,
        total.memory_bytes.saturating_sub(unreserved.memory_bytes),
        total.memory_bytes,
    ];
    let rows = [
        ("CPU cores", cpu.map(cores)),
        ("Memory", memory.map(format_bytes)),
        (
            "The Engine's disk",
            [
                format_bytes(used.disk_bytes),
                String::new(),
                format_bytes(used.disk_total_bytes),
            ],
        ),
    ];
    let rows = rows.into_iter().map(|(name, [used, reserved, total])| {
        (
            name.to_owned(),
            [name.to_owned(), used, reserved, total].map(Cell::text),
        )
    });
    table.with_rows(["Resource", "In use", "Reserved", "Total"], rows)
}

async fn read_failure_simulation(live: &LiveCluster, row: &NodeRow) -> TableSection {
    let mut table = TableSection::new("failure", "If this node failed");
    if row.node.status.state == NodeState::Down {
        return table.if_empty("The node is already down.");
    }
    if live.staleness().is_some() {
        return table.if_empty("The simulation needs a connection to managers that have a quorum.");
    }
    if row.manager.is_some() && live.snapshot().status.tolerated_manager_failures > 0 {
        table = table.with_notice("lead", "The other managers would keep the quorum.");
    }
    let id = row.node.id;
    let key = format!("simulate {id}");
    let simulation = live.cached(&key, async move |client| {
        client.simulate(&[id.to_string()], &[]).await
    });
    match simulation.await {
        Ok(simulation) => simulation_table(table, &simulation),
        Err(error) => table.with_error("the simulation", &error),
    }
}

fn simulation_table(mut table: TableSection, simulation: &Simulation) -> TableSection {
    let class = if simulation.unschedulable == 0 {
        "lead"
    } else {
        "warning"
    };
    table = table.with_notice(class, view::simulation::summary(simulation));
    for warning in &simulation.warnings {
        table = table.with_notice("warning", warning);
    }
    let mut tasks: Vec<_> = simulation.tasks.iter().collect();
    tasks.sort_by_key(|task| task.result == "moves");
    let rows = tasks.iter().map(|task| {
        let look = match task.result.as_str() {
            "moves" => HealthState::Healthy,
            "stops" => HealthState::Unknown,
            _ => HealthState::Degraded,
        };
        let result = Cell::badge(look, &task.result).with_note(&task.reason);
        (
            task.task.clone(),
            [Cell::text(&task.name), result, Cell::object("node", &task.to)],
        )
    });
    table.with_rows(["Task", "Result", "To"], rows)
}
