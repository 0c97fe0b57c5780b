//! The `shoal.v1.Ca` gRPC service: issues and renews certificates, and adds managers to and removes them from
//! the Raft group.
//!
//! Admission decisions are made in `crate::ca`. This module commits a decision through Raft first and signs
//! the certificate afterwards. The forwarding layer sends every call except `GetRootCa` to the leader.

mod issue;
mod membership;
mod renewer;

use std::sync::Arc;
use std::time::Instant;

use shoal_core::state::{Proposal, State, Transaction};
use shoal_identity::{Caller, Identity};
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use shoal_proto::wire::ca_server::{Ca, CaServer};
use tonic::{Code, Request, Response, Status};

use super::read::{authority, require_cluster};
use crate::ca::RateLimiter;
use crate::clock::system_now;
use crate::commit::Store;
use crate::commit::audit::Auditor;
use crate::peers::Peers;
use crate::rpc::RpcResult;
use crate::state_machine::new_cause;

/// Maximum number of attempts for a write that conflicts with concurrent changes.
const ATTEMPTS_MAX: usize = 5;
/// Maximum request size. Larger requests are rejected without being decoded.
const MESSAGE_MAX_BYTES: usize = 64 * 1_024;

/// The dependencies of the CA service.
pub(crate) struct CaConfig {
    /// The identity of this manager.
    pub(crate) identity: Identity,
    pub(crate) store: Store,
    pub(crate) peers: Peers,
    pub(crate) auditor: Auditor,
    /// Maximum number of certificate requests per second.
    pub(crate) join_rate: u32,
    /// Maximum number of nodes in the cluster.
    pub(crate) max_nodes: usize,
}

/// Implements the `shoal.v1.Ca` gRPC service.
#[derive(Clone)]
pub(crate) struct CaService {
    identity: Identity,
    store: Store,
    peers: Peers,
    auditor: Auditor,
    limit: Arc<RateLimiter>,
    max_nodes: usize,
}

impl CaService {
    pub(crate) fn new(config: CaConfig) -> Self {
        Self {
            identity: config.identity,
            store: config.store,
            peers: config.peers,
            auditor: config.auditor,
            limit: Arc::new(RateLimiter::new(config.join_rate, Instant::now())),
            max_nodes: config.max_nodes,
        }
    }

    /// Wraps the service in a tonic server that limits the request size.
    pub(crate) fn into_server(self) -> CaServer<Self> {
        CaServer::new(self).max_decoding_message_size(MESSAGE_MAX_BYTES)
    }

    pub(crate) async fn propose(&self, cause: &Cause, transaction: Transaction) -> Result<(), Status> {
        let state = self.store.state();
        let proposal = Proposal::new(now(&state), cause.clone(), vec![transaction]);
        self.store.queue.commit(None, proposal).await
    }

    /// Like [`Self::propose`], and records the change in the audit log.
    async fn propose_for(
        &self,
        caller: &Caller,
        action: &str,
        transaction: Transaction,
    ) -> Result<(), Status> {
        let state = self.store.state();
        let proposal = Proposal::new(now(&state), new_cause(caller.actor(), action), vec![transaction]);
        self.store
            .queue
            .commit(Some(&Arc::new(caller.clone())), proposal)
            .await
    }
}

#[tonic::async_trait]
impl Ca for CaService {
    async fn get_root_ca(
        &self,
        _request: Request<wire::GetRootCaRequest>,
    ) -> RpcResult<wire::GetRootCaResponse> {
        let state = self.store.state();
        let cluster = require_cluster(&state)?;
        Ok(Response::new(wire::GetRootCaResponse {
            root: authority(cluster)?.root().der().to_vec(),
            cluster_id: cluster.id.to_string(),
        }))
    }

    async fn issue_certificate(
        &self,
        request: Request<wire::IssueCertificateRequest>,
    ) -> RpcResult<wire::IssueCertificateResponse> {
        let caller = Caller::from_request(&request)?.clone();
        Ok(Response::new(self.issue(&caller, request.into_inner()).await?))
    }

    async fn renew_certificate(
        &self,
        request: Request<wire::RenewCertificateRequest>,
    ) -> RpcResult<wire::RenewCertificateResponse> {
        let caller = Caller::from_request(&request)?.clone();
        Ok(Response::new(self.renew_for(&caller, request.get_ref()).await?))
    }

    async fn join_raft(&self, request: Request<wire::JoinRaftRequest>) -> RpcResult<wire::JoinRaftResponse> {
        let caller = Caller::from_request(&request)?.clone();
        self.admit_manager(&caller, request.get_ref()).await?;
        Ok(Response::new(wire::JoinRaftResponse {
            managers: self.store.machine.manager_addresses(),
        }))
    }

    async fn leave_raft(
        &self,
        request: Request<wire::LeaveRaftRequest>,
    ) -> RpcResult<wire::LeaveRaftResponse> {
        let caller = Caller::from_request(&request)?.clone();
        self.release_manager(&caller).await?;
        Ok(Response::new(wire::LeaveRaftResponse {}))
    }
}

/// Returns the cluster time for a proposal.
fn now(state: &State) -> Timestamp {
    system_now().max(state.newest_time())
}

fn is_conflict(status: &Status) -> bool {
    matches!(status.code(), Code::Aborted | Code::AlreadyExists)
}
