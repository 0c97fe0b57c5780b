//! The table of open agent sessions, with at most one per node. It holds each session's command channel and
//! tracks which assignments the agent has applied.
//!
//! An assignment set holds a node's tasks and networks, and is identified by the log index at which it was
//! computed. The agent acknowledges a set in its heartbeats. Most log entries do not change a node's set and
//! cause no message, so an agent that has applied the latest set also counts as up to date with those
//! entries.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, SessionId, TaskId};
use shoal_proto::wire;
use tokio::sync::mpsc;
use tonic::Status;

/// Number of commands buffered for a busy session. Further commands are rejected.
pub(crate) const COMMAND_BUFFER: usize = 64;

/// This manager's open sessions, by node.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<NodeId, SessionEntry>>);

/// Identifies a running agent by its address, machine and boot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AgentInstance {
    pub(crate) address: Option<SocketAddr>,
    pub(crate) machine: Digest,
    pub(crate) boot_id: String,
}

#[derive(Debug)]
struct SessionEntry {
    session: SessionId,
    instance: AgentInstance,
    /// When the session was registered, or the agent last reported its applied index.
    last_seen_at: Instant,
    commands: mpsc::Sender<Box<wire::session_down::Message>>,
    /// Container names by task, for the tasks that were lost from the state in a recovery.
    strays: BTreeMap<TaskId, String>,
    /// Index of the latest assignment set sent.
    sent_index: u64,
    /// Index up to which that set is known to be unchanged.
    unchanged_until: u64,
    /// Index of the latest set that the agent has applied.
    applied_index: u64,
    /// Start of the agent's current period without progress. `None` if it has applied every set sent.
    behind_since: Option<Instant>,
}

impl Sessions {
    /// Registers a session and returns the receiver for its commands. Fails if the node has another live
    /// session.
    ///
    /// A session from the same machine, boot and IP address is a reconnect, and replaces the old session
    /// immediately.
    pub(super) fn register(
        &self,
        node: NodeId,
        session: SessionId,
        instance: AgentInstance,
        liveness_timeout: Duration,
    ) -> Result<mpsc::Receiver<Box<wire::session_down::Message>>, Status> {
        let mut sessions = self.lock();
        if let Some(entry) = sessions.get(&node) {
            let is_reconnect = entry.instance.machine == instance.machine
                && entry.instance.boot_id == instance.boot_id
                && entry.instance.address.map(|a| a.ip()) == instance.address.map(|a| a.ip());
            if !is_reconnect && entry.last_seen_at.elapsed() < liveness_timeout && !entry.commands.is_closed()
            {
                return Err(Status::already_exists(format!(
                    "node {node} already has a live session from {}, and this one is from {}: two hosts \
                 use the same identity; rejoin one of them with --reset",
                    format_address(entry.instance.address),
                    format_address(instance.address)
                )));
            }
        }
        let (commands, receiver) = mpsc::channel(COMMAND_BUFFER);
        let entry = SessionEntry {
            session,
            instance,
            last_seen_at: Instant::now(),
            commands,
            strays: BTreeMap::new(),
            sent_index: 0,
            unchanged_until: 0,
            applied_index: 0,
            behind_since: None,
        };
        sessions.insert(node, entry);
        Ok(receiver)
    }

    /// Removes the session, unless another one has replaced it.
    pub(super) fn unregister(&self, node: NodeId, session: SessionId) {
        let mut sessions = self.lock();
        if sessions.get(&node).is_some_and(|entry| entry.session == session) {
            sessions.remove(&node);
        }
    }

    pub(super) fn set_strays(&self, node: NodeId, session: SessionId, strays: BTreeMap<TaskId, String>) {
        self.update(node, session, |entry| entry.strays = strays);
    }

    /// Returns the container names, by task, for the node's tasks that were lost in a recovery or a restore.
    pub(crate) fn strays(&self, node: NodeId) -> BTreeMap<TaskId, String> {
        self.lock()
            .get(&node)
            .map(|entry| entry.strays.clone())
            .unwrap_or_default()
    }

