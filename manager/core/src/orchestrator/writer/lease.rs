//! The leader's side of a lease, which lets a sole writer fail over without an operator.
//!
//! ```text
//! node     request ──────────── lease ────────────► stop ── 5 s ──► kill
//! leader      grant ──────────── lease ────────────►  ──── 5 s ────►  ── margin ──► the task has ended
//! ```
//!
//! Each side counts on its own monotonic clock, and the node begins first. A new leader counts from its election,
//! which follows every grant of an earlier one, because a grant needs a quorum.
//!
//! The plan holds the length that the leader grants, and the status the length that the node enforces. The leader
//! changes the plan only while the two agree. The node therefore enforces one of them, whichever messages were lost.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::limits::LEASE_KILL_DELAY_MS;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Task};
use shoal_proto::time::Timestamp;

use super::{may_write, storage};
use crate::draft::Draft;
use crate::seen::Seen;
use crate::state::State;
use crate::state::predicates::{is_lost, is_unfinished, node_of};

/// The time that the leader allows for the kill to take effect.
const MARGIN_MS: u64 = 5_000;
/// The leader also allows for a node's clock that runs slow by one part in this many.
const DRIFT_PARTS: u64 = 100;

/// Renews the leases of a node's tasks, and returns their lengths. A node that is recorded as down gets none, so
/// that no grant races with the decision that a lease has run out.
///
/// The caller must have confirmed its leadership with a quorum since it received the request, and must read `state`
/// while it holds `seen`.
pub fn renew(state: &State, seen: &mut Seen, node: NodeId, now: Timestamp) -> Vec<(TaskId, u64)> {
    if state.node(node).is_none_or(|node| is_lost(node)) || !seen.record_lease_renewal(node, now) {
        return Vec::new();
    }
    let tasks = state.tasks_on_node(node);
    let leased = tasks.filter(|task| task.plan.lease_ms > 0 && is_unfinished(task));
    leased.map(|task| (task.id, task.plan.lease_ms)).collect()
}

/// Returns the length of the lease that the service's settings give to a task, or zero.
pub(super) fn wanted_ms(state: &State, task: &Task) -> u64 {
    match state
        .service(task.plan.service)
        .map(|service| service.settings.lease_ms)
    {
        Some(lease_ms @ 1..) if storage::is_sole_writer(state, task) => lease_ms,
        _ => 0,
    }
}

/// Returns the longest lease that the task's node may be enforcing, or zero if it may be enforcing none.
pub(super) fn enforced_ms(task: &Task) -> u64 {
    match (task.plan.lease_ms, task.status.lease_ms) {
        (0, _) | (_, 0) => 0,
        (granted_ms, reported_ms) => granted_ms.max(reported_ms),
    }
}

/// Applies a changed setting to an unfinished task. If its node is down, ends the task once its lease has run out.
pub(super) fn reconcile(draft: &mut Draft<'_>, task: &Task) {
    let state = draft.state;
    let Some(node) = node_of(state, task) else {
        return;
    };
    if !is_lost(node) {
        let lease_ms = wanted_ms(state, task);
        let may_change = task.plan.desired.wants_to_run() && task.status.lease_ms == task.plan.lease_ms;
        if may_change
            && lease_ms != task.plan.lease_ms
            && let Some(task) = draft.task_mut(task.id)
        {
            task.plan.lease_ms = lease_ms;
        }
        return;
    }
    let lease_ms = enforced_ms(task);
    let Some(seen) = draft.seen.filter(|_| lease_ms > 0 && may_write(state, task)) else {
        return;
    };
    let wait_ms = lease_ms + lease_ms / DRIFT_PARTS + LEASE_KILL_DELAY_MS + MARGIN_MS;
    if draft.is_due(seen.leases_renewed_by(node.id) + wait_ms) {
        draft.orphan(task.id, Reason::Other("its lease ran out".to_owned()));
        draft.stop(task.id, DesiredState::Shutdown, Reason::NodeDown(node.id));
    }
}
