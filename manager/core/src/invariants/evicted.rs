//! Invariant 28: if a task is stopped because a node is down, drained or removed, that reason is true and the
//! task is on that node.

use shoal_proto::id::NodeId;
use shoal_proto::object::node::{Availability, NodeState};
use shoal_proto::object::reason::Reason;

use super::{Transition, changed_tasks};
use crate::state::State;

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_tasks(transition) {
        let newly_stopped = before.is_some_and(|task| task.plan.stop_reason.is_none());
        let Some(reason) = after.plan.stop_reason.as_deref().filter(|_| newly_stopped) else {
            continue;
        };
        let Some((node, is_true)) = evaluate_reason(transition, reason) else {
            continue;
        };
        if after.plan.node.is_some() && after.plan.node != Some(node) {
            violations.push(format!(
                "task {} was stopped because of node {node}, but is on another node",
                after.id
            ));
        } else if !is_true {
            violations.push(format!(
                "task {} was stopped with a false reason: {reason}",
                after.id
            ));
        }
    }
}

/// Returns the node that `reason` refers to, and whether the reason is true before or after the entry.
fn evaluate_reason(transition: &Transition<'_>, reason: &Reason) -> Option<(NodeId, bool)> {
    let states = [transition.before, transition.after];
    let is_true = |node: NodeId, predicate: fn(&State, NodeId) -> bool| {
        states.iter().any(|state| predicate(state, node))
    };
    match reason {
        Reason::NodeDown(node) => Some((*node, is_true(*node, is_lost))),
        Reason::NodeDrained(node) => Some((*node, is_true(*node, is_drained))),
        Reason::NodeRemoved(node) => Some((*node, is_true(*node, |state, node| state.node(node).is_none()))),
        _ => None,
    }
}

fn is_lost(state: &State, node: NodeId) -> bool {
    let state = state.node(node).map(|node| node.status.state);
    matches!(state, Some(NodeState::Down | NodeState::EngineDown) | None)
}

fn is_drained(state: &State, node: NodeId) -> bool {
    state.node(node).is_none_or(|node| {
        node.plan.availability == Availability::Drain || node.plan.removing_since.is_some()
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::task::{DesiredState, TaskState};

    use crate::fixture::Fixture;

    #[test]
    fn detects_an_eviction_from_a_healthy_node() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.edit_task(task, |task| {
            task.plan.desired = DesiredState::Shutdown;
            task.plan.stop_reason = Some(Box::new(Reason::NodeDown(node)));
        });
        assert_eq!(fixture.violations(), ["evicted"]);
    }
}
