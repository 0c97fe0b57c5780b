//! Renews this manager's own certificate through the current leader.

use std::time::Duration;

use shoal_proto::digest::Digest;
use shoal_proto::identity::{
    Caller, Credentials, JoinError, PrivateKey, Role, Validity, Who, accept_renewal, renewal,
};
use shoal_proto::wire;
use shoal_proto::wire::ca_client::CaClient;
use tonic::Status;
use tonic::transport::Channel;

use super::{CaService, now};
use crate::ca::rotation;
use crate::identity::Renewer;

/// Time limit for a leader to become known.
const LEADER_WAIT: Duration = Duration::from_secs(4);

#[async_trait::async_trait]
impl Renewer for CaService {
    /// Signs locally on the leader, and calls the leader from a follower. The connection authenticates with
    /// the certificate being renewed, which may have expired.
    async fn renew(&self, current: &Credentials, key: &PrivateKey) -> Result<Credentials, JoinError> {
        if let Some(channel) = self.leader_elsewhere().await? {
            let answer = CaClient::new(channel)
                .renew_certificate(renewal(current, key)?)
                .await?;
            return Ok(accept_renewal(current, key, answer.into_inner())?.credentials);
        }
        let caller = Caller {
            who: Who::Member(current.identity()),
            key: Some(current.certificate().key()),
            signed_at: current.certificate().signed_at(),
            validity: Validity::Valid,
            address: None,
            via: None,
        };
        let request = wire::RenewCertificateRequest {
            clock_ms: now(&self.inner.machine.state()).as_ms(),
            ..renewal(current, key)?
        };
        let answer = self.renew_for(&caller, &request).await?;
        Ok(accept_renewal(current, key, answer)?.credentials)
    }

    fn is_awaited(&self, key: Digest) -> bool {
        let state = self.inner.machine.state();
        let node = self.inner.identity.node().and_then(|id| state.node(id));
        state.cluster().zip(node).is_some_and(|(cluster, node)| {
            node.plan.keys.manager_next == Some(key) || rotation::is_behind(cluster, node, Role::Manager)
        })
    }
}

impl CaService {
    /// Returns a channel to the leader, or `None` if this manager is the leader.
    async fn leader_elsewhere(&self) -> Result<Option<Channel>, Status> {
        let mut leadership = self.inner.raft.leadership();
        let known = leadership.wait_for(|now| now.may_decide() || (!now.am_leader() && now.leader.is_some()));
        let now = match tokio::time::timeout(LEADER_WAIT, known).await {
            Ok(Ok(now)) => now.clone(),
            _ => return Err(Status::unavailable("no manager leads at the moment: try again")),
        };
        match now.leader {
            Some(leader) if !now.may_decide() => {
                let channel = self.inner.peers.open(&leader);
                channel
                    .map(Some)
                    .map_err(|error| Status::unavailable(error.to_string()))
            }
            _ => Ok(None),
        }
    }
}
