//! Rate limit for evicting tasks from lost nodes.
//!
//! When many nodes fail at once the fault is probably elsewhere, and a burst of replacements would overload
//! the remaining nodes. Evictions are counted from stored tasks, so the limit survives a leader change.

use std::collections::BTreeMap;

use shoal_proto::id::TaskId;
use shoal_proto::node::{Node, NodeState};
use shoal_proto::reason::Reason;
use shoal_proto::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::slot::is_open;
use crate::state::State;

/// Length of the sliding window in which evictions are counted.
pub const WINDOW_MS: u64 = 60_000;

/// Minimum number of lost nodes for a mass failure. More than a third of all nodes must also be lost.
const MASS_MIN: usize = 3;
/// Evictions per minute during a mass failure, if the cluster has no configured limit.
pub const MASS_PER_MINUTE: u32 = 60;

/// Returns the current limit in evictions per minute, or `None` if there is no limit.
fn limit(state: &State) -> Option<u32> {
    let lost = state.nodes().filter(|node| is_lost(node)).count();
    if lost == 0 {
        return None;
    }
    let is_mass = lost >= MASS_MIN && 3 * lost > state.nodes().count();
    match state.cluster_spec().evictions_per_minute {
        0 => is_mass.then_some(MASS_PER_MINUTE),
        limit => Some(limit),
    }
}

/// The evictions that the rate limit still allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allowance {
    /// No limit applies, or no node is lost.
    Unlimited,
    /// A limit applies.
    Limited {
        /// Number of evictions still allowed.
        left: u32,
        /// The time at which the oldest eviction leaves the window.
        next_at: Timestamp,
    },
}

impl Allowance {
    /// Computes the remaining budget from the evictions in the current window.
    #[must_use]
    pub fn of(state: &State, now: Timestamp) -> Self {
        let Some(limit) = limit(state) else {
            return Self::Unlimited;
        };
        // Count each evicted task once, even if it had several replacements.
        let mut given_up = BTreeMap::new();
        for (old, at) in state.tasks().filter_map(|task| gives_up(state, task)) {
            if now.ms_since(at) < WINDOW_MS {
                given_up.entry(old).or_insert(at);
            }
        }
        let used = u32::try_from(given_up.len()).unwrap_or(u32::MAX);
        let next_at = given_up.into_values().min().unwrap_or(now) + WINDOW_MS;
        Self::Limited {
            left: limit.saturating_sub(used),
            next_at,
        }
    }

    /// Consumes one eviction from the budget.
    ///
    /// # Errors
    /// If the budget is exhausted, returns the time at which the next eviction is allowed.
    pub fn take(&mut self) -> Result<(), Timestamp> {
        match self {
            Self::Unlimited => Ok(()),
            Self::Limited { left: 0, next_at } => Err(*next_at),
            Self::Limited { left, .. } => {
                *left -= 1;
                Ok(())
            }
        }
    }
}

/// Returns the task that `task` evicted from a lost node, and the time of the eviction.
///
/// An update's replacement also counts if it was started without waiting for a predecessor on a lost node.
fn gives_up(state: &State, task: &Task) -> Option<(TaskId, Timestamp)> {
    let (old, why) = task.plan.replaces()?;
    match why {
        Reason::NodeDown(_) => Some((old, task.meta.created_at)),
        Reason::Updated if matches!(task.plan.desired, DesiredState::Running | DesiredState::Complete) => {
            let before = state.task(old).filter(|old| is_open(old))?;
            let node = state.node(before.plan.node?)?;
            let for_the_loss = matches!(
                before.plan.stop_reason.as_deref(),
                None | Some(Reason::NodeDown(_))
            );
            // `updated_at` is the time when the task was allowed to start, or later if its plan changed
            // again.
            let let_go = task.meta.updated_at;
            let at = task
                .status
                .running_since
                .map_or(let_go, |since| since.min(let_go));
            (is_lost(node) && for_the_loss).then_some((old, at))
        }
        _ => None,
    }
}

/// Returns whether a task is running on a node that is not lost.
#[must_use]
pub fn runs(state: &State, task: &Task) -> bool {
    let node = task
        .plan
        .node
        .filter(|_| task.status.state == TaskState::Running)
        .and_then(|node| state.node(node));
    node.is_some_and(|node| !is_lost(node))
}

/// Returns the time when the node of an unfinished task was lost. The task's state is unknown from then on.
#[must_use]
pub fn lost_since(state: &State, task: &Task) -> Option<Timestamp> {
    let node = state.node(task.plan.node?)?;
    (is_lost(node) && !task.status.state.is_terminal()).then_some(node.status.since)
}

/// Returns whether a node or its Docker Engine is down.
#[must_use]
pub fn is_lost(node: &Node) -> bool {
    matches!(node.status.state, NodeState::Down | NodeState::EngineDown)
}

#[cfg(test)]
mod tests {
    use super::{MASS_PER_MINUTE, limit};
    use crate::fixture::Fixture;

    #[test]
    fn a_cluster_without_a_limit_has_one_while_many_nodes_are_lost() {
        let mut fixture = Fixture::new();
        let nodes: Vec<_> = (0..8).map(|_| fixture.node()).collect();
        let mut limits = vec![limit(&fixture.state)];
        for node in &nodes[..3] {
            fixture.lose(*node);
            limits.push(limit(&fixture.state));
        }
        assert_eq!(limits, [None, None, None, Some(MASS_PER_MINUTE)]);
    }
}
