//! The gRPC transport between managers. This module is the client side, which implements openraft's network
//! traits.
//!
//! A manager keeps up to three connections to each peer, so that large transfers cannot delay an election or
//! a heartbeat:
//!
//! | connection | requests |
//! | --- | --- |
//! | heartbeat | heartbeats, votes, leadership transfers and `Greet` |
//! | log | entries, pipelined on a bidirectional stream |
//! | snapshot | snapshots, streamed in chunks |
//!
//! `Greet` is a ping outside the Raft protocol. It measures the round trip and returns the peer's status.
//!
//! Every request has a timeout. Every transport failure is reported as `Unreachable`, which makes openraft
//! back off and retry.

mod convert;
mod heartbeat;
pub(super) mod latency;
pub(super) mod pool;
pub(super) mod server;

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use shoal_proto::wire;
use shoal_proto::wire::raft_client::RaftClient;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use self::convert::{
    AppendResult, append_result_from_wire, append_to_wire, snapshot_head_to_wire, transfer_to_wire,
    vote_from_wire, vote_request_to_wire, vote_response_from_wire,
};
use self::heartbeat::HeartbeatStream;
use self::latency::MAX_ROUND_TRIP;
use self::pool::{ChannelClass, Links};
use super::snapshot::{SnapshotFile, SnapshotReader, SnapshotStore};
use super::types::{RaftMember, Types, Vote};

type TransportError = RPCError<Types>;
type AppendResults<'s> = BoxStream<'s, Result<AppendResult, TransportError>>;
type SnapshotResult = Result<SnapshotResponse<Types>, StreamingError<Types>>;
type TransferResponse = openraft::raft::TransferLeaderResponse<Types>;

/// Timeout for opening an append stream. A new connection takes three round trips: TCP, TLS and the request.
const STREAM_SETUP_TIMEOUT: Duration = MAX_ROUND_TRIP.saturating_mul(5);

/// Timeout for the response to an append. It includes the follower's fsync, so it allows for a slow disk.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of a leadership transfer request, which includes the first step of the target's election.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1000);

/// Timeout of a `Greet` request. A live manager responds immediately.
const GREET_TIMEOUT: Duration = Duration::from_millis(750);

/// Timeout for the connection to accept one snapshot chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for sending and installing a whole snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Number of snapshot chunks read ahead of the network.
const READ_AHEAD_CHUNKS: usize = 4;

/// Creates one `Network` per peer and channel class.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    pub(crate) links: Arc<Links>,
    pub(crate) snapshots: Arc<SnapshotStore>,
}

impl NetworkFactory {
    pub(crate) fn network(&self, target: &RaftMember, class: ChannelClass) -> Network {
        Network {
            links: self.links.clone(),
            snapshots: self.snapshots.clone(),
            target: target.clone(),
            class,
            heartbeats: None,
        }
    }
}

impl RaftNetworkFactory<Types> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, _target: u64, node: &RaftMember) -> Network {
        self.network(node, ChannelClass::Log)
    }

    async fn new_heartbeat_client(&mut self, _target: u64, node: &RaftMember) -> Network {
        self.network(node, ChannelClass::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, _target: u64, node: &RaftMember) -> Network {
        self.network(node, ChannelClass::Snapshot)
    }
}

/// The Raft client for one peer.
pub(crate) struct Network {
    links: Arc<Links>,
    snapshots: Arc<SnapshotStore>,
    target: RaftMember,
    class: ChannelClass,
    heartbeats: Option<HeartbeatStream>,
}

