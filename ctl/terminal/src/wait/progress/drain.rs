//! Computes the progress of a node drain: the tasks that are still on the node, each with the reason why it has not moved,
//! and the replacements that are still starting.

use shoal_client::api::TaskRow;
use shoal_proto::object::convergence::ObservedTask as _;
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::task::TaskState;

use super::{Phase, Progress, ProgressState, changing, down_nodes, slot_status};

/// Computes the progress of a node drain. `tasks` must contain every task of the affected services, because
/// the status of a task's replacement explains why it is still on the node.
pub fn for_drain(id: &str, node: &str, tasks: &[TaskRow]) -> Progress {
    let is_on_node = |row: &&TaskRow| row.task.plan.node.is_some_and(|node| node.text() == *id);
    let remaining: Vec<&TaskRow> = tasks
        .iter()
        .filter(is_on_node)
        .filter(|row| row.is_alive() && row.is_status_known())
        .collect();
    let slots = remaining.iter().map(|row| {
        let successor = tasks.iter().find(|other| {
            let same_slot = (other.task.plan.service, other.task.plan.slot)
                == (row.task.plan.service, row.task.plan.slot);
            same_slot && other.task.id > row.task.id && other.task.plan.desired.wants_to_run()
        });
        let mut status = slot_status(row);
        if let Some(replacement) = successor.map(slot_status) {
            status.note = format!("its replacement is {}", replacement.describe());
            status.is_live = false;
        } else if let Some(note) = pinned_note(row) {
            status.note = note;
        }
        status
    });
    // A service that stops first is short of a replica until the replacement runs.
    let starting = tasks.iter().filter(|row| match row.task.plan.replaces() {
        Some((old, Reason::NodeDrained(from))) if from.text() == *id => {
            is_starting(row) && !is_on_node(row) && remaining.iter().all(|row| row.task.id != old)
        }
        _ => false,
    });
    let slots: Vec<_> = slots.chain(starting.map(slot_status)).collect();
    let progress = Progress {
        id: id.to_owned(),
        name: node.to_owned(),
        total: slots.len() as u64,
        phase: Phase::Moved,
        state: ProgressState::converged_if(slots.is_empty()),
        slots,
        down_nodes: down_nodes(tasks.iter().filter(is_on_node)),
        ..Progress::default()
    };
    changing::with_rows(progress, tasks)
}

/// Returns whether the task is on its way to running, and needs neither a node nor the operator for that.
fn is_starting(row: &TaskRow) -> bool {
    let plan = &row.task.plan;
    let is_held = plan.pending.is_some() || row.writer_wait.is_some() || !row.is_status_known();
    plan.desired.wants_to_run() && row.task.status.state < TaskState::Running && !is_held
}

/// Returns the remedy for a task that cannot leave its node because of a local volume.
fn pinned_note(row: &TaskRow) -> Option<String> {
    let Reason::NoSuitableNode(obstacles) = row.task.plan.pending.as_deref()? else {
        return None;
    };
    let volume = obstacles.iter().find_map(|(obstacle, _)| match obstacle {
        Obstacle::VolumeElsewhere { volume, .. } => Some(volume),
        _ => None,
    })?;
    Some(match volume.contains("{{") {
        true => format!(
            "volume {volume} is on this node and cannot move: scale {} down",
            row.service
        ),
        false => format!(
            "volume {volume} is on this node: `shoal why {}` prints the commands that move it",
            row.name()
        ),
    })
}
