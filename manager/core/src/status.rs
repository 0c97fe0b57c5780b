//! Health evaluation. Listings, `shoal why`, events and metrics all display the health that
//! [`StatusEvaluator`] derives from the state.
//!
//! ```text
//! task ──► slot ──► service ──► stack
//!          route ────┘     └──► cluster ◄── node, manager, route, backup, notifier
//! ```
//!
//! - A task on a node that is down or removed is `unknown` and never counts as running.
//! - A slot (one replica) is available while one of its tasks runs. An unavailable slot is `updating` if its
//!   task is starting normally. It is `down` after a lost node, a crash, a failure to find a suitable node,
//!   or a missed progress deadline.
//! - A service with a slot that is down is `degraded`, or `down` if no slot is available.
//! - A service with a route that is down is `degraded`, or `down` if its tasks refuse the connections of every route.
//! - A global service that no node may run is `down`. A service that `stack stop` has stopped is `stopped`.
//! - A service that should have stopped is `unknown` while a task may still write to its shared storage.
//! - On a manager that cannot confirm its state with a quorum, every object is `unknown`.

mod backup;
mod cluster;
mod crash;
mod host;
mod job;
mod late_failure;
mod notifier;
mod progress;
mod rollout;
mod route;
mod service;
mod slot;
mod writer;

use shoal_proto::level::{PREVIOUS_VERSION, VERSION};
use shoal_proto::object::health::Health;
use shoal_proto::object::health::HealthState::{Degraded, Down, Healthy, Stopped, Unknown, Updating};
use shoal_proto::object::node::{Node, NodeRole, NodeState};
use shoal_proto::object::stack::Stack;
use shoal_proto::time::Timestamp;

pub use self::cluster::{ClusterHealth, ManagerReport, Quorum};
pub use self::host::wrong_clock_reason;
pub use self::progress::{Takeover, TakeoverWait};
pub(crate) use self::route::{CERTIFICATE_REMEDY, NO_INGRESS_NODE};
pub use self::service::ServiceStatus;
use crate::seen::Seen;
use crate::state::State;
use crate::text;

/// Derives health from a state at a given time.
#[derive(Debug, Clone, Copy)]
pub struct StatusEvaluator<'a> {
    state: &'a State,
    now: Timestamp,
    /// The time by which certificates expire.
    wall_now: Timestamp,
    /// The time since which the state may be missing changes. `None` if the state is current.
    unconfirmed_since: Option<Timestamp>,
    seen: Option<&'a Seen>,
}

impl<'a> StatusEvaluator<'a> {
    /// Creates an evaluator for a state that is known to be current.
    pub const fn new(state: &'a State, now: Timestamp) -> Self {
        Self {
            state,
            now,
            wall_now: now,
            unconfirmed_since: None,
            seen: None,
        }
    }

    /// Marks the state as possibly missing the changes of the last `age_ms`. Zero means that it is current.
    #[must_use]
    pub fn with_age(self, age_ms: u64) -> Self {
        let since = Timestamp::from_ms(self.now.as_ms().saturating_sub(age_ms));
        Self {
            unconfirmed_since: (age_ms > 0).then_some(since),
            ..self
        }
    }

    /// Adds the leader's sessions. A node that was ready under an earlier leader is `unknown` until it
    /// reconnects.
    #[must_use]
    pub const fn with_sessions(self, seen: Option<&'a Seen>) -> Self {
        Self { seen, ..self }
    }

    /// Sets the wall-clock time, which may differ from cluster time.
    #[must_use]
    pub const fn with_wall_clock(self, wall_now: Timestamp) -> Self {
        Self { wall_now, ..self }
    }

    /// Converts a past time on the wall clock.
    pub(crate) fn cluster_time(&self, wall: Timestamp) -> Timestamp {
        Timestamp::from_ms(self.now.as_ms().saturating_sub(self.wall_now.ms_since(wall)))
    }

    /// Replaces `health` with `unknown` if the state cannot be confirmed.
    fn unknown_if_stale(&self, health: Health) -> Health {
        self.unconfirmed_since.map_or(health, |since| {
            Unknown.with_reason("this manager's copy of the state may be out of date", since)
        })
    }

    /// Returns whether a node is ready, and has connected to this leader if its sessions are known.
    pub fn is_ready(&self, node: &Node) -> bool {
        node.status.state == NodeState::Ready && self.seen.is_none_or(|seen| seen.node(node.id).is_some())
    }

