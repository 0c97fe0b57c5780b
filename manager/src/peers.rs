//! gRPC channels to the other managers, dialled by address and authenticated by certificate.
//!
//! A peer's expired certificate is accepted if the cluster state lists its key. This lets a cluster restart
//! after being down for longer than the certificate lifetime.

use std::sync::Arc;

use shoal_identity::{ExpectedPeer, LiveCredentials, dial_lazy};
use shoal_proto::digest::Digest;
use tonic::transport::Channel;

use crate::raft::{Dial, DialError, RaftMember};
use crate::state_machine::StateMachine;

/// Opens mTLS channels to other managers.
#[derive(Clone)]
pub struct Peers {
    live: LiveCredentials,
    machine: Arc<StateMachine>,
}

impl Peers {
    /// Creates a dialer that presents the `live` credentials and looks up peer keys in `machine`.
    pub fn new(live: LiveCredentials, machine: Arc<StateMachine>) -> Self {
        Self { live, machine }
    }

    /// Returns a new channel, which connects on the first request.
    ///
    /// Fails if the manager's node id cannot be parsed.
    pub fn open(&self, manager: &RaftMember) -> Result<Channel, DialError> {
        let node = manager.node.parse().map_err(|error| DialError {
            manager: manager.clone(),
            reason: format!("{error}"),
        })?;
        let mut expected_peer = ExpectedPeer::manager(self.live.load().cluster()).node(node);
        if let Some(node) = self.machine.state().node(node)
            && let Some(key) = node.plan.keys.manager
        {
            expected_peer = expected_peer.allow_expired_with_key(key, node.plan.keys.manager_next);
        }
        Ok(dial_lazy(&manager.address, expected_peer, &self.live))
    }
}

#[async_trait::async_trait]
impl Dial for Peers {
    async fn channel(&self, manager: &RaftMember) -> Result<Channel, DialError> {
        self.open(manager)
    }

    fn own_key(&self) -> Option<Digest> {
        Some(self.live.load().certificate().key())
    }
}
