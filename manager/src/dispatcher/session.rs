//! One agent's session: receives task reports and sends assignments, until the agent disconnects or this
//! manager loses leadership.
//!
//! The agent opens the stream with a hello. The leader responds with a welcome and the node's complete
//! assignment set: its tasks and networks. After that, new log entries update the set, and the leader sends
//! only the difference. The session also carries commands from API handlers, and verdicts: the decisions to
//! keep or remove containers that the node was not assigned.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use shoal_core::dispatcher::assignment::{AssignmentSet, assignments_for};
use shoal_core::dispatcher::change_set::ChangeSet;
use shoal_core::dispatcher::liveness::HeartbeatPolicy;
use shoal_core::seen::Seen;
use shoal_core::state::{EventBatch, Object, State, StateEvent};
use shoal_identity::{Caller, Role};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, SessionId};
use shoal_proto::ingress::IngressUpdate;
use shoal_proto::wire::{self, session_down::Message};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tonic::{Status, Streaming};

use super::Dispatcher;
use super::assignments::{complete, incremental};
use super::handshake::{self, Hello};
use super::inbox::Inbox;
use super::sessions::{AgentInstance, AssignmentUpdate};
use crate::ca::rotation;
use crate::commit::Store;
use crate::rpc::{ResponseQueue, ResponseStream};

/// Number and size of the outgoing messages buffered for a slow agent.
const SEND_BUFFER: usize = 16;
const SEND_BUFFER_BYTES: u32 = 4 * 1024 * 1024;
/// Time that a redirect waits for a new leader to become known.
const REDIRECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Target rate of assignment updates across all sessions. It holds until the per-session interval reaches its
/// maximum.
const UPDATES_PER_S: f64 = 1_000.0;
const UPDATE_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Interval of the updates while a proxy gives notice of its removal, which ends with time alone.
const LEAVING_INTERVAL: Duration = Duration::from_secs(1);

/// Sender for messages to the agent. They are boxed because a channel allocates space for 32 messages at a
/// time.
type SessionSender = ResponseQueue<Box<Message>>;

/// Starts a session, or redirects the agent if this manager is not the leader.
pub(super) async fn open(
    dispatcher: &Arc<Dispatcher>,
    caller: &Caller,
    node: NodeId,
    mut inbound: Streaming<wire::SessionUp>,
) -> Result<ResponseStream<wire::SessionDown>, Status> {
    let leader_term = dispatcher.store.leader.watch_term();
    if leader_term.borrow().is_none() {
        return Ok(redirect_stream(dispatcher).await);
    }
    let hello = handshake::receive_hello(caller, &mut inbound).await?;

    // Register the session. This fails if another agent has a live session for the node.
    let state = dispatcher.store.state();
    let now = dispatcher.store.leader.now();
    let session = dispatcher.store.with_ids(|ids| ids.session(now));
    let instance = AgentInstance {
        address: caller.address,
        machine: hello.description.machine,
        boot_id: hello.boot_id.clone(),
    };
    let liveness_timeout = Duration::from_millis(HeartbeatPolicy::of(&state).timeout_ms());
    let commands = dispatcher
        .sessions
        .register(node, session, instance, liveness_timeout)?;
    let registration = SessionRegistration {
        dispatcher: dispatcher.clone(),
        node,
        session,
    };

    // Record the session in the Raft log and in the leader's memory.
    let epoch = handshake::record_arrival(dispatcher, node, &hello).await?;
    let opened = dispatcher
        .store
        .leader
        .with_seen(|seen, now| seen.session_opened(node, session, epoch, now));
    if opened.is_none() {
        return Ok(redirect_stream(dispatcher).await);
    }
    dispatcher.store.leader.wake();
    dispatcher.store.raft.record_new_session();
    let warnings = handshake::warnings(&state, node, &hello.description, |other| other != node);
    for warning in &warnings {
        tracing::warn!("{warning}");
    }

    // Serve the session in its own task.
    let (out, down) = SessionSender::new(SEND_BUFFER, SEND_BUFFER_BYTES, |message| message.encoded_len());
    let inbox = Inbox {
        dispatcher: dispatcher.clone(),
        node,
        session,
        epoch,
        applied_version: hello.applied_version,
        description: hello.description.clone(),
        abridged: BTreeMap::new(),
    };
    let agent_session = Box::new(AgentSession::new(inbox, out, registration, leader_term));
    tracing::info!(node = hello.description.hostname, node_id = %node, %session, epoch, "session started");
    tokio::spawn(agent_session.run(Box::new(hello), warnings, inbound, commands));
    Ok(down.map_ok(|message| wrap(*message)).boxed())
}

