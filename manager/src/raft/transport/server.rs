//! The server side of the Raft transport. Passes requests from other managers to openraft.
//!
//! The authorization layer has already checked the caller. Each handler also checks the request's envelope,
//! which holds the message format and the Raft id of the intended recipient.

use std::sync::{Arc, Mutex};

use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::raft::AppendEntriesRequest;
use openraft::rt::WatchReceiver;
use shoal_proto::wire;
use shoal_proto::wire::raft_server::{Raft as RaftService, RaftServer};
use tonic::{Request, Response, Status, Streaming};

use super::convert::{
    MAX_MESSAGE_BYTES, append_from_wire, append_result_to_wire, check_envelope, snapshot_head_from_wire,
    transfer_from_wire, vote_request_from_wire, vote_response_to_wire, vote_to_wire,
};
use super::pool::Links;
use crate::raft::disk::DiskMonitor;
use crate::raft::handle::READ_LEASE;
use crate::raft::snapshot::{SnapshotFile, SnapshotStore, SnapshotWriter};
use crate::raft::types::{Raft, Types, Vote};

/// Maximum size of a received snapshot.
const MAX_SNAPSHOT_BYTES: u64 = 4 * 1024 * 1024 * 1024;

type ReceivedSnapshot = openraft::type_config::alias::SnapshotOf<Types, SnapshotFile>;
type AppendResponses = BoxStream<'static, Result<wire::RaftAppendResponse, Status>>;
type RpcResult<T> = Result<Response<T>, Status>;

/// The handler of the `shoal.v1.Raft` gRPC service.
#[derive(Clone)]
pub struct RaftRpcService {
    pub(crate) raft: Raft,
    /// This manager's Raft id.
    pub(crate) me: u64,
    /// The newest feature level that this build supports.
    pub(crate) level: u32,
    pub(crate) disk: Arc<DiskMonitor>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    /// The connections to the other managers, and their health.
    pub(crate) links: Arc<Links>,
}

