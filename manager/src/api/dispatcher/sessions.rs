//! The table of open agent sessions, with at most one per node. It holds each session's command channel and
//! tracks which assignments the agent has applied.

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
pub(crate) const ORDERS_MAX: usize = 64;

/// This manager's open sessions, by node.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<NodeId, Live>>);

/// Identifies a running agent by its address, machine and boot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) address: Option<SocketAddr>,
    pub(crate) machine: Digest,
    pub(crate) boot_id: String,
}

#[derive(Debug)]
struct Live {
    session: SessionId,
    place: Place,
    heard_at: Instant,
    orders: mpsc::Sender<Box<wire::session_down::Message>>,
    warnings: Vec<String>,
    /// Container names by task, for the tasks that were lost from the state in a recovery.
    strays: BTreeMap<TaskId, String>,
    /// Index of the latest assignment set sent.
    sent: u64,
    /// Index up to which that set is known to be unchanged.
    current: u64,
    /// Index of the latest set that the agent has applied.
    carried_out: u64,
    /// Start of the agent's current period without progress. `None` if it has applied every set sent.
    behind_since: Option<Instant>,
}

impl Sessions {
    /// Registers a session and returns the receiver for its commands. Fails if the node has another live
    /// session.
    ///
    /// A session from the same machine, boot and IP address is a reconnect, and replaces the old session
    /// immediately.
    pub(super) fn enter(
        &self,
        node: NodeId,
        session: SessionId,
        place: Place,
        silence_max: Duration,
    ) -> Result<mpsc::Receiver<Box<wire::session_down::Message>>, Status> {
        let mut all = self.lock();
        if let Some(live) = all.get(&node) {
            let same = live.place.machine == place.machine
                && live.place.boot_id == place.boot_id
                && live.place.address.map(|a| a.ip()) == place.address.map(|a| a.ip());
            if !same && live.heard_at.elapsed() < silence_max && !live.orders.is_closed() {
                return Err(Status::already_exists(format!(
                    "node {node} has a live session from {}; this one comes from {}: two hosts use one identity, \
                     join one of them anew with --reset",
                    show(live.place.address),
                    show(place.address)
                )));
            }
        }
        let (orders, taken) = mpsc::channel(ORDERS_MAX);
        let heard_at = Instant::now();
        let warnings = Vec::new();
        all.insert(
            node,
            Live {
                session,
                place,
                heard_at,
                orders,
                warnings,
                strays: BTreeMap::new(),
                sent: 0,
                current: 0,
                carried_out: 0,
                behind_since: None,
            },
        );
        Ok(taken)
    }

    /// Removes the session, unless another one has replaced it.
    pub(super) fn leave(&self, node: NodeId, session: SessionId) {
        let mut all = self.lock();
        if all.get(&node).is_some_and(|live| live.session == session) {
            all.remove(&node);
        }
    }

    /// Returns whether `session` is the node's current session.
    #[cfg(test)]
    pub(super) fn holds(&self, node: NodeId, session: SessionId) -> bool {
        self.lock().get(&node).is_some_and(|live| live.session == session)
    }

    /// Stores the session's warnings for `cluster status`.
    pub(super) fn warn(&self, node: NodeId, session: SessionId, warnings: Vec<String>) {
        if let Some(live) = self.lock().get_mut(&node).filter(|live| live.session == session) {
            live.warnings = warnings;
        }
    }

    pub(super) fn note_strays(&self, node: NodeId, session: SessionId, strays: BTreeMap<TaskId, String>) {
        if let Some(live) = self.lock().get_mut(&node).filter(|live| live.session == session) {
            live.strays = strays;
        }
    }

    /// Returns the container names, by task, for the node's tasks that were lost in a recovery or a restore.
    pub(crate) fn strays(&self, node: NodeId) -> BTreeMap<TaskId, String> {
        self.lock()
            .get(&node)
            .map(|live| live.strays.clone())
            .unwrap_or_default()
    }

    /// Records that a set was sent or is unchanged. Returns the index up to which the agent is up to date.
    pub(super) fn told(&self, node: NodeId, session: SessionId, told: Told) -> u64 {
        let mut all = self.lock();
        let Some(live) = all.get_mut(&node).filter(|live| live.session == session) else {
            return 0;
        };
        match told {
            Told::Sent(index) => {
                (live.sent, live.current) = (index, index);
                live.behind_since.get_or_insert_with(Instant::now);
            }
            Told::Unchanged(index) => live.current = live.current.max(index),
        }
        live.acknowledged()
    }

    /// Records that the agent has applied the set at `index`. Returns the index up to which the agent is up
    /// to date, or `None` if the session is not the node's current one.
    pub(super) fn carried_out(&self, node: NodeId, session: SessionId, index: u64) -> Option<u64> {
        let mut all = self.lock();
        let live = all.get_mut(&node).filter(|live| live.session == session)?;
        live.heard_at = Instant::now();
        let before = live.carried_out;
        live.carried_out = before.max(index.min(live.sent));
        if live.carried_out == live.sent {
            live.behind_since = None;
        } else if live.carried_out > before {
            live.behind_since = Some(Instant::now());
        }
        Some(live.acknowledged())
    }

