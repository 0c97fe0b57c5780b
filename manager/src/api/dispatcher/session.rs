//! One agent's session: receives task reports and sends assignments, until the agent disconnects or this
//! manager loses leadership.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use shoal_core::dispatcher::assignment::{AssignmentSet, assignments_for};
use shoal_core::dispatcher::liveness::silence_max_ms;
use shoal_core::dispatcher::news::News;
use shoal_core::dispatcher::seen::Seen;
use shoal_core::state::{Batch, Event, Object, State};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, SessionId};
use shoal_proto::identity::{Caller, Role};
use shoal_proto::wire::{self, session_down::Message};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::Down;
use super::arrival::{self, Hello};
use super::assignments::{complete, increment};
use super::inbox::Inbox;
use super::sessions::{Place, Told};
use crate::api::Api;
use crate::ca::rotation;

/// Number of outgoing messages buffered for a slow agent.
const DOWN_MAX: usize = 16;
/// Time that a redirect waits for a new leader to become known.
const REDIRECT_WAIT: Duration = Duration::from_millis(1_500);

/// Target rate of assignment updates across all sessions. It holds until the per-session interval reaches its
/// maximum.
const FOLLOWS_PER_S: f64 = 1_000.0;
const FOLLOW_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Sender for messages to the agent. They are boxed because a channel allocates space for 32 messages at a
/// time.
type Out = mpsc::Sender<Result<Box<Message>, Status>>;

/// Starts a session, or redirects the agent if this manager is not the leader.
pub(super) async fn open(
    api: &Api,
    caller: &Caller,
    node: NodeId,
    mut from: Streaming<wire::SessionUp>,
) -> Result<Down<wire::SessionDown>, Status> {
    let leads = api.inner.leader.leads();
    if leads.borrow().is_none() {
        return Ok(redirected(api).await);
    }
    let hello = arrival::hello(caller, &mut from).await?;
    let state = api.inner.machine.state();
    let session = api.with_ids(|ids| ids.session(api.inner.leader.now()));
    let place = Place {
        address: caller.address,
        machine: hello.description.machine,
        boot_id: hello.boot_id.clone(),
    };
    let silence_max = Duration::from_millis(silence_max_ms(state.cluster_spec()));
    let orders = api.inner.sessions.enter(node, session, place, silence_max)?;
    let place = Held {
        api: api.clone(),
        node,
        session,
    };
    let epoch = arrival::announce(api, node, &hello).await?;
    let opened = api.inner.leader.hear(|seen, now| {
        seen.session_opened(node, session, epoch, now);
        now
    });
    let Some(now) = opened else {
        return Ok(redirected(api).await);
    };
    api.inner.leader.nudge();
    let warnings = arrival::warnings(&state, node, &hello, now);
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    api.inner.sessions.warn(node, session, warnings.clone());
    let (out, down) = mpsc::channel(DOWN_MAX);
    let inbox = Inbox {
        api: api.clone(),
        node,
        session,
        epoch,
        obeyed: hello.obeyed,
        description: hello.description.clone(),
    };
    let running = Session::new(inbox, out, place, leads);
    tracing::info!(%node, %session, epoch, hostname = hello.description.hostname, "session begins");
    tokio::spawn(running.run(Box::new(hello), warnings, from, orders));
    Ok(ReceiverStream::new(down)
        .map_ok(|message| wrapped(*message))
        .boxed())
}

/// Waits until this manager is no longer the leader of `term`.
async fn ended(leads: &mut watch::Receiver<Option<u64>>, term: Option<u64>) {
    // An error means that the leader task has stopped, which also ends the term.
    let _changed = leads.wait_for(|now| *now != term).await;
}

/// Returns the minimum interval between two updates of one session.
///
/// Every log entry wakes every session, so the interval grows with the number of sessions. A busy cluster
/// then sends each agent fewer, larger messages, while an idle cluster still sends immediately.
fn follow_interval(sessions: usize) -> Duration {
    Duration::from_secs_f64(sessions as f64 / FOLLOWS_PER_S).min(FOLLOW_INTERVAL_MAX)
}

