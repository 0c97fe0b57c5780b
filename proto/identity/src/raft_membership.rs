//! The RPCs that a manager sends to join or leave the Raft group.
//!
//! They belong to the `Ca` gRPC service, which handles every change of membership. The `Raft` service carries
//! only the consensus protocol.

use tonic::Status;
use tonic::transport::Channel;

use shoal_proto::wire::ca_client::CaClient;
use shoal_proto::wire::{JoinRaftRequest, LeaveRaftRequest};

/// Requests Raft membership under `raft_id`, the ID stored with this manager's log. `advertise` is the
/// `host:port` at which peers reach this manager. The request is idempotent. Returns the `host:port` of every
/// manager.
///
/// Returns the managers' error status; see [`super::is_removed`] and [`super::DENIED_METADATA`].
pub async fn join_raft(channel: Channel, advertise: &str, raft_id: u64) -> Result<Vec<String>, Status> {
    let request = JoinRaftRequest {
        advertise: advertise.to_owned(),
        raft_id,
    };
    Ok(CaClient::new(channel)
        .join_raft(request)
        .await?
        .into_inner()
        .managers)
}

/// Requests removal from the Raft group. This succeeds only if the remaining managers keep a quorum.
///
/// Returns the managers' error status.
pub async fn leave_raft(channel: Channel) -> Result<(), Status> {
    CaClient::new(channel).leave_raft(LeaveRaftRequest {}).await?;
    Ok(())
}
