//! Node failure detection. Decides from heartbeats whether a node is ready, is down, or has an unresponsive
//! Engine.
//!
//! Deadlines use the leader's monotonic clock, and only state transitions are replicated. A new leader gives
//! every node a fresh deadline.

use std::sync::Arc;

use shoal_proto::cluster::ClusterSpec;
use shoal_proto::id::NodeId;
use shoal_proto::node::{HOST_SHUTDOWN, Node, NodeDescription, NodeState, NodeStatus};
use shoal_proto::reason::Reason;
use shoal_proto::time::Timestamp;

use super::seen::{Seen, SeenNode};
use crate::state::{Change, Group, State};
use crate::step::Step;

/// Multiplier of the heartbeat timeout for nodes that have not yet connected to a new leader, because their
/// agents must find it first. Swarm uses the same factor.
pub const NEW_LEADER_FACTOR: u64 = 2;

/// The host information that an agent sends when it opens a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrival {
    /// The host's description.
    pub description: NodeDescription,
    /// The host's boot id, which changes with every boot.
    pub boot_id: String,
    /// The host's address.
    pub addr: Option<std::net::IpAddr>,
}

/// Returns how long a node may go without a heartbeat before it is down.
#[must_use]
pub fn silence_max_ms(spec: &ClusterSpec) -> u64 {
    missed_ms(spec, spec.heartbeat_period_ms)
}

fn missed_ms(spec: &ClusterSpec, period_ms: u64) -> u64 {
    period_ms.saturating_mul(u64::from(spec.heartbeat_misses))
}

/// Returns the epoch of a node's new session and the change to propose for it. The change marks the node
/// ready and invalidates reports from earlier sessions.
#[must_use]
pub fn arrival(node: &Node, arrival: Arrival, now: Timestamp) -> (u64, Change) {
    let epoch = node.status.epoch + 1;
    let status = NodeStatus {
        version: 0,
        state: NodeState::Ready,
        since: now,
        reason: None,
        epoch,
        boot_id: arrival.boot_id,
        addr: arrival.addr,
        description: Some(arrival.description),
    };
    (
        epoch,
        Change::NodeStatus {
            node: node.id,
            status: Box::new(status),
        },
    )
}

/// Checks every node. Returns the node state changes and the earliest deadline.
#[must_use]
pub fn decide(state: &State, seen: &Seen, now: Timestamp) -> Step {
    let mut step = Step::default();
    // Both are sorted by id, and a merge is faster than a lookup for each node.
    let mut heard = seen.nodes().peekable();
    for node in state.nodes() {
        while heard.next_if(|(id, _)| *id < node.id).is_some() {}
        let own = heard.next_if(|(id, _)| *id == node.id).map(|(_, own)| own);
        record(&mut step, node, judge(node, own, (state, seen, now)), now);
    }
    step
}

/// A cache for [`decide`] that rescans the ready nodes only when one of them may have changed.
#[derive(Debug, Default)]
pub struct LivenessCache(Option<Scan>);

/// The result of a full scan that changed no node.
#[derive(Debug)]
struct Scan {
    state: State,
    revision: (Timestamp, u64),
    /// The earliest deadline.
    due: Option<Timestamp>,
    /// Nodes that a heartbeat can make ready. They are checked on every call.
    not_ready: Vec<Arc<Node>>,
}

impl LivenessCache {
    /// Returns the node state changes and the time of the next check.
    pub fn decide(&mut self, state: &State, seen: &Seen, now: Timestamp) -> Step {
        let still_holds = |scan: &&mut Scan| {
            scan.revision == seen.revision()
                && scan.due.is_none_or(|due| now < due)
                && state.cluster_spec() == scan.state.cluster_spec()
                && state.nodes_since(&scan.state).next().is_none()
        };
        if let Some(scan) = self.0.as_mut().filter(still_holds) {
            scan.state = state.clone();
            let mut step = Step {
                wake_at: scan.due,
                ..Step::default()
            };
            for node in &scan.not_ready {
                record(
                    &mut step,
                    node,
                    judge(node, seen.node(node.id), (state, seen, now)),
                    now,
                );
            }
            return step;
        }
        let step = decide(state, seen, now);
        self.0 = step.groups.is_empty().then(|| Scan {
            state: state.clone(),
            revision: seen.revision(),
            due: step.wake_at,
            not_ready: state
                .nodes()
                .filter(|node| node.status.state != NodeState::Ready)
                .cloned()
                .collect(),
        });
        step
    }
}

