//! Rate limit for evictions. An *eviction* replaces a task on a lost node, which is a node that is down or
//! whose Docker Engine is down.
//!
//! When many nodes fail at once the fault is probably elsewhere, and a burst of replacements would overload
//! the remaining nodes. Evictions are counted from stored tasks, so the limit survives a leader change.

use std::collections::BTreeMap;

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Task};
use shoal_proto::time::Timestamp;

use crate::draft::EvictionBudget;
use crate::state::State;
use crate::state::predicates::{is_lost, is_unfinished};

/// Length of the sliding window in which evictions are counted.
pub const EVICTION_WINDOW_MS: u64 = 60_000;

/// Minimum number of lost nodes for a mass failure. More than a third of all nodes must also be lost.
const MASS_FAILURE_NODES_MIN: usize = 3;
/// Evictions per minute during a mass failure, if the cluster has no configured limit.
pub const MASS_FAILURE_EVICTIONS_PER_MINUTE: u32 = 60;

/// Returns the current limit in evictions per minute, or `None` if there is no limit.
fn limit(state: &State) -> Option<u32> {
    let lost = state.nodes().filter(|node| is_lost(node)).count();
    if lost == 0 {
        return None;
    }
    let is_mass_failure = lost >= MASS_FAILURE_NODES_MIN && 3 * lost > state.node_count();
    match state.cluster_spec().evictions_per_minute {
        0 => is_mass_failure.then_some(MASS_FAILURE_EVICTIONS_PER_MINUTE),
        limit => Some(limit),
    }
}

impl EvictionBudget {
    /// Computes the remaining budget from the evictions in the current window.
    pub fn compute(state: &State, now: Timestamp) -> Self {
        let Some(limit) = limit(state) else {
            return Self::Unlimited;
        };
        // Count each evicted task once, even if it had several replacements.
        let mut evicted = BTreeMap::new();
        for (old, at) in state.tasks().filter_map(|task| eviction_by(state, task)) {
            if now.ms_since(at) < EVICTION_WINDOW_MS {
                evicted.entry(old).or_insert(at);
            }
        }
        let used = u32::try_from(evicted.len()).unwrap_or(u32::MAX);
        let next_at = evicted.into_values().min().unwrap_or(now) + EVICTION_WINDOW_MS;
        Self::Limited {
            left: limit.saturating_sub(used),
            next_at,
        }
    }
}

/// Returns the task that `task` evicted from a lost node, and the time of the eviction.
///
/// An update's replacement also counts if it was started without waiting for a predecessor on a lost node.
fn eviction_by(state: &State, task: &Task) -> Option<(TaskId, Timestamp)> {
    let (old, reason) = task.plan.replaces()?;
    match reason {
        Reason::NodeDown(_) => Some((old, task.meta.created_at)),
        Reason::Updated if matches!(task.plan.desired, DesiredState::Running | DesiredState::Complete) => {
            let old_task = state.task(old).filter(|old| is_unfinished(old))?;
            let node = state.node(old_task.plan.node?)?;
            let caused_by_loss = matches!(
                old_task.plan.stop_reason.as_deref(),
                None | Some(Reason::NodeDown(_))
            );
            // `updated_at` is the time when the task was allowed to start, or later if its plan changed
            // again.
            let promoted_at = task.meta.updated_at;
            let at = task
                .status
                .running_since
                .map_or(promoted_at, |since| since.min(promoted_at));
            (is_lost(node) && caused_by_loss).then_some((old, at))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{MASS_FAILURE_EVICTIONS_PER_MINUTE, limit};
    use crate::fixture::Fixture;

    #[test]
    fn default_limit_applies_during_a_mass_failure() {
        let mut fixture = Fixture::new();
        let nodes: Vec<_> = (0..8).map(|_| fixture.node()).collect();
        // Record the limit with 0, 1, 2 and 3 of the 8 nodes lost. Only 3 is a mass failure.
        let mut limits = vec![limit(&fixture.state)];
        for node in &nodes[..3] {
            fixture.mark_down(*node);
            limits.push(limit(&fixture.state));
        }
        assert_eq!(
            limits,
            [None, None, None, Some(MASS_FAILURE_EVICTIONS_PER_MINUTE)]
        );
    }
}
