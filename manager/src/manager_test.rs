use std::time::Duration;

use shoal_daemon::home::Member;
use shoal_proto::cluster::RootRotation;
use shoal_proto::identity::{
    Applicant, Credentials, DialError, Expect, Folder, JoinError, JoinToken, LiveCredentials, PrivateKey,
    Role, Roots, Standing, Subject, VerifyError, dial, is_expired, is_removed, join, renew,
};
use shoal_proto::wire;
use shoal_proto::wire::ca_client::CaClient;

use crate::ca::{Authority, PublicKey, one_use_token, rotation, standing};
use crate::clock::system_now;
use crate::identity::Renewer as _;
use crate::raft::bed_test::eventually;
use crate::recovery;
use crate::testing::{House, copy, words};

const DAY_MS: u64 = 24 * 3_600_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_joins_with_a_token_and_is_in_the_state_with_its_key() {
    let house = House::found().await;
    let worker = house
        .join(&house.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let state = house.manager.machine.state();
    let node = state.node(worker.identity().node().unwrap()).unwrap();
    assert_eq!(node.plan.keys.agent, Some(worker.certificate().key()));
    assert_eq!(node.name(), "worker");
    assert!(matches!(worker.identity().subject, Subject::Worker(_)));
    house.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_rotated_used_and_expired_tokens_are_told_apart() {
    let house = House::found().await;
    let good = house.token(Role::Worker);
    let wrong = JoinToken::new(good.root(), Role::Worker, [9; 20]);
    let text = words(house.join(&wrong, Role::Worker).await.unwrap_err());
    assert!(
        text.contains("not valid") && text.contains("shoal cluster join-token worker"),
        "{text}"
    );
    house.change_cluster(|cluster| cluster.tokens.worker += 1).await;
    assert!(words(house.join(&good, Role::Worker).await.unwrap_err()).contains("rotated"));
    let authority = house.authority();
    let (once, kept) = one_use_token(&authority, Role::Worker, None, system_now() + DAY_MS);
    let past = shoal_proto::time::Timestamp::from_ms(system_now().as_ms() - 1_000);
    let (late, late_kept) = one_use_token(&authority, Role::Worker, None, past);
    house
        .change_cluster(|cluster| cluster.one_use_tokens.extend([kept, late_kept]))
        .await;
    house.join(&once, Role::Worker).await.unwrap();
    assert!(words(house.join(&once, Role::Worker).await.unwrap_err()).contains("was used "));
    assert!(words(house.join(&late, Role::Worker).await.unwrap_err()).contains("expired"));
    house.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_of_another_cluster_never_leaves_the_host() {
    let (one, other) = (House::found().await, House::found().await);
    let token = other.token(Role::Worker);
    let error = one.join(&token, Role::Worker).await.unwrap_err();
    assert!(matches!(
        error,
        JoinError::Dial(DialError::Refused {
            source: VerifyError::WrongAuthority(_),
            ..
        })
    ));
    one.manager.stop().await;
    other.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_with_its_recorded_key_is_renewed_and_does_nothing_else() {
    let house = House::found().await;
    let worker = house
        .join(&house.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let expired = expired(&house.authority(), &worker);
    let status = house
        .call(&expired)
        .await
        .join_raft(wire::JoinRaftRequest::default())
        .await
        .unwrap_err();
    assert_eq!(status.code(), tonic::Code::PermissionDenied);
    let live = LiveCredentials::new(copy(&expired));
    let expect = Expect::manager(house.cluster().id);
    let channel = dial(&house.address.to_string(), expect, &live).await.unwrap();
    let fresh = renew(channel, &expired).await.unwrap().credentials;
    assert_eq!(fresh.identity(), worker.identity());
    assert!(fresh.certificate().not_after() > system_now());
    house.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_with_another_key_is_not_renewed() {
    let house = House::found().await;
    let worker = house
        .join(&house.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let key = PrivateKey::generate().unwrap();
    let public = PublicKey::from_request(&key.request().unwrap()).unwrap();
    let long_ago = shoal_proto::time::Timestamp::from_ms(system_now().as_ms() - 400 * DAY_MS);
    let old = house
        .authority()
        .sign(&public, &worker.identity(), long_ago, DAY_MS)
        .unwrap();
    let stolen = Credentials::new(worker.roots().clone(), old, key).unwrap();
    let request = wire::RenewCertificateRequest {
        roots: Vec::new(),
        csr: stolen.key().request().unwrap(),
        clock_ms: system_now().as_ms(),
    };
    let status = house
        .call(&stolen)
        .await
        .renew_certificate(request)
        .await
        .unwrap_err();
    assert!(
        !is_expired(&status) && status.message().contains("not the recorded one"),
        "{status:?}"
    );
    house.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_is_refused_by_name_from_the_next_call_on() {
    let house = House::found().await;
    let worker = house
        .join(&house.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let mut client = house.call(&worker).await;
    client.get_root_ca(wire::GetRootCaRequest {}).await.unwrap();
    let id = worker.identity().node().unwrap();
    house.remove(id).await;
    let status = client.get_root_ca(wire::GetRootCaRequest {}).await.unwrap_err();
    assert!(is_removed(&status), "{status:?}");
    house.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_manager_joins_the_group_and_leaves_it_again() {
    let first = House::found().await;
    let second = first.joined("second").await;
    assert_eq!(first.manager.raft.members().voters.len(), 2);
    let node = second.manager.identity.node().unwrap();
    let plan = first.manager.machine.state().node(node).unwrap().plan.clone();
    assert_eq!(plan.manager.unwrap().addr, second.address.to_string());
    assert_eq!(plan.role, shoal_proto::node::Role::Manager);
    let mut client = CaClient::new(second.dial(&first).await);
    client.leave_raft(wire::LeaveRaftRequest {}).await.unwrap();
    assert_eq!(first.manager.raft.members().voters.len(), 1);
    let key = second.manager.live.load().certificate().key();
    let state = first.manager.machine.state();
    // The host has no agent, so its node is removed along with its manager.
    assert_eq!(
        standing(&state, &second.manager.identity, &key),
        Standing::Removed
    );
    let denied = client.leave_raft(wire::LeaveRaftRequest {}).await.unwrap_err();
    assert_eq!(denied.code(), tonic::Code::PermissionDenied);
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_begins_anew_takes_the_place_of_its_first_try() {
    let first = House::found().await;
    let second = first.joined("second").await;
    let third = first.joined("third").await;
    let before = third.manager.raft.id();
    let node = third.manager.identity.node().unwrap();
    // Simulate a join that lost its response and then its log. The new log has a new Raft id.
    let third = third.anew().await;
    let now = third.manager.raft.id();
    assert_ne!(now, before);
    let numbers = |house: &House| -> Vec<u64> {
        let voters = house.manager.raft.members().voters;
        voters.iter().map(|voter| voter.raft_id).collect()
    };
    third.enter(&first).await;
    let voters = numbers(&first);
    assert!(voters.contains(&now) && !voters.contains(&before), "{voters:?}");
    // A demotion removes the Raft member even if the node object never recorded the membership.
    first.edit_node(node, |node| node.plan.manager = None).await;
    first.demote(node).await;
    let out = async {
        while numbers(&first).contains(&now) {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), out)
        .await
        .expect("it is taken out");
    for house in [third, second, first] {
        house.manager.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_and_followers_get_fresh_certificates() {
    let first = House::found().await;
    let second = first.joined("second").await;
    for house in [&first, &second] {
        let old = house.manager.live.load();
        let fresh = house.manager.ca.renew(&old, old.key()).await.unwrap();
        assert_eq!(fresh.identity(), old.identity());
        assert_ne!(fresh.certificate().der(), old.certificate().der());
    }
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_comes_back_with_its_identity_and_its_state() {
    let first = House::found().await;
    let worker = first
        .join(&first.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let House {
        place,
        address,
        home,
        manager,
        ..
    } = first;
    let cluster = manager.identity.cluster;
    manager.stop().await;
    let Member {
        membership,
        credentials,
    } = home.load().unwrap().unwrap();
    assert_eq!(membership.cluster, cluster);
    let again = House::start(place, home, address, credentials).await;
    let mut leadership = again.manager.raft.leadership();
    let leads = leadership.wait_for(|now| now.may_decide());
    tokio::time::timeout(Duration::from_secs(10), leads)
        .await
        .unwrap()
        .unwrap();
    assert!(
        again
            .manager
            .machine
            .state()
            .node(worker.identity().node().unwrap())
            .is_some()
    );
    again
        .call(&worker)
        .await
        .get_root_ca(wire::GetRootCaRequest {})
        .await
        .unwrap();
    again.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_agent_of_a_managers_host_is_the_same_node() {
    let house = House::found().await;
    let address = house.address.to_string();
    let own = house.manager.live.clone();
    let token = house.token(Role::Worker);
    let joined = join(&address, &token, Role::Worker, Applicant::default(), Some(&own))
        .await
        .unwrap();
    assert_eq!(
        joined.credentials.identity().node(),
        house.manager.identity.node()
    );
    let folder = Folder::new(house.place.path().join("identity"));
    folder.write_credentials(&joined.credentials).unwrap();
    assert!(folder.credentials(Role::Worker).unwrap().is_some());
    assert!(folder.credentials(Role::Manager).unwrap().is_some());
    house.manager.stop().await;
}

/// Returns credentials for the same identity and key, with a certificate that expired long ago.
fn expired(authority: &Authority, current: &Credentials) -> Credentials {
    let long_ago = shoal_proto::time::Timestamp::from_ms(system_now().as_ms() - 400 * DAY_MS);
    let public = PublicKey::from_request(&current.key().request().unwrap()).unwrap();
    let old = authority
        .sign(&public, &current.identity(), long_ago, DAY_MS)
        .unwrap();
    let key = PrivateKey::from_der(&current.key().to_der()).unwrap();
    Credentials::new(current.roots().clone(), old, key).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_was_off_for_longer_than_its_certificates_live_comes_back() {
    let first = House::found().await;
    let second = first.joined("second").await;
    let authority = first.authority();
    let mut houses = Vec::new();
    for house in [first, second] {
        let House {
            place,
            address,
            home,
            manager,
            ..
        } = house;
        let old = expired(&authority, &manager.live.load());
        manager.stop().await;
        houses.push((place, home, address, old));
    }
    let mut back = Vec::new();
    for (place, home, address, old) in houses {
        back.push(House::start(place, home, address, old).await);
    }
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    for house in &back {
        while house.manager.live.load().certificate().not_after() < system_now() {
            assert!(tokio::time::Instant::now() < deadline, "not renewed");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    for house in back {
        house.manager.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_that_was_ordered_is_carried_out_at_the_next_start_even_with_an_expired_certificate() {
    let first = House::found().await;
    let second = first.joined("second").await;
    let whole = recovery::plan(&second.manager.raft, &second.manager.machine.state()).await;
    assert!(whole.is_err(), "there is a majority");
    let (lost, old) = (
        copy(&first.manager.live.load()),
        expired(&first.authority(), &second.manager.live.load()),
    );
    eventually("the second knows its place", || {
        second.manager.managers().len() == 2
    })
    .await;
    first.manager.stop().await;
    let plan = recovery::plan(&second.manager.raft, &second.manager.machine.state())
        .await
        .unwrap();
    assert!(plan.words.contains("first at 127.0.0.1:"), "{}", plan.words);
    let dir = second.place.path().join("manager");
    recovery::order(&dir, &plan.survivor).unwrap();
    second.manager.stop().await;
    let second = House::start(second.place, second.home, second.address, old).await;
    assert_eq!(
        (second.cluster().incarnation, second.manager.managers().len()),
        (2, 1)
    );
    assert_eq!(recovery::ordered(&dir).unwrap(), None);
    eventually("a renewal", || {
        second.manager.live.load().certificate().not_after() > system_now()
    })
    .await;
    let back = second
        .call(&lost)
        .await
        .join_raft(wire::JoinRaftRequest::default())
        .await;
    assert!(crate::place::is_superseded(&back.unwrap_err()));
    let third = second.joined("third").await;
    assert_eq!(second.manager.raft.members().voters.len(), 2);
    third.manager.stop().await;
    second.manager.stop().await;
}

/// Renews over a new connection. Returns `None` if that fails, for example because one side does not trust
/// the other.
async fn renewed(house: &House, current: &Credentials) -> Option<Credentials> {
    let (live, expect) = (
        LiveCredentials::new(copy(current)),
        Expect::manager(current.cluster()),
    );
    let channel = dial(&house.address.to_string(), expect, &live).await.ok()?;
    Some(renew(channel, current).await.ok()?.credentials)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_root_waits_for_each_node_in_each_stage_and_then_the_old_one_admits_nobody() {
    let house = House::found().await;
    let (old, token) = (house.authority(), house.token(Role::Worker));
    let mut worker = house.join(&token, Role::Worker).await.unwrap();
    let operator = house
        .join(&house.token(Role::Operator), Role::Operator)
        .await
        .unwrap();
    let next = Authority::create(house.cluster().id, system_now()).unwrap();
    while house.cluster().rotation.is_none() {
        house
            .change_cluster(|cluster| cluster.rotation = Some(RootRotation::Announced(next.to_state())))
            .await;
    }
    let stands_at = |step: &str| {
        let words = rotation::progress(&house.manager.machine.state()).unwrap_or_default();
        words.starts_with(step) && words.ends_with("waiting for worker")
    };
    for step in ["step 1", "step 2"] {
        eventually(step, || stands_at(step)).await;
        // A renewal with a lost response does not count as a confirmation.
        renewed(&house, &worker).await.unwrap();
        worker = renewed(&house, &worker).await.unwrap();
        assert!(stands_at(step));
        renewed(&house, &worker).await.unwrap();
    }
    let only_new = Roots::from(next.root().clone());
    eventually("the old root is gone", || {
        *house.manager.live.load().roots() == only_new
    })
    .await;
    assert_eq!(*renewed(&house, &worker).await.unwrap().roots(), only_new);
    assert_eq!(*house.home.load().unwrap().unwrap().credentials.roots(), only_new);
    // The operator trusts both roots, but the managers no longer trust its certificate.
    let both = Roots::from_pem(&(old.root().to_pem() + &next.root().to_pem()))
        .unwrap()
        .unwrap();
    let key = PrivateKey::from_der(&operator.key().to_der()).unwrap();
    let stale = Credentials::new(both, operator.certificate().clone(), key).unwrap();
    assert!(renewed(&house, &stale).await.is_none());
    assert!(house.join(&token, Role::Worker).await.is_err());
    house
        .join(&house.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    house.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_demotion_takes_away_the_key_of_a_manager_that_never_entered_the_group() {
    let house = House::found().await;
    let never = house
        .join(&house.token(Role::Manager), Role::Manager)
        .await
        .unwrap();
    let id = never.identity().node().unwrap();
    let plan = || house.manager.machine.state().node(id).unwrap().plan.clone();
    eventually("its number, which changes its node", || plan().overlay.is_some()).await;
    house.demote(id).await;
    eventually("its key is gone", || plan().keys.manager.is_none()).await;
    house.manager.stop().await;
}
