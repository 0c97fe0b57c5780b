//! Node failure detection. Decides from heartbeats whether a node is ready, is down, or has an unresponsive
//! Engine.
//!
//! The heartbeats are in `Seen`, the leader's in-memory record of agent sessions. Deadlines use the leader's
//! monotonic clock, and only state transitions are replicated. A new leader gives every node a fresh
//! deadline.
//!
//! An *epoch* numbers a node's sessions. The leader keeps it with the session and also commits it to the
//! node's status.
//!
//! A new leader extends the deadlines while agents arrive, but that alone does not protect a large cluster. An agent
//! closes its session when a heartbeat takes longer than 1.5 periods, and its next session adds to the load that
//! delayed the heartbeat. Only a node's first session with a leader extends the deadline, so that a flapping agent
//! cannot keep dead nodes up. The extension therefore ends while agents are still reconnecting. For this reason the
//! default period grows with the cluster.

use std::collections::BTreeSet;

use shoal_proto::id::NodeId;
use shoal_proto::object::cluster::{ClusterSpec, HEARTBEAT_PERIOD_DEFAULT_MS, HEARTBEAT_PERIOD_MAX_MS};
use shoal_proto::object::node::{HOST_SHUTDOWN, Node, NodeDescription, NodeState, NodeStatus};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

use crate::seen::{REPORT_POLL_MS, Seen, SeenNode, SessionState};
use crate::state::predicates::{is_engine_grace, is_engine_silent};
use crate::state::{Change, State, Transaction};
use crate::step::ReconcileStep;

/// Multiplier of the heartbeat timeout for nodes that have not yet connected to a new leader, because their
/// agents must find it first. Swarm uses the same factor.
pub const NEW_LEADER_FACTOR: u64 = 2;
/// The minimum heartbeat timeout of an agent that announced its exit, as for a restart or an upgrade. Its tasks keep
/// running meanwhile.
const RESTART_GRACE_MS: u64 = 30_000;
/// The default heartbeat period grows by a second for this many nodes.
const NODES_PER_PERIOD_SECOND: u64 = 200;

/// The host information that an agent sends when it opens a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionStart {
    /// The host's description.
    pub description: NodeDescription,
    /// The host's boot id, which changes with every boot.
    pub boot_id: String,
    /// The host's address.
    pub addr: Option<std::net::IpAddr>,
}

/// The heartbeat settings in effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeartbeatPolicy {
    pub period_ms: u64,
    misses: u32,
    engine_grace_ms: u64,
}

impl HeartbeatPolicy {
    pub fn of(state: &State) -> Self {
        Self::new(state.cluster_spec(), state.node_count())
    }

    /// Returns the policy of a cluster with that many nodes. The default period grows with their number.
    ///
    /// After a failover all agents connect at once, and a heartbeat queues behind their handshakes. An agent whose
    /// heartbeat times out opens yet another session, so with too short a period the queue does not drain.
    pub fn new(spec: &ClusterSpec, nodes: usize) -> Self {
        let scaled_ms = nodes as u64 / NODES_PER_PERIOD_SECOND * 1_000;
        Self {
            period_ms: match spec.heartbeat_period_ms {
                HEARTBEAT_PERIOD_DEFAULT_MS => {
                    scaled_ms.clamp(HEARTBEAT_PERIOD_DEFAULT_MS, HEARTBEAT_PERIOD_MAX_MS)
                }
                chosen_ms => chosen_ms,
            },
            misses: spec.heartbeat_misses,
            engine_grace_ms: spec.engine_grace_ms,
        }
    }

    /// Returns how long a node may go without a heartbeat before it is down.
    pub fn timeout_ms(self) -> u64 {
        self.period_ms.saturating_mul(u64::from(self.misses))
    }
}

/// Returns the epoch of a node's new session and the change to propose for it. The change invalidates reports
/// from earlier sessions. It marks the node ready, unless its Engine is down: only the agent's report ends that.
///
/// A host that has rebooted while it was down stays down until it has reported the end of its tasks, which would otherwise
/// count as serving again.
pub fn start_session(state: &State, node: &Node, start: SessionStart, now: Timestamp) -> (u64, Change) {
    let epoch = node.status.epoch + 1;
    let has_dead_tasks = start.boot_id != node.status.boot_id && has_unreported_task(state, node, epoch);
    let (state, reason) = match node.status.state {
        NodeState::EngineDown => (NodeState::EngineDown, node.status.reason.clone()),
        NodeState::Down if has_dead_tasks => (NodeState::Down, Some(Reason::HostRebooted)),
        _ => (NodeState::Ready, has_dead_tasks.then_some(Reason::HostRebooted)),
    };
    let status = NodeStatus {
        version: 0,
        state,
        since: now,
        reason,
        epoch,
        boot_id: start.boot_id,
        addr: start.addr,
        description: Some(start.description),
    };
    let change = Change::NodeStatus {
        node: node.id,
        status: Box::new(status),
    };
    (epoch, change)
}

