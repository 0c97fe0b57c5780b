//! The leader's in-memory record of agent sessions, heartbeats and task progress. It is not replicated: each
//! leader starts empty and fills it from the agents' full reports.
//!
//! Only six decisions may depend on it: node liveness, leases, witnesses, progress deadlines, a release's error rate,
//! and whether all nodes have acknowledged an index. If an entry is missing, the leader must wait.

mod hosts;
mod responses;
mod roll_call;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use shoal_proto::id::{NodeId, SessionId, TaskId};
use shoal_proto::ingress::IngressReport;
use shoal_proto::net::probe::{EncryptionProof, PathFault};
use shoal_proto::object::node::Node;
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

pub(crate) use self::hosts::HostFaults;
pub use self::responses::ReleaseResponses;
pub use self::roll_call::HeartbeatMark;
pub(crate) use self::roll_call::{RollCallSubject, RollCalls, Witnesses};
use crate::state::State;

/// The agent data received since this leader was elected. All times are in the leader's cluster time, which
/// only its monotonic clock advances. They are never stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seen {
    leader_since: Timestamp,
    last_reconnect_at: Timestamp,
    /// The number of heartbeats received from all nodes.
    heartbeats: u64,
    nodes: OrdMap<NodeId, SeenNode>,
    tasks: OrdMap<TaskId, TaskProgress>,
    /// The starts and ends that agents have reported, until they are committed.
    uncommitted: OrdMap<TaskId, TaskState>,
    unreachable_managers: Vec<NodeId>,
    pub(crate) faults: HostFaults,
    pub responses: ReleaseResponses,
}

/// The interval at which a decision that waits for a node's report checks for it.
pub(crate) const REPORT_POLL_MS: u64 = 250;

/// The session and heartbeat state of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenNode {
    /// The node's newest session.
    pub session: SessionId,
    pub epoch: u64,
    /// Whether the session is open.
    pub connection: SessionState,
    pub(crate) opened_at: Timestamp,
    /// Time of the last heartbeat, or of the session's start.
    pub last_heartbeat_at: Timestamp,
    /// The position of that heartbeat among those of all nodes. Zero before the session's first heartbeat.
    last_heartbeat_number: u64,
    /// When the node's Engine stopped responding. `None` while it responds.
    pub engine_unresponsive_since: Option<Timestamp>,
    /// The agent has reported its Engine's health in this session.
    pub has_engine_report: bool,
    /// The agent reported in this session that its host is shutting down.
    pub shutting_down: bool,
    /// The agent reported in this session that it exits while its tasks keep running.
    pub agent_stopping: bool,
    /// Index of the newest assignment set that the agent has applied.
    pub applied_index: u64,
    /// The heartbeat period last sent to the agent. If `None`, the cluster's setting applies.
    pub period_ms: Option<u64>,
    /// When this leader last granted leases to the node, in any session.
    leases_renewed_at: Option<Timestamp>,
    proxy: Option<IngressReport>,
}

/// Whether a session is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionState {
    Open,
    /// The session has ended. The node may still reconnect.
    Closed,
}

/// The health of a node's Docker Engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineHealth {
    /// The Engine responds.
    Responsive,
    /// The Engine does not respond.
    Unresponsive,
}

/// A task's progress between two replicated states.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskProgress {
    /// The reporting node.
    pub node: NodeId,
    /// `Accepted`, `Preparing` or `Starting`.
    pub state: TaskState,
    /// The agent's progress message.
    pub message: String,
    /// When the task entered this state.
    pub since: Timestamp,
    /// When the state or the message last changed.
    pub changed_at: Timestamp,
}

/// The reason that a message from an agent is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SeenError {
    /// The session was replaced by a newer one, or is unknown to this leader.
    #[error("session {session} of node {node} is stale or unknown: open a new session")]
    Stale {
        /// The session's node.
        node: NodeId,
        /// The rejected session.
        session: SessionId,
    },
}

impl Seen {
    /// Creates an empty record for a leader elected at `now`.
    pub fn new(now: Timestamp) -> Self {
        Self {
            leader_since: now,
            last_reconnect_at: now,
            heartbeats: 0,
            nodes: OrdMap::new(),
            tasks: OrdMap::new(),
            uncommitted: OrdMap::new(),
            unreachable_managers: Vec::new(),
            faults: HostFaults::default(),
            responses: ReleaseResponses::default(),
        }
    }