/// Waits until this manager is no longer the leader of `term`.
async fn term_ended(leader_term: &mut watch::Receiver<Option<u64>>, term: Option<u64>) {
    // An error means that the leader task has stopped, which also ends the term.
    let _changed = leader_term.wait_for(|current| *current != term).await;
}

/// Returns the minimum interval between two updates of one session.
///
/// Every log entry wakes every session, so the interval grows with the number of sessions. A busy cluster
/// then sends each agent fewer, larger messages, while an idle cluster still sends immediately.
fn update_interval(sessions: usize) -> Duration {
    Duration::from_secs_f64(sessions as f64 / UPDATES_PER_S).min(UPDATE_INTERVAL_MAX)
}

/// Waits until `not_before`, and then until the applied index has changed.
async fn changed_after(
    not_before: Instant,
    applied: &mut watch::Receiver<u64>,
) -> Result<(), watch::error::RecvError> {
    if Instant::now() < not_before {
        tokio::time::sleep_until(not_before).await;
    }
    applied.changed().await
}

/// A session's registration in `Sessions`. Dropping it unregisters the session and notifies the leader.
struct SessionRegistration {
    dispatcher: Arc<Dispatcher>,
    node: NodeId,
    session: SessionId,
}

impl Drop for SessionRegistration {
    fn drop(&mut self) {
        let Self {
            dispatcher,
            node,
            session,
        } = &*self;
        dispatcher.sessions.unregister(*node, *session);
        let closed = dispatcher
            .store
            .leader
            .with_seen(|seen, _| seen.session_closed(*node, *session));
        if closed.is_some() {
            dispatcher.store.leader.wake();
        }
    }
}

/// Builds a redirect to the leader. Waits briefly for a new leader, so that the agent does not have to search
/// for it.
async fn redirect(dispatcher: &Dispatcher) -> Message {
    let mut leadership = dispatcher.store.raft.leadership();
    let own_id = dispatcher.store.raft.id();
    let other_leader = leadership.wait_for(|current| {
        current
            .leader
            .as_ref()
            .is_some_and(|leader| leader.raft_id != own_id)
    });
    let result = tokio::time::timeout(REDIRECT_TIMEOUT, other_leader).await;
    let leader = result
        .ok()
        .and_then(Result::ok)
        .and_then(|current| current.leader.clone());
    Message::Redirect(wire::Redirect {
        leader: leader.map(|leader| leader.address).unwrap_or_default(),
    })
}

async fn redirect_stream(dispatcher: &Dispatcher) -> ResponseStream<wire::SessionDown> {
    futures::stream::iter([Ok(wrap(redirect(dispatcher).await))]).boxed()
}

fn wrap(message: Message) -> wire::SessionDown {
    wire::SessionDown {
        message: Some(message),
    }
}

/// The reason that a session ends.
enum SessionEnd {
    Disconnected,
    /// This manager lost leadership or is shutting down. The agent receives a redirect.
    Redirect,
    /// The node was removed from the cluster. The agent receives `Removed`.
    NodeRemoved,
    /// The agent receives this error.
    Failed(Status),
}

/// Returns whether the entries change a node or the cluster object. `None` means that the entries are
/// unknown, and counts as a change.
fn changes_node_or_cluster(entries: Option<&[Arc<EventBatch>]>) -> bool {
    let is_relevant = |event: &StateEvent| matches!(event.object(), Object::Node(_) | Object::Cluster(_));
    entries.is_none_or(|entries| entries.iter().flat_map(|batch| batch.general()).any(is_relevant))
}

