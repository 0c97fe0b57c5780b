//! Bulk connections, which carry the manager's requests to agents.
//!
//! Large responses use a second connection, so that they never delay heartbeats or task reports. Each node
//! has at most one shared bulk connection, which its agent opens when it receives `OpenBulk` on the session.
//! Requests are multiplexed over the connection and matched to their responses by number.
//!
//! An exchange has these steps, in which "down" is towards the agent and "up" is towards the manager:
//!
//! 1. The manager sends `OpenBulk` with a new `bulk_id`, unless the node already has a connection.
//! 2. The agent calls `Bulk`, and sends `Attach` with that id.
//! 3. The manager sends a request. The agent sends its response, if the request has one, and then `End`.
//!
//! The same call also opens pipes, which are dedicated connections for one streaming request each.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use shoal_proto::id::NodeId;
use shoal_proto::object::node::NodeState;
use shoal_proto::wire::bulk_down::Message as AgentRequest;
use shoal_proto::wire::bulk_up::Message as AgentResponse;
use shoal_proto::wire::{self, session_down};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::Dispatcher;
use super::pipe::PendingPipe;
use crate::names::with_names;
use crate::rpc::{ResponseStream, first_message};

/// Time limit for an agent to open the connection.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a request with a single response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after an election in which a request waits for the agent to connect to the new leader.
const RECONNECT_WAIT_MS: u64 = 10_000;
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of outgoing requests buffered per connection.
const REQUEST_BUFFER: usize = 64;
/// Maximum number of requests in flight per node.
const IN_FLIGHT_MAX: usize = 256;

/// A failed request to an agent. The caller names the node before the message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AgentError {
    #[error("its agent is not connected to the managers")]
    NoSession,
    #[error("its agent did not open a connection within {OPEN_TIMEOUT:?}")]
    NotOpened,
    #[error("its agent has reached the limit of {IN_FLIGHT_MAX} concurrent requests")]
    Busy,
    #[error("its agent disconnected")]
    Disconnected,
    #[error("its agent did not respond within {0:?}")]
    TimedOut(Duration),
    #[error("its agent sent an empty response")]
    EmptyResponse,
    #[error("unexpected response from the agent")]
    UnexpectedResponse,
    /// A failure that is known only as text, such as the error that an agent sends.
    #[error("{0}")]
    Failed(String),
}

/// The sending side of a bulk connection.
pub(super) type RequestSender = mpsc::Sender<Result<wire::BulkDown, Status>>;

/// The result of a request: the agent's response, if the request has one.
type RequestResult = Result<Option<AgentResponse>, AgentError>;

/// This manager's bulk connections.
#[derive(Debug, Default)]
pub(crate) struct BulkConnections(Mutex<BulkState>);

#[derive(Debug, Default)]
pub(super) struct BulkState {
    last_id: u64,
    connections: BTreeMap<NodeId, BulkConnection>,
    /// Pipes that agents have yet to open, by the id that the agent attaches with.
    pub(super) pipes: BTreeMap<u64, PendingPipe>,
}

impl BulkState {
    /// Returns an unused id for a connection, pipe or request.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// A node's shared bulk connection, either requested or open.
#[derive(Debug)]
struct BulkConnection {
    bulk_id: u64,
    /// The time until which the agent may open the connection. The request that waited for it may be cancelled earlier.
    open_by: Instant,
    /// Turns true when the agent opens the connection.
    open: watch::Sender<bool>,
    /// Sends requests to the agent. `None` until the agent opens the connection.
    down: Option<RequestSender>,
    requests: BTreeMap<u64, PendingRequest>,
}

/// A request that the agent has not ended yet.
#[derive(Debug)]
struct PendingRequest {
    /// The agent's response, held until its `End` message arrives.
    response: Option<AgentResponse>,
    result: oneshot::Sender<RequestResult>,
}

/// Frees a request's slot on drop, and cancels the request on the agent unless it has ended.
struct CancelOnDrop<'a> {
    bulk: &'a BulkConnections,
    node: NodeId,
    request_id: u64,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.bulk.lock().connections.get_mut(&self.node)
            && connection.requests.remove(&self.request_id).is_some()
            && let Some(down) = &connection.down
        {
            // If the buffer is full, the agent finishes the request and its response is ignored.
            down.try_send(Ok(envelope(self.request_id, AgentRequest::Cancel(true))))
                .ok();
        }
    }
}

