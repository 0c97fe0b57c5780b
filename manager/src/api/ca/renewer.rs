//! Renews this manager's own certificate through the current leader.

use std::time::Duration;

use shoal_identity::{
    Caller, Credentials, JoinError, Principal, PrivateKey, Role, Validity, accept_renewal, renewal_request,
};
use shoal_proto::digest::Digest;
use shoal_proto::wire::ca_client::CaClient;
use tonic::Status;
use tonic::transport::Channel;

use super::CaService;
use crate::ca::rotation;

/// Time limit for a leader to become known.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

impl CaService {
    /// Requests a new certificate for `key`.
    ///
    /// Signs locally on the leader, and calls the leader from a follower. The connection authenticates with
    /// the certificate being renewed, which may have expired.
    pub(crate) async fn renew_own(
        &self,
        current: &Credentials,
        key: &PrivateKey,
    ) -> Result<Credentials, JoinError> {
        if let Some(channel) = self.remote_leader().await? {
            let response = CaClient::new(channel)
                .renew_certificate(renewal_request(current, key)?)
                .await?;
            return Ok(accept_renewal(current, key, response.into_inner())?.credentials);
        }
        // This manager is the leader. Call the handler directly, as if the request had arrived over TLS.
        let caller = Caller {
            principal: Principal::Member(current.identity()),
            key: Some(current.certificate().key()),
            signed_at: current.certificate().signed_at(),
            validity: Validity::Valid,
            address: None,
            forwarded_by: None,
            unix_user: None,
            docker_socket: None,
            operator: None,
        };
        let request = renewal_request(current, key)?;
        let response = self.renew_for(&caller, &request).await?;
        Ok(accept_renewal(current, key, response)?.credentials)
    }

    /// Returns whether the cluster is waiting for a renewal that confirms this manager's roots, or its switch
    /// to `key`.
    pub(crate) fn is_renewal_needed(&self, key: Digest) -> bool {
        let state = self.store.state();
        let node = self.identity.node().and_then(|id| state.node(id));
        state.cluster().zip(node).is_some_and(|(cluster, node)| {
            node.plan.keys.manager_next == Some(key) || rotation::needs_renewal(cluster, node, Role::Manager)
        })
    }

    /// Returns a channel to the leader, or `None` if this manager is the leader.
    async fn remote_leader(&self) -> Result<Option<Channel>, Status> {
        let mut leadership = self.store.raft.leadership();
        let has_leader = leadership
            .wait_for(|status| status.is_ready_leader() || (!status.is_leader() && status.leader.is_some()));
        let status = match tokio::time::timeout(LEADER_TIMEOUT, has_leader).await {
            Ok(Ok(status)) => status.clone(),
            _ => return Err(Status::unavailable("the cluster has no leader: try again")),
        };
        match status.leader {
            Some(leader) if !status.is_ready_leader() => {
                let channel = self.peers.open(&leader);
                channel
                    .map(Some)
                    .map_err(|error| Status::unavailable(error.to_string()))
            }
            _ => Ok(None),
        }
    }
}