impl Network {
    // Runs one request with a timeout, and updates the connection's health from the result.
    async fn call<T>(
        &self,
        class: ChannelClass,
        time_limit: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, TransportError> {
        match timeout(time_limit, call).await {
            Ok(Ok(result)) => {
                self.links.record_response(self.target.raft_id, class);
                Ok(result)
            }
            Ok(Err(status)) => Err(self.handle_error(class, &status)),
            Err(_) => {
                self.links.record_timeout(self.target.raft_id, class);
                Err(self.timeout_error(time_limit))
            }
        }
    }

    fn timeout_error(&self, time_limit: Duration) -> TransportError {
        unreachable(format!(
            "manager {} did not respond within {time_limit:?}",
            self.target
        ))
    }

    fn handle_error(&self, class: ChannelClass, status: &Status) -> TransportError {
        if status.code() == tonic::Code::Unavailable {
            self.links.disconnect(self.target.raft_id, class);
        }
        unreachable(format!("manager {}: {}", self.target, status.message()))
    }

    fn handle_append_response(
        &self,
        response: &wire::RaftAppendResponse,
    ) -> Result<AppendResult, TransportError> {
        let id = self.target.raft_id;
        self.links.record_response(id, self.class);
        let result = append_result_from_wire(response.outcome.as_ref())
            .map_err(|status| self.handle_error(self.class, &status))?;
        if !self.links.followers.admit(id, &result) {
            return Err(unreachable(format!(
                "manager {} has lost acknowledged entries",
                self.target
            )));
        }
        self.links
            .record_status(id, &response.version, response.level, response.disk_full);
        Ok(result)
    }

    fn handle_stream_end(&self) -> TransportError {
        // The peer has stopped serving Raft. Reconnect, because a new process may be listening at the same
        // address.
        self.links.disconnect(self.target.raft_id, self.class);
        unreachable(format!("manager {} ended the stream", self.target))
    }

    async fn client(&self, class: ChannelClass) -> Result<RaftClient<Channel>, Status> {
        let client = self.links.client(&self.target, class).await;
        client.map_err(|e| Status::unavailable(e.to_string()))
    }

    /// Sends a `Greet` request and records the peer's round trip, status and version. Returns whether the
    /// peer responded. A reverted follower counts as unreachable.
    pub(crate) async fn greet(&self, disk_full: bool) -> bool {
        let envelope = Some(self.links.envelope(self.target.raft_id));
        let request = wire::RaftGreetRequest { envelope, disk_full };
        let greeting = async {
            let mut client = self.client(ChannelClass::Heartbeat).await?;
            Ok(client.greet(request).await?.into_inner())
        };
        let sent_at = Instant::now();
        match self.call(ChannelClass::Heartbeat, GREET_TIMEOUT, greeting).await {
            Ok(_) if self.links.followers.is_reverted(self.target.raft_id) => false,
            Ok(response) => {
                self.links.round_trips.record(&self.target, sent_at.elapsed());
                self.links.record_status(
                    self.target.raft_id,
                    &response.version,
                    response.level,
                    response.disk_full,
                );
                self.links
                    .record_restart_due(self.target.raft_id, response.restart_due);
                let offset_ms = response.clock_ms.map(crate::clock::offset_ms);
                self.links.record_clock_offset(self.target.raft_id, offset_ms);
                true
            }
            Err(error) => {
                tracing::debug!(to = %self.target, %error, "greeting to manager failed");
                false
            }
        }
    }

    async fn request_vote(
        &self,
        request: VoteRequest<Types>,
        option: RPCOption,
        kind: VoteKind,
    ) -> Result<VoteResponse<Types>, TransportError> {
        let message = vote_request_to_wire(&request, self.links.envelope(self.target.raft_id));
        // The soft limit would leave no time for the voter's fsync at the longest supported round trip.
        self.call(ChannelClass::Heartbeat, option.hard_ttl(), async {
            let mut client = self.client(ChannelClass::Heartbeat).await?;
            let response = match kind {
                VoteKind::Real => client.vote(message).await?,
                VoteKind::Pre => client.pre_vote(message).await?,
            };
            vote_response_from_wire(response.get_ref())
        })
        .await
    }

    /// Starts an append stream.
    async fn open_stream<S>(&self, input: S) -> Result<Streaming<wire::RaftAppendResponse>, TransportError>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + 'static,
    {
        let envelope = self.links.envelope(self.target.raft_id);
        let requests = input.map(move |request| append_to_wire(&request, envelope));
        self.call(self.class, STREAM_SETUP_TIMEOUT, async {
            let mut client = self.client(self.class).await?;
            Ok(client.append(requests).await?.into_inner())
        })
        .await
    }

    async fn send_snapshot(&self, vote: &Vote, stored: SnapshotFile) -> Result<Vote, TransportError> {
        let envelope = self.links.envelope(self.target.raft_id);
        let head = snapshot_head_to_wire(vote, &stored.meta, stored.size_bytes, envelope);
        let snapshots = self.snapshots.clone();
        let reader = tokio::task::spawn_blocking(move || snapshots.read(&stored)).await;
        let reader = reader.unwrap_or_else(|error| Err(error.into()));
        let reader = reader.map_err(|e| unreachable(format!("cannot read the snapshot to send: {e}")))?;
        let (chunks, outgoing) = mpsc::channel(READ_AHEAD_CHUNKS);
        tokio::spawn(send_chunks(head, reader, chunks));
        self.call(ChannelClass::Snapshot, SNAPSHOT_TIMEOUT, async {
            let mut client = self.client(ChannelClass::Snapshot).await?;
            let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
            let response = client.install_snapshot(outgoing).await?;
            vote_from_wire(response.get_ref().vote.as_ref())
        })
        .await
    }
}

#[derive(Clone, Copy)]
enum VoteKind {
    Real,
    Pre,
}

// Tracks the requests sent on one append stream.
#[derive(Clone, Default)]
struct InFlight(Arc<Mutex<InFlightState>>);

#[derive(Default)]
struct InFlightState {
    // The send time of each request that has no response yet, oldest first.
    pending: VecDeque<Instant>,
    // Whether the request stream has ended.
    ended: bool,
}

impl InFlight {
    /// Records when each request is sent and when the stream ends.
    fn track<S: Stream>(&self, requests: S) -> impl Stream<Item = S::Item> + use<S> {
        let (on_request, on_end) = (self.clone(), self.clone());
        let end = futures::stream::poll_fn(move |_| {
            on_end.end();
            std::task::Poll::Ready(None)
        });
        requests.inspect(move |_| on_request.push()).chain(end.fuse())
    }