    /// Returns the health of a node. Drained and paused nodes are healthy, because an operator chose that
    /// availability.
    pub fn node(&self, node: &Node) -> Health {
        let (status, since) = (&node.status, node.status.since);
        if let Some(seen) = self.seen
            && status.state == NodeState::Ready
            && seen.node(node.id).is_none()
        {
            let reason = "its agent has not connected to the new leader yet";
            return Unknown.with_reason(reason, seen.leader_since());
        }
        let network_problem = status
            .description
            .as_ref()
            .and_then(|description| description.network_problems.first());
        let host_problem = status
            .description
            .as_ref()
            .and_then(|description| description.host_problems.first());
        let listed_since = self.listed_problem_since(node);
        self.unknown_if_stale(match (status.state, node.full_disk(), network_problem) {
            (NodeState::Down | NodeState::EngineDown, ..) => {
                let reason = status
                    .reason
                    .as_ref()
                    .map(|reason| text::reason(self.state, reason));
                Down.with_reason(reason.unwrap_or_default(), since)
            }
            (NodeState::Unknown, ..) if node.plan.keys.agent.is_some() => {
                Unknown.with_reason("its agent has not connected yet", since)
            }
            (_, Some(path), _) => Degraded.with_reason(
                format!("the disk containing {path} is full, so the node accepts no new tasks"),
                listed_since,
            ),
            (_, _, Some(problem)) => {
                Degraded.with_reason(format!("its tasks may be unreachable: {problem}"), listed_since)
            }
            _ => match (node.plan.removing_since, self.host_fault(node.id), host_problem) {
                (Some(since), ..) => Updating.with_reason("it is being removed", since),
                (None, Some(fault), _) => Degraded.with_reason(fault, self.host_fault_since(node.id)),
                (None, None, Some(problem)) => Degraded.with_reason(problem.clone(), listed_since),
                (None, None, None) if self.is_half_joined(node) => {
                    let remedy = "join it again, or remove it with `shoal node rm`";
                    Degraded.with_reason(format!("its join has not finished: {remedy}"), since)
                }
                (None, None, None) if node.has_unsupported_agent() => Degraded.with_reason(
                    format!("its agent is older than Shoal {PREVIOUS_VERSION}: install {VERSION} on it"),
                    since,
                ),
                (None, None, None) => Healthy.with_reason("", since),
            },
        })
    }

    /// Returns whether a node that joined some time ago has become neither a manager nor an agent's host.
    fn is_half_joined(&self, node: &Node) -> bool {
        const JOIN_MS: u64 = 60_000;
        let status = &node.status;
        let is_placeholder = status.state == NodeState::Unknown && status.description.is_some();
        is_placeholder && node.plan.role != NodeRole::Manager && self.now.ms_since(status.since) > JOIN_MS
    }

    /// Returns the health of a stack. This is the health of its worst service, but `down` only if all
    /// services are down. It is `stopped` if a stop has left nothing to run.
    pub fn stack(&self, stack: &Stack) -> Health {
        let services = self.state.live_services(stack.id);
        let statuses: Vec<_> = services
            .iter()
            .map(|service| (service, self.service(service)))
            .collect();
        let healths = || {
            statuses
                .iter()
                .map(|(service, status)| (&service.name, &status.health.health))
        };
        let is_idle = statuses
            .iter()
            .all(|(service, status)| service.is_stopped() || (status.running == 0 && service.runs.is_none()));
        let all_down = healths().all(|(_, health)| health.state == Down);
        let stopped = healths().find(|(_, health)| health.state == Stopped);
        let worst = healths().max_by_key(|(_, health)| (health.state, health.since));
        self.unknown_if_stale(match (worst, stopped) {
            (None, _) => Healthy.with_reason("", stack.meta.updated_at),
            (Some((name, worst)), _) if worst.state > Healthy => {
                let state = if all_down { Down } else { worst.state.min(Degraded) };
                state.with_reason(format!("service {name} is {worst}"), worst.since)
            }
            (_, Some((_, stopped))) if is_idle => stopped.clone(),
            (_, Some((name, stopped))) => Healthy.with_reason(format!("{name} is stopped"), stopped.since),
            (Some((_, worst)), None) => worst.clone(),
        })
    }
}

#[cfg(test)]
mod tests;