impl Dispatcher {
    /// Sends a request to a node's agent and waits, without a time limit, until the agent ends it. Dropping the
    /// future cancels the request.
    pub(crate) async fn send_request(&self, node: NodeId, request: AgentRequest) -> RequestResult {
        let mut open = self
            .ensure_connection(node)
            .map_err(|status| AgentError::Failed(with_names(&self.store.state(), status.message())))?;
        let opened = tokio::time::timeout(OPEN_TIMEOUT, open.wait_for(|open| *open));
        if !opened.await.is_ok_and(|open| open.is_ok()) {
            self.bulk.remove_unopened(node);
            return Err(AgentError::NotOpened);
        }
        self.bulk.exchange(node, request).await
    }

    /// Like [`Self::send_request`], but fails after `timeout`.
    pub(crate) async fn request_with_timeout(
        &self,
        node: NodeId,
        request: AgentRequest,
        timeout: Duration,
    ) -> RequestResult {
        let send = async {
            while self.is_reconnecting(node) {
                tokio::time::sleep(RECONNECT_POLL_INTERVAL).await;
            }
            if !self.sessions.is_open(node) {
                return Err(AgentError::NoSession);
            }
            self.send_request(node, request).await
        };
        let result = tokio::time::timeout(timeout, send).await;
        result.unwrap_or(Err(AgentError::TimedOut(timeout)))
    }

    /// Returns whether a ready node has yet to connect to this leader, which was only just elected.
    fn is_reconnecting(&self, node: NodeId) -> bool {
        let state = self.store.state();
        let is_ready = state
            .node(node)
            .is_some_and(|node| node.status.state == NodeState::Ready);
        let is_expected = self.store.leader.with_seen(|seen, now| {
            seen.node(node).is_none() && now.ms_since(seen.leader_since()) < RECONNECT_WAIT_MS
        });
        is_ready && is_expected == Some(true)
    }

    /// Sends a request that has a single response, and waits for it.
    pub(crate) async fn query_agent(
        &self,
        node: NodeId,
        request: AgentRequest,
    ) -> Result<AgentResponse, AgentError> {
        let response = self.request_with_timeout(node, request, RESPONSE_TIMEOUT).await?;
        response.ok_or(AgentError::EmptyResponse)
    }

    /// Returns a watch that turns true once the node's connection is open. Requests a connection from the agent
    /// if there is none.
    fn ensure_connection(&self, node: NodeId) -> Result<watch::Receiver<bool>, Status> {
        let (bulk_id, receiver) = {
            let mut state = self.bulk.lock();
            if let Some(connection) = state
                .connections
                .get(&node)
                .filter(|connection| connection.is_usable())
            {
                return Ok(connection.open.subscribe());
            }
            let bulk_id = state.next_id();
            let open = watch::Sender::new(false);
            let receiver = open.subscribe();
            state.connections.insert(
                node,
                BulkConnection {
                    bulk_id,
                    open_by: Instant::now() + OPEN_TIMEOUT,
                    open,
                    down: None,
                    requests: BTreeMap::new(),
                },
            );
            (bulk_id, receiver)
        };
        let sent = self
            .sessions
            .send_command(node, session_down::Message::OpenBulk(wire::OpenBulk { bulk_id }));
        if let Err(status) = sent {
            self.bulk.remove_unopened(node);
            return Err(status);
        }
        Ok(receiver)
    }
}