    fn push(&self) {
        self.lock().pending.push_back(Instant::now());
    }

    fn pop(&self) {
        self.lock().pending.pop_front();
    }

    fn end(&self) {
        self.lock().ended = true;
    }

    fn is_done(&self) -> bool {
        let state = self.lock();
        state.ended && state.pending.is_empty()
    }

    /// Returns when the oldest pending request times out.
    fn overdue_at(&self) -> Option<Instant> {
        self.lock().pending.front().map(|at| *at + APPEND_TIMEOUT)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, InFlightState> {
        self.0.lock().expect("lock is not poisoned")
    }
}

/// The responses of one append stream, with a timeout for each request.
struct AppendResponseStream<'s> {
    network: &'s Network,
    responses: Streaming<wire::RaftAppendResponse>,
    in_flight: InFlight,
    // Changes when the peer reconnects after being lost, which means that this stream is dead.
    reconnects: watch::Receiver<u64>,
}

impl AppendResponseStream<'_> {
    async fn next(&mut self) -> Option<Result<AppendResult, TransportError>> {
        loop {
            let idle_deadline = Instant::now() + APPEND_TIMEOUT;
            let deadline = self.in_flight.overdue_at().unwrap_or(idle_deadline);
            let response = tokio::select! {
                response = timeout_at(deadline, self.responses.message()) => response,
                _ = self.reconnects.changed() => return Some(Err(self.network.handle_stream_end())),
            };
            match response {
                Ok(Ok(Some(response))) => {
                    self.in_flight.pop();
                    return Some(self.network.handle_append_response(&response));
                }
                Ok(Ok(None)) if self.in_flight.is_done() => return None,
                // An early end must be an error. Only then does openraft treat the peer as lagging and purge
                // the log without waiting for it.
                Ok(Ok(None)) => return Some(Err(self.network.handle_stream_end())),
                Ok(Err(status)) => return Some(Err(self.network.handle_error(self.network.class, &status))),
                // A timeout is an error only if a request is overdue. An idle stream stays open.
                Err(_) => {}
            }
            if self.in_flight.overdue_at().is_some_and(|at| at <= Instant::now()) {
                self.network
                    .links
                    .record_timeout(self.network.target.raft_id, self.network.class);
                let message = format!(
                    "manager {} acknowledged no entries within {APPEND_TIMEOUT:?}",
                    self.network.target
                );
                return Some(Err(unreachable(message)));
            }
        }
    }
}

