//! Pipes: bidirectional streams between a client's call and one request to a node.
//!
//! Each pipe is a dedicated connection that the agent opens on request. HTTP/2 flow control therefore slows
//! down only the sender that is too fast, and closing the connection cancels the request.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use shoal_proto::id::NodeId;
use shoal_proto::wire::{self, bulk_down, bulk_up, session_down};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::Down;
use super::bulk::{Bulk, OPEN_WAIT};
use crate::api::{Api, one_of};

/// Maximum number of open pipes per manager, excluding log pipes.
pub(crate) const PIPES_MAX: usize = 200;
/// Maximum number of open log pipes per manager. Each log reader uses one pipe per node.
pub(crate) const LOG_PIPES_MAX: usize = 1_000;
/// Time limit for a node to start executing a request.
const BEGIN_WAIT: Duration = Duration::from_secs(30);
/// Number of chunks buffered in each direction. The connections' flow control windows hold as many again.
const PIECES_MAX: usize = 4;

/// An open connection to a node that is executing one request.
#[derive(Debug)]
pub(crate) struct Pipe {
    node: NodeId,
    request: u64,
    down: mpsc::Sender<Result<wire::BulkDown, Status>>,
    up: Streaming<wire::BulkUp>,
    stop: CancellationToken,
    _place: OwnedSemaphorePermit,
}

/// Translates between the messages of a client's streaming call and those of a pipe.
pub(crate) trait Talk {
    /// A message from the client.
    type Said: Send + 'static;
    /// A message to the client.
    type Heard: Send + 'static;

    /// Converts a client message for the node.
    fn to_node(said: Self::Said) -> Result<bulk_down::Message, Status>;
    /// Converts a node message for the client. Returns `None` to drop it.
    fn to_operator(up: bulk_up::Message) -> Option<Self::Heard>;
}

/// A pipe that has been requested from an agent and is not open yet.
#[derive(Debug)]
pub(super) struct Awaited {
    node: NodeId,
    opened: oneshot::Sender<Ends>,
}

#[derive(Debug)]
struct Ends {
    down: mpsc::Sender<Result<wire::BulkDown, Status>>,
    up: Streaming<wire::BulkUp>,
}

/// Removes a pending pipe from the table on drop, whether or not it was opened.
struct Asked<'a> {
    bulk: &'a Bulk,
    number: u64,
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        self.bulk.lock().pipes.remove(&self.number);
    }
}

impl Bulk {
    /// Takes the pending pipe with this id, if it was requested from `node`.
    pub(super) fn awaited(&self, node: NodeId, number: u64) -> Option<Awaited> {
        let mut all = self.lock();
        all.pipes.get(&number).filter(|pipe| pipe.node == node)?;
        all.pipes.remove(&number)
    }
}

impl Awaited {
    /// Hands the agent's connection to the caller that waits for the pipe, and returns the stream to the
    /// agent.
    pub(super) fn open(self, up: Streaming<wire::BulkUp>) -> Result<Down<wire::BulkDown>, Status> {
        let (down, waiting) = mpsc::channel(PIECES_MAX);
        let taken = self.opened.send(Ends { down, up });
        taken.map_err(|_| Status::cancelled("whoever asked for this pipe is gone"))?;
        Ok(Box::pin(ReceiverStream::new(waiting)))
    }
}

