//! Tests of complete managers over real TLS: joining, certificate renewal, restarts, recovery from quorum
//! loss and root CA rotation.
//!
//! Each `TestManager` is a real manager. `init` creates a cluster on the host `first`, and `add_manager` adds
//! a voter to it. `join` only exchanges a token for credentials, under the hostname `worker`, and starts no
//! daemon.

mod authorization;

use std::assert_matches;
use std::time::Duration;

use shoal_daemon::identity_store::Member;
use shoal_identity::{
    Applicant, Credentials, DialError, ExpectedPeer, IdentityDir, JoinError, JoinToken, LiveCredentials,
    MembershipState, PrivateKey, Role, Subject, TrustedRoots, VerifyError, dial, is_expired, is_removed,
    join, renew,
};
use shoal_proto::object::cluster::RootRotation;
use shoal_proto::wire;
use shoal_proto::wire::ca_client::CaClient;

use crate::ca::{Authority, PublicKey, membership_state, one_use_token, rotation};
use crate::clock::system_now;
use crate::daemon::recovery;
use crate::raft::tests::bed::eventually;
use crate::tests::fixture::{TestManager, clone_credentials, error_message};

const DAY_MS: u64 = 24 * 3_600_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_records_the_node_and_its_key() {
    let fixture = TestManager::init().await;
    let worker = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let state = fixture.manager.store.state();
    let node = state.node(worker.identity().node().unwrap()).unwrap();
    assert_eq!(node.plan.keys.agent, Some(worker.certificate().key()));
    assert_eq!(node.name(), "worker");
    assert_matches!(worker.identity().subject, Subject::Worker(_));
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distinguishes_invalid_rotated_used_and_expired_tokens() {
    let fixture = TestManager::init().await;
    let good = fixture.token(Role::Worker);
    // A wrong secret.
    let wrong = JoinToken::new(good.root(), Role::Worker, [9; 20]);
    let text = error_message(fixture.join(&wrong, Role::Worker).await.unwrap_err());
    assert!(
        text.contains("invalid join token") && text.contains("shoal cluster join-token worker"),
        "{text}"
    );
    // A token of an earlier generation.
    fixture.change_cluster(|cluster| cluster.tokens.worker += 1).await;
    assert!(error_message(fixture.join(&good, Role::Worker).await.unwrap_err()).contains("rotated"));
    // A one-use token that is used twice, and one that has expired.
    let authority = fixture.authority();
    let (one_use, record) = one_use_token(&authority, Role::Worker, None, system_now() + DAY_MS);
    let past = shoal_proto::time::Timestamp::from_ms(system_now().as_ms() - 1_000);
    let (expired_token, expired_record) = one_use_token(&authority, Role::Worker, None, past);
    fixture
        .change_cluster(|cluster| cluster.one_use_tokens.extend([record, expired_record]))
        .await;
    fixture.join(&one_use, Role::Worker).await.unwrap();
    assert!(
        error_message(fixture.join(&one_use, Role::Worker).await.unwrap_err()).contains("was already used ")
    );
    assert!(error_message(fixture.join(&expired_token, Role::Worker).await.unwrap_err()).contains("expired"));
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_is_never_sent_to_another_cluster() {
    let (this_cluster, other_cluster) = (TestManager::init().await, TestManager::init().await);
    let token = other_cluster.token(Role::Worker);
    let error = this_cluster.join(&token, Role::Worker).await.unwrap_err();
    assert_matches!(
        error,
        JoinError::Dial(DialError::Untrusted {
            source: VerifyError::CaMismatch(_),
            ..
        })
    );
    this_cluster.manager.stop().await;
    other_cluster.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificate_can_only_renew() {
    let fixture = TestManager::init().await;
    let worker = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let expired = expired_credentials(&fixture.authority(), &worker);
    let status = fixture
        .ca_client(&expired)
        .await
        .join_raft(wire::JoinRaftRequest::default())
        .await
        .unwrap_err();
    assert_eq!(status.code(), tonic::Code::PermissionDenied);
    let live = LiveCredentials::new(clone_credentials(&expired));
    let expected_peer = ExpectedPeer::manager(fixture.cluster().id);
    let channel = dial(&fixture.address.to_string(), expected_peer, &live)
        .await
        .unwrap();
    let fresh = renew(channel, &expired).await.unwrap().credentials;
    assert_eq!(fresh.identity(), worker.identity());
    assert!(fresh.certificate().not_after() > system_now());
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn does_not_renew_an_expired_certificate_with_an_unrecorded_key() {
    let fixture = TestManager::init().await;
    let worker = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    // Sign an expired certificate for the worker's identity, but for a key that the state does not record.
    let key = PrivateKey::generate().unwrap();
    let public = PublicKey::from_csr(&key.signing_request().unwrap()).unwrap();
    let long_ago = shoal_proto::time::Timestamp::from_ms(system_now().as_ms() - 400 * DAY_MS);
    let old = fixture
        .authority()
        .sign(&public, &worker.identity(), long_ago, DAY_MS)
        .unwrap();
    let stolen = Credentials::new(worker.roots().clone(), old, key).unwrap();
    let request = wire::RenewCertificateRequest {
        roots: Vec::new(),
        csr: stolen.key().signing_request().unwrap(),
        clock_ms: system_now().as_ms(),
    };
    let status = fixture
        .ca_client(&stolen)
        .await
        .renew_certificate(request)
        .await
        .unwrap_err();
    assert!(
        !is_expired(&status) && status.message().contains("does not match the recorded key"),
        "{status:?}"
    );
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_is_rejected_on_its_next_request() {
    let fixture = TestManager::init().await;
    let worker = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let mut client = fixture.ca_client(&worker).await;
    client.get_root_ca(wire::GetRootCaRequest {}).await.unwrap();
    let id = worker.identity().node().unwrap();
    fixture.remove(id).await;
    let status = client.get_root_ca(wire::GetRootCaRequest {}).await.unwrap_err();
    assert!(is_removed(&status), "{status:?}");
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_manager_joins_and_leaves_the_raft_group() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    assert_eq!(first.manager.store.raft.members().voters.len(), 2);
    let node = second.manager.identity.node().unwrap();
    let plan = first.manager.store.state().node(node).unwrap().plan.clone();
    assert_eq!(plan.manager.unwrap().addr, second.address.to_string());
    assert_eq!(plan.role, shoal_proto::object::node::NodeRole::Manager);
    let mut client = CaClient::new(second.dial(&first).await);
    client.leave_raft(wire::LeaveRaftRequest {}).await.unwrap();
    assert_eq!(first.manager.store.raft.members().voters.len(), 1);
    let key = second.manager.live_credentials.load().certificate().key();
    let state = first.manager.store.state();
    // The host has no agent, so its node is removed along with its manager.
    assert_eq!(
        membership_state(&state, &second.manager.identity, &key),
        MembershipState::Removed
    );
    let denied = client.leave_raft(wire::LeaveRaftRequest {}).await.unwrap_err();
    assert_eq!(denied.code(), tonic::Code::PermissionDenied);
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoin_with_a_new_log_replaces_the_old_raft_member() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    let third = first.add_manager("third").await;
    let old_id = third.manager.store.raft.id();
    let node = third.manager.identity.node().unwrap();
    // Simulate a join that lost its response and then its log. The new log has a new Raft id.
    let third = third.restart_without_log().await;
    let new_id = third.manager.store.raft.id();
    assert_ne!(new_id, old_id);
    let voter_ids = |fixture: &TestManager| -> Vec<u64> {
        let voters = fixture.manager.store.raft.members().voters;
        voters.iter().map(|voter| voter.raft_id).collect()
    };
    third.join_raft(&first).await;
    let voters = voter_ids(&first);
    assert!(
        voters.contains(&new_id) && !voters.contains(&old_id),
        "{voters:?}"
    );
    // A demotion removes the Raft member even if the node object never recorded the membership.
    first.edit_node(node, |node| node.plan.manager = None).await;
    first.demote(node).await;
    let removed = async {
        while voter_ids(&first).contains(&new_id) {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), removed)
        .await
        .expect("the demoted manager is removed from the voters");
    for fixture in [third, second, first] {
        fixture.manager.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_and_followers_get_fresh_certificates() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    for fixture in [&first, &second] {
        let old = fixture.manager.live_credentials.load();
        let fresh = fixture.manager.ca.renew_own(&old, old.key()).await.unwrap();
        assert_eq!(fresh.identity(), old.identity());
        assert_ne!(fresh.certificate().der(), old.certificate().der());
    }
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_keeps_identity_and_state() {
    let first = TestManager::init().await;
    let worker = first
        .join(&first.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let TestManager {
        temp_dir,
        address,
        store,
        manager,
        ..
    } = first;
    let cluster = manager.identity.cluster;
    manager.stop().await;
    let Member {
        membership,
        credentials,
    } = store.load().unwrap().unwrap();
    assert_eq!(membership.cluster, cluster);
    let restarted = TestManager::start(temp_dir, store, address, credentials).await;
    let mut leadership = restarted.manager.store.raft.leadership();
    let leads = leadership.wait_for(|current| current.is_ready_leader());
    tokio::time::timeout(Duration::from_secs(10), leads)
        .await
        .unwrap()
        .unwrap();
    assert!(
        restarted
            .manager
            .store
            .machine
            .state()
            .node(worker.identity().node().unwrap())
            .is_some()
    );
    restarted
        .ca_client(&worker)
        .await
        .get_root_ca(wire::GetRootCaRequest {})
        .await
        .unwrap();
    restarted.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_and_manager_on_one_host_share_a_node_id() {
    let fixture = TestManager::init().await;
    let address = fixture.address.to_string();
    let manager_credentials = fixture.manager.live_credentials.clone();
    let token = fixture.token(Role::Worker);
    let joined = join(
        &address,
        &token,
        Role::Worker,
        Applicant::default(),
        Some(&manager_credentials),
    )
    .await
    .unwrap();
    assert_eq!(
        joined.credentials.identity().node(),
        fixture.manager.identity.node()
    );
    let identity_dir = IdentityDir::new(fixture.temp_dir.path().join("identity"));
    identity_dir.write_credentials(&joined.credentials).unwrap();
    assert!(identity_dir.credentials(Role::Worker).unwrap().is_some());
    assert!(identity_dir.credentials(Role::Manager).unwrap().is_some());
    fixture.manager.stop().await;
}

/// Returns credentials for the same identity and key, with a certificate that expired long ago.
fn expired_credentials(authority: &Authority, current: &Credentials) -> Credentials {
    let long_ago = shoal_proto::time::Timestamp::from_ms(system_now().as_ms() - 400 * DAY_MS);
    let public = PublicKey::from_csr(&current.key().signing_request().unwrap()).unwrap();
    let old = authority
        .sign(&public, &current.identity(), long_ago, DAY_MS)
        .unwrap();
    let key = PrivateKey::from_der(&current.key().to_der()).unwrap();
    Credentials::new(current.roots().clone(), old, key).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_restarts_with_expired_certificates() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    let authority = first.authority();
    // Stop both managers, and restart them with expired certificates. They must still elect a leader and
    // renew.
    let mut stopped = Vec::new();
    for fixture in [first, second] {
        let TestManager {
            temp_dir,
            address,
            store,
            manager,
            ..
        } = fixture;
        let old = expired_credentials(&authority, &manager.live_credentials.load());
        manager.stop().await;
        stopped.push((temp_dir, store, address, old));
    }
    let mut restarted = Vec::new();
    for (temp_dir, store, address, old) in stopped {
        restarted.push(TestManager::start(temp_dir, store, address, old).await);
    }
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    for fixture in &restarted {
        while fixture.manager.live_credentials.load().certificate().not_after() < system_now() {
            assert!(
                tokio::time::Instant::now() < deadline,
                "the certificate was not renewed"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    for fixture in restarted {
        fixture.manager.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_recovery_runs_at_startup_with_an_expired_certificate() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    let with_quorum = recovery::plan(&second.manager.store.raft, &second.manager.store.state()).await;
    assert!(
        with_quorum.is_err(),
        "recovery must be rejected while there is a quorum"
    );
    let first_credentials = clone_credentials(&first.manager.live_credentials.load());
    let expired = expired_credentials(&first.authority(), &second.manager.live_credentials.load());
    eventually("the second manager has both manager addresses", || {
        second.manager.store.machine.manager_addresses().len() == 2
    })
    .await;

    // The first manager is lost. The second requests a recovery and restarts with an expired certificate.
    first.manager.stop().await;
    let plan = recovery::plan(&second.manager.store.raft, &second.manager.store.state())
        .await
        .unwrap();
    assert!(
        plan.description.contains("first at 127.0.0.1:"),
        "{}",
        plan.description
    );
    let dir = second.temp_dir.path().join("manager");
    recovery::write_request(&dir, &plan.survivor).unwrap();
    second.manager.stop().await;
    let second = TestManager::start(second.temp_dir, second.store, second.address, expired).await;
    // The recovery raises the cluster's incarnation from 1 to 2, and leaves one manager.
    assert_eq!(
        (
            second.cluster().incarnation,
            second.manager.store.machine.manager_addresses().len()
        ),
        (2, 1)
    );
    assert_eq!(recovery::pending_request(&dir).unwrap(), None);
    eventually("the certificate is renewed", || {
        second.manager.live_credentials.load().certificate().not_after() > system_now()
    })
    .await;

    // The lost manager cannot return with its old key, but a new manager can join.
    let rejoin = second
        .ca_client(&first_credentials)
        .await
        .join_raft(wire::JoinRaftRequest::default())
        .await;
    assert!(crate::daemon::membership::is_superseded(&rejoin.unwrap_err()));
    let third = second.add_manager("third").await;
    assert_eq!(second.manager.store.raft.members().voters.len(), 2);
    third.manager.stop().await;
    second.manager.stop().await;
}

/// Renews over a new connection. Returns `None` if that fails, for example because one side does not trust
/// the other.
async fn try_renew(fixture: &TestManager, current: &Credentials) -> Option<Credentials> {
    let live = LiveCredentials::new(clone_credentials(current));
    let expected_peer = ExpectedPeer::manager(current.cluster());
    let channel = dial(&fixture.address.to_string(), expected_peer, &live)
        .await
        .ok()?;
    Some(renew(channel, current).await.ok()?.credentials)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_rotation_waits_for_every_node_then_drops_the_old_root() {
    let fixture = TestManager::init().await;
    let old = fixture.authority();
    let token = fixture.token(Role::Worker);
    let mut worker = fixture.join(&token, Role::Worker).await.unwrap();
    let operator = fixture.join_admin().await.unwrap();
    let next = Authority::create(fixture.cluster().id, system_now()).unwrap();
    while fixture.cluster().rotation.is_none() {
        fixture
            .change_cluster(|cluster| cluster.rotation = Some(RootRotation::Announced(next.to_state())))
            .await;
    }
    // In step 1 every node adds the new root to its trusted roots, and in step 2 it gets a certificate from
    // that root. The manager does both on its own, so each step waits for the worker.
    let is_at_step = |step: &str| {
        let progress = rotation::progress(&fixture.manager.store.state()).unwrap_or_default();
        progress.starts_with(step) && progress.ends_with("waiting for worker")
    };
    for step in ["step 1", "step 2"] {
        eventually(step, || is_at_step(step)).await;
        // A renewal with a lost response does not count as a confirmation.
        try_renew(&fixture, &worker).await.unwrap();
        // The worker receives the roots here, and confirms them with its next renewal.
        worker = try_renew(&fixture, &worker).await.unwrap();
        assert!(is_at_step(step));
        try_renew(&fixture, &worker).await.unwrap();
    }
    let only_new = TrustedRoots::from(next.root().clone());
    eventually("the old root is gone", || {
        *fixture.manager.live_credentials.load().roots() == only_new
    })
    .await;
    assert_eq!(*try_renew(&fixture, &worker).await.unwrap().roots(), only_new);
    assert_eq!(
        *fixture.store.load().unwrap().unwrap().credentials.roots(),
        only_new
    );
    // The operator trusts both roots, but the managers no longer trust its certificate.
    let both = TrustedRoots::from_pem(&(old.root().to_pem() + &next.root().to_pem()))
        .unwrap()
        .unwrap();
    let key = PrivateKey::from_der(&operator.key().to_der()).unwrap();
    let stale = Credentials::new(both, operator.certificate().clone(), key).unwrap();
    assert!(try_renew(&fixture, &stale).await.is_none());
    // A join token names its root, so only the new token works.
    assert!(fixture.join(&token, Role::Worker).await.is_err());
    fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demotion_revokes_the_key_of_a_manager_that_never_joined_raft() {
    let fixture = TestManager::init().await;
    let unjoined = fixture
        .join(&fixture.token(Role::Manager), Role::Manager)
        .await
        .unwrap();
    let id = unjoined.identity().node().unwrap();
    let plan = || fixture.manager.store.state().node(id).unwrap().plan.clone();
    // Wait for the leader's own write to the new node, which would conflict with the demotion.
    eventually("the node has an overlay number", || plan().overlay.is_some()).await;
    fixture.demote(id).await;
    eventually("the manager key is revoked", || plan().keys.manager.is_none()).await;
    fixture.manager.stop().await;
}
