//! Sends consecutive heartbeats on one append stream.
//!
//! openraft requests a new stream for every heartbeat. Opening and authorizing those RPCs would add about a
//! third to an idle manager's CPU time.
//!
//! A stream is reused only after its last heartbeat was accepted. A timeout cancels the call and drops the
//! stream, so a late response can never confirm a newer heartbeat.

use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use shoal_proto::wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::convert::AppendResult;
use super::{Network, TransportError};
use crate::raft::types::Types;

/// Number of heartbeats on one stream. The next stream picks up a changed address or certificate.
const HEARTBEATS_PER_STREAM: u32 = 20;

/// An open append stream with no request in flight.
pub(super) struct HeartbeatStream {
    requests: mpsc::UnboundedSender<AppendEntriesRequest<Types>>,
    responses: Streaming<wire::RaftAppendResponse>,
    sent: u32,
}

impl Network {
    /// Sends one heartbeat and waits for its result. openraft sends the next one only after that, so a dead
    /// connection must not hold it for longer than `time_limit`.
    pub(super) async fn heartbeat(
        &mut self,
        request: AppendEntriesRequest<Types>,
        time_limit: Duration,
    ) -> Result<AppendResult, TransportError> {
        let result = tokio::time::timeout(time_limit, self.exchange_heartbeat(request)).await;
        result.unwrap_or_else(|_| Err(self.timeout_error(time_limit)))
    }

    async fn exchange_heartbeat(
        &mut self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendResult, TransportError> {
        let HeartbeatStream {
            requests,
            mut responses,
            sent,
        } = self.send_heartbeat(request).await?;
        // Dropping the sender ends the request stream.
        let requests = (sent < HEARTBEATS_PER_STREAM).then_some(requests);
        let response = responses.message().await;
        let response = response.map_err(|status| self.handle_error(self.class, &status))?;
        let result = self.handle_append_response(&response.ok_or_else(|| self.handle_stream_end())?)?;
        match requests.filter(|_| result.is_ok()) {
            Some(requests) => {
                self.heartbeats = Some(HeartbeatStream {
                    requests,
                    responses,
                    sent,
                })
            }
            // Read the end of the stream, because HTTP/2 limits the resets on a connection.
            None => drop(responses.message().await),
        }
        Ok(result)
    }

    /// Sends the request on the open stream or on a new one, and returns that stream.
    async fn send_heartbeat(
        &mut self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<HeartbeatStream, TransportError> {
        if let Some(mut stream) = self.heartbeats.take() {
            stream
                .requests
                .send(request)
                .map_err(|_| self.handle_stream_end())?;
            stream.sent += 1;
            return Ok(stream);
        }
        // Queue the request first, so that opening the stream takes no extra round trip.
        let (requests, queued) = mpsc::unbounded_channel();
        requests.send(request).expect("the receiver is in scope");
        let queued = UnboundedReceiverStream::new(queued);
        let responses = self.open_stream(queued).await?;
        Ok(HeartbeatStream {
            requests,
            responses,
            sent: 1,
        })
    }
}
