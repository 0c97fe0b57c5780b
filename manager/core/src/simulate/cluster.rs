//! A simulated cluster: the real leader, a private copy of the state, and fake agents that respond instantly
//! and never fail. The clock jumps from one leader wake-up to the next.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, SessionId, TaskId};
use shoal_proto::object::Cause;
use shoal_proto::object::node::{Node, NodePlan, NodeState, NodeStatus};
use shoal_proto::object::release::CHECK_SLOT;
use shoal_proto::object::task::{DesiredState, Fault, Task, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;

use super::interruption::InterruptionWatch;
use super::{HORIZON_MS, STEPS_MAX};
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::seen::Seen;
use crate::state::{Change, Proposal, State, Transaction};

/// The time without a change after which the cluster counts as idle. An update that waits for capacity polls forever.
const QUIET_MS: u64 = 10 * 60_000;

/// The state, leader and agent sessions of a simulation.
pub(super) struct DryRunCluster {
    pub(super) state: State,
    pub(super) now: Timestamp,
    /// The time of the last change.
    pub(super) settled_at: Timestamp,
    pub(super) interruptions: InterruptionWatch,
    /// The leader's in-memory record of sessions and heartbeats.
    seen: Seen,
    leader: Leader,
    sessions: BTreeMap<NodeId, SessionId>,
    /// The state that the fake agents last processed.
    reported: State,
    wake_at: Option<Timestamp>,
    steps: usize,
}

impl DryRunCluster {
    /// Creates a simulation of `state` with an open session for every ready node.
    pub(super) fn new(state: &State, now: Timestamp, mut ids: IdSource) -> Self {
        let now = now.max(state.newest_time());
        let ready = state.nodes().filter(|node| node.status.state == NodeState::Ready);
        let sessions = ready.map(|node| (node.id, ids.session(now))).collect();
        let mut cluster = Self {
            state: state.clone(),
            now,
            settled_at: now,
            interruptions: InterruptionWatch::default(),
            seen: Seen::new(now),
            leader: Leader::new(ids),
            sessions,
            reported: State::default(),
            wake_at: None,
            steps: 0,
        };
        cluster.reset_sessions();
        cluster
    }

    /// Resets the leader's session table to the nodes in `sessions`.
    fn reset_sessions(&mut self) {
        self.seen = Seen::new(self.now);
        for (id, session) in &self.sessions {
            let epoch = self.state.node(*id).map_or(0, |node| node.status.epoch);
            self.seen.session_opened(*id, *session, epoch, self.now);
        }
    }

    /// Closes a node's session and marks the node as down, without waiting for a heartbeat timeout.
    pub(super) fn kill(&mut self, id: NodeId) {
        self.sessions.remove(&id);
        // Drop the node's heartbeats, which would make it ready again.
        self.reset_sessions();
        if let Some(node) = self.state.node(id) {
            self.apply(vec![marked_down(node, self.now)]);
        }
    }

    /// Edits a node's plan, and watches its services for interruptions.
    pub(super) fn change_node(&mut self, id: NodeId, edit: impl FnOnce(&mut NodePlan)) {
        let Some(node) = self.state.node(id) else {
            return;
        };
        self.interruptions.add_node(&self.state, id);
        let mut node = Node::clone(node);
        edit(&mut node.plan);
        let mut transaction = Transaction::new();
        transaction.put(node);
        self.apply(vec![transaction]);
    }

    /// Runs the leader and the agents until they are idle, without advancing the clock.
    pub(super) fn settle(&mut self) {
        while self.steps < STEPS_MAX && self.run_round() {}
    }

    /// Runs the simulation, advancing the clock. Returns `false` if it reaches the step or time limit before
    /// the cluster is idle.
    pub(super) fn run(&mut self) -> bool {
        let end = self.now + HORIZON_MS;
        loop {
            self.settle();
            let is_active = self.now.ms_since(self.settled_at) < QUIET_MS;
            let Some(at) = self.wake_at.filter(|_| is_active) else {
                return true;
            };
            if at > end || self.steps >= STEPS_MAX {
                return false;
            }
            self.now = at.max(self.now + 1);
        }
    }

    /// Runs one leader step and the agents' reports. Returns whether the round made progress.
    fn run_round(&mut self) -> bool {
        self.steps += 1;
        let index = self.state.index();
        for (node, session) in &self.sessions {
            // Ignore errors: an unknown session belongs to a node that no longer exists.
            let _ = self.seen.heartbeat(*node, *session, index, self.now);
        }
        let step = self.leader.step(&self.state, &self.seen, self.now);
        // Fake agents never miss a heartbeat, so ignore wake-ups for heartbeat deadlines.
        let immediate = step.wake_at.filter(|at| *at <= self.now);
        self.wake_at = immediate.or_else(|| self.leader.next_wake(self.now));
        let leader_wrote = self.apply(step.transactions);
        let reported = self.report();
        let is_due_again = self.wake_at.is_some_and(|at| at <= self.now);
        leader_wrote || reported || is_due_again || !step.heartbeat_requests.is_empty()
    }

    /// Applies the transactions as one log entry. Returns whether there were any.
    fn apply(&mut self, transactions: Vec<Transaction>) -> bool {
        if transactions.is_empty() {
            return false;
        }
        let proposal = Proposal::new(self.now, Cause::default(), transactions);
        self.state.apply(self.state.index() + 1, &proposal);
        self.interruptions.observe(&self.state);
        self.settled_at = self.now;
        true
    }

    /// Sends agent reports for all tasks in slots that changed. This includes tasks that wait for a
    /// predecessor. Returns whether there were any reports.
    fn report(&mut self) -> bool {
        let mut tasks: BTreeSet<TaskId> = BTreeSet::new();
        for task in self
            .state
            .tasks_since(&self.reported)
            .filter_map(|(old, new)| new.or(old))
        {
            let slot = self.state.tasks_of_slot(task.plan.service, task.plan.slot);
            tasks.extend(slot.map(|task| task.id));
        }
        self.reported = self.state.clone();
        let reports = tasks.into_iter().filter_map(|id| self.reported.task(id));
        let reports: Vec<Transaction> = reports.filter_map(|task| self.report_of(task)).collect();
        self.apply(reports)
    }

    /// Returns the status report that the task's agent would send, if any.
    fn report_of(&self, task: &Task) -> Option<Transaction> {
        let node = task.plan.node.filter(|node| self.sessions.contains_key(node))?;
        let status = TaskStatus {
            state: self.next_state(task)?,
            since: self.now,
            epoch: self.state.node(node)?.status.epoch,
            fault: Fault::None,
            container: task.status.container.clone(),
            ..TaskStatus::default()
        };
        let mut transaction = Transaction::new();
        transaction.change(Change::TaskStatus {
            task: task.id,
            node,
            status: Box::new(status),
        });
        Some(transaction)
    }

    /// Returns the next state that an agent would report for a task, or `None` if there is no change to
    /// report.
    fn next_state(&self, task: &Task) -> Option<TaskState> {
        let state = task.status.state;
        if state.is_terminal() {
            return None;
        }
        if !task.plan.desired.wants_to_run() {
            return Some(TaskState::Shutdown);
        }
        let predecessor = task.plan.inherits_from.and_then(|old| self.state.task(old));
        let is_blocked = predecessor.is_some_and(|old| !old.status.state.is_terminal());
        let next = if task.plan.desired == DesiredState::Ready || is_blocked {
            TaskState::Ready
        } else if task.plan.slot == CHECK_SLOT {
            TaskState::Complete
        } else {
            TaskState::Running
        };
        (state < next).then_some(next)
    }
}

/// Returns the transaction that marks a node as down.
pub(super) fn marked_down(node: &Node, now: Timestamp) -> Transaction {
    let status = NodeStatus {
        state: NodeState::Down,
        since: now,
        ..node.status.clone()
    };
    let mut transaction = Transaction::new();
    transaction.change(Change::NodeStatus {
        node: node.id,
        status: Box::new(status),
    });
    transaction
}
