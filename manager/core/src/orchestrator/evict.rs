//! How many tasks may be given up for lost nodes: when many nodes vanish at once the fault is likely elsewhere, and
//! a storm of replacements would hit those that are left. Counted from stored tasks, so a new leader goes on counting.

use std::collections::BTreeMap;

use shoal_proto::id::TaskId;
use shoal_proto::node::{Node, NodeState};
use shoal_proto::reason::Reason;
use shoal_proto::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::slot::is_open;
use crate::state::State;

/// The span in which evictions are counted.
pub const WINDOW_MS: u64 = 60_000;

/// So many nodes, and more than a third of all, are no longer lost each by itself.
const MASS_MIN: usize = 3;
/// What a cluster without a limit of its own gives up while so many are lost.
pub const MASS_PER_MINUTE: u32 = 60;

/// How many tasks may be given up in a minute now; none: as many as there are.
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

/// What is left of the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allowance {
    /// There is no limit, or nobody to evict.
    Unlimited,
    /// So many more; when there are none, the next at that time.
    Limited {
        /// How many.
        left: u32,
        /// When the oldest of the span no longer counts.
        next_at: Timestamp,
    },
}

impl Allowance {
    /// What the cluster's rule leaves at this moment.
    #[must_use]
    pub fn of(state: &State, now: Timestamp) -> Self {
        let Some(limit) = limit(state) else {
            return Self::Unlimited;
        };
        // A task that is given up counts once, however often its replacement is tried.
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

    /// Takes one; or says when the next may be taken.
    ///
    /// # Errors
    /// The time from which on there is one again.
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

/// The task on a lost node that this one was made for, or went ahead of in an update, and when.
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
            // Its plan was last written when it was let go, or later for something else.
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

/// Whether a task runs, as far as its node can be asked.
#[must_use]
pub fn runs(state: &State, task: &Task) -> bool {
    let node = task
        .plan
        .node
        .filter(|_| task.status.state == TaskState::Running)
        .and_then(|node| state.node(node));
    node.is_some_and(|node| !is_lost(node))
}

/// Since when the state of an unfinished task is unknown, because its node is down.
#[must_use]
pub fn lost_since(state: &State, task: &Task) -> Option<Timestamp> {
    let node = state.node(task.plan.node?)?;
    (is_lost(node) && !task.status.state.is_terminal()).then_some(node.status.since)
}

/// Whether a node does not answer.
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
