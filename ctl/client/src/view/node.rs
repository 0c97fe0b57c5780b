//! The table row and the JSON of a node.

use serde_json::json;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::node::{HOST_SHUTDOWN, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_text::time::format_age;
use shoal_text::words::text_or_empty;

use super::{ListItem, time_ago};
use crate::api::{ManagerRow, NodeRow};
use crate::inspect;

/// Returns a node's table cells and JSON object. The last cell is the optional RESOURCES column. `node.plan`
/// is what the managers decided for the node, and `node.status` is its observed state.
pub fn list_item(row: &NodeRow) -> ListItem {
    let node = &row.node;
    let star = if row.is_self { " *" } else { "" };
    let manager = row.manager.as_ref().map_or("", manager_status);
    let description = node.status.description.as_ref();
    let engine = description.map_or("", |description| description.engine_version.as_str());
    let availability = if node.plan.removing_since.is_some() {
        "removing".to_owned()
    } else {
        node.plan.availability.to_string()
    };
    let status = match &node.status.state {
        // No agent has a key for this node.
        NodeState::Unknown if node.plan.keys.agent.is_none() => "no agent".to_owned(),
        state => state.to_string(),
    };
    // Only a ready node shows its problems, because the description of any other may be outdated.
    let ready_description = description.filter(|_| node.status.state == NodeState::Ready);
    let problems = ready_description.map_or(&[][..], |description| &description.network_problems);
    let note = match ready_description {
        Some(description) if description.full_disk.is_some() => " (disk full)",
        _ if !problems.is_empty() => " (network problem)",
        Some(description) if !description.host_problems.is_empty() => " (host problem)",
        Some(_) if row.health.state == HealthState::Degraded => " (degraded)",
        // The node has not connected to a new leader yet, or the read is stale.
        Some(_) if row.health.state == HealthState::Unknown => " (unconfirmed)",
        _ => "",
    };
    let address = text_or_empty(node.status.addr);
    let (cpu, memory) = capacity(row);
    let total = description.map(|description| description.resources);
    let data = json!({
        "ID": node.id.to_string(),
        "Hostname": node.name(),
        "Status": status,
        "Availability": availability,
        "ManagerStatus": manager,
        "EngineVersion": engine,
        "AgentVersion": agent_version(row),
        "ManagerVersion": row.manager.as_ref().map_or("", |manager| &manager.version),
        "NetworkProblems": problems,
        "Self": row.is_self,
        "TasksRunning": row.tasks_running,
        "GenericResources": generic_resources(row),
        "Labels": node.plan.labels,
        "Health": inspect::health(&row.health),
        "Addr": address,
        "NanoCPUs": total.map(|total| total.nano_cpus),
        "MemoryBytes": total.map(|total| total.memory_bytes),
        "FreeNanoCPUs": row.unreserved.map(|free| free.nano_cpus),
        "FreeMemoryBytes": row.unreserved.map(|free| free.memory_bytes),
        "LastSeenMs": row.heartbeat_age_ms,
    });
    ListItem {
        id: node.id.to_string(),
        cells: vec![
            format!("{}{star}", node.id),
            node.name().into_owned(),
            format!("{status}{note}"),
            availability.clone(),
            manager.to_owned(),
            engine.to_owned(),
            node_version(row),
            address.clone(),
            cpu,
            memory,
            last_seen(row),
            generic_resources(row),
        ],
        data,
    }
}

/// Formats the generic resources that the node advertises, such as `gpu=2 licence=4`.
pub fn generic_resources(row: &NodeRow) -> String {
    let description = row.node.status.description.as_ref();
    let resources = description.and_then(|description| description.generic.as_ref());
    let pairs = resources
        .into_iter()
        .flatten()
        .map(|(kind, amount)| format!("{kind}={}", amount.size()));
    pairs.collect::<Vec<_>>().join(" ")
}

const fn manager_status(manager: &ManagerRow) -> &'static str {
    match (manager.leader, manager.reachable) {
        (true, _) => "leader",
        (false, true) => "reachable",
        (false, false) => "unreachable",
    }
}

/// Formats the CPU FREE and MEMORY FREE columns as unreserved/total.
pub fn capacity(row: &NodeRow) -> (String, String) {
    let description = row.node.status.description.as_ref();
    let total = description.map(|description| &description.resources);
    let (Some(free), Some(total)) = (row.unreserved.as_ref(), total) else {
        return Default::default();
    };
    // Round to two decimal places.
    let cores = |nano_cpus: u64| (nano_cpus as f64 / 1e7).round() / 100.0;
    let gib = |bytes: u64| bytes as f64 / f64::from(1 << 30);
    (
        format!("{}/{}", cores(free.nano_cpus), cores(total.nano_cpus)),
        format!("{:.1}/{:.1}GiB", gib(free.memory_bytes), gib(total.memory_bytes)),
    )
}

/// Formats the time of the last heartbeat. The time at which a node was marked down is no substitute: that also
/// happens after a restore or a blackout, to a host that has long been gone.
fn last_seen(row: &NodeRow) -> String {
    let status = &row.node.status;
    let was_shut_down = matches!(&status.reason, Some(Reason::Other(reason)) if reason == HOST_SHUTDOWN);
    match row.heartbeat_age_ms {
        Some(0..1_000) => "now".to_owned(),
        Some(age_ms) => format!("{} ago", format_age(age_ms)),
        None if was_shut_down => time_ago(status.since),
        None if status.state == NodeState::Down => "unknown".to_owned(),
        None => String::new(),
    }
}

/// Returns the version of a node's agent, followed by the version of its manager if the two differ.
pub fn node_version(row: &NodeRow) -> String {
    let manager = row.manager.as_ref().map(|manager| manager.version.as_str());
    match (agent_version(row), manager) {
        ("", manager) => manager.unwrap_or_default().to_owned(),
        (agent, Some(manager)) if manager != agent => format!("{agent} (manager {manager})"),
        (agent, _) => agent.to_owned(),
    }
}

/// Returns the version of a node's agent, or an empty string if it is unknown.
pub fn agent_version(row: &NodeRow) -> &str {
    let description = row.node.status.description.as_ref();
    description.map_or("", |description| &description.agent_version)
}
