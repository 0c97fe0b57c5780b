//! Handles `IssueCertificate` and `RenewCertificate`: parses the request, commits the admission decision, and
//! only then signs the certificate.

use std::time::Instant;

use shoal_core::state::State;
use shoal_identity::{Caller, Identity, MembershipState, Principal, Subject, Validity};
use shoal_proto::digest::Digest;
use shoal_proto::object::audit::AuditResult;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use tonic::{Code, Status};

use super::{ATTEMPTS_MAX, CaService, is_conflict};
use crate::api::read::{authority, require_cluster};
use crate::ca::{
    Admission, AdmissionError, AdmissionRequest, Authority, HeldCredentials, NAMED_CERTIFICATE_LIFETIME_MS,
    PublicKey, Reconnection, admit, log_position, membership_state, rotation,
};
use crate::clock::system_now;
use crate::rpc::error;

impl CaService {
    /// Makes the admission decision and commits it, retrying on conflicts, then signs the certificate.
    /// Returns the certificate and the warnings for the caller.
    async fn commit_and_sign(
        &self,
        caller: &Caller,
        action: &str,
        key: &PublicKey,
        decide: impl Fn(&State, &Authority) -> Result<Admission, AdmissionError>,
    ) -> Result<(wire::Issued, Vec<String>), Status> {
        let mut attempt = 1;
        loop {
            let state = self.store.state();
            let admission = decide(&state, &authority(require_cluster(&state)?)?)?;
            if admission.transaction.is_empty() {
                // Without a write, leadership must be confirmed: a deposed leader would hand out outdated
                // root certificates.
                self.store.raft.read_barrier().await?;
            } else {
                match self.propose_for(caller, action, admission.transaction).await {
                    Err(status) if is_conflict(&status) && attempt < ATTEMPTS_MAX => {
                        attempt += 1;
                        continue;
                    }
                    other => other?,
                }
            }
            // Sign with the state after the commit. A CA rotation does not wait for a requester that is not
            // yet in the state, so the signing CA may have changed since the decision.
            let issued = sign(&self.store.state(), key, &admission.identity)?;
            return Ok((issued, admission.warnings));
        }
    }

    /// Converts a request for a certificate into the input of the admission decision.
    fn admission_request(
        &self,
        caller: &Caller,
        key: Digest,
        request: wire::IssueCertificateRequest,
    ) -> Result<AdmissionRequest, Status> {
        let token = (!request.token.is_empty()).then(|| request.token.parse());
        let token = token.transpose().map_err(invalid_argument)?;
        let reconnection = request.reconnection.map(|claim| {
            let has_manager = claim.has_manager;
            claim
                .node_id
                .parse()
                .map(|node| Reconnection { node, has_manager })
        });
        Ok(AdmissionRequest {
            level: request.level,
            reconnection: reconnection.transpose().map_err(invalid_argument)?,
            max_nodes: self.max_nodes,
            token,
            key,
            caller: self.vouching_identity(caller)?,
            address: caller.address.map(|address| address.ip()),
            advertised: request.advertise.parse().ok(),
            hostname: request.hostname,
            // An operator sends no machine id.
            machine: request.machine.try_into().ok().map(Digest::from_bytes),
            labels: request.labels.into_iter().collect(),
            clock: Timestamp::from_ms(request.clock_ms),
        })
    }

    /// Returns the identity that vouches for the joining host, if any: the manager that received the call on
    /// its local socket, or the member that presented a certificate. Fails if that certificate is expired or
    /// no longer valid.
    ///
    /// The requester joins as the node of that identity, so that both daemons of a host share one node. An agent
    /// for which a manager vouches needs no token.
    fn vouching_identity(&self, caller: &Caller) -> Result<Option<Identity>, Status> {
        if let Principal::Local { .. } = caller.principal {
            let this_manager = self.identity;
            // A follower forwards its local calls to the leader. In that case the follower vouches.
            let subject = caller.forwarded_by.map_or(this_manager.subject, Subject::Manager);
            return Ok(Some(Identity {
                subject,
                ..this_manager
            }));
        }
        let (Principal::Member(identity), Some(key)) = (&caller.principal, &caller.key) else {
            return Ok(None);
        };
        let certificate_status = membership_state(&self.store.state(), identity, key);
        match (certificate_status, caller.validity) {
            (MembershipState::Current, Validity::Valid) => Ok(Some(*identity)),
            (MembershipState::Current, Validity::Expired) => Err(Status::failed_precondition(format!(
                "the certificate of {identity} has expired: wait until that daemon has renewed it, then join again"
            ))),
            _ => Err(Status::permission_denied(format!(
                "the certificate of {identity} is no longer valid: join again with --reset"
            ))),
        }
    }