    /// Gives nodes and updates the deadlines that they would get from a leader elected at `now`.
    pub fn restart_deadlines(&mut self, now: Timestamp) {
        (self.leader_since, self.last_reconnect_at) = (now, now);
    }

    /// Records the nodes with a manager that does not respond to Raft.
    pub fn set_unreachable_managers(&mut self, nodes: Vec<NodeId>) {
        self.unreachable_managers = nodes;
    }

    /// Returns the nodes whose session state differs from that in `older`, at a cost that grows with their number.
    /// Returns `None` if the leader or the unreachable managers differ, which can affect nodes without a session.
    pub fn nodes_since<'a>(&'a self, older: &'a Self) -> Option<impl Iterator<Item = NodeId> + 'a> {
        let is_comparable = self.leader_since == older.leader_since
            && self.unreachable_managers == older.unreachable_managers;
        is_comparable.then(|| {
            older.nodes.diff(&self.nodes).map(|item| match item {
                DiffItem::Add(id, _) | DiffItem::Update { new: (id, _), .. } | DiffItem::Remove(id, _) => *id,
            })
        })
    }

    /// Returns whether the manager on `node` does not respond to Raft.
    pub fn is_manager_unreachable(&self, node: NodeId) -> bool {
        self.unreachable_managers.contains(&node)
    }

    /// Returns the time when this leader was elected.
    pub fn leader_since(&self) -> Timestamp {
        self.leader_since
    }

    /// Returns the last time that a node moved from an earlier leader to this one. Each node counts once, and
    /// new nodes do not count.
    pub fn last_reconnect_at(&self) -> Timestamp {
        self.last_reconnect_at
    }

    /// Returns a node's session state. `None` means that the node has not connected yet, and the caller must
    /// wait.
    pub fn node(&self, node: NodeId) -> Option<&SeenNode> {
        self.nodes.get(&node)
    }