impl RaftRpcService {
    /// Returns the tonic server, configured with Raft's message size limits.
    pub fn into_server(self) -> RaftServer<RaftRpcService> {
        RaftServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn own_vote(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    /// Checks and converts one request of an append stream.
    fn validate_append(
        &self,
        message: Result<wire::RaftAppendRequest, Status>,
    ) -> Result<AppendEntriesRequest<Types>, Status> {
        let request = message?;
        check_envelope(request.envelope.as_ref(), self.me)?;
        if self.has_new_command(&request)
            && let Some(full) = self.disk.full()
        {
            // Only new commands are rejected. Heartbeats pass, so this manager keeps following and voting,
            // and catches up once it has space. A new leader's blank entry also passes and takes a few bytes
            // of the space reserved for a full disk, because reads cannot be served until it is committed.
            return Err(Status::resource_exhausted(format!(
                "the disk is full: {} needs {} more bytes free",
                full.path.display(),
                full.missing_bytes
            )));
        }
        append_from_wire(request)
    }

    // Returns whether the request has a command beyond the local log. A new leader that does not know this
    // log's length yet also resends stored entries.
    fn has_new_command(&self, request: &wire::RaftAppendRequest) -> bool {
        let last = self.raft.metrics().borrow_watched().last_log_index;
        request.entries.iter().any(|entry| {
            let is_new = entry.id.as_ref().map(|id| id.index) > last;
            is_new && matches!(entry.payload, Some(wire::raft_entry::Payload::Command(_)))
        })
    }

    /// Writes the chunks that follow `head` to a `.part` file and syncs it.
    async fn receive_snapshot(
        &self,
        head: &wire::RaftSnapshotHead,
        chunks: &mut Streaming<wire::RaftSnapshotChunk>,
    ) -> Result<SnapshotFile, Status> {
        let (_, meta) = snapshot_head_from_wire(head)?;
        if head.size_bytes > MAX_SNAPSHOT_BYTES {
            let size = head.size_bytes;
            return Err(Status::out_of_range(format!(
                "a snapshot of {size} bytes is over the limit of {MAX_SNAPSHOT_BYTES} bytes"
            )));
        }
        self.disk.adjust_reserve(head.size_bytes);
        let mut writer = self.snapshots.create(meta).map_err(|e| storage_error(&e))?;
        let mut received = 0;
        while received < head.size_bytes {
            let chunk = match chunks.message().await {
                Ok(Some(wire::RaftSnapshotChunk {
                    part: Some(wire::raft_snapshot_chunk::Part::Data(data)),
                })) => data,
                other => return Err(truncated_error(other.err(), received, head.size_bytes)),
            };
            received += chunk.len() as u64;
            writer = write_chunk(writer, chunk).await?;
        }
        if received > head.size_bytes {
            return Err(Status::invalid_argument("the snapshot exceeds its declared size"));
        }
        tokio::task::spawn_blocking(move || writer.finish())
            .await
            .map_err(|e| Status::internal(e.to_string()))?
            .map_err(|e| storage_error(&e))
    }
}

async fn write_chunk(mut writer: SnapshotWriter, chunk: Vec<u8>) -> Result<SnapshotWriter, Status> {
    let written = tokio::task::spawn_blocking(move || writer.write(&chunk).map(|()| writer));
    written
        .await
        .map_err(|e| Status::internal(e.to_string()))?
        .map_err(|e| storage_error(&e))
}

fn truncated_error(error: Option<Status>, received: u64, size: u64) -> Status {
    error.unwrap_or_else(|| Status::aborted(format!("the snapshot ended after {received} of {size} bytes")))
}

fn storage_error(error: &std::io::Error) -> Status {
    match crate::raft::file::is_no_space(error) {
        true => Status::resource_exhausted(format!("not enough disk space for the snapshot: {error}")),
        false => Status::internal(format!("failed to write the snapshot: {error}")),
    }
}

fn stopped_error(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the raft log has stopped: {error}"))
}

#[tonic::async_trait]
impl RaftService for RaftRpcService {
    type AppendStream = AppendResponses;

    async fn append(
        &self,
        request: Request<Streaming<wire::RaftAppendRequest>>,
    ) -> RpcResult<AppendResponses> {
        let first_error: Arc<Mutex<Option<Status>>> = Arc::default();
        let (service, error_slot) = (self.clone(), first_error.clone());
        let requests = request
            .into_inner()
            .map(move |message| match service.validate_append(message) {
                Ok(request) => Some(request),
                Err(status) => {
                    *error_slot.lock().expect("lock is not poisoned") = Some(status);
                    None
                }
            });
        // End the stream at the first rejected request. Its error is sent after the responses to the earlier
        // requests.
        let requests = requests
            .take_while(|r| std::future::ready(r.is_some()))
            .filter_map(std::future::ready);
        let (level, disk) = (self.level, self.disk.clone());
        let responses = self.raft.stream_append(requests).map(move |result| {
            let outcome = result.map_err(stopped_error)?;
            Ok(wire::RaftAppendResponse {
                outcome: Some(append_result_to_wire(&outcome)),
                level,
                disk_full: disk.full().is_some(),
                version: shoal_proto::level::VERSION.to_owned(),
            })
        });
        let rejection =
            futures::stream::once(async move { first_error.lock().expect("lock is not poisoned").take() });
        let responses = responses.chain(rejection.filter_map(|s| std::future::ready(s.map(Err))));
        Ok(Response::new(Box::pin(responses)))
    }

    async fn vote(&self, request: Request<wire::RaftVoteRequest>) -> RpcResult<wire::RaftVoteResponse> {
        check_envelope(request.get_ref().envelope.as_ref(), self.me)?;
        // openraft does not store the leader's lease. A manager may have confirmed a leader just before it restarted,
        // so it casts no vote until that leader's reads have stopped relying on it. The margin is for clock drift.
        let hold = (READ_LEASE * 3 / 2).saturating_sub(self.links.started.elapsed());
        if !hold.is_zero() {
            tokio::time::sleep(hold).await;
        }
        let response = self
            .raft
            .vote(vote_request_from_wire(request.get_ref(), self.own_vote())?)
            .await
            .map_err(stopped_error)?;
        Ok(Response::new(vote_response_to_wire(&response)))
    }

    async fn pre_vote(&self, request: Request<wire::RaftVoteRequest>) -> RpcResult<wire::RaftVoteResponse> {
        check_envelope(request.get_ref().envelope.as_ref(), self.me)?;
        let response = self
            .raft
            .pre_vote(vote_request_from_wire(request.get_ref(), self.own_vote())?)
            .await
            .map_err(stopped_error)?;
        // `Links` uses granted pre-votes to detect a rival candidate with a higher id.
        if response.vote_granted
            && let Some(envelope) = &request.get_ref().envelope
        {
            self.links.record_granted_pre_vote(envelope.from);
        }
        Ok(Response::new(vote_response_to_wire(&response)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::RaftSnapshotChunk>>,
    ) -> RpcResult<wire::RaftSnapshotResponse> {
        let mut chunks = request.into_inner();
        let head = match chunks.message().await? {
            Some(wire::RaftSnapshotChunk {
                part: Some(wire::raft_snapshot_chunk::Part::Head(head)),
            }) => head,
            _ => return Err(Status::invalid_argument("a snapshot must begin with its header")),
        };
        check_envelope(head.envelope.as_ref(), self.me)?;
        let (vote, meta) = snapshot_head_from_wire(&head)?;
        let stored = self.receive_snapshot(&head, &mut chunks).await?;
        let snapshot = ReceivedSnapshot {
            meta,
            snapshot: stored,
        };
        let response = self
            .raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(stopped_error)?;
        Ok(Response::new(wire::RaftSnapshotResponse {
            vote: Some(vote_to_wire(&response.vote)),
        }))
    }

    /// A keep-alive between managers, outside Raft. Returns this manager's level, version and disk status.
    async fn greet(&self, request: Request<wire::RaftGreetRequest>) -> RpcResult<wire::RaftGreetResponse> {
        let greeting = request.get_ref();
        check_envelope(greeting.envelope.as_ref(), self.me)?;
        // A manager must not count as reachable once Raft has stopped, even if its process still responds.
        self.raft
            .metrics()
            .borrow_watched()
            .running_state
            .clone()
            .map_err(stopped_error)?;
        if let Some(envelope) = &greeting.envelope {
            self.links.record_greeting(envelope.from);
        }
        let (level, disk_full) = (self.level, self.disk.full().is_some());
        Ok(Response::new(wire::RaftGreetResponse {
            level,
            disk_full,
            version: shoal_proto::level::VERSION.to_owned(),
            restart_due: shoal_daemon::program::is_restart_due(),
            clock_ms: Some(crate::clock::system_now().as_ms()),
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::RaftTransferLeaderRequest>,
    ) -> RpcResult<wire::RaftTransferLeaderResponse> {
        check_envelope(request.get_ref().envelope.as_ref(), self.me)?;
        let transfer = transfer_from_wire(request.get_ref())?;
        if *transfer.to_node_id() == self.me
            && let Some(full) = self.disk.full()
        {
            let refused = format!(
                "the disk of manager {} is full at {}",
                self.me,
                full.path.display()
            );
            return Ok(Response::new(wire::RaftTransferLeaderResponse { refused }));
        }
        let result = self
            .raft
            .handle_transfer_leader(transfer)
            .await
            .map_err(stopped_error)?;
        let refused = result.err().map(|e| e.to_string()).unwrap_or_default();
        Ok(Response::new(wire::RaftTransferLeaderResponse { refused }))
    }
}
