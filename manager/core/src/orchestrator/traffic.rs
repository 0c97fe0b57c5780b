//! Connection draining: takes a task out of load balancing before it is stopped.
//!
//! 1. The task is marked as draining, which removes it from the nodes' network views.
//! 2. The leader waits until every node that could send traffic to the task has acknowledged the change, or
//!    until the ack timeout expires.
//! 3. Open connections get the service's drain period to finish.
//! 4. The task is stopped.
//!
//! The last task of a service that accepts connections is not drained. Other modules decide which tasks to
//! stop.

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::network::ingress_network;
use shoal_proto::node::{Node, NodeState};
use shoal_proto::service::{DRAIN_MS, Service};
use shoal_proto::task::{Leaving, Task};
use shoal_proto::time::Timestamp;

use super::draft::Draft;
use super::evict::is_lost;
use crate::dispatcher::seen::Seen;
use crate::dispatcher::view::{takes_connections, would_take_connections};
use crate::state::State;

/// Maximum number of unacknowledged nodes that are recorded on a task.
pub const UNHEARD_MAX: usize = 100;

/// The next action in draining a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Way {
    /// The task may be stopped now.
    Clear,
    /// Mark the task as draining.
    Mark,
    /// Wait for acknowledgements, at most until the given time.
    Unheard(Timestamp),
    /// Start the drain period. All nodes have acknowledged, except the listed ones, which timed out.
    Quiet(Vec<NodeId>),
    /// Let open connections finish until the given time.
    Drains(Timestamp),
}

/// Returns the next action in draining a task that should stop.
#[must_use]
pub fn way_out(draft: &Draft<'_>, task: &Task) -> Way {
    let state = draft.state;
    let Some(leaving) = &task.plan.leaving else {
        let goes = takes_connections(task) && answers(state, task) && has_senders(state, task);
        return if goes && another_takes_over(draft, task) {
            Way::Mark
        } else {
            Way::Clear
        };
    };
    let still_runs = would_take_connections(task) && answers(state, task);
    if !still_runs {
        return Way::Clear;
    }
    let service = state.service(task.plan.service);
    let drain_ms = service
        .and_then(|service| service.settings.drain_ms)
        .unwrap_or(DRAIN_MS);
    let until = leaving.since + state.cluster_spec().ack_timeout_ms;
    let mut unheard = unheard(state, draft.seen, task);
    let Some(quiet_since) = leaving.quiet_since else {
        return if unheard.is_empty() || until <= draft.now {
            Way::Quiet(unheard)
        } else {
            Way::Unheard(until)
        };
    };
    if quiet_since + drain_ms > draft.now {
        return Way::Drains(quiet_since + drain_ms);
    }
    // A node may have reconnected with an outdated view during the drain period. Wait for it too.
    unheard.retain(|node| !leaving.unheard.contains(node));
    if unheard.is_empty() || until <= draft.now {
        Way::Clear
    } else {
        Way::Unheard(until)
    }
}

/// Returns whether every node that could send traffic to a draining task has acknowledged the drain.
#[must_use]
pub fn is_known(state: &State, seen: &Seen, task: &Task) -> bool {
    unheard(state, Some(seen), task).is_empty()
}

/// Returns the ready nodes that could send traffic to a task.
///
/// If the service publishes ingress ports, these are all ready nodes. Otherwise they are the nodes with a
/// task on one of the task's networks, plus the nodes with an address block of an attachable network.
#[must_use]
pub fn senders(state: &State, task: &Task) -> BTreeSet<NodeId> {
    let publishes =
        |service: &Service| service.removed_at.is_none() && !service.settings.ingress_ports.is_empty();
    if task.plan.addresses.is_empty() {
        return BTreeSet::new();
    }
    let is_ready = |node: &Node| node.status.state == NodeState::Ready;
    let service = state.service(task.plan.service);
    if service.is_some_and(|service| publishes(service)) {
        let ready = state.nodes().filter(|node| is_ready(node));
        return ready.map(|node| node.id).collect();
    }
    let named = task.plan.addresses.iter().map(|(network, _)| *network);
    named
        .filter(|network| *network != ingress_network())
        .flat_map(|id| {
            let attachable = state.network(id).filter(|network| network.spec.attachable);
            let parts = attachable
                .into_iter()
                .flat_map(|network| network.blocks.keys().copied());
            state.carriers(id).chain(parts)
        })
        .filter(|id| state.node(*id).is_some_and(|node| is_ready(node)))
        .collect()
}

