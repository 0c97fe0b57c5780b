//! End-to-end tests of TLS, authorization and joining, against a fake CA service on loopback.
//!
//! `TestCa::new(n)` is a CA with a new key for the cluster id `n`, so two CAs with the same `n` claim the
//! same cluster but do not trust each other. `node(n)` is a node id. `dial` verifies the server against the
//! client's own roots, and `dial_pinned` against the digest of a root, as a joining host does.
//!
//! The call table opens `get_root_ca` and `issue_certificate` to anyone, `renew_certificate` to any
//! certificate holder, and `join_raft` to managers.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::TcpListener;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::testing::{HOUR_MS, TestCa, node, operator};
use super::{
    AcceptLimits, Applicant, AuthorizationLayer, Caller, DialError, ExpectedPeer, FORWARDED_FOR, Identity,
    JoinError, JoinToken, LiveCredentials, MembershipLookup, MembershipState, Principal, PrivateKey, Role,
    SECRET_LEN, Subject, VerifyError, accept, clock, dial, dial_pinned, is_expired, is_removed, join,
};
use shoal_proto::digest::Digest;
use shoal_proto::wire;
use shoal_proto::wire::ca_client::CaClient;
use shoal_proto::wire::ca_server::{Ca, CaServer};

/// A fake CA service that shows what the server received.
///
/// - `get_root_ca` returns the caller's name in the `cluster_id` field.
/// - `renew_certificate` returns the caller's name in the `managers` field.
/// - `issue_certificate` records the token and fails.
/// - `join_raft` succeeds only for node 1.
#[derive(Clone, Default)]
struct Echo {
    tokens: Arc<Mutex<Vec<String>>>,
}

#[tonic::async_trait]
impl Ca for Echo {
    async fn get_root_ca(
        &self,
        request: Request<wire::GetRootCaRequest>,
    ) -> Result<Response<wire::GetRootCaResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        let cluster_id = match caller.principal {
            Principal::Anonymous => "nobody".to_owned(),
            Principal::Local { .. } => "local".to_owned(),
            Principal::Member(identity) => identity.subject.to_string(),
        };
        Ok(Response::new(wire::GetRootCaResponse {
            root: Vec::new(),
            cluster_id,
        }))
    }

    async fn issue_certificate(
        &self,
        request: Request<wire::IssueCertificateRequest>,
    ) -> Result<Response<wire::IssueCertificateResponse>, Status> {
        self.tokens.lock().unwrap().push(request.into_inner().token);
        Err(Status::resource_exhausted(
            "the echo server does not issue certificates",
        ))
    }

    async fn renew_certificate(
        &self,
        request: Request<wire::RenewCertificateRequest>,
    ) -> Result<Response<wire::RenewCertificateResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        Ok(Response::new(wire::RenewCertificateResponse {
            managers: vec![caller.identity().unwrap().subject.to_string()],
            ..Default::default()
        }))
    }

    async fn join_raft(
        &self,
        request: Request<wire::JoinRaftRequest>,
    ) -> Result<Response<wire::JoinRaftResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        caller.require_node(node(1))?;
        Ok(Response::new(wire::JoinRaftResponse::default()))
    }

    async fn leave_raft(
        &self,
        _request: Request<wire::LeaveRaftRequest>,
    ) -> Result<Response<wire::LeaveRaftResponse>, Status> {
        Err(Status::unimplemented("the echo server has no Raft group"))
    }
}

/// A fake cluster state that returns the same membership for every identity.
struct FixedMembership(MembershipState);

impl MembershipLookup for FixedMembership {
    fn membership_status(
        &self,
        _identity: &Identity,
        _key: &Digest,
        _signed_at: super::SignedAt,
    ) -> MembershipState {
        self.0
    }
}

/// Starts a server that finds every certificate holder in the state `membership`. Returns its address and its
/// service.
async fn serve(live: &LiveCredentials, membership: MembershipState) -> (String, Echo) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let limits = AcceptLimits {
        handshake_timeout: Duration::from_secs(2),
        max_handshakes: 4,
        ..AcceptLimits::default()
    };
    let incoming = accept(listener, live, limits, Arc::new(drop), std::future::pending());
    let echo = Echo::default();
    let server = tonic::transport::Server::builder()
        .layer(AuthorizationLayer::new(Arc::new(FixedMembership(membership))))
        .add_service(CaServer::new(echo.clone()));
    tokio::spawn(server.serve_with_incoming(incoming));
    (address, echo)
}

/// Returns the credentials of the manager on node 1.
fn manager(ca: &TestCa) -> LiveCredentials {
    LiveCredentials::new(ca.issue(Subject::Manager(node(1))))
}

