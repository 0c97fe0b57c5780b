//! The map of the nodes, with their tasks and their unreserved capacity.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use askama::Template;
use askama::filters::HtmlSafe;
use shoal_client::api::NodeRow;
use shoal_client::view::node::capacity;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::node::{Availability, NodeState};
use shoal_text::words::natural_cmp;

use super::cell::{Cell, path_of};
use super::tasks::task_state;
use crate::model::Snapshot;
use crate::prose::Prose;

const NODES_MAX: usize = 240;
/// In a larger cluster, a node shows the number of tasks in each state instead of its services.
const DETAILED_NODES_MAX: usize = 24;
const GROUPS_MAX: usize = 12;

#[derive(Template)]
#[template(path = "node_map.html", whitespace = "minimize")]
pub(super) struct NodeMap {
    tiles: Vec<NodeTile>,
    omitted: usize,
}

impl HtmlSafe for NodeMap {}

struct NodeTile {
    id: String,
    link: Cell,
    state: HealthState,
    role: String,
    groups: Vec<TaskGroup>,
    omitted_tasks: usize,
    gauges: Vec<CapacityGauge>,
}

/// Tasks of one node that have the same state.
struct TaskGroup {
    state: HealthState,
    service: Cell,
    label: String,
    count: usize,
}

struct CapacityGauge {
    resource: &'static str,
    reserved_percent: u64,
    /// The unreserved and the total amount.
    free: String,
}

impl NodeMap {
    pub(super) fn new(snapshot: &Snapshot) -> Self {
        let mut rows: Vec<_> = snapshot.nodes.iter().collect();
        rows.sort_by(|a, b| natural_cmp(&a.node.name(), &b.node.name()));
        // In a map that fits the screen, each node keeps its place.
        if rows.len() > DETAILED_NODES_MAX {
            rows.sort_by_key(|row| Reverse(row.health.state));
        }
        Self {
            tiles: rows
                .iter()
                .take(NODES_MAX)
                .map(|row| tile(snapshot, row))
                .collect(),
            omitted: rows.len().saturating_sub(NODES_MAX),
        }
    }
}

fn tile(snapshot: &Snapshot, row: &NodeRow) -> NodeTile {
    let (id, name) = (row.node.id.to_string(), row.node.name());
    let mut role = row.node.plan.role.to_string();
    if row.manager.as_ref().is_some_and(|manager| manager.leader) {
        role.push_str(" · leader");
    }
    if row.node.plan.availability != Availability::Active {
        role.push_str(&format!(" · {}", row.node.plan.availability));
    }
    let mut groups = task_groups(snapshot, row);
    let omitted = groups.split_off(groups.len().min(GROUPS_MAX));
    NodeTile {
        link: Cell::link(&name, path_of("node", &node_reference(snapshot, row))),
        id,
        state: row.health.state,
        role,
        groups,
        omitted_tasks: omitted.iter().map(|group| group.count).sum(),
        gauges: gauges(row),
    }
}

/// Returns a node's name, or its ID if another node has the same name, as after a host has joined again.
pub(super) fn node_reference(snapshot: &Snapshot, row: &NodeRow) -> String {
    let name = row.node.name();
    match snapshot
        .nodes
        .iter()
        .filter(|other| other.node.name() == name)
        .count()
    {
        1 => name.into_owned(),
        _ => row.node.id.to_string(),
    }
}

/// Groups the tasks that have not ended, the worst state first.
fn task_groups(snapshot: &Snapshot, row: &NodeRow) -> Vec<TaskGroup> {
    let is_detailed = snapshot.nodes.len() <= DETAILED_NODES_MAX;
    let mut counts = BTreeMap::new();
    for task in snapshot
        .tasks_on(row.node.id)
        .filter(|task| !task.task.status.state.is_terminal())
    {
        let (state, word) = task_state(task);
        let service = if is_detailed { task.service.as_str() } else { "" };
        *counts.entry((Reverse(state), service, word)).or_insert(0) += 1;
    }
    let groups = counts
        .into_iter()
        .map(|((Reverse(state), service, word), count)| TaskGroup {
            state,
            service: Cell::object("service", service),
            label: format!("{count} {word}"),
            count,
        });
    groups.collect()
}

fn gauges(row: &NodeRow) -> Vec<CapacityGauge> {
    let unreserved = row
        .unreserved
        .filter(|_| row.node.status.state != NodeState::Down);
    let (Some(free), Some(description)) = (unreserved, &row.node.status.description) else {
        return Vec::new();
    };
    let gauge = |resource, text, free: u64, total: u64| CapacityGauge {
        resource,
        reserved_percent: total.saturating_sub(free).saturating_mul(100) / total.max(1),
        free: text,
    };
    let ((cpu, memory), total) = (capacity(row), description.resources);
    vec![
        gauge("CPU", cpu, free.nano_cpus, total.nano_cpus),
        gauge("Memory", memory, free.memory_bytes, total.memory_bytes),
    ]
}
