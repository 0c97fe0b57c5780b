//! Authorization tests: calls every gRPC method as every kind of caller, over real connections.
//!
//! `ACCESS_RULES` lists each method with the kinds of caller that may use it. The tests check that a real
//! manager, `TestManager`, enforces that table. They send empty requests and check only whether the
//! authorization layer denies them.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_core::ids::IdSource;
use shoal_identity::{
    ACCESS_RULES, AllowedCallers, Credentials, DENIED_METADATA, ExpectedPeer, Identity, LiveCredentials,
    PrivateKey, Role, RootCertificate, Subject, dial, dial_local, dial_pinned,
};
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use crate::ca::{Authority, PublicKey};
use crate::clock::system_now;
use crate::tests::fixture::TestManager;

const DAY_MS: u64 = 24 * 3_600_000;

/// A gRPC frame with one empty, uncompressed message.
const EMPTY_FRAME: &str = "\0\0\0\0\0";

/// Calls `method` and returns the authorization layer's denial reason, if any. Ignores the handler's
/// response.
async fn denial_reason(channel: &Channel, method: &str) -> Option<String> {
    let request = http::Request::post(format!("http://shoal{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(EMPTY_FRAME.to_owned()))
        .unwrap();
    let result = tokio::time::timeout(Duration::from_secs(5), channel.clone().oneshot(request)).await;
    // A timeout means that the call was allowed and its stream is waiting for more input.
    let response = result.ok()?.unwrap();
    response
        .headers()
        .get(DENIED_METADATA)
        .map(|reason| reason.to_str().unwrap().to_owned())
}

/// Signs a certificate for a new key directly, so that the cluster state does not record the key.
fn signed_credentials(authority: &Authority, root: &RootCertificate, identity: Identity) -> Credentials {
    let key = PrivateKey::generate().unwrap();
    let public = PublicKey::from_csr(&key.signing_request().unwrap()).unwrap();
    let certificate = authority.sign(&public, &identity, system_now(), DAY_MS).unwrap();
    Credentials::new(root.clone(), certificate, key).unwrap()
}

async fn connect(fixture: &TestManager, credentials: Credentials) -> Channel {
    let expected_peer = ExpectedPeer::manager(fixture.cluster().id);
    dial(
        &fixture.address.to_string(),
        expected_peer,
        &LiveCredentials::new(credentials),
    )
    .await
    .unwrap()
}

/// Calls every method, and asserts that exactly those are admitted whose rule satisfies `is_allowed`.
/// `caller` labels the failure message.
async fn assert_access(channel: &Channel, caller: &str, is_allowed: impl Fn(AllowedCallers) -> bool) {
    let mut mismatches = BTreeMap::new();
    for row in ACCESS_RULES {
        let reason = denial_reason(channel, row.method).await;
        if reason.is_none() != is_allowed(row.allow) {
            mismatches.insert(row.method, reason);
        }
    }
    assert!(mismatches.is_empty(), "{caller}: {mismatches:?}");
}

fn allows_anyone(allow: AllowedCallers) -> bool {
    allow.contains(AllowedCallers::ANYONE)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_method_admits_its_callers_and_denies_all_others() {
    let fixture = TestManager::init().await;
    let address = fixture.address.to_string();
    let anonymous = dial_pinned(&address, fixture.authority().root().digest(), None)
        .await
        .unwrap()
        .channel;
    assert_access(&anonymous, "nobody", allows_anyone).await;
    let worker = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let worker = connect(&fixture, worker).await;
    assert_access(&worker, "a worker", |allow| {
        allows_anyone(allow) || allow.contains(AllowedCallers::AGENT)
    })
    .await;
    let operator = fixture.join_admin().await.unwrap();
    let operator = connect(&fixture, operator).await;
    assert_access(&operator, "an operator", |allow| {
        allows_anyone(allow) || allow.contains(AllowedCallers::OPERATOR)
    })
    .await;
    let manager = fixture
        .join(&fixture.token(Role::Manager), Role::Manager)
        .await
        .unwrap();
    let manager_node = manager.identity().node().unwrap();
    let manager = connect(&fixture, manager).await;
    let manager_allowed =
        |allow: AllowedCallers| allows_anyone(allow) || allow.contains(AllowedCallers::MANAGER);
    for row in ACCESS_RULES
        .iter()
        .filter(|row| row.method != "/shoal.v1.Ca/LeaveRaft")
    {
        assert_eq!(
            denial_reason(&manager, row.method).await.is_none(),
            manager_allowed(row.allow),
            "{} by a manager",
            row.method
        );
    }
    // Call `LeaveRaft` last, because it revokes the caller's certificate.
    assert_eq!(denial_reason(&manager, "/shoal.v1.Ca/LeaveRaft").await, None);
    assert_eq!(
        denial_reason(&manager, "/shoal.v1.Ca/RenewCertificate")
            .await
            .unwrap(),
        "removed"
    );
    assert!(fixture.manager.store.state().node(manager_node).is_none());
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_socket_allows_operator_methods_but_not_node_methods() {
    let fixture = TestManager::init().await;
    let local = dial_local(&fixture.temp_dir.path().join("manager.sock"))
        .await
        .unwrap();
    // `LOCAL` and `HOST` both admit callers on the socket. They differ only for forwarded calls.
    let local_allowed = |allow: AllowedCallers| {
        allows_anyone(allow) || allow.contains(AllowedCallers::LOCAL) || allow.contains(AllowedCallers::HOST)
    };
    // Of the `Local` service, call only `Status`. The others wait for a daemon, which this fixture lacks.
    for row in ACCESS_RULES
        .iter()
        .filter(|row| !row.method.starts_with("/shoal.v1.Local/") || row.method.ends_with("Status"))
    {
        assert_eq!(
            denial_reason(&local, row.method).await.is_none(),
            local_allowed(row.allow),
            "{} by a local process",
            row.method
        );
    }
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrecorded_certificates_get_only_anonymous_access() {
    let fixture = TestManager::init().await;
    let (authority, cluster) = (fixture.authority(), fixture.cluster().id);
    let known = fixture.manager.identity.node().unwrap();
    let mut ids = IdSource::from_seed(7);
    // A valid certificate of a node that is not in the state. Only the Raft service accepts a manager's,
    // because a new manager has to receive its state through Raft.
    let unknown = ids.node(system_now());
    for subject in [Subject::Worker(unknown), Subject::Manager(unknown)] {
        let channel = connect(
            &fixture,
            signed_credentials(&authority, authority.root(), Identity { cluster, subject }),
        )
        .await;
        let is_allowed = |allow: AllowedCallers| {
            allows_anyone(allow)
                || (allow.contains(AllowedCallers::ACCEPT_UNKNOWN) && subject.role() == Role::Manager)
        };
        assert_access(&channel, "an unknown node", is_allowed).await;
    }
    // A valid certificate for this manager's node, but not for its recorded key.
    let subject = Subject::Manager(known);
    let channel = connect(
        &fixture,
        signed_credentials(&authority, authority.root(), Identity { cluster, subject }),
    )
    .await;
    assert_access(&channel, "a superseded manager", allows_anyone).await;
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_certificates_of_a_foreign_ca() {
    let fixture = TestManager::init().await;
    let cluster = fixture.cluster().id;
    let foreign = Authority::create(cluster, system_now()).unwrap();
    let subject = Subject::Manager(fixture.manager.identity.node().unwrap());
    let foreign_credentials = signed_credentials(&foreign, foreign.root(), Identity { cluster, subject });
    let live = LiveCredentials::new(foreign_credentials);
    // The client trusts this cluster's root, but presents a certificate of the foreign CA.
    let digest = fixture.authority().root().digest();
    let pinned = dial_pinned(&fixture.address.to_string(), digest, Some(&live)).await;
    for row in ACCESS_RULES {
        // The rejection can surface during the handshake or on the first request.
        let Ok(pinned) = &pinned else { break };
        let call = || {
            let request = http::Request::post(format!("http://shoal{}", row.method))
                .header("content-type", "application/grpc")
                .body(Body::new(EMPTY_FRAME.to_owned()))
                .unwrap();
            tokio::time::timeout(
                2 * shoal_identity::CONNECT_TIMEOUT,
                pinned.channel.clone().oneshot(request),
            )
        };
        // A request that is queued just as its connection closes may never complete.
        let result = match call().await {
            Ok(result) => result,
            Err(_) => call().await.unwrap(),
        };
        assert!(result.is_err(), "{}", row.method);
    }
    // A join with this cluster's token works, so the failures above were caused by the foreign CA.
    let worker = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    assert_eq!(worker.identity().cluster, cluster);
    fixture.manager.stop().await;
}