/// Returns the name under which the server identifies the client of `channel`.
async fn caller_name(channel: Channel) -> Result<String, Status> {
    let response = CaClient::new(channel)
        .get_root_ca(wire::GetRootCaRequest {})
        .await?;
    Ok(response.into_inner().cluster_id)
}

fn verify_error(result: Result<Channel, DialError>) -> VerifyError {
    match result {
        Err(DialError::Untrusted { source, .. }) => source,
        other => panic!("expected a verification error, found {other:?}"),
    }
}

#[tokio::test]
async fn identifies_a_member_by_its_certificate() {
    let ca = TestCa::new(1);
    let (address, _) = serve(&manager(&ca), MembershipState::Current).await;
    for subject in [
        Subject::Worker(node(2)),
        Subject::Manager(node(3)),
        Subject::Operator(operator(4)),
    ] {
        let live = LiveCredentials::new(ca.issue(subject));
        let channel = dial(&address, ExpectedPeer::manager(ca.cluster).node(node(1)), &live)
            .await
            .unwrap();
        assert_eq!(caller_name(channel).await.unwrap(), subject.to_string());
    }
}

#[tokio::test]
async fn client_rejects_an_unexpected_server() {
    let (ca, other) = (TestCa::new(1), TestCa::new(2));
    let (address, _) = serve(&manager(&ca), MembershipState::Current).await;
    let live = LiveCredentials::new(ca.issue(Subject::Worker(node(2))));
    let to_other_node = dial(&address, ExpectedPeer::manager(ca.cluster).node(node(9)), &live).await;
    assert_matches!(verify_error(to_other_node), VerifyError::WrongNode { .. });
    let to_worker = dial(&address, ExpectedPeer::role(ca.cluster, Role::Worker), &live).await;
    assert_matches!(verify_error(to_worker), VerifyError::WrongRole { .. });
    let to_other_cluster = dial(&address, ExpectedPeer::manager(other.cluster), &live).await;
    assert_matches!(verify_error(to_other_cluster), VerifyError::WrongCluster { .. });
    let foreign_client = LiveCredentials::new(other.issue(Subject::Worker(node(2))));
    let to_foreign = dial(&address, ExpectedPeer::manager(ca.cluster), &foreign_client).await;
    assert_matches!(verify_error(to_foreign), VerifyError::UntrustedCa(_));
}

#[tokio::test]
async fn server_rejects_a_certificate_from_another_ca() {
    let (ca, foreign) = (TestCa::new(1), TestCa::new(1));
    let (address, _) = serve(&manager(&ca), MembershipState::Current).await;
    // The client trusts the real root and claims the right cluster id, but another CA signed its certificate.
    let foreign_credentials = foreign.issue(Subject::Manager(node(1)));
    let pinned = dial_pinned(
        &address,
        ca.root.digest(),
        Some(&LiveCredentials::new(foreign_credentials)),
    )
    .await;
    // In TLS 1.3, the client may learn of the rejection only on its first request.
    let is_rejected = match pinned {
        Err(_) => true,
        Ok(pinned) => caller_name(pinned.channel).await.is_err(),
    };
    assert!(is_rejected);
}

#[tokio::test]
async fn token_is_not_sent_to_a_server_of_another_ca() {
    let (ca, interceptor) = (TestCa::new(1), TestCa::new(1));
    let (address, echo) = serve(&manager(&interceptor), MembershipState::Current).await;
    let token = JoinToken::new(ca.root.digest(), Role::Worker, [1; SECRET_LEN]);
    let error = join(&address, &token, Role::Worker, Applicant::default(), None)
        .await
        .unwrap_err();
    assert_matches!(
        error,
        JoinError::Dial(DialError::Untrusted {
            source: VerifyError::CaMismatch(_),
            ..
        })
    );
    assert!(echo.tokens.lock().unwrap().is_empty());
}

#[tokio::test]
async fn token_is_sent_only_to_managers() {
    let ca = TestCa::new(1);
    let token = JoinToken::new(ca.root.digest(), Role::Worker, [1; SECRET_LEN]);
    // A manager receives the token. The fake service records it and then fails the request.
    let (address, echo) = serve(&manager(&ca), MembershipState::Current).await;
    let error = join(&address, &token, Role::Worker, Applicant::default(), None)
        .await
        .unwrap_err();
    assert_matches!(error, JoinError::Rejected(_), "{error}");
    assert_eq!(echo.tokens.lock().unwrap().len(), 1);

    // A server with a worker's certificate of the same CA does not receive it.
    let worker = LiveCredentials::new(ca.issue(Subject::Worker(node(7))));
    let (address, echo) = serve(&worker, MembershipState::Current).await;
    join(&address, &token, Role::Worker, Applicant::default(), None)
        .await
        .unwrap_err();
    assert!(echo.tokens.lock().unwrap().is_empty());
}