/// Handles the `Bulk` call with which an agent opens a requested shared connection or pipe.
pub(super) async fn attach(
    dispatcher: &Arc<Dispatcher>,
    node: NodeId,
    mut inbound: Streaming<wire::BulkUp>,
) -> Result<ResponseStream<wire::BulkDown>, Status> {
    let first = first_message(&mut inbound, OPEN_TIMEOUT, "the attach message").await?;
    let Some(AgentResponse::Attach(bulk_id)) = first.and_then(|up| up.message) else {
        return Err(Status::invalid_argument(
            "the first message of a bulk connection must be an attach message",
        ));
    };
    if let Some(pipe) = dispatcher.bulk.take_pending_pipe(node, bulk_id) {
        return pipe.open(inbound);
    }
    let (down, outbound) = mpsc::channel(REQUEST_BUFFER);
    if !dispatcher.bulk.mark_open(node, bulk_id, down.clone()) {
        let text = format!(
            "bulk connection {bulk_id} from node {node} was not requested, or the request has expired"
        );
        return Err(Status::failed_precondition(text));
    }
    let (dispatcher, stop) = (dispatcher.clone(), dispatcher.stop.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = route_responses(&dispatcher, node, &mut inbound) => {}
            () = down.closed() => {}
            () = stop.cancelled() => {}
        }
        dispatcher.bulk.remove_connection(node, bulk_id);
    });
    Ok(Box::pin(ReceiverStream::new(outbound)))
}

/// Delivers each response to its pending request, until the stream ends or has an invalid message.
async fn route_responses(dispatcher: &Dispatcher, node: NodeId, inbound: &mut Streaming<wire::BulkUp>) {
    while let Ok(Some(wire::BulkUp {
        message: Some(response),
    })) = inbound.message().await
    {
        let request_id = match &response {
            AgentResponse::Image(image) => image.request,
            AgentResponse::Network(report) => report.request,
            AgentResponse::Usage(usage) => usage.request,
            AgentResponse::Volumes(report) => report.request,
            AgentResponse::Paths(report) => report.request,
            AgentResponse::Ports(report) => report.request,
            AgentResponse::ForeignNetworks(report) => report.request,
            AgentResponse::LocalImage(image) => image.request,
            AgentResponse::HealthLog(log) => log.request,
            AgentResponse::HostUsage(usage) => usage.request,
            AgentResponse::AccessLog(found) => found.request,
            AgentResponse::End(end) => end.request,
            // These messages are valid only in a pipe or as the first message, so close the connection.
            AgentResponse::Attach(_)
            | AgentResponse::Open(_)
            | AgentResponse::Piece(_)
            | AgentResponse::PathFound(_)
            | AgentResponse::Log(_)
            | AgentResponse::WantCheckedPart(_)
            | AgentResponse::WantPart(_)
            | AgentResponse::PartStored(_)
            | AgentResponse::CommandEnd(_) => return,
        };
        dispatcher.bulk.deliver(node, request_id, response);
    }
}

/// Wraps a message that belongs to the request with the given number.
pub(super) fn envelope(request: u64, message: AgentRequest) -> wire::BulkDown {
    let message = Some(message);
    wire::BulkDown { request, message }
}

impl BulkConnection {
    /// Returns whether the connection is open or has just been requested.
    fn is_usable(&self) -> bool {
        match &self.down {
            Some(down) => !down.is_closed(),
            None => Instant::now() < self.open_by,
        }
    }
}

impl BulkConnections {
    pub(super) fn lock(&self) -> MutexGuard<'_, BulkState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks a requested connection as open. Returns `false` if `bulk_id` is not the requested one.
    fn mark_open(&self, node: NodeId, bulk_id: u64, down: RequestSender) -> bool {
        let mut state = self.lock();
        let Some(connection) = state
            .connections
            .get_mut(&node)
            .filter(|connection| connection.bulk_id == bulk_id)
        else {
            return false;
        };
        connection.down = Some(down);
        connection.open.send_replace(true);
        true
    }