/// The state of the task that serves one session.
struct AgentSession {
    inbox: Inbox,
    out: SessionSender,
    registration: SessionRegistration,
    leader_term: watch::Receiver<Option<u64>>,
    /// The leadership term in which the session started.
    term: Option<u64>,
    /// The node's current assignments, from which incremental updates are computed.
    set: AssignmentSet,
    /// The log index up to which changes have been processed.
    processed_index: u64,
    /// The manager addresses that were last sent to the agent.
    sent_managers: Vec<String>,
    /// Digest of the root certificates for which the agent was last sent `Renew`.
    renewal_roots: Option<Digest>,
    sent_ingress: Option<Arc<IngressUpdate>>,
}

impl AgentSession {
    fn new(
        inbox: Inbox,
        out: SessionSender,
        registration: SessionRegistration,
        leader_term: watch::Receiver<Option<u64>>,
    ) -> Self {
        let state = inbox.dispatcher.store.state();
        let set = assignments_for(&state, inbox.node);
        let term = *leader_term.borrow();
        let processed_index = state.index();
        Self {
            inbox,
            out,
            registration,
            leader_term,
            term,
            set,
            processed_index,
            sent_managers: Vec::new(),
            renewal_roots: None,
            sent_ingress: None,
        }
    }

    /// Serves the session until it ends, then sends the agent a final message with the reason.
    ///
    /// The leader holds this future for every node. Its large, short-lived parts are boxed to keep it small.
    async fn run(
        mut self: Box<Self>,
        hello: Box<Hello>,
        warnings: Vec<String>,
        mut inbound: Streaming<wire::SessionUp>,
        mut commands: mpsc::Receiver<Box<Message>>,
    ) {
        let end = match Box::pin(self.begin(*hello, warnings)).await {
            Ok(()) => self.serve(&mut inbound, &mut commands).await,
            Err(end) => end,
        };
        Box::pin(self.finish(end)).await;
    }

    async fn finish(self, end: SessionEnd) {
        let node = &self.inbox.description.hostname;
        let session = self.inbox.session;
        let (reason, final_message) = match end {
            SessionEnd::Disconnected => ("the agent disconnected", None),
            SessionEnd::Redirect => (
                "redirected to another manager",
                Some(Ok(redirect(&self.inbox.dispatcher).await)),
            ),
            SessionEnd::NodeRemoved => {
                let message = format!("node {node} was removed from the cluster");
                (
                    "the node was removed",
                    Some(Ok(Message::Removed(wire::Removed { message }))),
                )
            }
            SessionEnd::Failed(status) => {
                tracing::warn!(%node, %session, "session failed: {}", status.message());
                ("an error occurred", Some(Err(status)))
            }
        };
        tracing::info!(%node, %session, reason, "session ended");
        if let Some(message) = final_message {
            // The send fails only if the agent has already disconnected.
            let _disconnected = self.out.send(message.map(Box::new)).await;
        }
        drop(self.registration);
    }

    /// Sends the opening messages: the welcome, the manager addresses, the complete assignments, and the
    /// verdicts on the tasks in `hello`.
    async fn begin(&mut self, hello: Hello, warnings: Vec<String>) -> Result<(), SessionEnd> {
        let (node, session) = (self.inbox.node, self.inbox.session);
        let state = self.store().state();
        let heartbeat_period_ms = HeartbeatPolicy::of(&state).period_ms;
        let set_period = |seen: &mut Seen, _| seen.set_heartbeat_period(node, session, heartbeat_period_ms);
        // A superseded session finds out at its first heartbeat, so the error can be ignored.
        let _superseded = self.store().leader.with_seen(set_period);
        let welcome = wire::Welcome {
            session_id: session.to_string(),
            epoch: self.inbox.epoch,
            heartbeat_period_ms,
            cluster_id: self.store().cluster.to_string(),
            node_id: node.to_string(),
            warnings,
        };
        self.send(Message::Welcome(welcome)).await?;
        self.send_managers().await?;
        self.send_renew(&state).await?;
        let verdicts = self
            .inbox
            .handle_full_report(hello.reports)
            .await
            .map_err(SessionEnd::Failed)?;
        self.send_ingress(&state).await?;
        let assignments = complete(&self.set, self.agent_level());
        self.send(Message::Assignments(assignments)).await?;
        self.record_update(AssignmentUpdate::Sent(self.set.index));
        match verdicts {
            Some(verdicts) => self.send(Message::Verdicts(verdicts)).await,
            None => Ok(()),
        }
    }