    /// Returns all nodes that have connected to this leader, ordered by id.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &SeenNode)> {
        self.nodes.iter().map(|(id, seen)| (*id, seen))
    }

    /// Returns a task's unreplicated progress. `None` means that the stored status applies.
    pub fn progress(&self, task_id: TaskId) -> Option<&TaskProgress> {
        self.tasks.get(&task_id)
    }

    /// Returns whether an agent has reported the end of a task whose stored status may not show it yet.
    pub(crate) fn has_ended(&self, task_id: TaskId) -> bool {
        self.uncommitted
            .get(&task_id)
            .is_some_and(|state| state.is_terminal())
    }

    /// Returns whether a task on `node` may be running although its stored status does not show that.
    pub(crate) fn may_have_started(&self, task_id: TaskId, node: NodeId) -> bool {
        !self.is_reporting(node) || self.uncommitted.get(&task_id) == Some(&TaskState::Running)
    }

    /// Returns whether the node has an open session that is past its first heartbeat.
    pub(crate) fn is_reporting(&self, node: NodeId) -> bool {
        self.node(node)
            .is_some_and(|node| node.connection == SessionState::Open && node.last_heartbeat_number > 0)
    }

    /// Returns the time of the node's last heartbeat, if its session is still open.
    pub(crate) fn reported_at(&self, node: NodeId) -> Option<Timestamp> {
        let seen = self.node(node).filter(|_| self.is_reporting(node));
        seen.map(|node| node.last_heartbeat_at)
    }

    /// Records a new session, which replaces the node's previous one.
    pub fn session_opened(&mut self, node: NodeId, session: SessionId, epoch: u64, now: Timestamp) {
        let applied_index = self.nodes.get(&node).map_or(0, |before| before.applied_index);
        let connection = SessionState::Open;
        let seen = SeenNode {
            session,
            epoch,
            connection,
            opened_at: now,
            last_heartbeat_at: now,
            last_heartbeat_number: 0,
            engine_unresponsive_since: None,
            has_engine_report: false,
            shutting_down: false,
            agent_stopping: false,
            applied_index,
            period_ms: None,
            leases_renewed_at: self.nodes.get(&node).and_then(|before| before.leases_renewed_at),
            proxy: None,
        };
        self.faults.forget(node);
        // A new node's first session has epoch 1.
        if self.nodes.insert(node, seen).is_none() && epoch > 1 {
            self.last_reconnect_at = now;
        }
    }

    /// Records the end of a session. This does not mark the node down: it can reconnect until its heartbeat
    /// deadline.
    pub fn session_closed(&mut self, node: NodeId, session: SessionId) {
        if let Ok(seen) = self.current_session_mut(node, session) {
            seen.connection = SessionState::Closed;
            self.faults.forget(node);
        }
    }

    /// Records a heartbeat.
    ///
    /// Fails if `session` is not the node's newest session.
    pub fn heartbeat(
        &mut self,
        node: NodeId,
        session: SessionId,
        applied_index: u64,
        now: Timestamp,
    ) -> Result<(), SeenError> {
        let number = self.heartbeats + 1;
        let seen = self.current_session_mut(node, session)?;
        seen.last_heartbeat_at = seen.last_heartbeat_at.max(now);
        seen.last_heartbeat_number = number;
        self.heartbeats = number;
        self.acknowledge(node, session, applied_index)
    }

    /// Records the faults in a heartbeat of the node's current session.
    pub fn set_faults(&mut self, node: NodeId, paths: &[PathFault], clock_offset_ms: i64, now: Timestamp) {
        if self.is_reporting(node) {
            self.faults.record(node, paths, clock_offset_ms, now);
        }
    }

    /// Records at a heartbeat whether the node's stored description lists a problem.
    pub fn note_description(&mut self, node: &Node, now: Timestamp) {
        self.faults.record_description(node, now);
    }

    /// Records the proof in a heartbeat of the node's current session, after its faults.
    pub fn set_encryption_proof(&mut self, node: NodeId, proof: Option<EncryptionProof>) {
        match proof.filter(|_| self.is_reporting(node)) {
            Some(proof) => self.faults.proofs.insert(node, proof),
            None => self.faults.proofs.remove(&node),
        };
    }

    /// Records that a node's assignments are up to date at `applied_index`. This does not show that the node is alive.
    ///
    /// Fails if `session` is not the node's newest session.
    pub fn acknowledge(
        &mut self,
        node: NodeId,
        session: SessionId,
        applied_index: u64,
    ) -> Result<(), SeenError> {
        let seen = self.current_session_mut(node, session)?;
        seen.applied_index = seen.applied_index.max(applied_index);
        Ok(())
    }

    /// Records the heartbeat period sent to a node. The node's timeout is based on this value, so that a
    /// shorter period that the node has not yet received cannot make it time out.
    ///
    /// Fails if `session` is not the node's newest session.
    pub fn set_heartbeat_period(
        &mut self,
        node: NodeId,
        session: SessionId,
        period_ms: u64,
    ) -> Result<(), SeenError> {
        self.current_session_mut(node, session)?.period_ms = Some(period_ms);
        Ok(())
    }

    /// Records that a node's leases are renewed. Returns `false` if the node has not connected to this leader.
    pub(crate) fn record_lease_renewal(&mut self, node: NodeId, now: Timestamp) -> bool {
        let seen = self.nodes.get_mut(&node);
        seen.map(|seen| seen.leases_renewed_at = Some(now)).is_some()
    }

    /// Returns the latest time at which this or an earlier leader can have granted a lease to the node.
    pub(crate) fn leases_renewed_by(&self, node: NodeId) -> Timestamp {
        let renewed_at = self.node(node).and_then(|seen| seen.leases_renewed_at);
        renewed_at.unwrap_or(self.leader_since)
    }

    /// Records the health of a node's Engine.
    ///
    /// Fails if `session` is not the node's newest session.
    pub fn set_engine_health(
        &mut self,
        node: NodeId,
        session: SessionId,
        health: EngineHealth,
        now: Timestamp,
    ) -> Result<(), SeenError> {
        let seen = self.current_session_mut(node, session)?;
        seen.has_engine_report = true;
        seen.engine_unresponsive_since = match health {
            EngineHealth::Responsive => None,
            EngineHealth::Unresponsive => seen.engine_unresponsive_since.or(Some(now)),
        };
        Ok(())
    }

    /// Records that a node's host is shutting down. Only a new session clears this.
    ///
    /// Fails if `session` is not the node's newest session.
    pub fn host_shutdown(&mut self, node: NodeId, session: SessionId) -> Result<(), SeenError> {
        self.current_session_mut(node, session)?.shutting_down = true;
        Ok(())
    }

    /// Records that a node's agent exits while its tasks keep running. Only a new session clears this.
    ///
    /// Fails if `session` is not the node's newest session.
    pub fn agent_stopping(&mut self, node: NodeId, session: SessionId) -> Result<(), SeenError> {
        self.current_session_mut(node, session)?.agent_stopping = true;
        Ok(())
    }

    /// Records the status of a node's proxy, and counts its responses.
    ///
    /// Fails if `session` is not the node's newest session.
    pub fn set_proxy(
        &mut self,
        state: &State,
        node: NodeId,
        session: SessionId,
        mut report: IngressReport,
    ) -> Result<(), SeenError> {
        let responses = std::mem::take(&mut report.responses);
        self.current_session_mut(node, session)?.proxy = Some(report);
        for reported in responses {
            self.responses.record(state, reported);
        }
        Ok(())
    }

    /// Returns the last report of a node's proxy in its newest session.
    pub fn proxy(&self, node: NodeId) -> Option<&IngressReport> {
        self.node(node)?.proxy.as_ref()
    }

    /// Records a task's progress. A report of a replicated state clears the entry.
    ///
    /// Fails if `session` is not the node's newest session.
    pub fn set_progress(
        &mut self,
        task_id: TaskId,
        session: SessionId,
        progress: TaskProgress,
    ) -> Result<(), SeenError> {
        self.current_session_mut(progress.node, session)?;
        if progress.state >= TaskState::Running {
            self.uncommitted.insert(task_id, progress.state);
        }
        if !is_transient(progress.state) {
            self.tasks.remove(&task_id);
            return Ok(());
        }
        // A repeated report keeps the earlier times, so that it does not look like progress.
        let (mut since, mut changed_at) = (progress.since, progress.since);
        if let Some(before) = self
            .tasks
            .get(&task_id)
            .filter(|stored| stored.state == progress.state)
        {
            since = before.since;
            if before.message == progress.message {
                changed_at = before.changed_at;
            }
        }
        let progress = TaskProgress {
            since,
            changed_at,
            ..progress
        };
        self.tasks.insert(task_id, progress);
        Ok(())
    }

    /// Returns those of `nodes` that have not acknowledged the assignments at `index`, including nodes that
    /// have not connected.
    pub fn lagging<'a>(
        &'a self,
        nodes: impl IntoIterator<Item = NodeId> + 'a,
        index: u64,
    ) -> impl Iterator<Item = NodeId> + 'a {
        nodes
            .into_iter()
            .filter(move |node| self.node(*node).is_none_or(|seen| seen.applied_index < index))
    }

    /// Removes nodes and tasks that are no longer in the state, and the progress of terminal tasks.
    pub fn prune(&mut self, state: &State) {
        self.responses.prune(state);
        // Both are sorted by id, and a merge is faster than a lookup for each node.
        let mut known = state.nodes().map(|node| node.id).peekable();
        retain(&mut self.nodes, |id, _| {
            while known.next_if(|known| known < id).is_some() {}
            known.next_if_eq(id).is_some()
        });
        retain(&mut self.uncommitted, |id, reported| {
            let stored = state.task(*id).map(|task| task.status.state);
            stored.is_some_and(|stored| stored < *reported && !stored.is_terminal())
        });
        retain(&mut self.tasks, |id, progress| {
            state.task(*id).is_some_and(|stored| {
                !stored.status.state.is_terminal() && stored.plan.node == Some(progress.node)
            })
        });
    }

    /// Returns a node's entry. Fails if `session` is not the node's newest session.
    fn current_session_mut(&mut self, node: NodeId, session: SessionId) -> Result<&mut SeenNode, SeenError> {
        match self.nodes.get_mut(&node) {
            Some(seen) if seen.session == session => Ok(seen),
            _ => Err(SeenError::Stale { node, session }),
        }
    }
}

fn retain<K: Ord + Copy, V: Clone>(map: &mut OrdMap<K, V>, mut keep: impl FnMut(&K, &V) -> bool) {
    let gone: Vec<K> = map
        .iter()
        .filter(|(key, value)| !keep(key, value))
        .map(|(key, _)| *key)
        .collect();
    for key in gone {
        map.remove(&key);
    }
}

/// Returns whether `state` is reported to the leader but not replicated.
pub fn is_transient(state: TaskState) -> bool {
    matches!(
        state,
        TaskState::Accepted | TaskState::Preparing | TaskState::Starting
    )
}

#[cfg(test)]
mod tests;
