//! Roll calls, which prove that nodes are alive now. A dead node counts as ready until its heartbeats time out, so
//! a decision that relies on its tasks first waits for a heartbeat that is newer than the decision.
//!
//! The leader requests that heartbeat, so a roll call takes one round trip. A lost request costs one heartbeat
//! period. A new leader repeats the open calls.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::time::Timestamp;

use super::Seen;

/// The decision that waits for a roll call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RollCallSubject {
    /// The switch to the new replica set of a release, or back to its standby.
    Switch,
    /// The completion of a rollout.
    Completion,
    Stop(TaskId),
}

/// The replicas on which a decision relies.
#[derive(Debug, Default)]
pub(crate) struct Witnesses {
    /// The node of each replica.
    pub(crate) nodes: Vec<NodeId>,
    /// The number of replicas whose nodes must respond.
    pub(crate) needed: usize,
}

/// The start of a roll call, as the number of heartbeats that the leader had received by then.
#[derive(Debug, Clone, Copy, Default)]
pub struct HeartbeatMark(u64);

/// The leader's open roll calls.
#[derive(Debug, Default)]
pub(crate) struct RollCalls {
    open: BTreeMap<ServiceId, BTreeMap<RollCallSubject, RollCall>>,
    /// The nodes from which this step requests a heartbeat.
    requests: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct RollCall {
    opened_at: Timestamp,
    mark: HeartbeatMark,
    silent: BTreeSet<NodeId>,
    /// Whether the service's current reconcile waits for this call.
    is_awaited: bool,
}

impl RollCalls {
    /// Opens or continues a roll call. Returns the time of its opening until enough witnesses have responded.
    pub(crate) fn pending_since(
        &mut self,
        (service, subject): (ServiceId, RollCallSubject),
        witnesses: &Witnesses,
        seen: Option<&Seen>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        if witnesses.needed == 0 {
            return None;
        }
        let call = self
            .open
            .entry(service)
            .or_default()
            .entry(subject)
            .or_insert(RollCall {
                opened_at: now,
                mark: seen.map(Seen::heartbeat_mark).unwrap_or_default(),
                silent: BTreeSet::new(),
                is_awaited: false,
            });
        let has_responded = |node: &NodeId| seen.is_some_and(|seen| seen.has_responded(*node, call.mark));
        let (responded, silent): (Vec<_>, Vec<_>) = witnesses.nodes.iter().copied().partition(has_responded);
        call.is_awaited = responded.len() < witnesses.needed;
        let silent = BTreeSet::from_iter(silent);
        self.requests.extend(silent.difference(&call.silent));
        call.silent = silent;
        call.is_awaited.then_some(call.opened_at)
    }

    /// Ends a service's reconcile. Closes the calls that it did not wait for, so that no later decision uses their responses.
    pub(crate) fn close_unawaited(&mut self, service: ServiceId) {
        if let Some(calls) = self.open.get_mut(&service) {
            calls.retain(|_, call| std::mem::take(&mut call.is_awaited));
            if calls.is_empty() {
                self.open.remove(&service);
            }
        }
    }

    /// Returns the services with a call to which another node has responded.
    pub(crate) fn answered_services(&self, seen: &Seen) -> impl Iterator<Item = ServiceId> {
        let is_answered = |call: &RollCall| {
            call.silent
                .iter()
                .any(|node| seen.has_responded(*node, call.mark))
        };
        let answered = self
            .open
            .iter()
            .filter(move |(_, calls)| calls.values().any(is_answered));
        answered.map(|(service, _)| *service)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(crate) fn take_requests(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.requests)
    }
}

impl Seen {
    /// Returns the mark of a roll call that starts now.
    pub const fn heartbeat_mark(&self) -> HeartbeatMark {
        HeartbeatMark(self.heartbeats)
    }

    /// Returns whether the node has sent a heartbeat since `mark`, and can keep its containers running.
    pub fn has_responded(&self, node: NodeId, mark: HeartbeatMark) -> bool {
        self.node(node).is_some_and(|node| {
            node.last_heartbeat_number > mark.0
                && node.engine_unresponsive_since.is_none()
                && !node.shutting_down
        })
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NodeId, SessionId};
    use shoal_proto::time::Timestamp;

    use crate::seen::{EngineHealth, Seen};

    #[test]
    fn response_is_a_later_heartbeat_of_a_working_node() {
        let now = Timestamp::ZERO;
        let (mut seen, node, session) = (Seen::new(now), NodeId::new(now, 1), SessionId::new(now, 1));
        seen.session_opened(node, session, 1, now);
        seen.heartbeat(node, session, 0, now).unwrap();
        let mark = seen.heartbeat_mark();
        assert!(!seen.has_responded(node, mark));
        seen.heartbeat(node, session, 0, now).unwrap();
        assert!(seen.has_responded(node, mark));
        seen.set_engine_health(node, session, EngineHealth::Unresponsive, now)
            .unwrap();
        assert!(!seen.has_responded(node, mark));
    }
}
