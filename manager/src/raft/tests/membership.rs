//! Tests of adding, moving and removing managers, leadership transfer, and recovery as the only member.
//!
//! `TestGroup::start(n, …)` in `bed.rs` starts `n` managers. Their state machine, the ledger, is a list of
//! the committed texts. `write` commits a text through the current leader, and `converged` waits until all
//! running managers have the same list and returns it. `snapshot_every(entries, kept)` builds a snapshot
//! every `entries` entries and leaves `kept` of them in the log.

use std::assert_matches;
use std::time::{Duration, Instant};

use super::bed::{
    TEST_TIMEOUT, TestGroup, TestManager, default_config, eventually, reachable_voters, snapshot_every,
};
use crate::raft::{MembershipError, RaftMember};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adds_a_voter_after_log_compaction() {
    let frequent_snapshots = snapshot_every(20, 0);
    let mut group = TestGroup::start(1, frequent_snapshots).await;
    for n in 0..200 {
        group.write(&format!("entry {n}")).await;
    }
    eventually("the log is compacted", || {
        group.hosts[0].raft().metrics().purged_index > Some(100)
    })
    .await;
    let new = TestManager::new("new", &group.faults, frequent_snapshots).await;
    let manager = new.manager();
    assert!(!new.raft().is_initialized());
    group.hosts.push(new);
    group.hosts[0]
        .raft()
        .add_manager(manager.clone(), TEST_TIMEOUT)
        .await
        .unwrap();
    // Adding it again has no effect.
    group.hosts[0]
        .raft()
        .add_manager(manager.clone(), TEST_TIMEOUT)
        .await
        .unwrap();
    assert!(group.hosts[0].raft().members().voters.contains(&manager));
    assert_eq!(group.converged().await.len(), 200);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removes_a_learner_that_never_catches_up() {
    let mut group = TestGroup::start(1, default_config).await;
    let unreachable = RaftMember {
        raft_id: 77,
        node: "ghost".into(),
        address: "127.0.0.1:1".into(),
    };
    let error = group.hosts[0]
        .raft()
        .add_manager(unreachable.clone(), Duration::from_millis(500))
        .await
        .unwrap_err();
    assert_matches!(&error, MembershipError::Unreachable(manager) if *manager == unreachable,
        "{error}"
    );
    let members = group.hosts[0].raft().members();
    assert_eq!((members.voters.len(), members.learners.len()), (1, 0));
    group.write("still here").await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaches_a_manager_at_its_new_address() {
    let mut group = TestGroup::start(3, default_config).await;
    let moving = (group.leader().await + 1) % 3;
    let host = &mut group.hosts[moving];
    host.stop().await;
    host.address = host.address.replace("127.0.0.1", "127.0.0.2");
    host.start().await.unwrap();
    let moved = host.manager();
    group.write("meanwhile").await;
    let leader = group.leader().await;
    group.hosts[leader].raft().update_address(moved).await.unwrap();
    assert_eq!(group.converged().await, ["meanwhile"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_leadership_on_request() {
    let mut group = TestGroup::start(3, default_config).await;
    group.write("one").await;
    let old = group.leader().await;
    let next = (old + 1) % 3;
    let started = Instant::now();
    group.hosts[old]
        .raft()
        .transfer_leader(group.hosts[next].raft().id())
        .await
        .unwrap();
    group.write("two").await;
    println!(
        "first write {:?} after the leadership transfer was requested",
        started.elapsed()
    );
    assert_eq!(group.leader().await, next);
    assert_eq!(group.converged().await, ["one", "two"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removes_a_manager_only_if_a_quorum_remains() {
    let mut group = TestGroup::start(3, default_config).await;
    let leader = group.leader().await;
    let (dead, live) = ((leader + 1) % 3, (leader + 2) % 3);
    let ids: Vec<u64> = group.hosts.iter().map(|h| h.raft().id()).collect();
    group.hosts[dead].stop().await;
    let raft = group.hosts[leader].raft().clone();
    eventually("the stopped manager counts as unreachable", || {
        reachable_voters(&raft) == 2
    })
    .await;
    // Without `live`, the voters would be the leader and the stopped manager.
    let error = raft.remove_manager(ids[live]).await.unwrap_err();
    assert_matches!(&error, MembershipError::WouldLoseQuorum(_), "{error}");
    assert!(
        error
            .to_string()
            .contains("would lose quorum (1 of 2 managers reachable)"),
        "{error}"
    );

    // Removing the stopped manager first works, down to the last manager, which cannot be removed.
    raft.remove_manager(ids[dead]).await.unwrap();
    raft.remove_manager(ids[live]).await.unwrap();
    assert_eq!(raft.members().voters.len(), 1);
    assert_matches!(
        raft.remove_manager(ids[leader]).await,
        Err(MembershipError::WouldLoseQuorum(_))
    );
    assert_eq!(
        raft.remove_manager(ids[dead]).await,
        Err(MembershipError::Unknown(ids[dead]))
    );
    raft.propose(b"alone again".to_vec()).await.unwrap();
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_before_its_removal() {
    let mut group = TestGroup::start(3, default_config).await;
    let old = group.leader().await;
    let leaving = group.hosts[old].raft().id();
    let error = group.hosts[old].raft().remove_manager(leaving).await.unwrap_err();
    let MembershipError::NotLeader { leader: Some(next) } = error else {
        panic!("{error}")
    };
    let new = group.leader().await;
    assert_eq!(group.hosts[new].manager(), next);
    group.hosts[new].raft().remove_manager(leaving).await.unwrap();
    assert_eq!(group.hosts[new].raft().members().voters.len(), 2);
    group.write("without it").await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_check_detects_a_just_stopped_manager() {
    let mut group = TestGroup::start(3, default_config).await;
    let leader = group.leader().await;
    let (dead, live) = ((leader + 1) % 3, (leader + 2) % 3);
    let leaving = group.hosts[live].raft().id();
    let raft = group.hosts[leader].raft().clone();
    group.hosts[dead].stop().await;
    // The stopped manager responded so recently that it still counts as reachable.
    assert_eq!(reachable_voters(&raft), 3);
    let error = raft.remove_manager(leaving).await.unwrap_err().to_string();
    assert!(
        error.contains("would lose quorum (1 of 2 managers reachable)"),
        "{error}"
    );
    group.write("after").await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_as_sole_member_and_grows_again() {
    let mut group = TestGroup::start(3, |config| {
        config.snapshot.entries = 20;
        config.snapshot.kept = 0;
    })
    .await;
    for n in 0..50 {
        group.write(&format!("entry {n}")).await;
    }
    let before = group.converged().await;

    // Stop all managers, and restart one with `sole_member`, which makes it the only voter.
    let survivor = group.hosts[1].manager();
    group.stop().await;
    group.hosts[1].config.sole_member = Some(survivor.clone());
    group.hosts[1].start().await.unwrap();
    assert_eq!(group.converged().await, before);
    assert_eq!(group.hosts[1].raft().members().voters, [survivor]);

    // A new manager can join the recovered group.
    group.hosts[0] = TestManager::new("fresh", &group.faults, |_| {}).await;
    group.hosts[1]
        .raft()
        .add_manager(group.hosts[0].manager(), TEST_TIMEOUT)
        .await
        .unwrap();
    group.write("after").await;
    assert_eq!(group.converged().await.len(), before.len() + 1);
    group.stop().await;
}
