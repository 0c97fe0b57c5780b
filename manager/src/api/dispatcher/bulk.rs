//! Bulk connections, which carry the manager's requests to agents.
//!
//! Large responses use a second connection, so that they never delay heartbeats or task reports. Each node
//! has at most one shared bulk connection, which its agent opens when it receives `OpenBulk` on the session.
//! Requests are multiplexed over the connection and matched to their responses by number.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use shoal_proto::id::NodeId;
use shoal_proto::wire::{self, bulk_down, bulk_up, session_down};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::pipe::PendingPipe;
use crate::api::{Api, ResponseStream, first_message};

/// Time limit for an agent to open the connection.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a request with a single response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A request is cancelled if its receiver stays full for this long, so that it does not block other requests
/// on the connection.
const RECEIVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of responses buffered per request.
const RESPONSE_BUFFER: usize = 1_024;
/// Number of outgoing requests buffered per connection.
const REQUEST_BUFFER: usize = 64;
/// Maximum number of requests in flight per node.
const IN_FLIGHT_MAX: usize = 256;

/// A request from the manager to an agent.
#[derive(Debug, Clone)]
pub(crate) enum AgentRequest {
    /// Resolves an image tag to a digest.
    Resolve(wire::ResolveImageOnNode),
    /// Pulls an image.
    Pull(wire::ResolveImageOnNode),
    /// Returns the node's network status.
    Network,
    /// Returns the resource usage of the node's tasks.
    Usage,
    /// Lists the volumes of the node's Docker Engine.
    Volumes(wire::LookAtVolumes),
    /// Deletes a volume and its data.
    RemoveVolume(wire::RemoveVolumeOnNode),
    /// Checks which of the given paths are missing on the host.
    Paths(wire::LookForPaths),
    /// Checks which of the given ports are in use on the host.
    Ports(wire::LookForPorts),
    /// Checks whether the node has an image.
    InspectImage(String),
    /// Deletes the images that the agent pulled, except the listed ones.
    PruneImages(wire::PruneImages),
}

/// One message of an agent's response.
#[derive(Debug, Clone)]
pub(crate) enum AgentResponse {
    /// The digest and platforms that the registry returned.
    Image(wire::ImageResolved),
    /// The node's network status.
    Network(wire::NetworkReport),
    /// The resource usage of the node's tasks.
    Usage(wire::NodeUsage),
    /// The volumes of the node's Docker Engine.
    Volumes(wire::VolumeReport),
    /// The paths that are missing on the host.
    Paths(wire::PathsSeen),
    /// The ports that are in use, and their users.
    Ports(wire::PortsSeen),
    /// The result of an image inspection.
    LocalImage(wire::LocalImage),
    /// The final message. Holds the error, or an empty string on success.
    End(String),
}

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
    open: watch::Sender<bool>,
    down: Option<mpsc::Sender<Result<wire::BulkDown, Status>>>,
    readers: BTreeMap<u64, mpsc::Sender<AgentResponse>>,
}