impl RaftNetworkV2<Types> for Network {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult, TransportError> {
        let requests = futures::stream::iter([request]);
        let mut results = RaftNetworkV2::stream_append(self, requests, option).await?;
        match results.next().await {
            Some(result) => result,
            None => Err(unreachable("the stream ended without a response".into())),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, TransportError>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.class == ChannelClass::Heartbeat {
                let time_limit = option.hard_ttl();
                let results =
                    futures::stream::unfold((self, input), move |(network, mut input)| async move {
                        let result = network.heartbeat(input.next().await?, time_limit).await;
                        Some((result, (network, input)))
                    });
                return Ok(results.boxed());
            }
            let network = &*self;
            let in_flight = InFlight::default();
            let reconnects = network.links.watch_reconnects(network.target.raft_id);
            let responses = network.open_stream(in_flight.track(input)).await?;
            let response_stream = AppendResponseStream {
                network,
                responses,
                in_flight,
                reconnects,
            };
            let results = futures::stream::unfold(Some(response_stream), |response_stream| async move {
                let mut response_stream = response_stream?;
                let result = response_stream.next().await?;
                // The stream ends after a transport error or a rejected append.
                let should_continue = matches!(result, Ok(Ok(_)));
                Some((result, should_continue.then_some(response_stream)))
            });
            Ok(results.boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, TransportError> {
        self.request_vote(request, option, VoteKind::Real).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, TransportError> {
        let sent_at = Instant::now();
        let response = self.request_vote(request, option, VoteKind::Pre).await?;
        // If two managers' pre-votes cross on the network, both would campaign and split the vote. On a slow
        // link that happens in most rounds, so the one with the lower id abandons this round.
        if response.vote_granted && self.links.has_rival_since(sent_at) {
            return Err(unreachable(
                "pre-vote abandoned for a concurrent candidate".into(),
            ));
        }
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::type_config::alias::SnapshotOf<Types, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> SnapshotResult {
        tokio::select! {
            sent = self.send_snapshot(&vote, snapshot.snapshot) => Ok(SnapshotResponse::new(sent?)),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Result<TransferResponse, TransportError> {
        let message = transfer_to_wire(&request, self.links.envelope(self.target.raft_id));
        let refused = self
            .call(ChannelClass::Heartbeat, TRANSFER_TIMEOUT, async {
                let mut client = self.client(ChannelClass::Heartbeat).await?;
                Ok(client.transfer_leader(message).await?.into_inner().refused)
            })
            .await?;
        if refused.is_empty() {
            return Ok(Ok(()));
        }
        tracing::warn!(to = %self.target, refused, "leadership transfer rejected");
        // The wire carries only a message, so every rejection is reported to openraft as this error.
        Ok(Err(openraft::raft::TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: None,
        }))
    }
}

// Sends the snapshot's header and chunks into the request stream. On an error the stream ends early, and the
// receiver discards the partial snapshot.
async fn send_chunks(
    head: wire::RaftSnapshotHead,
    mut reader: SnapshotReader,
    chunks: mpsc::Sender<wire::RaftSnapshotChunk>,
) {
    use wire::raft_snapshot_chunk::Part;
    let mut part = Some(Part::Head(head));
    while let Some(current) = part {
        match timeout(
            CHUNK_TIMEOUT,
            chunks.send(wire::RaftSnapshotChunk { part: Some(current) }),
        )
        .await
        {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return,
            Err(_) => {
                tracing::warn!("snapshot transfer to another manager stalled");
                return;
            }
        }
        // Read the next chunk on a blocking thread, which takes the reader and hands it back.
        let read = tokio::task::spawn_blocking(move || {
            let chunk = reader.next_chunk();
            (reader, chunk)
        });
        part = match read.await {
            Ok((returned, Ok(chunk))) => {
                reader = returned;
                chunk.map(Part::Data)
            }
            Ok((_, Err(error))) => {
                tracing::error!(%error, "cannot read the snapshot to send");
                return;
            }
            Err(_) => return,
        };
    }
}

fn unreachable(message: String) -> TransportError {
    RPCError::Unreachable(Unreachable::from_string(message))
}
