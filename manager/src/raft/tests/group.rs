//! Tests of replication, failover and restarts in a Raft group, with real files and gRPC over loopback.
//!
//! `TestGroup::start(n, …)` in `bed.rs` starts `n` managers. Their state machine, the ledger, is a list of
//! the committed texts. `write` commits a text through the current leader, and `converged` waits until all
//! running managers have the same list and returns it. `read_barrier` is the check before a linearizable
//! read.

use std::assert_matches;
use std::time::{Duration, Instant};

use openraft::network::{RPCOption, RaftNetworkV2 as _};
use openraft::raft::VoteRequest;

use super::bed::{
    TEST_TIMEOUT, TestGroup, TestManager, UNSUPPORTED_ENTRY, default_config, eventually, reachable_voters,
};
use crate::raft::handle::READ_LEASE;
use crate::raft::transport::pool::ChannelClass;
use crate::raft::types::Vote;
use crate::raft::{LeaderCheck, MAX_ENTRY_BYTES, RaftHandle, RequestError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_restart() {
    let mut group = TestGroup::start(1, default_config).await;
    let (first, response) = group.hosts[0].raft().propose(b"one".to_vec()).await.unwrap();
    // The ledger replies with its number of entries.
    assert_eq!(response, b"1");
    let (second, _) = group.hosts[0].raft().propose(b"two".to_vec()).await.unwrap();
    assert!(second > first);
    let id = group.hosts[0].raft().id();
    group.stop().await;

    group.hosts[0].start().await.unwrap();
    assert_eq!(group.hosts[0].raft().id(), id);
    let started = Instant::now();
    assert_eq!(group.converged().await, ["one", "two"]);
    assert!(started.elapsed() < Duration::from_secs(3));
    group.write("three").await;
    assert_eq!(group.converged().await, ["one", "two", "three"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initialize_is_idempotent() {
    let mut group = TestGroup::start(1, default_config).await;
    let host = &group.hosts[0];
    host.raft().initialize(&host.name, &host.address).await.unwrap();
    assert!(host.raft().is_initialized());
    assert_eq!(host.raft().members().voters, [host.manager()]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_learns_of_an_upgrade_from_the_next_append() {
    let group = TestGroup::start(2, default_config).await;
    let leader = group.leader().await;
    let raft = group.hosts[leader].raft().clone();
    let follower = group.hosts[1 - leader].raft().id();
    raft.inner.links.record_status(follower, "0.1.0", 1, false);
    group.write("entry").await;
    assert_eq!(raft.release_of(follower), raft.release_of(raft.id()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_is_in_contact_while_an_unresponsive_leader_sends_requests() {
    let group = TestGroup::start(2, default_config).await;
    let leader = group.leader().await;
    let follower = group.hosts[1 - leader].raft();
    group.isolate(leader);
    eventually("the follower is isolated", || !follower.isolated_for().is_zero()).await;
    follower
        .inner
        .links
        .record_greeting(group.hosts[leader].raft().id());
    assert!(follower.isolated_for().is_zero());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_manager_is_connected_one_way_only_if_it_still_sends_requests() {
    let group = TestGroup::start(3, default_config).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let (raft, silent) = (group.hosts[leader].raft(), group.hosts[follower].raft().id());
    raft.inner.links.record_greeting(silent);
    group.isolate(follower);
    eventually("the follower is unreachable", || !raft.is_reachable(silent)).await;
    assert!(!raft.is_connected_one_way(silent));
    raft.inner.links.record_greeting(silent);
    assert!(raft.is_connected_one_way(silent));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicates_entries_and_redirects_to_the_leader() {
    let mut group = TestGroup::start(3, default_config).await;
    for n in 0..50 {
        group.write(&format!("entry {n}")).await;
    }
    assert_eq!(group.converged().await.len(), 50);
    // Each manager reports its version and its compatibility level, which is 1 for the ledger.
    eventually("all managers have reported their level", || {
        let release = Some((shoal_proto::level::VERSION.to_owned(), 1));
        let knows_all = |raft: &RaftHandle| {
            group
                .hosts
                .iter()
                .all(|other| raft.release_of(other.raft().id()) == release)
        };
        group.hosts.iter().all(|h| knows_all(h.raft()))
    })
    .await;

    // A follower rejects writes and linearizable reads, and names the leader.
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let error = group.hosts[follower]
        .raft()
        .propose(b"x".to_vec())
        .await
        .unwrap_err();
    assert_eq!(
        error,
        RequestError::NotLeader {
            leader: Some(group.hosts[leader].manager())
        }
    );
    let error = group.hosts[follower].raft().read_barrier().await.unwrap_err();
    assert_eq!(
        error,
        RequestError::NotLeader {
            leader: Some(group.hosts[leader].manager())
        }
    );
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fails_over_quickly_and_the_old_leader_catches_up() {
    let mut group = TestGroup::start(3, default_config).await;
    group.write("before").await;
    let dead = group.leader().await;
    group.hosts[dead].stop().await;
    let started = Instant::now();
    group.write("after").await;
    println!("first write {:?} after the leader stopped", started.elapsed());
    assert!(started.elapsed() < Duration::from_secs(5));
    group.hosts[dead].start().await.unwrap();
    assert_eq!(group.converged().await, ["before", "after"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catches_up_after_a_stream_reset_without_a_new_write() {
    let mut group = TestGroup::start(3, default_config).await;
    // Twelve entries of this size need several replication messages, so the reset can hit a catch-up in
    // progress.
    let large = "x".repeat(600_000);
    for _ in 0..2 {
        let absent = (group.leader().await + 1) % 3;
        group.hosts[absent].stop().await;
        let mut written = Vec::new();
        for _ in 0..12 {
            written.push(group.write(&large).await);
        }
        group.hosts[absent].start().await.unwrap();
        let links = &group.hosts[group.leader().await].raft().inner.links;
        let restarted = group.hosts[absent].raft();
        eventually("the restarted follower receives entries", || {
            restarted.metrics().last_index >= Some(written[0])
        })
        .await;
        // Simulate late heartbeats on a busy machine: the follower is marked as lost and then responds, which
        // restarts its append stream.
        links.disconnect(restarted.id(), ChannelClass::Heartbeat);
        links.record_response(restarted.id(), ChannelClass::Heartbeat);
        eventually("the restarted follower has applied the last entry", || {
            restarted.metrics().applied_index >= written.last().copied()
        })
        .await;
    }
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_without_a_further_write_after_a_follower_reconnects() {
    let mut group = TestGroup::start(3, default_config).await;
    for _ in 0..5 {
        let leader = group.leader().await;
        let raft = group.hosts[leader].raft().clone();
        let (restarted, leaving) = ((leader + 1) % 3, (leader + 2) % 3);
        group.hosts[restarted].stop().await;
        group.write("missed").await;
        group.hosts[restarted].start().await.unwrap();
        eventually("all voters are reachable", || reachable_voters(&raft) == 3).await;
        // The removal needs the restarted follower's acknowledgement, on a stream that replaces an abandoned one.
        raft.remove_manager(group.hosts[leaving].raft().id())
            .await
            .unwrap();
        group.hosts[leaving].stop().await;
        group.hosts[leaving] =
            TestManager::new(&format!("host{leaving}"), &group.faults, default_config).await;
        raft.add_manager(group.hosts[leaving].manager(), TEST_TIMEOUT)
            .await
            .unwrap();
    }
    assert_eq!(group.converged().await, ["missed"; 5]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_writes_and_reads_without_a_quorum() {
    let mut group = TestGroup::start(3, default_config).await;
    group.write("before").await;
    let leader = group.leader().await;
    for n in [1, 2] {
        group.hosts[(leader + n) % 3].stop().await;
    }
    let raft = group.hosts[leader].raft().clone();
    eventually("the leader's lease has expired", || reachable_voters(&raft) == 1).await;
    let error = raft.propose(b"lost?".to_vec()).await.unwrap_err();
    assert_eq!(
        error,
        RequestError::NoQuorum {
            reachable: 1,
            voters: 3,
            needed: 2,
            slow: None
        }
    );
    assert_eq!(
        raft.read_barrier().await,
        Err(RequestError::NoQuorum {
            reachable: 1,
            voters: 3,
            needed: 2,
            slow: None
        })
    );
    assert_eq!(group.hosts[leader].ledger().texts(), ["before"]);
    group.hosts[(leader + 1) % 3].start().await.unwrap();
    group.write("after").await;
    assert_eq!(group.converged().await, ["before", "after"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_follower_casts_no_vote_within_the_read_lease() {
    let mut group = TestGroup::start(3, default_config).await;
    let leader = group.leader().await;
    let (follower, rival) = ((leader + 1) % 3, (leader + 2) % 3);
    group.hosts[follower].stop().await;
    group.hosts[follower].start().await.unwrap();
    let (restarted, candidate) = (group.hosts[follower].raft(), group.hosts[rival].raft());
    let mut network = candidate
        .inner
        .factory
        .network(&group.hosts[follower].manager(), ChannelClass::Heartbeat);
    // A request fails until the connection to the restarted manager is open again.
    loop {
        let request = VoteRequest::new(Vote::new(1, candidate.id()), None);
        if network.vote(request, RPCOption::new(TEST_TIMEOUT)).await.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(restarted.inner.links.started.elapsed() > READ_LEASE);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_read_needs_no_message_to_the_followers() {
    let mut group = TestGroup::start(3, default_config).await;
    // On a busy machine the lease can expire before the read, so the test makes several attempts.
    for _ in 0..10 {
        group.write("renews the lease").await;
        let leader = group.leader().await;
        group.isolate(leader);
        let read = group.hosts[leader]
            .raft()
            .read_barrier_with(LeaderCheck::Lease)
            .await;
        group.reconnect();
        if read.is_ok() {
            return group.stop().await;
        }
    }
    panic!("no read succeeded within the lease");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_rejoins_without_an_election() {
    let mut group = TestGroup::start(3, default_config).await;
    group.write("before").await;
    let old = group.leader().await;
    group.isolate(old);
    let others: Vec<usize> = (0..3).filter(|n| *n != old).collect();
    eventually("another manager is the leader", || {
        others.iter().any(|n| group.leadership(*n).is_ready_leader())
    })
    .await;
    let new = *others
        .iter()
        .find(|n| group.leadership(**n).is_ready_leader())
        .unwrap();
    group.hosts[new]
        .raft()
        .propose(b"while it was away".to_vec())
        .await
        .unwrap();
    // The old leader must not serve reads, neither from its lease nor with a quorum.
    assert!(
        group.hosts[old]
            .raft()
            .read_barrier_with(LeaderCheck::Lease)
            .await
            .is_err()
    );
    assert!(group.hosts[old].raft().read_barrier().await.is_err());
    let term = group.leadership(new).term;
    group.reconnect();
    let raft = group.hosts[old].raft();
    eventually("the old leader is a follower", || {
        group
            .leadership(old)
            .leader
            .as_ref()
            .is_some_and(|l| l.raft_id != raft.id())
    })
    .await;
    assert_eq!(group.converged().await, ["before", "while it was away"]);
    assert_eq!(
        group.leadership(new).term,
        term,
        "the old leader's return started an election"
    );
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_restart_in_any_order_keeps_all_entries() {
    let mut group = TestGroup::start(3, default_config).await;
    for n in 0..20 {
        group.write(&format!("entry {n}")).await;
    }
    group.stop().await;
    for n in [2, 0, 1] {
        group.hosts[n].start().await.unwrap();
    }
    assert_eq!(group.converged().await.len(), 20);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enforces_the_entry_size_limit() {
    let mut group = TestGroup::start(3, default_config).await;
    let leader = group.leader().await;
    let error = group.hosts[leader]
        .raft()
        .propose(vec![b'x'; MAX_ENTRY_BYTES + 1])
        .await
        .unwrap_err();
    assert_eq!(
        error,
        RequestError::TooLarge {
            size: MAX_ENTRY_BYTES + 1,
            limit: MAX_ENTRY_BYTES
        }
    );
    let writes = (0..8).map(|_| group.hosts[leader].raft().propose(vec![b'x'; MAX_ENTRY_BYTES]));
    for written in futures::future::join_all(writes).await {
        written.unwrap();
    }
    assert_eq!(group.converged().await.len(), 8);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_entry_stops_raft() {
    let mut group = TestGroup::start(1, default_config).await;
    let raft = group.hosts[0].raft().clone();
    // The ledger fails on this entry with an error that mentions level 9, as if a newer version had written
    // it.
    let stopped = raft.propose(UNSUPPORTED_ENTRY.to_vec()).await.unwrap_err();
    assert_matches!(
        stopped,
        RequestError::Stopped { .. } | RequestError::OutcomeUnknown { .. },
        "{stopped}"
    );
    let reason = tokio::time::timeout(TEST_TIMEOUT, raft.wait_for_failure())
        .await
        .unwrap();
    assert!(reason.contains("level 9"), "{reason}");
    group.stop().await;
    // The entry is committed, so a restart fails on it too.
    let error = group.hosts[0].start().await.unwrap_err().to_string();
    assert!(error.contains("level 9"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panic_in_the_raft_task_is_a_failure() {
    let mut group = TestGroup::start(1, default_config).await;
    let raft = group.hosts[0].raft().clone();
    raft.inner
        .raft
        .external_request(|_| panic!("a bug in Raft"))
        .await
        .unwrap();
    let reason = tokio::time::timeout(TEST_TIMEOUT, raft.wait_for_failure()).await;
    assert_eq!(reason.unwrap(), "the Raft task panicked");
    group.stop().await;
}