#[tokio::test]
async fn rejects_a_token_for_another_role_before_connecting() {
    let token = JoinToken::new(Digest::of(b"root"), Role::Manager, [1; SECRET_LEN]);
    let error = join("127.0.0.1:1", &token, Role::Worker, Applicant::default(), None)
        .await
        .unwrap_err();
    assert_matches!(
        error,
        JoinError::WrongToken {
            found: Role::Manager,
            needed: Role::Worker
        }
    );
}

#[tokio::test]
async fn swapping_certificates_keeps_open_connections() {
    let ca = TestCa::new(1);
    let server = manager(&ca);
    let client = LiveCredentials::new(ca.issue(Subject::Worker(node(2))));
    let (address, _) = serve(&server, MembershipState::Current).await;
    let old = dial(&address, ExpectedPeer::manager(ca.cluster).node(node(1)), &client)
        .await
        .unwrap();
    assert!(caller_name(old.clone()).await.unwrap().contains(&*node(2).text()));

    // After both sides swap their certificates, the open connection keeps the old identity, and a new one
    // gets the new identities.
    server.swap(ca.issue(Subject::Manager(node(5))));
    client.swap(ca.issue(Subject::Worker(node(6))));
    assert!(caller_name(old).await.unwrap().contains(&*node(2).text()));
    let new = dial(&address, ExpectedPeer::manager(ca.cluster).node(node(5)), &client)
        .await
        .unwrap();
    assert!(caller_name(new).await.unwrap().contains(&*node(6).text()));
}

#[tokio::test]
async fn expired_certificate_can_only_renew() {
    let ca = TestCa::new(1);
    let (address, _) = serve(&manager(&ca), MembershipState::Current).await;
    let now = clock::now().as_ms();
    let expired = ca.issue_between(Subject::Manager(node(1)), now - 3 * HOUR_MS, now - HOUR_MS);
    let live = LiveCredentials::new(expired);
    let channel = dial(&address, ExpectedPeer::manager(ca.cluster), &live)
        .await
        .unwrap();
    let mut client = CaClient::new(channel);
    client
        .renew_certificate(wire::RenewCertificateRequest::default())
        .await
        .unwrap();
    let status = client
        .join_raft(wire::JoinRaftRequest::default())
        .await
        .unwrap_err();
    assert!(is_expired(&status), "{status:?}");
}

#[tokio::test]
async fn accepts_an_expired_server_only_with_a_known_key() {
    let ca = TestCa::new(1);
    let now = clock::now().as_ms();
    let expired = ca.issue_between(Subject::Manager(node(1)), now - 3 * HOUR_MS, now - HOUR_MS);
    let key = expired.certificate().key();
    let (address, _) = serve(&LiveCredentials::new(expired), MembershipState::Current).await;
    let live = LiveCredentials::new(ca.issue(Subject::Manager(node(2))));
    let expect = ExpectedPeer::manager(ca.cluster).node(node(1));
    assert_matches!(
        verify_error(dial(&address, expect, &live).await),
        VerifyError::Expired { .. }
    );
    let wrong = expect.allow_expired_with_key(Digest::of(b"other"), None);
    assert_matches!(
        verify_error(dial(&address, wrong, &live).await),
        VerifyError::Expired { .. }
    );
    // The second key is the pending next key, which is accepted like the recorded one.
    dial(
        &address,
        expect.allow_expired_with_key(Digest::of(b"former"), Some(key)),
        &live,
    )
    .await
    .unwrap();
}

#[tokio::test]
async fn not_yet_valid_error_mentions_the_clock() {
    let ca = TestCa::new(1);
    let now = clock::now().as_ms();
    let early = ca.issue_between(Subject::Manager(node(1)), now + HOUR_MS, now + 2 * HOUR_MS);
    let (address, _) = serve(&LiveCredentials::new(early), MembershipState::Current).await;
    let live = LiveCredentials::new(ca.issue(Subject::Worker(node(2))));
    let error = verify_error(dial(&address, ExpectedPeer::manager(ca.cluster), &live).await);
    assert!(error.to_string().contains("clock"), "{error}");
}

#[tokio::test]
async fn removed_node_gets_a_machine_readable_error() {
    let ca = TestCa::new(1);
    let (address, _) = serve(&manager(&ca), MembershipState::Removed).await;
    let live = LiveCredentials::new(ca.issue(Subject::Worker(node(2))));
    let channel = dial(&address, ExpectedPeer::manager(ca.cluster), &live)
        .await
        .unwrap();
    let status = caller_name(channel).await.unwrap_err();
    assert!(is_removed(&status), "{status:?}");
}

