//! Tests of a follower that returns with an older copy of its directory, as from the snapshot of a virtual machine.

use super::bed::{TestGroup, default_config, eventually, snapshot_every};

/// Reverts a follower by 60 entries. It must catch up, and then make a quorum with the leader.
async fn assert_follower_recovers(mut group: TestGroup) {
    let (leader, count) = (group.leader().await, group.hosts.len());
    let follower = (leader + 1) % count;
    group.hosts[follower].save_copy().await;
    for n in 0..60 {
        group.write(&format!("entry {n}")).await;
    }
    let written = group.converged().await;
    group.hosts[follower].revert().await;
    assert_eq!(group.converged().await, written);
    if count == 3 {
        group.hosts[(leader + 2) % count].stop().await;
    }
    group.write("after").await;
    assert_eq!(group.converged().await.len(), 61);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_follower_catches_up_from_the_log() {
    assert_follower_recovers(TestGroup::start(3, default_config).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_follower_catches_up_from_a_snapshot() {
    assert_follower_recovers(TestGroup::start(3, snapshot_every(20, 0)).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_follower_of_two_managers_catches_up() {
    assert_follower_recovers(TestGroup::start(2, default_config).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forgotten_vote_gives_a_deposed_leader_no_quorum() {
    let mut group = TestGroup::start(3, default_config).await;
    let old = group.leader().await;
    let others = [(old + 1) % 3, (old + 2) % 3];
    for n in others {
        group.hosts[n].save_copy().await;
    }
    let index = group.write("first").await;
    let deposed = group.hosts[old].raft().clone();
    eventually("both followers have acknowledged the entry", || {
        deposed
            .metrics()
            .matched
            .values()
            .filter(|matched| **matched >= index)
            .count()
            == 3
    })
    .await;

    // The others elect a leader and commit an entry. Then that leader is cut off, and its follower forgets both.
    group.isolate(old);
    eventually("another manager leads", || {
        others.iter().any(|n| group.leadership(*n).is_ready_leader())
    })
    .await;
    let new = group.leader().await;
    let follower = 3 - old - new;
    group.hosts[new].raft().propose(b"second".to_vec()).await.unwrap();
    let follower_id = group.hosts[follower].raft().id();
    group.hosts[follower].stop().await;
    group.move_isolation_to(new);
    group.hosts[follower].revert().await;

    eventually("the old leader detects the reversion", || {
        deposed.is_reverted(follower_id)
    })
    .await;
    assert!(deposed.read_barrier().await.is_err());
    assert!(deposed.propose(b"lost".to_vec()).await.is_err());
    group.reconnect();
    eventually("the old leader has the second entry", || {
        group.hosts[old].ledger().count() >= 2
    })
    .await;
    assert_eq!(group.converged().await, ["first", "second"]);
    group.stop().await;
}
