//! The `shoal.v1.Ca` gRPC service: issues and renews certificates, and adds managers to and removes them from
//! the Raft group.
//!
//! Admission decisions are made in `crate::ca`. This module commits a decision through Raft first and signs
//! the certificate afterwards. The forwarding layer sends every call except `GetRootCa` to the leader.

mod issue;
mod membership;
mod renewer;

use std::sync::{Arc, Mutex};
use std::time::Instant;

use shoal_core::ids::IdSource;
use shoal_core::state::{Group, Proposal, State};
use shoal_identity::{Caller, Identity};
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use shoal_proto::wire::ca_server::{Ca, CaServer};
use tonic::{Code, Request, Response, Status};

use super::error;
use crate::ca::{AdmissionError, Authority, RateLimiter};
use crate::clock::system_now;
use crate::peers::Peers;
use crate::raft::RaftHandle;
use crate::state_machine::{ApplyReply, StateMachine};

/// Maximum number of attempts for a write that conflicts with concurrent changes.
const ATTEMPTS_MAX: usize = 5;
/// Maximum request size. Larger requests are rejected without being decoded.
const MESSAGE_MAX_BYTES: usize = 64 * 1_024;

/// Implements the `shoal.v1.Ca` gRPC service.
#[derive(Clone)]
pub struct CaService {
    inner: Arc<CaServiceInner>,
}

struct CaServiceInner {
    identity: Identity,
    raft: RaftHandle,
    machine: Arc<StateMachine>,
    peers: Peers,
    limit: RateLimiter,
    ids: Mutex<IdSource>,
}

impl std::fmt::Debug for CaService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CaService")
    }
}

impl CaService {
    /// Creates the service for the manager with the given identity.
    #[must_use]
    pub fn new(
        identity: Identity,
        raft: RaftHandle,
        machine: Arc<StateMachine>,
        peers: Peers,
        join_rate: u32,
    ) -> Self {
        let limit = RateLimiter::new(join_rate, Instant::now());
        let ids = Mutex::new(IdSource::from_entropy(rand::random()));
        Self {
            inner: Arc::new(CaServiceInner {
                identity,
                raft,
                machine,
                peers,
                limit,
                ids,
            }),
        }
    }

    /// Wraps the service in a tonic server that limits the request size.
    #[must_use]
    pub fn into_server(self) -> CaServer<Self> {
        CaServer::new(self).max_decoding_message_size(MESSAGE_MAX_BYTES)
    }

    fn authority(state: &State) -> Result<Authority, Status> {
        let cluster = state
            .cluster()
            .ok_or_else(|| refusal_status(&AdmissionError::NoCluster))?;
        Authority::from_state(&cluster.ca).map_err(error::internal)
    }

    pub(crate) async fn propose(&self, cause: &Cause, group: Group) -> Result<(), Status> {
        let state = self.inner.machine.state();
        let mut proposal = Proposal::new(now(&state), cause.clone(), vec![group]);
        let bytes = state
            .encode_entry(&mut proposal)
            .map_err(|error| error::from_encode_error(&error))?;
        let (_, reply) = self.inner.raft.propose(bytes).await?;
        let reply: ApplyReply = rmp_serde::from_slice(&reply)
            .map_err(|error| Status::internal(format!("cannot decode the Raft response: {error}")))?;
        for result in &reply.results {
            if let Err(conflict) = result {
                return Err(error::from_rejection(conflict));
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Ca for CaService {
    async fn get_root_ca(
        &self,
        _request: Request<wire::GetRootCaRequest>,
    ) -> Result<Response<wire::GetRootCaResponse>, Status> {
        let state = self.inner.machine.state();
        let authority = Self::authority(&state)?;
        let cluster_id = state
            .cluster()
            .map(|cluster| cluster.id.to_string())
            .unwrap_or_default();
        Ok(Response::new(wire::GetRootCaResponse {
            root: authority.root().der().to_vec(),
            cluster_id,
        }))
    }

    async fn issue_certificate(
        &self,
        request: Request<wire::IssueCertificateRequest>,
    ) -> Result<Response<wire::IssueCertificateResponse>, Status> {
        let caller = Caller::from_request(&request)?.clone();
        Ok(Response::new(self.issue(&caller, request.into_inner()).await?))
    }

    async fn renew_certificate(
        &self,
        request: Request<wire::RenewCertificateRequest>,
    ) -> Result<Response<wire::RenewCertificateResponse>, Status> {
        let caller = Caller::from_request(&request)?.clone();
        Ok(Response::new(self.renew_for(&caller, request.get_ref()).await?))
    }

    async fn join_raft(
        &self,
        request: Request<wire::JoinRaftRequest>,
    ) -> Result<Response<wire::JoinRaftResponse>, Status> {
        let caller = Caller::from_request(&request)?.clone();
        self.admit_manager(&caller, request.get_ref()).await?;
        Ok(Response::new(wire::JoinRaftResponse {
            managers: manager_addresses(&self.inner.machine.state()),
        }))
    }

    async fn leave_raft(
        &self,
        request: Request<wire::LeaveRaftRequest>,
    ) -> Result<Response<wire::LeaveRaftResponse>, Status> {
        let caller = Caller::from_request(&request)?.clone();
        self.release_manager(&caller).await?;
        Ok(Response::new(wire::LeaveRaftResponse {}))
    }
}

/// Returns the time to use for certificates: the system time, but never earlier than the newest timestamp in
/// the state.
fn now(state: &State) -> Timestamp {
    system_now().max(state.newest_time())
}

fn is_conflict(status: &Status) -> bool {
    matches!(status.code(), Code::Aborted | Code::AlreadyExists)
}

fn refusal_status(refusal: &AdmissionError) -> Status {
    let text = refusal.to_string();
    match refusal {
        AdmissionError::NoCluster => Status::unavailable(text),
        AdmissionError::TokenRequired | AdmissionError::Token(_) | AdmissionError::OtherNode(_) => {
            Status::permission_denied(text)
        }
        AdmissionError::NodeRemoved(_)
        | AdmissionError::StaleKey(_)
        | AdmissionError::ClockBehind { .. }
        | AdmissionError::ManagerTooOld { .. }
        | AdmissionError::NotReconnectable(_)
        | AdmissionError::ClonedHost(_)
        | AdmissionError::FormerManager => Status::failed_precondition(text),
        AdmissionError::LimitExceeded { .. } => Status::resource_exhausted(text),
    }
}

/// Returns the `host:port` address of every manager.
fn manager_addresses(state: &State) -> Vec<String> {
    state
        .nodes()
        .filter_map(|node| node.plan.manager.as_ref())
        .map(|manager| manager.addr.clone())
        .collect()
}