    /// Handles agent messages, applied entries and commands until the session ends.
    async fn serve(
        &mut self,
        inbound: &mut Streaming<wire::SessionUp>,
        commands: &mut mpsc::Receiver<Box<Message>>,
    ) -> SessionEnd {
        let mut applied = self.store().machine.applied();
        let stop = self.inbox.dispatcher.stop.clone();
        let mut leader_term = self.leader_term.clone();
        // All sessions share these two signals, so subscribing in every iteration would contend for their locks.
        let mut ended = pin!(stop.run_until_cancelled(term_ended(&mut leader_term, self.term)));
        // Process the entries that were applied since the initial set was built.
        applied.mark_changed();
        let mut not_before = Instant::now();
        loop {
            let is_leaving = self.sent_ingress.as_ref().is_some_and(|sent| sent.is_leaving);
            let work = tokio::select! {
                up = inbound.message() => self.handle_message(up).boxed(),
                changed = changed_after(not_before, &mut applied) => match changed {
                    Ok(()) => {
                        not_before = Instant::now() + update_interval(self.inbox.dispatcher.sessions.count());
                        self.send_updates().boxed()
                    }
                    Err(_) => return SessionEnd::Disconnected,
                },
                () = sleep_until(not_before + LEAVING_INTERVAL), if is_leaving => {
                    not_before = Instant::now();
                    self.send_updates().boxed()
                }
                command = commands.recv() => self.forward_command(command.map(|command| *command)).boxed(),
                _ = &mut ended => return SessionEnd::Redirect,
                () = self.out.closed() => return SessionEnd::Disconnected,
            };
            if let Err(end) = work.await {
                return end;
            }
        }
    }

    async fn handle_message(
        &mut self,
        up: Result<Option<wire::SessionUp>, Status>,
    ) -> Result<(), SessionEnd> {
        let message = match up {
            Ok(Some(up)) => up.message,
            Ok(None) => return Err(SessionEnd::Disconnected),
            Err(status) => {
                tracing::debug!(
                    error = status.message(),
                    "the stream of an agent's session failed"
                );
                return Err(SessionEnd::Disconnected);
            }
        };
        match self
            .inbox
            .handle_message(message)
            .await
            .map_err(SessionEnd::Failed)?
        {
            Some(verdicts) => self.send(Message::Verdicts(verdicts)).await,
            None => Ok(()),
        }
    }

    /// Sends a queued command to the agent. `None` means that another session has replaced this one.
    async fn forward_command(&mut self, command: Option<Message>) -> Result<(), SessionEnd> {
        match command {
            Some(command) => self.send(command).await,
            None => Err(SessionEnd::Failed(Status::already_exists(format!(
                "this session was replaced by another session of node {}",
                self.inbox.description.hostname
            )))),
        }
    }

    /// Processes newly applied entries and sends the resulting changes to the agent.
    async fn send_updates(&mut self) -> Result<(), SessionEnd> {
        // Read the state before the events. The events then cover the whole state, unless an entry is being
        // applied at this moment.
        let state = self.store().state();
        let new_events = self.store().machine.events().all_since(self.processed_index);
        if new_events
            .as_ref()
            .is_some_and(|(last_index, _)| *last_index < state.index())
        {
            // The missing events are about to be published, which triggers another call.
            return Ok(());
        }
        let entries = new_events.as_ref().map(|(_, entries)| entries.as_slice());
        if changes_node_or_cluster(entries) {
            if state.node(self.inbox.node).is_none() {
                return Err(SessionEnd::NodeRemoved);
            }
            self.send_managers().await?;
            self.send_renew(&state).await?;
            self.inbox.store_description().await.map_err(SessionEnd::Failed)?;
            self.inbox.store_abridged().await.map_err(SessionEnd::Failed)?;
        }
        if let Some(verdicts) = self.inbox.verdicts_for_former_strays(&state) {
            self.send(Message::Verdicts(verdicts)).await?;
        }
        // The agent acknowledges assignments only once its proxy follows the configuration that came before them.
        let needs_ack = self.send_ingress(&state).await?;
        self.processed_index = state.index();
        let Some(message) = self.next_assignments(&state, entries, needs_ack) else {
            self.record_update(AssignmentUpdate::Unchanged(self.processed_index));
            return Ok(());
        };
        // Record the update before sending it, because the agent may acknowledge it before this task runs
        // again.
        self.record_update(AssignmentUpdate::Sent(self.set.index));
        self.send(Message::Assignments(message)).await
    }