fn judge(node: &Node, heard: Option<&SeenNode>, (state, seen, now): (&State, &Seen, Timestamp)) -> Verdict {
    match heard {
        Some(heard) => judge_heard(node, heard, state.cluster_spec(), now),
        None => judge_unheard(node, seen, state.cluster_spec(), now),
    }
}

fn record(step: &mut Step, node: &Node, verdict: Verdict, now: Timestamp) {
    if let Some(at) = verdict.look_again {
        step.wake_by(at);
    }
    if verdict.state != node.status.state {
        let mut status = node.status.clone();
        (status.state, status.since, status.reason) = (verdict.state, now, verdict.reason);
        let mut group = Group::new();
        group.change(Change::NodeStatus {
            node: node.id,
            status: Box::new(status),
        });
        step.push(group);
    }
}

/// A node's computed state, its reason, and the time when a timeout could change it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Verdict {
    state: NodeState,
    reason: Option<Reason>,
    look_again: Option<Timestamp>,
}

fn judge_heard(node: &Node, heard: &SeenNode, spec: &ClusterSpec, now: Timestamp) -> Verdict {
    if heard.epoch != node.status.epoch {
        // The session's epoch is not committed yet. Wait for it.
        return stays(node, None);
    }
    if heard.shutting_down {
        return Verdict {
            state: NodeState::Down,
            reason: Some(Reason::Other(HOST_SHUTDOWN.to_owned())),
            look_again: None,
        };
    }
    let limit_ms = missed_ms(spec, heard.period_ms.unwrap_or(spec.heartbeat_period_ms));
    let deadline = heard.heard_at + limit_ms;
    if now >= deadline {
        return down(node, limit_ms);
    }
    let Some(silent_since) = heard.engine_silent_since else {
        return Verdict {
            state: NodeState::Ready,
            reason: None,
            look_again: Some(deadline),
        };
    };
    let engine_deadline = silent_since + spec.engine_grace_ms;
    if now < engine_deadline {
        return stays(node, Some(deadline.min(engine_deadline)));
    }
    let words = format!(
        "the engine of node {} has not answered for {}",
        node.name(),
        seconds(spec.engine_grace_ms)
    );
    let reason = Some(Reason::Other(words));
    Verdict {
        state: NodeState::EngineDown,
        reason,
        look_again: Some(deadline),
    }
}

/// Evaluates a node that has not connected to this leader. It keeps its state until the deadline, and only a
/// node that is recorded as up can time out.
fn judge_unheard(node: &Node, seen: &Seen, spec: &ClusterSpec, now: Timestamp) -> Verdict {
    if matches!(node.status.state, NodeState::Unknown | NodeState::Down) {
        return stays(node, None);
    }
    let (led_since, usual_ms) = (seen.led_since(), silence_max_ms(spec));
    // If both the manager and the agent of a host are unreachable, the host most likely failed before the
    // election. Its deadline is shorter: 2.5 heartbeat periods by default. A live agent abandons a frozen
    // manager within that time, counted from the freeze.
    let failed_host_ms = usual_ms.saturating_sub(spec.heartbeat_period_ms / 2);
    let limit_ms = if seen.is_manager_unreachable(node.id) {
        failed_host_ms
    } else {
        // A large cluster takes longer to reconnect, so each agent's first session extends the deadline of the remaining nodes.
        let arriving_ms =
            (seen.last_arrival() + spec.heartbeat_period_ms.saturating_mul(2)).ms_since(led_since);
        usual_ms.saturating_mul(NEW_LEADER_FACTOR).max(arriving_ms)
    };
    let deadline = led_since + limit_ms;
    if now >= deadline {
        down(node, limit_ms)
    } else {
        let early = Some(led_since + failed_host_ms).filter(|at| node.plan.manager.is_some() && *at > now);
        stays(node, early.or(Some(deadline)))
    }
}

fn stays(node: &Node, look_again: Option<Timestamp>) -> Verdict {
    Verdict {
        state: node.status.state,
        reason: None,
        look_again,
    }
}

fn down(node: &Node, silence_ms: u64) -> Verdict {
    let words = format!("no heartbeat of node {} for {}", node.name(), seconds(silence_ms));
    Verdict {
        state: NodeState::Down,
        reason: Some(Reason::Other(words)),
        look_again: None,
    }
}

fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}

/// Returns the ready nodes that have connected to this leader.
pub fn heard_and_ready<'a>(state: &'a State, seen: &'a Seen) -> impl Iterator<Item = NodeId> + 'a {
    state
        .nodes()
        .filter(|node| node.status.state == NodeState::Ready && seen.node(node.id).is_some())
        .map(|node| node.id)
}

#[cfg(test)]
#[path = "liveness_test.rs"]
mod tests;