impl Pipe {
    /// Opens a pipe to a node, sends the request, and waits until the node has started to execute it.
    ///
    /// # Errors
    /// Returns `Aborted` if the agent does not open the connection or the connection is lost. Returns
    /// `FailedPrecondition` if the node has no session, or with the agent's message if the agent cannot
    /// execute the request.
    pub(crate) async fn open(api: &Api, node: NodeId, what: bulk_down::Message) -> Result<Self, Status> {
        let place = match what {
            bulk_down::Message::Logs(_) => one_of(&api.inner.log_pipes, "pipes for output", LOG_PIPES_MAX)?,
            _ => one_of(&api.inner.pipes, "pipes to nodes", PIPES_MAX)?,
        };
        let ends = ends(api, node).await?;
        let mut pipe = Self {
            node,
            request: 1,
            down: ends.down,
            up: ends.up,
            stop: api.inner.stop.clone(),
            _place: place,
        };
        pipe.say(what).await?;
        match tokio::time::timeout(BEGIN_WAIT, pipe.hear()).await {
            Ok(Ok(Some(bulk_up::Message::Open(_)))) => Ok(pipe),
            Ok(Ok(_)) => Err(Status::internal(format!("node {node} answers before it begins"))),
            Ok(Err(status)) => Err(status),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "node {node} has not begun within {BEGIN_WAIT:?}: its agent may be older than this manager"
            ))),
        }
    }

    /// Sends a message to the node. Waits while the buffer is full.
    pub(crate) async fn say(&mut self, what: bulk_down::Message) -> Result<(), Status> {
        let down = wire::BulkDown {
            request: self.request,
            message: Some(what),
        };
        self.down.send(Ok(down)).await.map_err(|_| lost(self.node))
    }

    /// Receives the node's next message. Returns `None` once the request has completed successfully.
    pub(crate) async fn hear(&mut self) -> Result<Option<bulk_up::Message>, Status> {
        match self.up.message().await.ok().flatten().map(|up| up.message) {
            Some(Some(bulk_up::Message::End(end))) if end.error.is_empty() => Ok(None),
            Some(Some(bulk_up::Message::End(end))) => Err(Status::failed_precondition(end.error)),
            Some(Some(message)) => Ok(Some(message)),
            Some(None) => Err(Status::internal(format!(
                "node {} says something that this manager does not know: it may be older than the agent",
                self.node
            ))),
            None => Err(lost(self.node)),
        }
    }

    /// Relays messages between a client's call and the node, until the node ends the request or either side
    /// disconnects. The returned stream yields `first` before any other message.
    pub(crate) fn join<T: Talk + 'static>(
        self,
        first: T::Heard,
        said: impl Stream<Item = Result<T::Said, Status>> + Send + Unpin + 'static,
    ) -> Down<T::Heard> {
        let (out, heard) = mpsc::channel(PIECES_MAX);
        tokio::spawn(async move {
            let stop = self.stop.clone();
            let ended = tokio::select! {
                ended = self.carry::<T>(said, &out) => ended,
                () = out.closed() => return,
                () = stop.cancelled() => Err(Status::unavailable("this manager stops: try another")),
            };
            if let Err(status) = ended {
                // The send fails only if the client has disconnected.
                out.send(Err(status)).await.ok();
            }
        });
        let first = futures::stream::iter([Ok(first)]);
        Box::pin(first.chain(ReceiverStream::new(heard)))
    }

    async fn carry<T: Talk>(
        mut self,
        said: impl Stream<Item = Result<T::Said, Status>> + Send + Unpin,
        out: &mpsc::Sender<Result<T::Heard, Status>>,
    ) -> Result<(), Status> {
        let (down, request) = (self.down.clone(), self.request);
        let input = feed::<T>(said, down, request);
        let output = async {
            while let Some(up) = self.hear().await? {
                if let Some(heard) = T::to_operator(up)
                    && out.send(Ok(heard)).await.is_err()
                {
                    break;
                }
            }
            Ok(())
        };
        tokio::pin!(output);
        tokio::select! {
            ended = &mut output => return ended,
            fed = input => fed?,
        }
        output.await
    }
}

/// Forwards the client's messages to the node, followed by `InputEnd`.
async fn feed<T: Talk>(
    mut said: impl Stream<Item = Result<T::Said, Status>> + Send + Unpin,
    down: mpsc::Sender<Result<wire::BulkDown, Status>>,
    request: u64,
) -> Result<(), Status> {
    loop {
        let next = said.next().await.transpose()?;
        let last = next.is_none();
        let message = match next {
            Some(said) => T::to_node(said)?,
            None => bulk_down::Message::InputEnd(true),
        };
        let piece = wire::BulkDown {
            request,
            message: Some(message),
        };
        // A lost node is reported by the receiving side.
        if down.send(Ok(piece)).await.is_err() || last {
            return Ok(());
        }
    }
}

/// Requests a dedicated connection from the node's agent and waits for it to open.
async fn ends(api: &Api, node: NodeId) -> Result<Ends, Status> {
    let (opened, ends) = oneshot::channel();
    let bulk = &api.inner.bulk;
    let number = {
        let mut all = bulk.lock();
        let number = all.number();
        all.pipes.insert(number, Awaited { node, opened });
        number
    };
    let _asked = Asked { bulk, number };
    let open = wire::OpenBulk { bulk_id: number };
    api.inner
        .sessions
        .order(node, session_down::Message::OpenBulk(open))?;
    match tokio::time::timeout(OPEN_WAIT, ends).await {
        Ok(Ok(ends)) => Ok(ends),
        _ => Err(Status::aborted(format!(
            "node {node} did not open a connection for it within {OPEN_WAIT:?}"
        ))),
    }
}

/// Returns the error for a lost connection. Avoids `Unavailable`, which means that the cluster has no leader.
fn lost(node: NodeId) -> Status {
    Status::aborted(format!("node {node} is lost: its connection has ended"))
}