    /// Records that a set was sent or is unchanged. Returns the index up to which the agent is up to date.
    pub(super) fn record_update(&self, node: NodeId, session: SessionId, update: AssignmentUpdate) -> u64 {
        let mut sessions = self.lock();
        let Some(entry) = sessions.get_mut(&node).filter(|entry| entry.session == session) else {
            return 0;
        };
        match update {
            AssignmentUpdate::Sent(index) => {
                entry.sent_index = index;
                entry.unchanged_until = index;
                entry.behind_since.get_or_insert_with(Instant::now);
            }
            AssignmentUpdate::Unchanged(index) => entry.unchanged_until = entry.unchanged_until.max(index),
        }
        entry.acknowledged()
    }

    /// Records that the agent has applied the set at `index`. Returns the index up to which the agent is up
    /// to date, or `None` if the session is not the node's current one.
    pub(super) fn record_applied(&self, node: NodeId, session: SessionId, index: u64) -> Option<u64> {
        let mut sessions = self.lock();
        let entry = sessions.get_mut(&node).filter(|entry| entry.session == session)?;
        entry.last_seen_at = Instant::now();
        let old_index = entry.applied_index;
        entry.applied_index = old_index.max(index.min(entry.sent_index));
        if entry.applied_index == entry.sent_index {
            entry.behind_since = None;
        } else if entry.applied_index > old_index {
            entry.behind_since = Some(Instant::now());
        }
        Some(entry.acknowledged())
    }