/// Sends a request to a node's agent and returns a receiver for the responses. The last response is `End`,
/// unless the connection closes first.
pub(crate) async fn send_request(
    api: &Api,
    node: NodeId,
    request: AgentRequest,
) -> Result<mpsc::Receiver<AgentResponse>, Status> {
    let mut open = ensure_connection(api, node)?;
    let opened = tokio::time::timeout(OPEN_TIMEOUT, open.wait_for(|open| *open))
        .await
        .is_ok_and(|open| open.is_ok());
    if !opened {
        api.bulk.remove_unopened(node);
        return Err(Status::unavailable(format!(
            "node {node} did not open its bulk connection within {OPEN_TIMEOUT:?}"
        )));
    }
    let (reader, responses) = mpsc::channel(RESPONSE_BUFFER);
    let (request_id, down) = api.bulk.register(node, reader)?;
    let message = match request {
        AgentRequest::Resolve(resolve) => bulk_down::Message::Resolve(resolve),
        AgentRequest::Pull(pull) => bulk_down::Message::Pull(pull),
        AgentRequest::Network => bulk_down::Message::LookAtNetwork(true),
        AgentRequest::Usage => bulk_down::Message::Measure(true),
        AgentRequest::Volumes(volumes) => bulk_down::Message::LookAtVolumes(volumes),
        AgentRequest::RemoveVolume(volume) => bulk_down::Message::RemoveVolume(volume),
        AgentRequest::Paths(paths) => bulk_down::Message::LookForPaths(paths),
        AgentRequest::Ports(ports) => bulk_down::Message::LookForPorts(ports),
        AgentRequest::InspectImage(image) => bulk_down::Message::InspectImage(image),
        AgentRequest::PruneImages(keep) => bulk_down::Message::PruneImages(keep),
    };
    let sent = down
        .send(Ok(wire::BulkDown {
            request: request_id,
            message: Some(message),
        }))
        .await;
    sent.map_err(|_| Status::unavailable(format!("the bulk connection to node {node} was closed")))?;
    Ok(responses)
}

/// Sends a request that has a single response, and waits for it. The error is a message for the operator.
pub(crate) async fn query_agent(
    api: &Api,
    node: NodeId,
    request: AgentRequest,
) -> Result<AgentResponse, String> {
    if !api.sessions.is_open(node) {
        return Err("its agent is not connected to the managers".to_owned());
    }
    let result = async {
        let sent = send_request(api, node, request).await;
        let mut responses = sent.map_err(|status| status.message().to_owned())?;
        let mut last_response = None;
        while let Some(response) = responses.recv().await {
            match response {
                AgentResponse::End(error) if error.is_empty() => break,
                AgentResponse::End(error) => return Err(error),
                response => last_response = Some(response),
            }
        }
        last_response.ok_or_else(|| "its agent sent an empty response".to_owned())
    };
    let result = tokio::time::timeout(RESPONSE_TIMEOUT, result).await;
    result.unwrap_or_else(|_| Err(format!("its agent did not respond within {RESPONSE_TIMEOUT:?}")))
}

/// Returns a watch that turns true once the node's connection is open. Requests a connection from the agent
/// if there is none.
fn ensure_connection(api: &Api, node: NodeId) -> Result<watch::Receiver<bool>, Status> {
    let (bulk_id, receiver) = {
        let mut state = api.bulk.lock();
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
                open,
                down: None,
                readers: BTreeMap::new(),
            },
        );
        (bulk_id, receiver)
    };
    let sent = api
        .sessions
        .send_command(node, session_down::Message::OpenBulk(wire::OpenBulk { bulk_id }));
    if let Err(status) = sent {
        api.bulk.remove_unopened(node);
        return Err(status);
    }
    Ok(receiver)
}

/// Handles the `Bulk` call with which an agent opens a requested shared connection or pipe.
pub(super) async fn attach(
    api: &Api,
    node: NodeId,
    mut inbound: Streaming<wire::BulkUp>,
) -> Result<ResponseStream<wire::BulkDown>, Status> {
    let first = first_message(&mut inbound, OPEN_TIMEOUT, "the attach message").await?;
    let Some(bulk_up::Message::Attach(bulk_id)) = first.and_then(|up| up.message) else {
        return Err(Status::invalid_argument(
            "the first message of a bulk connection must be an attach message",
        ));
    };
    if let Some(pipe) = api.bulk.take_pending_pipe(node, bulk_id) {
        return pipe.open(inbound);
    }
    let (down, outbound) = mpsc::channel(REQUEST_BUFFER);
    if !api.bulk.mark_open(node, bulk_id, down.clone()) {
        let text = format!(
            "bulk connection {bulk_id} from node {node} was not requested, or the request has expired"
        );
        return Err(Status::failed_precondition(text));
    }
    let (api, stop) = (api.clone(), api.stop.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = route_responses(&api, node, &mut inbound, &down) => {}
            () = down.closed() => {}
            () = stop.cancelled() => {}
        }
        api.bulk.remove_connection(node, bulk_id);
    });
    Ok(Box::pin(ReceiverStream::new(outbound)))
}