    fn check_rate_limit(&self, caller: &Caller) -> Result<(), Status> {
        let source = caller.address.map(|address| address.ip());
        let result = self.limit.try_acquire(source, Instant::now());
        result.map_err(|limited| Status::resource_exhausted(limited.to_string()))
    }

    /// Issues a first certificate to a joining host or operator. Denials are recorded in the audit log.
    pub(super) async fn issue(
        &self,
        caller: &Caller,
        request: wire::IssueCertificateRequest,
    ) -> Result<wire::IssueCertificateResponse, Status> {
        self.check_rate_limit(caller)?;
        let key = PublicKey::from_csr(&request.csr).map_err(invalid_argument)?;
        let action = format!("join {}", request.hostname);
        let record_denial = |status: &Status| {
            let record = self.auditor.record(caller, &action, "");
            self.auditor
                .record_rejection(record, AuditResult::Denied, status.message());
        };
        let join_request = self
            .admission_request(caller, key.digest(), request)
            .inspect_err(record_denial)?;
        let decide = |state: &State, authority: &Authority| {
            self.store
                .with_ids(|ids| admit(state, authority, &join_request, ids, system_now()))
        };
        let signed = self.commit_and_sign(caller, &action, &key, decide).await;
        let (issued, warnings) = signed.inspect_err(|status| {
            if status.code() == Code::PermissionDenied {
                record_denial(status);
            }
        })?;
        let managers = self.store.machine.manager_addresses();
        Ok(wire::IssueCertificateResponse {
            issued: Some(issued),
            managers,
            warnings,
        })
    }

    /// Issues a new certificate to `caller`, which must already be a member.
    pub(super) async fn renew_for(
        &self,
        caller: &Caller,
        request: &wire::RenewCertificateRequest,
    ) -> Result<wire::RenewCertificateResponse, Status> {
        self.check_rate_limit(caller)?;
        let identity = *caller
            .identity()
            .ok_or_else(|| Status::unauthenticated("only cluster members can renew a certificate"))?;
        let key = PublicKey::from_csr(&request.csr).map_err(invalid_argument)?;
        let clock = Timestamp::from_ms(request.clock_ms);
        let held = HeldCredentials {
            key: key.digest(),
            presented_key: caller.key,
            // Without a valid digest, the caller confirms no roots.
            roots: request.roots.as_slice().try_into().ok().map(Digest::from_bytes),
        };
        let decide =
            |state: &State, _: &Authority| crate::ca::renew(state, &identity, held, clock, system_now());
        let (issued, warnings) = self
            .commit_and_sign(caller, "renewal of a certificate", &key, decide)
            .await?;
        let managers = self.store.machine.manager_addresses();
        Ok(wire::RenewCertificateResponse {
            issued: Some(issued),
            managers,
            warnings,
        })
    }
}

fn invalid_argument(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Signs a certificate for `key`, with the CA that currently signs for the identity's role.
fn sign(state: &State, key: &PublicKey, identity: &Identity) -> Result<wire::Issued, Status> {
    let cluster = require_cluster(state)?;
    let authority = Authority::from_state(rotation::signer(cluster, identity.role()))
        .map_err(error::internal)?
        .signed_at(log_position(state));
    let lifetime_ms = match identity.subject {
        Subject::NamedOperator(_) => NAMED_CERTIFICATE_LIFETIME_MS,
        _ => cluster.spec.certificate_lifetime_ms,
    };
    let certificate = authority
        .sign(key, identity, system_now(), lifetime_ms)
        .map_err(error::internal)?;
    Ok(wire::Issued {
        certificate: certificate.der().to_vec(),
        root: authority.root().der().to_vec(),
        cluster_id: identity.cluster.to_string(),
        subject_id: identity.subject.id().to_string(),
        role: identity.role().to_string(),
        not_after_ms: certificate.not_after().as_ms(),
        roots: cluster.roots_pem(),
    })
}
