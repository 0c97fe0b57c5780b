//! Merge rules for task and node statuses.
//!
//! A report from an older epoch (an earlier session of the agent) is ignored, and a task never moves
//! backwards or leaves a terminal state. These rules make guards on status writes unnecessary.

use shoal_proto::id::NodeId;
use shoal_proto::object::data::{DataMount, Storage};
use shoal_proto::object::node::{Node, NodeStatus};
use shoal_proto::object::task::{Task, TaskState, TaskStatus};

/// Merges an agent's report into a task's status. Returns `None` if the report is ignored or changes no
/// field. `node_epoch` is the newest known epoch of the reporting node.
pub(crate) fn task_report(
    task: &Task,
    node: NodeId,
    node_epoch: u64,
    report: &TaskStatus,
) -> Option<TaskStatus> {
    let stored = &task.status;
    let is_stale = report.epoch < stored.epoch || report.epoch < node_epoch;
    if task.plan.node != Some(node) || is_stale || stored.state.is_terminal() || report.state < stored.state {
        return None;
    }
    let mut merged = report.clone();
    merged.version = stored.version;
    if merged.state == stored.state {
        merged.since = stored.since;
    }
    carry_over_fields(&mut merged, stored);
    if merged == *stored {
        return None;
    }
    merged.version += 1;
    Some(merged)
}

/// Returns whether a report from the task's node would change any field of its status except the epoch.
pub fn is_status_change(task: &Task, report: &TaskStatus) -> bool {
    let epoch = task.status.epoch;
    let report = TaskStatus {
        epoch,
        ..report.clone()
    };
    let merge = |node| task_report(task, node, epoch, &report);
    task.plan.node.and_then(merge).is_some()
}

/// Merges the status that a manager wrote with a task's plan. It takes effect only if it is ahead of the
/// stored status.
pub(crate) fn task_plan(stored: &TaskStatus, planned: &TaskStatus) -> TaskStatus {
    if stored.state.is_terminal() || planned.state <= stored.state {
        return stored.clone();
    }
    let mut merged = planned.clone();
    merged.version = stored.version + 1;
    merged.epoch = merged.epoch.max(stored.epoch);
    carry_over_fields(&mut merged, stored);
    merged
}

/// Carries the start time and the facts about the container over to later states. A restarted agent reports a task
/// before it has read those facts again.
fn carry_over_fields(merged: &mut TaskStatus, stored: &TaskStatus) {
    if merged.mounts.is_empty() {
        merged.mounts.clone_from(&stored.mounts);
    }
    for mount in &mut merged.mounts {
        let is_written = |old: &DataMount| old.source == mount.source && old.storage == Storage::Written;
        if stored.mounts.iter().any(is_written) {
            mount.storage = Storage::Written;
        }
    }
    if let Some(ports) = &stored.listening {
        let reported = merged.listening.replace(ports.clone());
        merged.add_listening(reported.into_iter().flatten());
    }
    if merged.image_id.is_none() {
        merged.image_id.clone_from(&stored.image_id);
    }
    if merged.container.is_none() {
        merged.container.clone_from(&stored.container);
    }
    // A confirmation is final, even if the report before it commits later.
    merged.is_unconfirmed &= stored.is_unconfirmed || stored.running_since.is_none();
    merged.running_since = stored.running_since.or(match merged.state {
        TaskState::Running => Some(merged.since),
        _ => None,
    });
}

/// Merges a report into a node's status. Returns `None` if the report is stale or changes no field. An empty
/// boot id, address or description keeps its stored value.
pub(crate) fn node_report(node: &Node, report: &NodeStatus) -> Option<NodeStatus> {
    let stored = &node.status;
    if report.epoch < stored.epoch {
        return None;
    }
    let mut merged = report.clone();
    merged.version = stored.version;
    if merged.boot_id.is_empty() {
        merged.boot_id.clone_from(&stored.boot_id);
    }
    if merged.addr.is_none() {
        merged.addr = stored.addr;
    }
    if merged.description.is_none() {
        merged.description.clone_from(&stored.description);
    }
    if merged.state == stored.state {
        merged.since = stored.since;
    }
    if merged == *stored {
        return None;
    }
    merged.version += 1;
    Some(merged)
}

#[cfg(test)]
mod tests;
