//! Tests that each new lock replaces a manager's private key, and that no manager loses its membership in the
//! process.

use shoal_proto::cluster::Autolock;
use shoal_proto::digest::Digest;
use shoal_proto::identity::{Credentials, PrivateKey, Standing, renewal};
use shoal_proto::node::NodeKeys;
use shoal_proto::unlock_key::UnlockKey;

use super::{deposit, keys_in, private_keys};
use crate::ca::standing;
use crate::clock::system_now;
use crate::identity::Renewer as _;
use crate::place::is_superseded;
use crate::raft::bed_test::eventually;
use crate::recovery;
use crate::testing::{House, copy};

fn lock(generation: u8) -> Autolock {
    Autolock {
        generation: generation.into(),
        key: Some(UnlockKey([generation; 32])),
    }
}

fn own(house: &House) -> Credentials {
    copy(&house.manager.live.load())
}

fn key(house: &House) -> Digest {
    house.manager.live.load().certificate().key()
}

fn recorded(house: &House) -> NodeKeys {
    let (state, node) = (
        house.manager.machine.state(),
        house.manager.identity.node().unwrap(),
    );
    state
        .node(node)
        .map(|node| node.plan.keys.clone())
        .unwrap_or_default()
}

async fn order(house: &House, lock: Autolock) {
    while house.cluster().autolock != lock {
        house
            .change_cluster(|cluster| cluster.autolock = lock.clone())
            .await;
    }
}

/// Waits until the manager uses a different key than in `old`, and the state records it as the current key.
async fn replaced(house: &House, old: &Credentials) {
    eventually("another key", || {
        key(house) != old.certificate().key() && recorded(house).manager == Some(key(house))
    })
    .await;
}

/// Restarts the manager with only its disk and the unlock key.
async fn restarted(house: House, unlock: UnlockKey) -> House {
    house.manager.stop().await;
    let keys = private_keys(&house.place.path().join("manager"), &unlock).unwrap();
    let credentials = house.home.load_with(keys).unwrap().unwrap().credentials;
    House::unlocked(house.place, house.home, house.address, credentials, Some(unlock)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_lock_brings_another_key_and_a_call_with_the_one_before_is_refused() {
    let mut house = House::found().await;
    for generation in [1, 2] {
        let stolen = own(&house);
        order(&house, lock(generation)).await;
        replaced(&house, &stolen).await;
        let asked = renewal(&stolen, stolen.key()).unwrap();
        let refused = house
            .call(&stolen)
            .await
            .renew_certificate(asked)
            .await
            .unwrap_err();
        assert!(is_superseded(&refused), "{refused}");
    }
    let newest = key(&house);
    house = restarted(house, lock(2).key.unwrap()).await;
    eventually("its standing", || house.manager.standing() == Standing::Current).await;
    assert_eq!(key(&house), newest);
    house.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_stops_before_the_answer_comes_goes_on_with_the_same_new_key() {
    let house = House::found().await;
    let (old, next) = (own(&house), PrivateKey::generate().unwrap());
    house
        .manager
        .raft
        .rekey(&lock(1), &deposit([old.key(), &next]))
        .await
        .unwrap();
    let _lost = house.manager.ca.renew(&old, &next).await.unwrap();
    assert_eq!(house.manager.standing(), Standing::Current);
    let house = restarted(house, lock(1).key.unwrap()).await;
    replaced(&house, &old).await;
    assert_eq!(
        (key(&house), recorded(&house).manager_next),
        (next.public_digest(), None)
    );
    house.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_was_away_follows_a_leader_whose_key_it_never_heard_of() {
    let first = House::found().await;
    let (second, away) = (first.joined("second").await, first.joined("away").await);
    let old = [&first, &second, &away].map(own);
    away.manager.stop().await;
    order(&first, lock(1)).await;
    replaced(&first, &old[0]).await;
    replaced(&second, &old[1]).await;
    let back = House::start(away.place, away.home, away.address, copy(&old[2])).await;
    replaced(&back, &old[2]).await;
    for house in [back, second, first] {
        house.manager.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_keeps_a_key_that_only_the_lost_managers_had_written_down() {
    let house = House::found().await;
    let (me, unheard) = (house.manager.identity, Digest::of(b"next"));
    let state = || house.manager.machine.state();
    eventually("its number, which changes its node", || {
        state().nodes().all(|node| node.plan.overlay.is_some())
    })
    .await;
    house
        .write(recovery::first_group(
            &state(),
            me.node().unwrap(),
            unheard,
            system_now(),
        ))
        .await;
    assert_eq!(standing(&state(), &me, &unheard), Standing::Current);
    house.manager.stop().await;
}

#[test]
fn one_bare_key_of_an_older_build_is_read() {
    let key = PrivateKey::generate().unwrap();
    assert_eq!(
        keys_in(&key.to_der()).unwrap()[0].public_digest(),
        key.public_digest()
    );
}