fn has_senders(state: &State, task: &Task) -> bool {
    !senders(state, task).is_empty()
}

/// Returns whether a task is on a node that exists and is not lost.
pub(super) fn answers(state: &State, task: &Task) -> bool {
    let node = task.plan.node.and_then(|node| state.node(node));
    node.is_some_and(|node| !is_lost(node))
}

/// Returns whether another task of the service can take the connections. If not, draining would only extend
/// the outage.
fn another_takes_over(draft: &Draft<'_>, task: &Task) -> bool {
    // A draining task that this step has not tried to stop may be returned to service at the end of the step.
    let stays = |other: &Task| would_take_connections(other) && !draft.leaves.contains(&other.id);
    let others = draft.state.tasks_of_service(task.plan.service);
    others
        .filter(|other| other.id != task.id)
        .filter_map(|other| draft.task(other.id))
        .any(|other| stays(other) && answers(draft.state, other))
}

/// Returns the senders that have not acknowledged the log entry with the drain mark. If the mark is not
/// committed yet, these are all senders.
fn unheard(state: &State, seen: Option<&Seen>, task: &Task) -> Vec<NodeId> {
    let marked = state.task(task.id).filter(|stored| stored.plan.leaving.is_some());
    let senders = senders(state, task);
    match (marked, seen) {
        (Some(marked), Some(seen)) => seen
            .lagging(senders, marked.meta.changed_at)
            .take(UNHEARD_MAX)
            .collect(),
        _ => senders.into_iter().take(UNHEARD_MAX).collect(),
    }
}

impl Draft<'_> {
    /// Advances the drain of a task, and returns whether the task may be stopped now.
    pub(super) fn may_stop(&mut self, id: TaskId) -> bool {
        let Some(task) = self.task(id) else {
            return true;
        };
        let way = way_out(self, task);
        if way != Way::Clear {
            self.leaves.insert(id);
        }
        match way {
            Way::Clear => return true,
            Way::Mark => {
                let since = self.now;
                self.mark(id, |_| Leaving {
                    since,
                    quiet_since: None,
                    unheard: Vec::new(),
                });
            }
            Way::Unheard(until) => {
                self.unheard.insert(id);
                self.wake_by(until);
            }
            Way::Quiet(unheard) => {
                let quiet_since = Some(self.now);
                self.mark(id, |before| Leaving {
                    quiet_since,
                    unheard,
                    ..before
                });
            }
            Way::Drains(until) => self.wake_by(until),
        }
        false
    }

    /// Cancels the drain of a task that this step has not tried to stop, so that it receives connections
    /// again.
    pub(super) fn stay(&mut self, id: TaskId) {
        let leaves = self.task(id).is_some_and(|task| task.plan.leaving.is_some());
        let asked = self.leaves.contains(&id);
        if leaves
            && !asked
            && let Some(task) = self.task_mut(id).filter(|task| task.plan.desired.wants_to_run())
        {
            task.plan.leaving = None;
        }
    }

    fn mark(&mut self, id: TaskId, how: impl FnOnce(Leaving) -> Leaving) {
        let since = self.now;
        if let Some(task) = self.task_mut(id) {
            let unmarked = Leaving {
                since,
                quiet_since: None,
                unheard: Vec::new(),
            };
            let before = task.plan.leaving.take().map_or(unmarked, |leaving| *leaving);
            task.plan.leaving = Some(Box::new(how(before)));
        }
    }
}
