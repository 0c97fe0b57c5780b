//! Spreads crowded replicas without an operator, once a node that returned or joined has been stable.
//!
//! One task moves at a time, and only if the failure of its node or zone then costs its service fewer replicas, or no
//! longer takes a partner with it. The load of the nodes is no reason to move.
//!
//! A move that has to be repeated did not last: it failed, or its destination was lost again. Each repetition needs a
//! destination that has been stable for four times as long, so a flapping node soon gets no tasks. A new leader forgets
//! these counts, which costs one move.

use std::collections::BTreeMap;

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::time::Timestamp;

use super::{MovableTasks, RebalanceSearch, TaskMove};
use crate::scheduler::node_view::NodeView;
use crate::state::State;
use crate::state::predicates::is_serving;

/// A move that has not finished after this long no longer holds up those of other services.
const MOVE_TIMEOUT_MS: u64 = 10 * 60_000;
/// The time for which a move is remembered.
const MEMORY_MS: u64 = 24 * 3_600_000;
const BACKOFF_FACTOR: u64 = 4;

/// The leader's record of its automatic moves.
#[derive(Debug, Default)]
pub struct AutoRebalancer {
    attempts: BTreeMap<Destination, Attempts>,
}

/// A service, a node, and the number of the service's replicas there before the move.
type Destination = (ServiceId, NodeId, u32);

#[derive(Debug, Clone, Copy, Default)]
struct Attempts {
    count: u32,
    last_at: Timestamp,
}

impl AutoRebalancer {
    /// Returns the move that is due, and counts it as made.
    pub fn next_move(&mut self, state: &State, now: Timestamp) -> Option<TaskMove> {
        let after_ms = state.cluster_spec().rebalance_after_ms;
        if after_ms == 0 || state.is_paused() || is_moving(state, now) {
            return None;
        }
        self.attempts
            .retain(|_, attempts| now < attempts.last_at + MEMORY_MS);
        let candidates = state
            .services()
            .filter_map(|service| MovableTasks::for_service(state, service, now));
        // Most checks find no candidate, and then need no view of the nodes.
        let mut search = None;
        for mut candidate in candidates.filter(|candidate| is_whole(state, candidate) && may_gain(candidate))
        {
            let search = search.get_or_insert_with(|| RebalanceSearch::new(state));
            let service = candidate.service.id;
            let unstable = search
                .nodes
                .iter()
                .filter(|view| now < self.opens_at(service, view, after_ms));
            candidate.excluded = unstable.map(NodeView::id).collect();
            if let Some(task_move) = search.best_for_service(&candidate) {
                let attempts = self
                    .attempts
                    .entry(destination(service, search.nodes.get(task_move.to)?))
                    .or_default();
                (attempts.count, attempts.last_at) = (attempts.count + 1, now);
                return Some(task_move);
            }
        }
        None
    }

    /// Returns the time from which a replica of the service may move to a node.
    fn opens_at(&self, service: ServiceId, view: &NodeView, after_ms: u64) -> Timestamp {
        let attempts = self
            .attempts
            .get(&destination(service, view))
            .copied()
            .unwrap_or_default();
        let changed_at = view.node.status.since.max(view.node.meta.updated_at);
        let wait_ms = after_ms.saturating_mul(BACKOFF_FACTOR.saturating_pow(attempts.count));
        changed_at.max(attempts.last_at) + wait_ms.min(MEMORY_MS.max(after_ms))
    }
}

fn destination(service: ServiceId, view: &NodeView) -> Destination {
    (service, view.id(), view.replicas(service))
}

/// Returns whether a rebalance has recently begun to move a task that is still in service.
fn is_moving(state: &State, now: Timestamp) -> bool {
    state.tasks().any(|task| {
        task.plan.moves_to.is_some()
            && task.plan.desired.wants_to_run()
            && now < task.meta.updated_at + MOVE_TIMEOUT_MS
    })
}

/// Returns whether every replica of the service serves, and is not being replaced.
fn is_whole(state: &State, candidate: &MovableTasks<'_>) -> bool {
    let serving = candidate
        .movable
        .values()
        .flatten()
        .filter(|task| is_serving(state, task));
    candidate.service.settings.mode.scale() == Some(serving.count() as u64)
}

/// Returns `false` if no move could help, whatever nodes there are.
fn may_gain(candidate: &MovableTasks<'_>) -> bool {
    candidate.movable.values().any(|tasks| tasks.len() > 1)
        || (candidate.movable.len() > 1 && !candidate.preferences.is_empty())
        || candidate.request.separations.has_preferences()
}