/// Returns whether a task is stored as running by a report from before the session `epoch`.
fn has_unreported_task(state: &State, node: &Node, epoch: u64) -> bool {
    let mut tasks = state.tasks_on_node(node.id);
    tasks.any(|task| task.status.state == TaskState::Running && task.status.epoch < epoch)
}

/// Checks every node. Returns the node state changes and the earliest deadline.
pub fn decide(state: &State, seen: &Seen, now: Timestamp) -> ReconcileStep {
    let mut step = ReconcileStep::default();
    // Both are sorted by id, and a merge is faster than a lookup for each node.
    let mut sessions = seen.nodes().peekable();
    for node in state.nodes() {
        // Skip the sessions of nodes that are not in the state.
        while sessions.next_if(|(id, _)| *id < node.id).is_some() {}
        let session = sessions
            .next_if(|(id, _)| *id == node.id)
            .map(|(_, session)| session);
        record(&mut step, node, evaluate(state, node, session, seen, now), now);
    }
    step
}

/// A cache for [`decide`] that checks only the nodes with a changed session or stored state. A full scan is still
/// due at the earliest deadline, which in a healthy cluster is less often than each node's heartbeat.
#[derive(Debug, Default)]
pub struct LivenessCache(Option<LastCheck>);

/// The inputs and the result of the previous check.
#[derive(Debug)]
struct LastCheck {
    state: State,
    seen: Seen,
    /// No node's deadline is earlier than this.
    due: Option<Timestamp>,
}

impl LivenessCache {
    /// Returns the node state changes and the time of the next check.
    pub fn decide(&mut self, state: &State, seen: &Seen, now: Timestamp) -> ReconcileStep {
        let step = self.0.take().and_then(|last| last.update(state, seen, now));
        let step = step.unwrap_or_else(|| decide(state, seen, now));
        // A proposed change may be rejected, so the next check must not rely on this one.
        self.0 = step.transactions.is_empty().then(|| LastCheck {
            state: state.clone(),
            seen: seen.clone(),
            due: step.wake_at,
        });
        step
    }
}

impl LastCheck {
    /// Checks the nodes that changed after this check. Returns `None` if other nodes may need a check too.
    fn update(&self, state: &State, seen: &Seen, now: Timestamp) -> Option<ReconcileStep> {
        let policy = HeartbeatPolicy::of(state);
        if self.due.is_some_and(|due| due <= now) || policy != HeartbeatPolicy::of(&self.state) {
            return None;
        }
        let mut changed: BTreeSet<NodeId> = seen.nodes_since(&self.seen)?.collect();
        changed.extend(
            state
                .nodes_since(&self.state)
                .filter_map(|(_, new)| Some(new?.id)),
        );
        let mut step = ReconcileStep {
            wake_at: self.due,
            ..ReconcileStep::default()
        };
        for node in changed.into_iter().filter_map(|id| state.node(id)) {
            let liveness = evaluate(state, node, seen.node(node.id), seen, now);
            record(&mut step, node, liveness, now);
        }
        Some(step)
    }
}

fn evaluate(state: &State, node: &Node, session: Option<&SeenNode>, seen: &Seen, now: Timestamp) -> Liveness {
    let policy = HeartbeatPolicy::of(state);
    let Some(session) = session else {
        return evaluate_without_session(node, seen, policy, now);
    };
    // The limit keeps one container that the Engine cannot inspect from holding up the whole node.
    let has_dead_tasks = node.status.reason == Some(Reason::HostRebooted)
        && now < session.opened_at + policy.engine_grace_ms
        && has_unreported_task(state, node, session.epoch);
    if !has_dead_tasks {
        return evaluate_with_session(node, session, seen, policy, now);
    }
    // The Engine's grace period is for containers that outlive its outage.
    let policy = HeartbeatPolicy {
        engine_grace_ms: 0,
        ..policy
    };
    let liveness = evaluate_with_session(node, session, seen, policy, now);
    match (node.status.state, liveness.state) {
        (NodeState::Down, NodeState::Ready) => unchanged(node, Some(now + REPORT_POLL_MS)),
        _ => liveness,
    }
}

/// Adds a node's wake-up time to `step`, and a status change if its state changes, or its Engine's grace period starts
/// or ends.
fn record(step: &mut ReconcileStep, node: &Node, liveness: Liveness, now: Timestamp) {
    if let Some(at) = liveness.wake_at {
        step.wake_by(at);
    }
    let is_new_state = liveness.state != node.status.state;
    if is_new_state || is_engine_grace(liveness.state, liveness.reason.as_ref()) != is_engine_silent(node) {
        let mut status = node.status.clone();
        status.state = liveness.state;
        status.reason = liveness.reason;
        if is_new_state {
            status.since = now;
        }
        let mut transaction = Transaction::new();
        transaction.change(Change::NodeStatus {
            node: node.id,
            status: Box::new(status),
        });
        step.push(transaction);
    }
}

/// A node's computed state, its reason, and the time when a timeout could change it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Liveness {
    state: NodeState,
    reason: Option<Reason>,
    wake_at: Option<Timestamp>,
}