    /// Queues a command for a node's agent. Fails if the node has no session or its queue is full.
    pub(crate) fn send_command(
        &self,
        node: NodeId,
        command: wire::session_down::Message,
    ) -> Result<(), Status> {
        let commands = self.lock().get(&node).map(|entry| entry.commands.clone());
        let commands = commands.ok_or_else(|| {
            Status::failed_precondition(format!(
                "node {node} is not connected: if the leader has just changed, try again; otherwise check \
                 shoal-agent on that host, or run `shoal why {node}`"
            ))
        })?;
        commands.try_send(Box::new(command)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Status::resource_exhausted(format!(
                "node {node}: {COMMAND_BUFFER} commands are already queued for its agent"
            )),
            mpsc::error::TrySendError::Closed(_) => {
                Status::failed_precondition(format!("node {node} has just disconnected: try again"))
            }
        })
    }

    /// Returns the nodes that have made no progress on their assignments for longer than `limit`, each with
    /// that duration.
    pub(crate) fn lagging(&self, limit: Duration) -> Vec<(NodeId, Duration)> {
        let sessions = self.lock();
        let behind = sessions
            .iter()
            .filter_map(|(node, entry)| Some((*node, entry.behind_since?.elapsed())));
        behind.filter(|(_, lag)| *lag > limit).collect()
    }

    /// Returns the number of open sessions.
    pub(super) fn count(&self) -> usize {
        self.lock().len()
    }

    /// Returns whether the node has an open session with this manager.
    pub(crate) fn is_open(&self, node: NodeId) -> bool {
        self.lock()
            .get(&node)
            .is_some_and(|entry| !entry.commands.is_closed())
    }

    /// Changes the node's entry if `session` is its current session.
    fn update(&self, node: NodeId, session: SessionId, change: impl FnOnce(&mut SessionEntry)) {
        let mut sessions = self.lock();
        if let Some(entry) = sessions.get_mut(&node).filter(|entry| entry.session == session) {
            change(entry);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, SessionEntry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The result of processing a session's assignments up to a log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AssignmentUpdate {
    /// The set at this index was sent.
    Sent(u64),
    /// No message was sent, because the last set is still valid at this index.
    Unchanged(u64),
}

impl SessionEntry {
    /// Returns the index up to which the agent is up to date. Once it has applied the latest set, this
    /// includes the later indexes at which that set was unchanged.
    fn acknowledged(&self) -> u64 {
        if self.applied_index == self.sent_index && self.sent_index > 0 {
            self.unchanged_until
        } else {
            self.applied_index
        }
    }
}

fn format_address(address: Option<SocketAddr>) -> String {
    address.map_or_else(|| "an unknown address".to_owned(), |address| address.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_proto::digest::Digest;
    use shoal_proto::id::{NodeId, SessionId};
    use shoal_proto::time::Timestamp;

    use super::{AgentInstance, AssignmentUpdate, Sessions};

    const LONG_TIMEOUT: Duration = Duration::from_secs(60);

    impl Sessions {
        fn is_current(&self, node: NodeId, session: SessionId) -> bool {
            self.lock()
                .get(&node)
                .is_some_and(|entry| entry.session == session)
        }
    }

    /// Returns a node id and two session ids.
    fn ids() -> (NodeId, SessionId, SessionId) {
        let now = Timestamp::from_ms(1);
        (
            NodeId::new(now, 1),
            SessionId::new(now, 2),
            SessionId::new(now, 3),
        )
    }

    fn instance(address: &str, boot_id: &str) -> AgentInstance {
        AgentInstance {
            address: Some(address.parse().unwrap()),
            machine: Digest::of(b"m"),
            boot_id: boot_id.to_owned(),
        }
    }

    #[test]
    fn rejects_a_second_live_session_and_names_both_addresses() {
        let (node, first, second) = ids();
        let sessions = Sessions::default();
        let _commands = sessions
            .register(node, first, instance("10.0.0.1:1", "b"), LONG_TIMEOUT)
            .unwrap();
        let error = sessions
            .register(node, second, instance("10.0.0.2:2", "b"), LONG_TIMEOUT)
            .unwrap_err();
        assert!(error.message().contains("10.0.0.1:1") && error.message().contains("10.0.0.2:2"));
        assert!(sessions.is_current(node, first));
    }

    #[test]
    fn replaces_the_session_on_reconnect_or_timeout() {
        let (node, first, second) = ids();
        let sessions = Sessions::default();
        let _original = sessions
            .register(node, first, instance("10.0.0.1:1", "b"), LONG_TIMEOUT)
            .unwrap();
        // A connection from the same IP address and boot is a reconnect.
        let _reconnected = sessions
            .register(node, second, instance("10.0.0.1:9", "b"), LONG_TIMEOUT)
            .unwrap();
        assert!(sessions.is_current(node, second) && !sessions.is_current(node, first));
        // Another agent takes over once the liveness timeout has passed.
        let _other_agent = sessions
            .register(node, first, instance("10.0.0.7:1", "c"), Duration::ZERO)
            .unwrap();
        assert!(sessions.is_current(node, first));
    }

    #[test]
    fn replaces_an_ended_session_immediately() {
        let (node, first, second) = ids();
        let sessions = Sessions::default();
        drop(
            sessions
                .register(node, first, instance("10.0.0.1:1", "b"), LONG_TIMEOUT)
                .unwrap(),
        );
        assert!(
            sessions
                .register(node, second, instance("10.0.0.2:2", "b"), LONG_TIMEOUT)
                .is_ok()
        );
    }

    #[test]
    fn acknowledged_index_advances_while_the_set_is_unchanged() {
        let (node, session, _) = ids();
        let sessions = Sessions::default();
        let _commands = sessions
            .register(node, session, instance("10.0.0.1:1", "b"), LONG_TIMEOUT)
            .unwrap();
        // Each call returns the acknowledged index. It stays 0 until the agent applies the set at index 7.
        assert_eq!(
            sessions.record_update(node, session, AssignmentUpdate::Sent(7)),
            0
        );
        assert_eq!(
            sessions.record_update(node, session, AssignmentUpdate::Unchanged(9)),
            0
        );
        // That set is still valid at 9 and at 12, so the agent is up to date with both.
        assert_eq!(sessions.record_applied(node, session, 7), Some(9));
        assert_eq!(
            sessions.record_update(node, session, AssignmentUpdate::Unchanged(12)),
            12
        );
        // With a newer set outstanding, only the applied index counts, and the node is lagging.
        assert_eq!(
            sessions.record_update(node, session, AssignmentUpdate::Sent(13)),
            7
        );
        assert_eq!(sessions.lagging(Duration::ZERO).len(), 1);
        assert!(sessions.lagging(LONG_TIMEOUT).is_empty());
        // An index above the latest set counts as that set's index.
        assert_eq!(sessions.record_applied(node, session, 99), Some(13));
        assert!(sessions.lagging(Duration::ZERO).is_empty());
    }
}