async fn route_responses(
    api: &Api,
    node: NodeId,
    inbound: &mut Streaming<wire::BulkUp>,
    down: &mpsc::Sender<Result<wire::BulkDown, Status>>,
) {
    while let Ok(Some(up)) = inbound.message().await {
        let (request_id, response) = match up.message {
            Some(bulk_up::Message::Image(image)) => (image.request, AgentResponse::Image(image)),
            Some(bulk_up::Message::Network(report)) => (report.request, AgentResponse::Network(report)),
            Some(bulk_up::Message::Usage(usage)) => (usage.request, AgentResponse::Usage(usage)),
            Some(bulk_up::Message::Volumes(report)) => (report.request, AgentResponse::Volumes(report)),
            Some(bulk_up::Message::Paths(report)) => (report.request, AgentResponse::Paths(report)),
            Some(bulk_up::Message::Ports(report)) => (report.request, AgentResponse::Ports(report)),
            Some(bulk_up::Message::LocalImage(image)) => (image.request, AgentResponse::LocalImage(image)),
            Some(bulk_up::Message::End(end)) => (end.request, AgentResponse::End(end.error)),
            // These messages are valid only in a pipe or as the first message, so close the connection.
            Some(
                bulk_up::Message::Attach(_)
                | bulk_up::Message::Open(_)
                | bulk_up::Message::Piece(_)
                | bulk_up::Message::Log(_)
                | bulk_up::Message::CommandEnd(_),
            )
            | None => return,
        };
        let last = matches!(response, AgentResponse::End(_));
        let Some(reader) = api.bulk.reader(node, request_id) else {
            continue;
        };
        let delivered = reader.send_timeout(response, RECEIVER_TIMEOUT).await.is_ok();
        if last || !delivered {
            api.bulk.finish_request(node, request_id);
        }
        if !delivered && !last {
            let cancel = wire::BulkDown {
                request: request_id,
                message: Some(bulk_down::Message::Cancel(true)),
            };
            if down.send(Ok(cancel)).await.is_err() {
                return;
            }
        }
    }
}

impl BulkConnection {
    /// Returns whether the connection is open or has been requested.
    fn is_usable(&self) -> bool {
        self.down.as_ref().is_none_or(|down| !down.is_closed())
    }
}

impl BulkConnections {
    pub(super) fn lock(&self) -> MutexGuard<'_, BulkState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn mark_open(
        &self,
        node: NodeId,
        bulk_id: u64,
        down: mpsc::Sender<Result<wire::BulkDown, Status>>,
    ) -> bool {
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

    fn register(
        &self,
        node: NodeId,
        reader: mpsc::Sender<AgentResponse>,
    ) -> Result<(u64, mpsc::Sender<Result<wire::BulkDown, Status>>), Status> {
        let mut state = self.lock();
        let request_id = state.next_id();
        let gone = || Status::unavailable(format!("the bulk connection to node {node} was closed"));
        let connection = state.connections.get_mut(&node).ok_or_else(gone)?;
        if connection.readers.len() >= IN_FLIGHT_MAX {
            let text = format!("node {node} has reached the limit of {IN_FLIGHT_MAX} concurrent requests");
            return Err(Status::resource_exhausted(text));
        }
        let down = connection.down.clone().ok_or_else(gone)?;
        connection.readers.insert(request_id, reader);
        Ok((request_id, down))
    }

    fn reader(&self, node: NodeId, request_id: u64) -> Option<mpsc::Sender<AgentResponse>> {
        self.lock()
            .connections
            .get(&node)?
            .readers
            .get(&request_id)
            .cloned()
    }

    fn finish_request(&self, node: NodeId, request_id: u64) {
        if let Some(connection) = self.lock().connections.get_mut(&node) {
            connection.readers.remove(&request_id);
        }
    }
}
