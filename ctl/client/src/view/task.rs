//! Describes what a task is doing, or why it ended.

use shoal_proto::object::task::TaskState;

use crate::api::TaskRow;

/// Returns the most relevant detail about a task: why it is pending, its current activity, or why it
/// terminated.
pub fn note(row: &TaskRow) -> String {
    let task = &row.task;
    let is_terminal = task.status.state.is_terminal();
    let reason = if is_terminal {
        task.status.reason.as_deref()
    } else {
        task.plan.pending.as_deref()
    };
    if let Some(reason) = reason {
        let is_own_node = |id| task.plan.node == Some(id) && !row.node.is_empty();
        return reason.describe(|id| is_own_node(id).then(|| row.node.clone()));
    }
    if is_terminal && matches!(task.status.state, TaskState::Shutdown | TaskState::Complete) {
        return String::new();
    }
    if row.progress.is_empty() {
        task.status.message.clone()
    } else {
        row.progress.clone()
    }
}

/// Returns the text of the `ERROR` column.
///
/// Progress and startup messages of an unfinished task are omitted, because the state column covers them. The
/// status message of a running task is kept, because it reports a problem. An exit with 0 is no error.
pub fn error_text(row: &TaskRow) -> String {
    let status = &row.task.status;
    let error = note(row);
    let is_startup_message = status.state != TaskState::Running && error == status.message;
    let is_progress = is_startup_message || error == row.progress;
    let is_shown = status.state != TaskState::Complete && (!is_progress || status.state.is_terminal());
    let mut messages = Vec::new();
    if is_shown && !error.is_empty() {
        messages.push(error);
    }
    messages.extend(unacked_message(&row.unacked_nodes));
    messages.join("; ")
}

/// Lists the nodes that did not acknowledge the task's removal from load balancing in time. They may have
/// routed connections to the task until it stopped.
fn unacked_message(nodes: &[String]) -> Option<String> {
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    let names = nodes.join(", ");
    (!nodes.is_empty()).then(|| format!("timed out waiting for {noun} {names} to stop routing to the task"))
}
