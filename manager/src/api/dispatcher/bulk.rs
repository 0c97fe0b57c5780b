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

use super::Down;
use super::pipe::Awaited;
use crate::api::Api;

/// Time limit for an agent to open the connection.
pub(super) const OPEN_WAIT: Duration = Duration::from_secs(5);
/// Time limit for a request with a single response.
const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// A request is cancelled if its receiver stays full for this long, so that it does not block other requests
/// on the connection.
const READER_WAIT: Duration = Duration::from_secs(10);
/// Number of responses buffered per request.
const ANSWERS_MAX: usize = 1_024;
/// Number of outgoing requests buffered per connection.
const QUESTIONS_MAX: usize = 64;
/// Maximum number of requests in flight per node.
const OPEN_QUESTIONS_MAX: usize = 256;

/// A request from the manager to an agent.
#[derive(Debug, Clone)]
pub(crate) enum Question {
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
pub(crate) enum BulkAnswer {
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
pub(crate) struct Bulk(Mutex<Lines>);

#[derive(Debug, Default)]
pub(super) struct Lines {
    last_number: u64,
    lines: BTreeMap<NodeId, Line>,
    /// Pipes that agents have yet to open, by the id that the agent attaches with.
    pub(super) pipes: BTreeMap<u64, Awaited>,
}

impl Lines {
    /// Returns an unused id for a connection, pipe or request.
    pub(super) fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

/// A node's shared bulk connection, either requested or open.
#[derive(Debug)]
struct Line {
    bulk_id: u64,
    open: watch::Sender<bool>,
    down: Option<mpsc::Sender<Result<wire::BulkDown, Status>>>,
    readers: BTreeMap<u64, mpsc::Sender<BulkAnswer>>,
}

/// Sends a request to a node's agent and returns a receiver for the responses. The last response is `End`,
/// unless the connection closes first.
pub(crate) async fn ask(
    api: &Api,
    node: NodeId,
    question: Question,
) -> Result<mpsc::Receiver<BulkAnswer>, Status> {
    let mut open = wanted(api, node)?;
    let opened = tokio::time::timeout(OPEN_WAIT, open.wait_for(|open| *open))
        .await
        .is_ok_and(|open| open.is_ok());
    if !opened {
        api.inner.bulk.forget_unopened(node);
        return Err(Status::unavailable(format!(
            "node {node} did not open its second connection within {OPEN_WAIT:?}"
        )));
    }
    let (reader, answers) = mpsc::channel(ANSWERS_MAX);
    let (number, down) = api.inner.bulk.register(node, reader)?;
    let what = match question {
        Question::Resolve(resolve) => bulk_down::Message::Resolve(resolve),
        Question::Pull(pull) => bulk_down::Message::Pull(pull),
        Question::Network => bulk_down::Message::LookAtNetwork(true),
        Question::Usage => bulk_down::Message::Measure(true),
        Question::Volumes(volumes) => bulk_down::Message::LookAtVolumes(volumes),
        Question::RemoveVolume(volume) => bulk_down::Message::RemoveVolume(volume),
        Question::Paths(paths) => bulk_down::Message::LookForPaths(paths),
        Question::Ports(ports) => bulk_down::Message::LookForPorts(ports),
        Question::InspectImage(image) => bulk_down::Message::InspectImage(image),
        Question::PruneImages(keep) => bulk_down::Message::PruneImages(keep),
    };
    let sent = down
        .send(Ok(wire::BulkDown {
            request: number,
            message: Some(what),
        }))
        .await;
    sent.map_err(|_| Status::unavailable(format!("the second connection of node {node} has just ended")))?;
    Ok(answers)
}

/// Sends a request that has a single response, and waits for it. The error is a message for the operator.
pub(crate) async fn ask_once(api: &Api, node: NodeId, question: Question) -> Result<BulkAnswer, String> {
    if !api.inner.sessions.is_open(node) {
        return Err("its agent has no session with the managers".to_owned());
    }
    let answered = async {
        let asked = ask(api, node, question).await;
        let mut answers = asked.map_err(|status| status.message().to_owned())?;
        let mut found = None;
        while let Some(answer) = answers.recv().await {
            match answer {
                BulkAnswer::End(error) if error.is_empty() => break,
                BulkAnswer::End(error) => return Err(error),
                answer => found = Some(answer),
            }
        }
        found.ok_or_else(|| "its agent ended the answer before it began".to_owned())
    };
    let answered = tokio::time::timeout(ANSWER_WAIT, answered).await;
    answered.unwrap_or_else(|_| Err(format!("its agent did not answer within {ANSWER_WAIT:?}")))
}

/// Returns a watch that turns true once the node's connection is open. Requests a connection from the agent
/// if there is none.
fn wanted(api: &Api, node: NodeId) -> Result<watch::Receiver<bool>, Status> {
    let (bulk_id, receiver) = {
        let mut all = api.inner.bulk.lock();
        if let Some(line) = all.lines.get(&node).filter(|line| line.is_usable()) {
            return Ok(line.open.subscribe());
        }
        let bulk_id = all.number();
        let open = watch::Sender::new(false);
        let receiver = open.subscribe();
        all.lines.insert(
            node,
            Line {
                bulk_id,
                open,
                down: None,
                readers: BTreeMap::new(),
            },
        );
        (bulk_id, receiver)
    };
    let asked = api
        .inner
        .sessions
        .order(node, session_down::Message::OpenBulk(wire::OpenBulk { bulk_id }));
    if let Err(status) = asked {
        api.inner.bulk.forget_unopened(node);
        return Err(status);
    }
    Ok(receiver)
}

/// Handles the `Bulk` call with which an agent opens a requested shared connection or pipe.
pub(super) async fn attach(
    api: &Api,
    node: NodeId,
    mut from: Streaming<wire::BulkUp>,
) -> Result<Down<wire::BulkDown>, Status> {
    let first = tokio::time::timeout(OPEN_WAIT, from.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded(format!("no attach within {OPEN_WAIT:?}")))??;
    let Some(bulk_up::Message::Attach(bulk_id)) = first.and_then(|up| up.message) else {
        return Err(Status::invalid_argument(
            "the first message of a bulk connection is attach",
        ));
    };
    if let Some(pipe) = api.inner.bulk.awaited(node, bulk_id) {
        return pipe.open(from);
    }
    let (down, waiting) = mpsc::channel(QUESTIONS_MAX);
    if !api.inner.bulk.opened(node, bulk_id, down.clone()) {
        let text = format!("nobody asked node {node} for bulk connection {bulk_id}, or not any more");
        return Err(Status::failed_precondition(text));
    }
    let (api, stop) = (api.clone(), api.inner.stop.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = pump(&api, node, &mut from, &down) => {}
            () = down.closed() => {}
            () = stop.cancelled() => {}
        }
        api.inner.bulk.closed(node, bulk_id);
    });
    Ok(Box::pin(ReceiverStream::new(waiting)))
}

async fn pump(
    api: &Api,
    node: NodeId,
    from: &mut Streaming<wire::BulkUp>,
    down: &mpsc::Sender<Result<wire::BulkDown, Status>>,
) {
    while let Ok(Some(up)) = from.message().await {
        let (number, answer) = match up.message {
            Some(bulk_up::Message::Image(image)) => (image.request, BulkAnswer::Image(image)),
            Some(bulk_up::Message::Network(seen)) => (seen.request, BulkAnswer::Network(seen)),
            Some(bulk_up::Message::Usage(usage)) => (usage.request, BulkAnswer::Usage(usage)),
            Some(bulk_up::Message::Volumes(seen)) => (seen.request, BulkAnswer::Volumes(seen)),
            Some(bulk_up::Message::Paths(seen)) => (seen.request, BulkAnswer::Paths(seen)),
            Some(bulk_up::Message::Ports(seen)) => (seen.request, BulkAnswer::Ports(seen)),
            Some(bulk_up::Message::LocalImage(image)) => (image.request, BulkAnswer::LocalImage(image)),
            Some(bulk_up::Message::End(end)) => (end.request, BulkAnswer::End(end.error)),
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
        let last = matches!(answer, BulkAnswer::End(_));
        let Some(reader) = api.inner.bulk.reader(node, number) else {
            continue;
        };
        let taken = reader.send_timeout(answer, READER_WAIT).await.is_ok();
        if last || !taken {
            api.inner.bulk.finished(node, number);
        }
        if !taken && !last {
            let cancel = wire::BulkDown {
                request: number,
                message: Some(bulk_down::Message::Cancel(true)),
            };
            if down.send(Ok(cancel)).await.is_err() {
                return;
            }
        }
    }
}

impl Line {
    /// Returns whether the connection is open or has been requested.
    fn is_usable(&self) -> bool {
        self.down.as_ref().is_none_or(|down| !down.is_closed())
    }
}

impl Bulk {
    pub(super) fn lock(&self) -> MutexGuard<'_, Lines> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn opened(&self, node: NodeId, bulk_id: u64, down: mpsc::Sender<Result<wire::BulkDown, Status>>) -> bool {
        let mut all = self.lock();
        let Some(line) = all.lines.get_mut(&node).filter(|line| line.bulk_id == bulk_id) else {
            return false;
        };
        line.down = Some(down);
        line.open.send_replace(true);
        true
    }

    fn closed(&self, node: NodeId, bulk_id: u64) {
        let mut all = self.lock();
        if all.lines.get(&node).is_some_and(|line| line.bulk_id == bulk_id) {
            // This drops the response senders, which notifies the pending requests.
            all.lines.remove(&node);
        }
    }

    fn forget_unopened(&self, node: NodeId) {
        let mut all = self.lock();
        if all.lines.get(&node).is_some_and(|line| line.down.is_none()) {
            all.lines.remove(&node);
        }
    }

    fn register(
        &self,
        node: NodeId,
        reader: mpsc::Sender<BulkAnswer>,
    ) -> Result<(u64, mpsc::Sender<Result<wire::BulkDown, Status>>), Status> {
        let mut all = self.lock();
        let number = all.number();
        let gone = || Status::unavailable(format!("the second connection of node {node} has just ended"));
        let line = all.lines.get_mut(&node).ok_or_else(gone)?;
        if line.readers.len() >= OPEN_QUESTIONS_MAX {
            let text =
                format!("node {node} answers {OPEN_QUESTIONS_MAX} questions already, which is the limit");
            return Err(Status::resource_exhausted(text));
        }
        let down = line.down.clone().ok_or_else(gone)?;
        line.readers.insert(number, reader);
        Ok((number, down))
    }

    fn reader(&self, node: NodeId, number: u64) -> Option<mpsc::Sender<BulkAnswer>> {
        self.lock().lines.get(&node)?.readers.get(&number).cloned()
    }

    fn finished(&self, node: NodeId, number: u64) {
        if let Some(line) = self.lock().lines.get_mut(&node) {
            line.readers.remove(&number);
        }
    }
}
