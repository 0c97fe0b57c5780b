//! Tests that each new lock replaces a manager's private key, and that no manager loses its membership in the
//! process.
//!
//! With autolock, a manager keeps its keys encrypted with the cluster's unlock key. A new lock is a new
//! generation of that setting. The manager then renews its certificate for a new key, which the cluster
//! records as `manager_next` until the manager authenticates with it. The old key is then superseded. Each
//! `TestManager` is a real manager.

use shoal_identity::{Credentials, MembershipState, PrivateKey, renewal_request};
use shoal_proto::digest::Digest;
use shoal_proto::object::cluster::Autolock;
use shoal_proto::object::node::NodeKeys;
use shoal_proto::unlock_key::UnlockKey;

use super::{decode_keys, encode_keys, private_keys};
use crate::ca::membership_state;
use crate::clock::system_now;
use crate::daemon::membership::is_superseded;
use crate::daemon::recovery;
use crate::raft::tests::bed::eventually;
use crate::tests::fixture::{TestManager, clone_credentials};

/// Returns an enabled autolock setting, with a different unlock key for each generation.
fn autolock(generation: u8) -> Autolock {
    Autolock {
        generation: generation.into(),
        key: Some(UnlockKey([generation; 32])),
    }
}

fn credentials_of(fixture: &TestManager) -> Credentials {
    clone_credentials(&fixture.manager.live_credentials.load())
}

fn current_key(fixture: &TestManager) -> Digest {
    fixture.manager.live_credentials.load().certificate().key()
}

/// Returns the keys that the cluster state records for the manager's node.
fn recorded_keys(fixture: &TestManager) -> NodeKeys {
    let state = fixture.manager.store.state();
    let node = fixture.manager.identity.node().unwrap();
    state
        .node(node)
        .map(|node| node.plan.keys.clone())
        .unwrap_or_default()
}

/// Writes the cluster's autolock setting, and retries if the write conflicts with another.
async fn set_autolock(fixture: &TestManager, lock: Autolock) {
    while fixture.cluster().autolock != lock {
        fixture
            .change_cluster(|cluster| cluster.autolock = lock.clone())
            .await;
    }
}

/// Waits until the manager uses a different key than in `old`, and the state records it as the current key.
async fn wait_for_new_key(fixture: &TestManager, old: &Credentials) {
    eventually("the manager has a new key", || {
        current_key(fixture) != old.certificate().key()
            && recorded_keys(fixture).manager == Some(current_key(fixture))
    })
    .await;
}

/// Restarts the manager with only its disk and the unlock key.
async fn restart(fixture: TestManager, unlock: UnlockKey) -> TestManager {
    fixture.manager.stop().await;
    let keys = private_keys(&fixture.temp_dir.path().join("manager"), &unlock).unwrap();
    let credentials = fixture.store.load_with_keys(keys).unwrap().unwrap().credentials;
    TestManager::start_with_unlock_key(
        fixture.temp_dir,
        fixture.store,
        fixture.address,
        credentials,
        Some(unlock),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_lock_replaces_the_key_and_the_old_key_is_rejected() {
    let mut fixture = TestManager::init().await;
    for generation in [1, 2] {
        let stolen = credentials_of(&fixture);
        set_autolock(&fixture, autolock(generation)).await;
        wait_for_new_key(&fixture, &stolen).await;
        let request = renewal_request(&stolen, stolen.key()).unwrap();
        let error = fixture
            .ca_client(&stolen)
            .await
            .renew_certificate(request)
            .await
            .unwrap_err();
        assert!(is_superseded(&error), "{error}");
    }
    // The newest key survives a restart.
    let newest = current_key(&fixture);
    fixture = restart(fixture, autolock(2).key.unwrap()).await;
    eventually("the manager is a current member", || {
        fixture.manager.membership_state() == MembershipState::Current
    })
    .await;
    assert_eq!(current_key(&fixture), newest);
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_during_renewal_keeps_the_pending_key() {
    let fixture = TestManager::init().await;
    let (old, next) = (credentials_of(&fixture), PrivateKey::generate().unwrap());
    fixture
        .manager
        .store
        .raft
        .rekey(&autolock(1), &encode_keys([old.key(), &next]))
        .await
        .unwrap();
    // The CA records the next key, but the manager restarts before it stores the certificate.
    let _lost = fixture.manager.ca.renew_own(&old, &next).await.unwrap();
    assert_eq!(fixture.manager.membership_state(), MembershipState::Current);
    let fixture = restart(fixture, autolock(1).key.unwrap()).await;
    wait_for_new_key(&fixture, &old).await;
    assert_eq!(
        (current_key(&fixture), recorded_keys(&fixture).manager_next),
        (next.public_digest(), None)
    );
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_manager_accepts_a_leader_with_a_new_key() {
    let first = TestManager::init().await;
    let (second, lagging) = (
        first.add_manager("second").await,
        first.add_manager("third").await,
    );
    let old = [&first, &second, &lagging].map(credentials_of);
    // One manager is down while the other two replace their keys. It must still accept them and catch up.
    lagging.manager.stop().await;
    set_autolock(&first, autolock(1)).await;
    wait_for_new_key(&first, &old[0]).await;
    wait_for_new_key(&second, &old[1]).await;
    let restarted = TestManager::start(
        lagging.temp_dir,
        lagging.store,
        lagging.address,
        clone_credentials(&old[2]),
    )
    .await;
    wait_for_new_key(&restarted, &old[2]).await;
    for fixture in [restarted, second, first] {
        fixture.manager.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_keeps_a_key_that_only_the_lost_managers_recorded() {
    let fixture = TestManager::init().await;
    let identity = fixture.manager.identity;
    let unrecorded_key = Digest::of(b"next");
    let state = || fixture.manager.store.state();
    // Wait for the leader's own write to the node, which would conflict with the recovery.
    eventually("the node has an overlay number", || {
        state().nodes().all(|node| node.plan.overlay.is_some())
    })
    .await;
    fixture
        .write(recovery::recovery_changes(
            &state(),
            identity.node().unwrap(),
            unrecorded_key,
            system_now(),
        ))
        .await;
    assert_eq!(
        membership_state(&state(), &identity, &unrecorded_key),
        MembershipState::Current
    );
    fixture.manager.stop().await;
}

#[test]
fn reads_the_legacy_single_key_format() {
    let key = PrivateKey::generate().unwrap();
    assert_eq!(
        decode_keys(&key.to_der()).unwrap()[0].public_digest(),
        key.public_digest()
    );
}