async fn changed_from(
    not_before: Instant,
    applied: &mut watch::Receiver<u64>,
) -> Result<(), watch::error::RecvError> {
    if Instant::now() < not_before {
        tokio::time::sleep_until(not_before).await;
    }
    applied.changed().await
}

/// A session's registration in `Sessions`. Dropping it unregisters the session and notifies the leader.
struct Held {
    api: Api,
    node: NodeId,
    session: SessionId,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.api.inner.sessions.leave(self.node, self.session);
        let (node, session) = (self.node, self.session);
        if self
            .api
            .inner
            .leader
            .hear(|seen, _| seen.session_closed(node, session))
            .is_some()
        {
            self.api.inner.leader.nudge();
        }
    }
}

/// Builds a redirect to the leader. Waits briefly for a new leader, so that the agent does not have to search
/// for it.
async fn redirect(api: &Api) -> Message {
    let mut leadership = api.inner.raft.leadership();
    let me = api.inner.raft.id();
    let elsewhere = leadership.wait_for(|now| now.leader.as_ref().is_some_and(|leader| leader.raft_id != me));
    let known = tokio::time::timeout(REDIRECT_WAIT, elsewhere).await;
    let leader = known.ok().and_then(Result::ok).and_then(|now| now.leader.clone());
    Message::Redirect(wire::Redirect {
        leader: leader.map(|leader| leader.address).unwrap_or_default(),
    })
}

async fn redirected(api: &Api) -> Down<wire::SessionDown> {
    futures::stream::iter([Ok(wrapped(redirect(api).await))]).boxed()
}

fn wrapped(message: Message) -> wire::SessionDown {
    wire::SessionDown {
        message: Some(message),
    }
}

/// The reason that a session ends.
enum End {
    /// The agent disconnected.
    Gone,
    /// This manager lost leadership or is shutting down. The agent receives a redirect.
    Moved,
    /// The agent receives this final message.
    Last(Box<Message>),
    /// The agent receives this error.
    Refused(Status),
}

/// Returns whether the entries change a node or the cluster object. `None` means that the entries are
/// unknown, and counts as a change.
fn touches_members(entries: Option<&[Arc<Batch>]>) -> bool {
    let counts = |event: &Event| matches!(event.object(), Object::Node(_) | Object::Cluster(_));
    entries.is_none_or(|entries| entries.iter().flat_map(|batch| batch.general()).any(counts))
}

struct Session {
    inbox: Inbox,
    out: Out,
    place: Held,
    leads: watch::Receiver<Option<u64>>,
    term: Option<u64>,
    set: AssignmentSet,
    /// The log index up to which changes have been processed.
    upto: u64,
    managers: Vec<String>,
    /// Digest of the root certificates for which the agent was last sent `Renew`.
    roots: Option<Digest>,
}

impl Session {
    fn new(inbox: Inbox, out: Out, place: Held, leads: watch::Receiver<Option<u64>>) -> Self {
        let state = inbox.api.inner.machine.state();
        let set = assignments_for(&state, inbox.node);
        let term = *leads.borrow();
        let upto = state.index();
        Self {
            inbox,
            out,
            place,
            leads,
            term,
            set,
            upto,
            managers: Vec::new(),
            roots: None,
        }
    }