/// Evaluates a node that has a session with this leader, from its heartbeats and its Engine's responsiveness.
fn evaluate_with_session(
    node: &Node,
    session: &SeenNode,
    seen: &Seen,
    policy: HeartbeatPolicy,
    now: Timestamp,
) -> Liveness {
    if session.epoch != node.status.epoch {
        // The session's epoch is not committed yet. Wait for it.
        return unchanged(node, None);
    }
    if session.shutting_down {
        return Liveness {
            state: NodeState::Down,
            reason: Some(Reason::Other(HOST_SHUTDOWN.to_owned())),
            wake_at: None,
        };
    }
    // Use the period that the agent was last sent, which may differ from the current setting.
    let period_ms = session.period_ms.unwrap_or(policy.period_ms);
    let limit_ms = HeartbeatPolicy { period_ms, ..policy }.timeout_ms();
    let limit_ms = if session.agent_stopping {
        limit_ms.max(RESTART_GRACE_MS)
    } else {
        limit_ms
    };
    let deadline = session.last_heartbeat_at + limit_ms;
    if now >= deadline {
        // An agent that loses its session during a failover must queue with the agents that have none yet.
        let is_reconnecting =
            session.connection == SessionState::Closed && node.status.state != NodeState::Down;
        let extended = reconnect_deadline(seen, policy);
        return if is_reconnecting && now < extended {
            unchanged(node, Some(extended))
        } else {
            down(node, limit_ms)
        };
    }
    if node.status.state == NodeState::EngineDown && !session.has_engine_report {
        return unchanged(node, Some(deadline));
    }
    let Some(unresponsive_since) = session.engine_unresponsive_since else {
        return Liveness {
            state: NodeState::Ready,
            reason: None,
            wake_at: Some(deadline),
        };
    };
    // The agent is alive, but its Engine is not responding.
    let engine_deadline = unresponsive_since + policy.engine_grace_ms;
    if now < engine_deadline {
        return Liveness {
            state: node.status.state,
            reason: Some(Reason::Other("its Docker Engine does not respond".to_owned())),
            wake_at: Some(deadline.min(engine_deadline)),
        };
    }
    let duration = match policy.engine_grace_ms {
        0 if node.status.reason == Some(Reason::HostRebooted) => "since the host's boot".to_owned(),
        ms => format!("for {}", format_seconds(ms)),
    };
    let message = format!(
        "Docker Engine on node {} has not responded {duration}",
        node.name()
    );
    let reason = Some(Reason::Other(message));
    Liveness {
        state: NodeState::EngineDown,
        reason,
        wake_at: Some(deadline),
    }
}

/// Evaluates a node that has not connected to this leader. It keeps its state until the deadline, and only a
/// node that is recorded as up can time out.
fn evaluate_without_session(node: &Node, seen: &Seen, policy: HeartbeatPolicy, now: Timestamp) -> Liveness {
    if matches!(node.status.state, NodeState::Unknown | NodeState::Down) {
        return unchanged(node, None);
    }
    let leader_since = seen.leader_since();
    let timeout_ms = policy.timeout_ms();
    // If both the manager and the agent of a host are unreachable, the host most likely failed before the
    // election. Its deadline is shorter: 2.5 heartbeat periods by default. A live agent abandons a frozen
    // manager within that time, counted from the freeze.
    let failed_host_ms = timeout_ms.saturating_sub(policy.period_ms / 2);
    let limit_ms = if seen.is_manager_unreachable(node.id) {
        failed_host_ms
    } else {
        let reconnect_ms = reconnect_deadline(seen, policy).ms_since(leader_since);
        timeout_ms.saturating_mul(NEW_LEADER_FACTOR).max(reconnect_ms)
    };
    // A session is committed before it appears in `Seen`, so a node that has just become ready may have none yet.
    let (start, limit_ms) = if node.status.since > leader_since {
        (node.status.since, timeout_ms)
    } else {
        (leader_since, limit_ms)
    };
    let deadline = start + limit_ms;
    if now >= deadline {
        down(node, limit_ms)
    } else {
        // For a manager node, also wake at the shorter deadline, in case its manager is unreachable by then.
        let early_check =
            Some(leader_since + failed_host_ms).filter(|at| node.plan.manager.is_some() && *at > now);
        unchanged(node, early_check.or(Some(deadline)))
    }
}

/// Returns the earliest time at which a node without an open session may time out. A large cluster takes longer
/// to reconnect, so each agent that reaches the new leader extends the deadline of the others.
fn reconnect_deadline(seen: &Seen, policy: HeartbeatPolicy) -> Timestamp {
    seen.last_reconnect_at() + policy.period_ms.saturating_mul(2)
}

fn unchanged(node: &Node, wake_at: Option<Timestamp>) -> Liveness {
    Liveness {
        state: node.status.state,
        reason: node.status.reason.clone(),
        wake_at,
    }
}

fn down(node: &Node, timeout_ms: u64) -> Liveness {
    let message = format!(
        "no heartbeat from node {} for {}",
        node.name(),
        format_seconds(timeout_ms)
    );
    Liveness {
        state: NodeState::Down,
        reason: Some(Reason::Other(message)),
        wake_at: None,
    }
}

fn format_seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}

#[cfg(test)]
mod tests;
