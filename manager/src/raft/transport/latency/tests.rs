//! Tests of Raft over connections with a simulated round-trip time.
//!
//! The supported limit, `MAX_ROUND_TRIP`, is 300 ms, and heartbeats time out at 380 ms.
//! `TestGroup::start(n, …)` starts `n` managers, and `set_round_trip` delays all their connections.

use std::assert_matches;

use super::*;
use crate::raft::tests::bed::{TEST_TIMEOUT, TestGroup, TestManager, eventually};
use crate::raft::{MembershipError, RequestError};

/// Too slow for heartbeats, but fast enough to be measured.
const OVER_THE_LIMIT: Duration = Duration::from_millis(450);

/// Repeats a linearizable read on the current leader until it succeeds, as a client does.
async fn read(group: &TestGroup) {
    let reading = async {
        while group.hosts[group.leader().await]
            .raft()
            .read_barrier()
            .await
            .is_err()
        {}
    };
    let read = tokio::time::timeout(TEST_TIMEOUT, reading).await;
    read.expect("no leader confirmed a read");
}

#[test]
fn peer_is_slow_only_if_all_recent_samples_exceed_the_limit() {
    let (round_trips, peer) = (RoundTrips::default(), RaftMember::default());
    // The estimate uses the last `SAMPLES` samples, so it takes that many slow ones to push out the fast one.
    round_trips.record(&peer, MAX_ROUND_TRIP);
    for _ in 0..SAMPLES {
        assert!(round_trips.is_fast(&peer));
        assert_eq!(round_trips.slow(&peer), None);
        round_trips.record(&peer, OVER_THE_LIMIT);
    }
    assert!(!round_trips.is_fast(&peer));
    assert_eq!(round_trips.slow(&peer).unwrap().round_trip, OVER_THE_LIMIT);
    round_trips.record(&peer, MAX_ROUND_TRIP);
    assert_eq!(round_trips.slow(&peer), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_read_and_failover_work_at_the_latency_limit() {
    let mut group = TestGroup::start(2, |_| {}).await;
    group.set_round_trip(MAX_ROUND_TRIP);
    let third = TestManager::new("third", &group.faults, |_| {}).await;
    let leader = group.hosts[group.leader().await].raft();
    leader.add_manager(third.manager(), TEST_TIMEOUT).await.unwrap();
    group.hosts.push(third);
    group.write("before").await;
    read(&group).await;

    let failed = group.leader().await;
    group.hosts[failed].stop().await;
    group.write("after").await;
    read(&group).await;
    let leader = &group.hosts[group.leader().await];
    assert_eq!(leader.ledger().texts(), ["before", "after"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_error_names_the_slow_peer_and_the_latency_limit() {
    let mut group = TestGroup::start(2, |_| {}).await;
    let leader = group.leader().await;
    let (raft, follower) = (group.hosts[leader].raft(), group.hosts[1 - leader].manager());
    group.set_round_trip(OVER_THE_LIMIT);
    eventually("the round trip is measured", || {
        raft.inner.links.round_trips.slow(&follower).is_some()
    })
    .await;
    let error = raft.read_barrier().await.unwrap_err();
    assert_matches!(error, RequestError::NoQuorum { .. }, "{error}");
    let message = error.to_string();
    assert!(message.contains(&follower.address), "{message}");
    assert!(message.ends_with("above the limit of 300 ms"), "{message}");
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_a_new_voter_above_the_latency_limit() {
    let mut group = TestGroup::start(1, |_| {}).await;
    group.set_round_trip(OVER_THE_LIMIT);
    let distant = TestManager::new("distant", &group.faults, |_| {}).await;
    let raft = group.hosts[0].raft();
    let error = raft
        .add_manager(distant.manager(), TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert_matches!(error, MembershipError::TooSlow(_), "{error}");
    assert!(error.to_string().contains("300 ms"), "{error}");
    assert_eq!(raft.members().of_node("distant"), None);
    raft.propose(b"still writable".to_vec()).await.unwrap();
    group.hosts.push(distant);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandons_a_pre_vote_only_for_a_concurrent_one_with_a_higher_id() {
    let mut group = TestGroup::start(1, |_| {}).await;
    let links = &group.hosts[0].raft().inner.links;
    // This manager (`links.me`) sends a pre-vote. A rival is a manager with a higher Raft id to which it
    // grants a pre-vote afterwards.
    let sent = tokio::time::Instant::now();
    links.record_granted_pre_vote(links.me - 1);
    assert!(!links.has_rival_since(sent));
    links.record_granted_pre_vote(links.me + 1);
    assert!(links.has_rival_since(sent));
    assert!(!links.has_rival_since(sent + TEST_TIMEOUT));
    group.stop().await;
}