    /// Updates the node's assignment set. Returns the message for the agent, or `None` if the assignments are
    /// unchanged and need no acknowledgement.
    fn next_assignments(
        &mut self,
        state: &State,
        entries: Option<&[Arc<EventBatch>]>,
        needs_ack: bool,
    ) -> Option<wire::Assignments> {
        let old_incarnation = self.set.incarnation;
        let changes = entries.and_then(|entries| ChangeSet::from_batches(entries, &self.set.view));
        let difference = self.set.update(state, changes.as_ref());
        // The cluster was recovered or restored, so send the complete set instead of a difference.
        if self.set.incarnation != old_incarnation {
            return Some(complete(&self.set, self.agent_level()));
        }
        (needs_ack || !difference.is_empty()).then(|| incremental(&difference, self.agent_level()))
    }

    /// Records an assignment update, and passes the node's resulting acknowledged index to the leader.
    fn record_update(&self, update: AssignmentUpdate) {
        let (node, session) = (self.inbox.node, self.inbox.session);
        let acknowledged = self
            .inbox
            .dispatcher
            .sessions
            .record_update(node, session, update);
        // `seen` is the leader's in-memory record of each node's heartbeats and acknowledged index.
        let advanced = self.store().leader.with_seen(|seen, _| {
            let old_index = seen.node(node).map(|entry| entry.applied_index);
            let recorded = seen.acknowledge(node, session, acknowledged);
            recorded.is_ok() && old_index.is_some_and(|old_index| old_index < acknowledged)
        });
        if advanced == Some(true) {
            self.store().leader.notify_ack();
        }
    }

    /// Sends the manager addresses if they have changed.
    async fn send_managers(&mut self) -> Result<(), SessionEnd> {
        let managers = self.store().raft.voter_addresses();
        if managers == self.sent_managers {
            return Ok(());
        }
        self.sent_managers.clone_from(&managers);
        self.send(Message::Managers(wire::ManagerList { managers })).await
    }

    /// Sends the configuration of the node's proxy if it has changed. Returns whether a write may wait for that.
    async fn send_ingress(&mut self, state: &Arc<State>) -> Result<bool, SessionEnd> {
        let current = self
            .inbox
            .dispatcher
            .ingress
            .configuration(state, self.inbox.node);
        let is_sent = self
            .sent_ingress
            .as_ref()
            .is_some_and(|sent| Arc::ptr_eq(sent, &current) || (sent.is_leaving && *sent == current));
        if is_sent {
            return Ok(false);
        }
        let previous = self.sent_ingress.replace(current.clone()).unwrap_or_default();
        self.send(Message::Ingress((&current.abridged(&previous)).into()))
            .await?;
        Ok(current.settings.is_some()
            && (current.settings != previous.settings || current.password_files != previous.password_files))
    }

    /// Sends `Renew` if the agent lacks the current root certificates, once for each set of roots.
    async fn send_renew(&mut self, state: &State) -> Result<(), SessionEnd> {
        let target_roots = if let Some(cluster) = state.cluster()
            && let Some(node) = state.node(self.inbox.node)
            && rotation::needs_renewal(cluster, node, Role::Worker)
        {
            Some(rotation::roots_digest(cluster))
        } else {
            None
        };
        let already_sent = self.renewal_roots == target_roots;
        self.renewal_roots = target_roots;
        if already_sent || target_roots.is_none() {
            return Ok(());
        }
        self.send(Message::Renew(wire::Renew {})).await
    }

    async fn send(&self, message: Message) -> Result<(), SessionEnd> {
        self.out
            .send(Ok(Box::new(message)))
            .await
            .map_err(|_| SessionEnd::Disconnected)
    }

    /// Returns the newest feature level that the agent supports.
    fn agent_level(&self) -> u32 {
        self.inbox.description.level
    }

    fn store(&self) -> &Store {
        &self.inbox.dispatcher.store
    }
}