    /// Queues a command for a node's agent. Fails if the node has no session or its queue is full.
    pub(crate) fn order(&self, node: NodeId, word: wire::session_down::Message) -> Result<(), Status> {
        let orders = self.lock().get(&node).map(|live| live.orders.clone());
        let orders =
            orders.ok_or_else(|| Status::failed_precondition(format!("node {node} has no session here")))?;
        orders.try_send(Box::new(word)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Status::resource_exhausted(format!(
                "node {node}: {ORDERS_MAX} words wait for its agent already"
            )),
            mpsc::error::TrySendError::Closed(_) => {
                Status::failed_precondition(format!("the session of node {node} has just ended"))
            }
        })
    }

    /// Returns the nodes that have made no progress on their assignments for longer than `limit`, each with
    /// that duration.
    pub(crate) fn lagging(&self, limit: Duration) -> Vec<(NodeId, Duration)> {
        let all = self.lock();
        let behind = all
            .iter()
            .filter_map(|(node, live)| Some((*node, live.behind_since?.elapsed())));
        behind.filter(|(_, since)| *since > limit).collect()
    }

    /// Returns the warnings of all sessions.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.lock()
            .values()
            .flat_map(|live| live.warnings.clone())
            .collect()
    }

    /// Returns the number of open sessions.
    pub(super) fn count(&self) -> usize {
        self.lock().len()
    }

    /// Returns whether the node has an open session with this manager.
    pub(crate) fn is_open(&self, node: NodeId) -> bool {
        self.lock()
            .get(&node)
            .is_some_and(|live| !live.orders.is_closed())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Live>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The result of processing a session's assignments up to a log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Told {
    /// The set at this index was sent.
    Sent(u64),
    /// No message was sent, because the last set is still valid at this index.
    Unchanged(u64),
}

impl Live {
    /// Returns the index up to which the agent is up to date. Once it has applied the latest set, this
    /// includes the later indexes at which that set was unchanged.
    fn acknowledged(&self) -> u64 {
        if self.carried_out == self.sent && self.sent > 0 {
            self.current
        } else {
            self.carried_out
        }
    }
}

fn show(address: Option<SocketAddr>) -> String {
    address.map_or_else(|| "an unknown address".to_owned(), |address| address.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_proto::digest::Digest;
    use shoal_proto::id::{NodeId, SessionId};
    use shoal_proto::time::Timestamp;

    use super::{Place, Sessions, Told};

    const LONG: Duration = Duration::from_secs(60);

    fn ids() -> (NodeId, SessionId, SessionId) {
        let now = Timestamp::from_ms(1);
        (
            NodeId::new(now, 1),
            SessionId::new(now, 2),
            SessionId::new(now, 3),
        )
    }

    fn place(address: &str, boot_id: &str) -> Place {
        Place {
            address: Some(address.parse().unwrap()),
            machine: Digest::of(b"m"),
            boot_id: boot_id.to_owned(),
        }
    }

    #[test]
    fn a_second_live_session_of_one_node_is_refused_naming_both_addresses() {
        let (node, first, second) = ids();
        let sessions = Sessions::default();
        let _orders = sessions
            .enter(node, first, place("10.0.0.1:1", "b"), LONG)
            .unwrap();
        let error = sessions
            .enter(node, second, place("10.0.0.2:2", "b"), LONG)
            .unwrap_err();
        assert!(error.message().contains("10.0.0.1:1") && error.message().contains("10.0.0.2:2"));
        assert!(sessions.holds(node, first));
    }

    #[test]
    fn an_agent_that_comes_back_takes_its_own_place_and_a_silent_one_gives_it_up() {
        let (node, first, second) = ids();
        let sessions = Sessions::default();
        let _one = sessions
            .enter(node, first, place("10.0.0.1:1", "b"), LONG)
            .unwrap();
        let _two = sessions
            .enter(node, second, place("10.0.0.1:9", "b"), LONG)
            .unwrap();
        assert!(sessions.holds(node, second) && !sessions.holds(node, first));
        let _three = sessions
            .enter(node, first, place("10.0.0.7:1", "c"), Duration::ZERO)
            .unwrap();
        assert!(sessions.holds(node, first));
    }

    #[test]
    fn a_session_that_ended_frees_its_place_at_once() {
        let (node, first, second) = ids();
        let sessions = Sessions::default();
        drop(
            sessions
                .enter(node, first, place("10.0.0.1:1", "b"), LONG)
                .unwrap(),
        );
        assert!(
            sessions
                .enter(node, second, place("10.0.0.2:2", "b"), LONG)
                .is_ok()
        );
    }

    #[test]
    fn an_agent_that_has_carried_out_the_newest_set_is_up_to_date_while_that_says_it_all() {
        let (node, session, _) = ids();
        let sessions = Sessions::default();
        let _orders = sessions
            .enter(node, session, place("10.0.0.1:1", "b"), LONG)
            .unwrap();
        assert_eq!(sessions.told(node, session, Told::Sent(7)), 0);
        assert_eq!(sessions.told(node, session, Told::Unchanged(9)), 0);
        assert_eq!(sessions.carried_out(node, session, 7), Some(9));
        assert_eq!(sessions.told(node, session, Told::Unchanged(12)), 12);
        assert_eq!(sessions.told(node, session, Told::Sent(13)), 7);
        assert_eq!(sessions.lagging(Duration::ZERO).len(), 1);
        assert!(sessions.lagging(LONG).is_empty());
        assert_eq!(sessions.carried_out(node, session, 99), Some(13));
        assert!(sessions.lagging(Duration::ZERO).is_empty());
    }
}