#[tokio::test]
async fn anonymous_client_can_call_only_public_methods() {
    let ca = TestCa::new(1);
    let (address, _) = serve(&manager(&ca), MembershipState::Current).await;
    let pinned = dial_pinned(&address, ca.root.digest(), None).await.unwrap();
    assert_eq!(pinned.cluster, ca.cluster);
    assert_eq!(caller_name(pinned.channel.clone()).await.unwrap(), "nobody");
    let status = CaClient::new(pinned.channel)
        .renew_certificate(wire::RenewCertificateRequest::default())
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated);
}

/// Connects as `forwarder` and forwards a request of `caller`. Returns the name under which the server
/// identifies the request's sender.
async fn forwarded_as(
    address: &str,
    ca: &TestCa,
    forwarder: Subject,
    caller: &Caller,
) -> Result<String, Status> {
    let live = LiveCredentials::new(ca.issue(forwarder));
    let channel = dial(address, ExpectedPeer::manager(ca.cluster), &live)
        .await
        .unwrap();
    let mut request = Request::new(wire::RenewCertificateRequest::default());
    request
        .metadata_mut()
        .insert(FORWARDED_FOR, caller.to_forwarded());
    let response = CaClient::new(channel).renew_certificate(request).await?;
    Ok(response.into_inner().managers.concat())
}

/// Returns a caller with a valid certificate for `subject`. Its other fields are arbitrary.
fn member(ca: &TestCa, subject: Subject) -> Caller {
    Caller {
        signed_at: super::SignedAt {
            incarnation: 1,
            index: 7,
        },
        principal: Principal::Member(Identity {
            cluster: ca.cluster,
            subject,
        }),
        key: Some(Digest::of(b"key")),
        validity: super::Validity::Valid,
        address: Some("10.0.0.9:1234".parse().unwrap()),
        forwarded_by: None,
        unix_user: None,
        docker_socket: None,
        operator: None,
    }
}

#[tokio::test]
async fn forwarding_keeps_the_callers_permissions() {
    let ca = TestCa::new(1);
    let (address, _) = serve(&manager(&ca), MembershipState::Current).await;
    let forwarder = Subject::Manager(node(3));
    let worker = member(&ca, Subject::Worker(node(2)));
    assert_eq!(
        forwarded_as(&address, &ca, forwarder, &worker).await.unwrap(),
        format!("worker {}", node(2))
    );
    // An anonymous caller does not gain the rights of the manager that forwards its request.
    let anonymous = Caller {
        principal: Principal::Anonymous,
        key: None,
        ..worker.clone()
    };
    assert_eq!(
        forwarded_as(&address, &ca, forwarder, &anonymous)
            .await
            .unwrap_err()
            .code(),
        Code::Unauthenticated
    );
    // Only a manager may forward.
    let not_a_manager = forwarded_as(&address, &ca, Subject::Worker(node(3)), &worker)
        .await
        .unwrap_err();
    assert_eq!(not_a_manager.code(), Code::PermissionDenied);
}

#[tokio::test]
async fn node_cannot_act_for_another_node() {
    let ca = TestCa::new(1);
    let (address, _) = serve(&manager(&ca), MembershipState::Current).await;
    let live = LiveCredentials::new(ca.issue(Subject::Manager(node(2))));
    let channel = dial(&address, ExpectedPeer::manager(ca.cluster), &live)
        .await
        .unwrap();
    // The fake accepts this call only from node 1.
    let status = CaClient::new(channel)
        .join_raft(wire::JoinRaftRequest::default())
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    assert!(status.message().contains(&*node(1).text()) && status.message().contains(&*node(2).text()));
}

#[tokio::test]
async fn stalled_handshakes_do_not_block_other_clients() {
    let ca = TestCa::new(1);
    let (address, _) = serve(&manager(&ca), MembershipState::Current).await;
    // Twice the server's limit of concurrent handshakes. Each holds a permit until its handshake times out.
    let mut idle = Vec::new();
    for _ in 0..8 {
        idle.push(tokio::net::TcpStream::connect(&address).await.unwrap());
    }
    let live = LiveCredentials::new(ca.issue(Subject::Worker(node(2))));
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    loop {
        if dial(&address, ExpectedPeer::manager(ca.cluster), &live)
            .await
            .is_ok()
        {
            break;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "stalled handshakes still block other clients"
        );
    }
}

#[tokio::test]
async fn rejects_a_key_that_does_not_match_the_certificate() {
    let ca = TestCa::new(1);
    let issued = ca.issue(Subject::Worker(node(1)));
    let other_key = PrivateKey::generate().unwrap();
    let mixed = super::Credentials::new(ca.root.clone(), issued.certificate().clone(), other_key);
    assert!(mixed.is_err());
}