    fn remove_connection(&self, node: NodeId, bulk_id: u64) {
        let mut state = self.lock();
        if state
            .connections
            .get(&node)
            .is_some_and(|connection| connection.bulk_id == bulk_id)
        {
            // This drops the response senders, which notifies the pending requests.
            state.connections.remove(&node);
        }
    }

    fn remove_unopened(&self, node: NodeId) {
        let mut state = self.lock();
        if state
            .connections
            .get(&node)
            .is_some_and(|connection| connection.down.is_none())
        {
            state.connections.remove(&node);
        }
    }

    /// Sends a request on the node's open connection and waits for its result.
    async fn exchange(&self, node: NodeId, request: AgentRequest) -> RequestResult {
        let (result, receiver) = oneshot::channel();
        let (request_id, down) = self.register(node, result)?;
        let _cancel = CancelOnDrop {
            bulk: self,
            node,
            request_id,
        };
        let sent = down.send(Ok(envelope(request_id, request))).await;
        sent.map_err(|_| AgentError::Disconnected)?;
        // A sender that outlives the connection's entry would keep the stream to the agent open.
        drop(down);
        receiver.await.map_err(|_| AgentError::Disconnected)?
    }

    /// Adds a pending request, and returns its id and the connection's sender.
    fn register(
        &self,
        node: NodeId,
        result: oneshot::Sender<RequestResult>,
    ) -> Result<(u64, RequestSender), AgentError> {
        let mut state = self.lock();
        let request_id = state.next_id();
        let connection = state.connections.get_mut(&node).ok_or(AgentError::Disconnected)?;
        if connection.requests.len() >= IN_FLIGHT_MAX {
            return Err(AgentError::Busy);
        }
        let down = connection.down.clone().ok_or(AgentError::Disconnected)?;
        let pending = PendingRequest {
            response: None,
            result,
        };
        connection.requests.insert(request_id, pending);
        Ok((request_id, down))
    }

    /// Stores a response, or completes its request if it is the final message. Returns `None` if no caller
    /// waits for the request.
    fn deliver(&self, node: NodeId, request_id: u64, response: AgentResponse) -> Option<()> {
        let mut state = self.lock();
        let requests = &mut state.connections.get_mut(&node)?.requests;
        let AgentResponse::End(end) = response else {
            requests.get_mut(&request_id)?.response = Some(response);
            return Some(());
        };
        let PendingRequest { response, result } = requests.remove(&request_id)?;
        let outcome = if end.error.is_empty() {
            Ok(response)
        } else {
            Err(AgentError::Failed(end.error))
        };
        result.send(outcome).ok()
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::time::Timestamp;

    use super::*;

    #[test]
    fn connection_that_was_not_opened_in_time_is_requested_again() {
        let requested = |open_by| BulkConnection {
            bulk_id: 0,
            open_by,
            open: watch::Sender::new(false),
            down: None,
            requests: BTreeMap::new(),
        };
        assert!(requested(Instant::now() + Duration::from_secs(3_600)).is_usable());
        assert!(!requested(Instant::now()).is_usable());
    }

    #[tokio::test]
    async fn cancels_a_timed_out_request_and_frees_its_slot() {
        let (bulk, node) = (BulkConnections::default(), NodeId::new(Timestamp::ZERO, 1));
        let (down, mut agent) = mpsc::channel(REQUEST_BUFFER);
        let connection = BulkConnection {
            bulk_id: 0,
            open_by: Instant::now(),
            open: watch::Sender::new(true),
            down: Some(down),
            requests: BTreeMap::new(),
        };
        bulk.lock().connections.insert(node, connection);

        let request = bulk.exchange(node, AgentRequest::Measure(true));
        assert!(
            tokio::time::timeout(Duration::from_millis(1), request)
                .await
                .is_err()
        );

        assert!(bulk.lock().connections[&node].requests.is_empty());
        let sent = agent.try_recv().unwrap().unwrap();
        assert_eq!(
            agent.try_recv().unwrap().unwrap(),
            envelope(sent.request, AgentRequest::Cancel(true))
        );
    }
}
