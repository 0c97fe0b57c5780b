//! Connection draining: takes a task out of load balancing before it is stopped.
//!
//! 1. The task is marked as draining, which removes it from the endpoint lists that the nodes receive.
//! 2. The leader waits until every node that could send traffic to the task has acknowledged the change, or
//!    until the ack timeout expires.
//! 3. Open connections get the service's drain period to finish.
//! 4. The task is stopped.
//!
//! The last task of a service that accepts connections is not drained. Other modules decide which tasks to
//! stop.
//!
//! A drain spans several *steps* (reconcile passes of the leader). Its progress is stored on the task, and
//! the `Draft` buffers the changes of one step. `Seen` is the leader's in-memory record of the log index that
//! each node has acknowledged.

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::service::{DEFAULT_DRAIN_MS, Service};
use shoal_proto::object::task::{ConnectionDrain, Task};
use shoal_proto::time::Timestamp;

use crate::draft::Draft;
use crate::seen::Seen;
use crate::state::State;
use crate::state::predicates::{accepts_connections, is_reachable, would_accept_connections};

/// Maximum number of unacknowledged nodes that are recorded on a task.
pub const UNACKED_MAX: usize = 100;

/// Returns whether every node that could send traffic to a draining task has acknowledged the drain.
pub fn is_drain_acked(state: &State, seen: &Seen, task: &Task) -> bool {
    unacked(state, Some(seen), task).is_empty()
}

/// Returns the ready nodes that could send traffic to a task.
///
/// If the service has ingress ports or routes, these are all ready nodes. Otherwise they are the nodes with a
/// task on one of the task's networks, plus the nodes with an address block of an attachable network.
pub fn senders(state: &State, task: &Task) -> BTreeSet<NodeId> {
    let publishes = |service: &Service| service.removed_at.is_none() && service.settings.is_exposed();
    if task.plan.addresses.is_empty() {
        return BTreeSet::new();
    }
    let is_ready = |node: &Node| node.status.state == NodeState::Ready;
    let service = state.service(task.plan.service);
    if service.is_some_and(|service| publishes(service)) {
        let ready = state.nodes().filter(|node| is_ready(node));
        return ready.map(|node| node.id).collect();
    }
    let networks = task.plan.addresses.iter().map(|(network, _)| *network);
    networks
        .filter(|network| *network != ingress_network())
        .flat_map(|id| {
            let attachable = state.network(id).filter(|network| network.spec.attachable);
            let block_owners = attachable
                .into_iter()
                .flat_map(|network| network.blocks.keys().copied());
            state.nodes_on_network(id).chain(block_owners)
        })
        .filter(|id| state.node(*id).is_some_and(|node| is_ready(node)))
        .collect()
}

/// Returns whether another task of the service can take the connections. If not, draining would only extend
/// the outage.
fn has_other_endpoint(draft: &Draft<'_>, task: &Task) -> bool {
    // A draining task that this step has not tried to stop may be returned to service at the end of the step.
    let is_serving = |other: &Task| would_accept_connections(other) && !draft.draining.contains(&other.id);
    let others = draft.state.tasks_of_service(task.plan.service);
    others
        .filter(|other| other.id != task.id)
        .filter_map(|other| draft.task(other.id))
        .any(|other| is_serving(other) && is_reachable(draft.state, other))
}

/// Returns the senders that have not acknowledged the log entry with the drain mark. If the mark is not
/// committed yet, these are all senders.
fn unacked(state: &State, seen: Option<&Seen>, task: &Task) -> Vec<NodeId> {
    let draining_task = state
        .task(task.id)
        .filter(|stored| stored.plan.connection_drain.is_some());
    let senders = senders(state, task);
    match (draining_task, seen) {
        (Some(draining_task), Some(seen)) => seen
            .lagging(senders, draining_task.meta.changed_at)
            .take(UNACKED_MAX)
            .collect(),
        _ => senders.into_iter().take(UNACKED_MAX).collect(),
    }
}

impl Draft<'_> {
    /// Advances the drain of a task, and returns whether the task may be stopped now.
    pub(super) fn advance_drain(&mut self, id: TaskId) -> bool {
        let Some(task) = self.shared_task(id).cloned() else {
            return true;
        };
        let must_wait = match &task.plan.connection_drain {
            None => self.begin_drain(&task),
            Some(drain) => self.continue_drain(&task, drain),
        };
        if must_wait {
            self.draining.insert(id);
        }
        !must_wait
    }

    /// Marks a task as draining if it needs a drain, and returns whether it does.
    fn begin_drain(&mut self, task: &Task) -> bool {
        let needs_drain = accepts_connections(task)
            && is_reachable(self.state, task)
            && !senders(self.state, task).is_empty()
            && has_other_endpoint(self, task);
        if needs_drain {
            self.set_drain(task.id, self.now, None, Vec::new());
        }
        needs_drain
    }

    /// Waits for the acknowledgements and then for the drain period. Returns whether the drain is unfinished.
    fn continue_drain(&mut self, task: &Task, drain: &ConnectionDrain) -> bool {
        let (state, now) = (self.state, self.now);
        if !would_accept_connections(task) || !is_reachable(state, task) {
            return false;
        }
        let mut unacked = unacked(state, self.seen, task);
        if let Some(acked_at) = drain.acked_at {
            let service = state.service(task.plan.service);
            let drain_ms = service.and_then(|service| service.settings.drain_ms);
            let drained_at = acked_at + drain_ms.unwrap_or(DEFAULT_DRAIN_MS);
            if drained_at > now {
                self.wake_by(drained_at);
                return true;
            }
            // A node may have reconnected with an outdated view during the drain period. Wait for it too.
            unacked.retain(|node| !drain.unacked.contains(node));
        }
        let ack_deadline = drain.since + state.cluster_spec().ack_timeout_ms;
        if !unacked.is_empty() && ack_deadline > now {
            self.unacked.insert(task.id);
            self.wake_by(ack_deadline);
            return true;
        }
        if drain.acked_at.is_none() {
            // Start the drain period, and record the nodes that timed out.
            self.set_drain(task.id, drain.since, Some(now), unacked);
            return true;
        }
        false
    }

    fn set_drain(&mut self, id: TaskId, since: Timestamp, acked_at: Option<Timestamp>, unacked: Vec<NodeId>) {
        if let Some(task) = self.task_mut(id) {
            task.plan.connection_drain = Some(Box::new(ConnectionDrain {
                since,
                acked_at,
                unacked,
            }));
        }
    }

    /// Cancels the drain of a task that this step has not tried to stop, so that it receives connections
    /// again.
    pub(crate) fn cancel_drain(&mut self, id: TaskId) {
        let is_draining = self
            .task(id)
            .is_some_and(|task| task.plan.connection_drain.is_some());
        let stop_requested = self.draining.contains(&id);
        if is_draining
            && !stop_requested
            && let Some(task) = self.task_mut(id).filter(|task| task.plan.desired.wants_to_run())
        {
            task.plan.connection_drain = None;
        }
    }
}