    async fn run(
        mut self,
        hello: Box<Hello>,
        warnings: Vec<String>,
        mut from: Streaming<wire::SessionUp>,
        mut orders: mpsc::Receiver<Box<Message>>,
    ) {
        // This future is large. Boxing it frees its memory once the session has started.
        let end = match Box::pin(self.begin(*hello, warnings)).await {
            Ok(()) => self.serve(&mut from, &mut orders).await,
            Err(end) => end,
        };
        let (node, session) = (self.inbox.node, self.inbox.session);
        let end = match end {
            End::Moved => End::Last(Box::new(redirect(self.api()).await)),
            other => other,
        };
        match end {
            End::Gone | End::Moved => tracing::info!(%node, %session, "session ended"),
            End::Last(message) => {
                tracing::info!(%node, %session, "session ends: {message:?}");
                // The send fails only if the agent has already disconnected.
                let _gone = self.out.send(Ok(message)).await;
            }
            End::Refused(status) => {
                tracing::warn!(%node, %session, "session ends: {}", status.message());
                let _gone = self.out.send(Err(status)).await;
            }
        }
        drop(self.place);
    }

    async fn begin(&mut self, hello: Hello, warnings: Vec<String>) -> Result<(), End> {
        let (node, session) = (self.inbox.node, self.inbox.session);
        let state = self.api().inner.machine.state();
        let heartbeat_period_ms = state.cluster_spec().heartbeat_period_ms;
        let told = |seen: &mut Seen, _| seen.told_period(node, session, heartbeat_period_ms);
        // A superseded session finds out at its first heartbeat, so the error can be ignored.
        let _superseded = self.api().inner.leader.hear(told);
        let welcome = wire::Welcome {
            session_id: session.to_string(),
            epoch: self.inbox.epoch,
            heartbeat_period_ms,
            cluster_id: self.api().inner.cluster.to_string(),
            node_id: node.to_string(),
            warnings,
        };
        self.send(Message::Welcome(welcome)).await?;
        self.send_managers().await?;
        self.send_renew(&state).await?;
        let verdicts = self
            .inbox
            .full_report(hello.reports)
            .await
            .map_err(End::Refused)?;
        let first = complete(&self.set, self.agent_level());
        self.send(Message::Assignments(first)).await?;
        self.told(Told::Sent(self.set.index));
        match verdicts {
            Some(verdicts) => self.send(Message::Verdicts(verdicts)).await,
            None => Ok(()),
        }
    }

    async fn serve(
        &mut self,
        from: &mut Streaming<wire::SessionUp>,
        orders: &mut mpsc::Receiver<Box<Message>>,
    ) -> End {
        let mut applied = self.api().inner.machine.applied();
        let stop = self.api().inner.stop.clone();
        let mut leads = self.leads.clone();
        let term = self.term;
        // Process the entries that were applied since the initial set was built.
        applied.mark_changed();
        let mut not_before = Instant::now();
        loop {
            let done = tokio::select! {
                up = from.message() => self.take(up).await,
                changed = changed_from(not_before, &mut applied) => match changed {
                    Ok(()) => {
                        not_before = Instant::now() + follow_interval(self.api().inner.sessions.count());
                        self.follow().await
                    }
                    Err(_) => Err(End::Gone),
                },
                order = orders.recv() => self.pass(order.map(|order| *order)).await,
                () = ended(&mut leads, term) => Err(End::Moved),
                () = stop.cancelled() => Err(End::Moved),
                () = self.out.closed() => Err(End::Gone),
            };
            if let Err(end) = done {
                return end;
            }
        }
    }

    async fn take(&mut self, up: Result<Option<wire::SessionUp>, Status>) -> Result<(), End> {
        let message = match up {
            Ok(Some(up)) => up.message,
            Ok(None) | Err(_) => return Err(End::Gone),
        };
        match self.inbox.take(message).await.map_err(End::Refused)? {
            Some(verdicts) => self.send(Message::Verdicts(verdicts)).await,
            None => Ok(()),
        }
    }

    async fn pass(&mut self, order: Option<Message>) -> Result<(), End> {
        match order {
            Some(order) => self.send(order).await,
            None => Err(End::Refused(Status::already_exists(format!(
                "another session of node {} took this one's place",
                self.inbox.node
            )))),
        }
    }

    /// Processes newly applied entries and sends the resulting changes to the agent.
    async fn follow(&mut self) -> Result<(), End> {
        // Read the state before the events. The events then cover the whole state, unless an entry is being
        // applied at this moment.
        let state = self.api().inner.machine.state();
        let since = self.api().inner.machine.all_since(self.upto);
        if since.as_ref().is_some_and(|(upto, _)| *upto < state.index()) {
            // The missing events are about to be published, which triggers another call.
            return Ok(());
        }
        let entries = since.as_ref().map(|(_, entries)| entries.as_slice());
        if touches_members(entries) {
            let node = self.inbox.node;
            if state.node(node).is_none() {
                let message = format!("node {node} was removed from the cluster");
                let removed = Message::Removed(wire::Removed { message });
                return Err(End::Last(Box::new(removed)));
            }
            self.send_managers().await?;
            self.send_renew(&state).await?;
            self.inbox.store_description().await.map_err(End::Refused)?;
            if let Some(verdicts) = self.inbox.purged(&state) {
                self.send(Message::Verdicts(verdicts)).await?;
            }
        }
        self.upto = state.index();
        let Some(message) = self.next_set(&state, entries) else {
            self.told(Told::Unchanged(self.upto));
            return Ok(());
        };
        // Record the update before sending it, because the agent may acknowledge it before this task runs
        // again.
        self.told(Told::Sent(self.set.index));
        self.send(Message::Assignments(message)).await
    }

    /// Updates the node's assignment set. Returns the message for the agent, or `None` if the assignments are
    /// unchanged.
    fn next_set(&mut self, state: &State, entries: Option<&[Arc<Batch>]>) -> Option<wire::Assignments> {
        let before = self.set.incarnation;
        let news = entries.and_then(|entries| News::of(entries, &self.set.view));
        let difference = self.set.follow(state, news.as_ref());
        if self.set.incarnation != before {
            return Some(complete(&self.set, self.agent_level()));
        }
        (!difference.is_empty()).then(|| increment(&difference, self.agent_level()))
    }

    /// Records an assignment update, and passes the node's resulting acknowledged index to the leader.
    fn told(&self, told: Told) {
        let (node, session) = (self.inbox.node, self.inbox.session);
        let acknowledged = self.api().inner.sessions.told(node, session, told);
        let moved = self.api().inner.leader.hear(|seen, _| {
            let before = seen.node(node).map(|known| known.applied_index);
            // This is not a real heartbeat. The zero timestamp leaves the node's last-seen time unchanged.
            let fed = seen.heartbeat(node, session, acknowledged, shoal_proto::time::Timestamp::ZERO);
            fed.is_ok() && before.is_some_and(|before| before < acknowledged)
        });
        if moved == Some(true) {
            self.api().inner.leader.acknowledged();
        }
    }

    async fn send_managers(&mut self) -> Result<(), End> {
        let managers = self.api().inner.raft.members().addresses();
        if managers == self.managers {
            return Ok(());
        }
        self.managers.clone_from(&managers);
        self.send(Message::Managers(wire::ManagerList { managers })).await
    }

    async fn send_renew(&mut self, state: &State) -> Result<(), End> {
        let both = state.cluster().zip(state.node(self.inbox.node));
        let behind = both.filter(|(cluster, node)| rotation::is_behind(cluster, node, Role::Worker));
        let wanted = behind.map(|(cluster, _)| rotation::wanted(cluster));
        if std::mem::replace(&mut self.roots, wanted) == wanted || wanted.is_none() {
            return Ok(());
        }
        self.send(Message::Renew(wire::Renew {})).await
    }

    async fn send(&self, message: Message) -> Result<(), End> {
        self.out.send(Ok(Box::new(message))).await.map_err(|_| End::Gone)
    }

    fn agent_level(&self) -> u32 {
        shoal_proto::level::of_peer(self.inbox.description.level)
    }

    fn api(&self) -> &Api {
        &self.inbox.api
    }
}
