//! Tests of a Raft group in which one or more disks are full.
//!
//! A disk counts as full when its free space is below `floor_bytes`, which is 64 KiB here. The manager then
//! deletes its preallocated `reserve` file and rejects new commands.
//!
//! `TestGroup::start(n, …)` in `bed.rs` starts `n` managers. Their state machine, the ledger, is a list of
//! the committed texts. `write` commits a text through the current leader, and `converged` waits until all
//! running managers have the same list and returns it. `disk_reports` returns the disk-full flag that each
//! other voter last reported.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::bed::{TEST_TIMEOUT, TestGroup, disk_reports, eventually};
use crate::raft::{RaftConfig, RequestError};

/// The free space of a healthy disk, and of a full one.
const AMPLE_BYTES: u64 = 1 << 40;
const ALMOST_NO_BYTES: u64 = 1000;

/// Simulates a disk that has `free` bytes of space while the reserve file exists. Deleting that file frees
/// its space, as on a real disk.
fn small_disk(free: &Arc<AtomicU64>) -> impl Fn(&mut RaftConfig) + use<> {
    let free = free.clone();
    move |config| {
        let (free, limits) = (free.clone(), config.disk_reserve);
        config.free_space_probe = Some(Arc::new(move |dir: &std::path::Path| {
            let reserve = if dir.join("reserve").exists() {
                limits.reserve_bytes
            } else {
                0
            };
            Ok((free.load(Ordering::SeqCst) + limits.reserve_bytes).saturating_sub(reserve))
        }));
    }
}

/// Starts three managers on simulated disks. Returns the group and the free bytes of each host's disk.
async fn start_with_small_disks() -> (TestGroup, Vec<Arc<AtomicU64>>) {
    let disks: Vec<Arc<AtomicU64>> = (0..3).map(|_| Arc::new(AtomicU64::new(AMPLE_BYTES))).collect();
    let next_host = AtomicU64::new(0);
    let use_next_disk = |config: &mut RaftConfig| {
        small_disk(&disks[next_host.fetch_add(1, Ordering::SeqCst) as usize])(config);
    };
    let group = TestGroup::start(3, use_next_disk).await;
    (group, disks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_rejects_writes_until_space_is_freed() {
    let free = Arc::new(AtomicU64::new(AMPLE_BYTES));
    let mut group = TestGroup::start(1, small_disk(&free)).await;
    group.write("before").await;

    // Fill the disk, and wait until the manager detects it.
    free.store(ALMOST_NO_BYTES, Ordering::SeqCst);
    let raft = group.hosts[0].raft().clone();
    let mut disk = raft.disk();
    tokio::time::timeout(TEST_TIMEOUT, disk.wait_for(Option::is_some))
        .await
        .unwrap()
        .unwrap();
    let error = raft.propose(b"rejected".to_vec()).await.unwrap_err();
    let RequestError::DiskFull {
        path, missing_bytes, ..
    } = &error
    else {
        panic!("{error}")
    };
    assert_eq!(path, &group.hosts[0].config.dir);
    let limits = group.hosts[0].config.disk_reserve;
    // Writes resume once there is space for the reserve and twice the floor. The deleted reserve is free now.
    let required_bytes = limits.reserve_bytes + 2 * limits.floor_bytes;
    let free_bytes = ALMOST_NO_BYTES + limits.reserve_bytes;
    assert_eq!(*missing_bytes, required_bytes - free_bytes);
    // Both stale and linearizable reads still work.
    assert_eq!(group.hosts[0].ledger().texts(), ["before"]);
    raft.read_barrier().await.unwrap();

    free.store(AMPLE_BYTES, Ordering::SeqCst);
    tokio::time::timeout(TEST_TIMEOUT, disk.wait_for(Option::is_none))
        .await
        .unwrap()
        .unwrap();
    group.write("after").await;
    assert_eq!(group.converged().await, ["before", "after"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_a_full_disk_steps_down() {
    let (mut group, disks) = start_with_small_disks().await;
    group.write("before").await;
    group.converged().await;
    let full = group.leader().await;
    disks[full].store(ALMOST_NO_BYTES, Ordering::SeqCst);
    eventually("another manager is the leader", || {
        (0..3).any(|n| n != full && group.leadership(n).is_ready_leader())
            && !group.leadership(full).is_leader()
    })
    .await;
    group.write("while it is full").await;
    let error = group.hosts[full].raft().propose(b"x".to_vec()).await.unwrap_err();
    assert_matches!(error, RequestError::NotLeader { leader: Some(_) }, "{error}");
    // The full manager accepts no entries, and catches up once it has space.
    assert_eq!(group.hosts[full].ledger().texts(), ["before"]);
    disks[full].store(AMPLE_BYTES, Ordering::SeqCst);
    assert_eq!(group.converged().await, ["before", "while it is full"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_writes_when_most_disks_are_full() {
    let (mut group, disks) = start_with_small_disks().await;
    group.write("before").await;
    let leader = group.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for n in others {
        disks[n].store(ALMOST_NO_BYTES, Ordering::SeqCst);
    }
    let raft = group.hosts[leader].raft().clone();
    eventually("the leader has both disk-full reports", || {
        disk_reports(&raft) == [true, true]
    })
    .await;
    let error = raft.propose(b"rejected".to_vec()).await.unwrap_err();
    assert_matches!(error, RequestError::DisksFull { .. }, "{error}");
    for n in others {
        let name = group.hosts[n].manager().to_string();
        assert!(
            error.to_string().contains(&name),
            "{error} does not mention {name}"
        );
    }
    raft.read_barrier().await.unwrap();

    // One follower with space forms a quorum with the leader.
    disks[others[0]].store(AMPLE_BYTES, Ordering::SeqCst);
    eventually("a follower reports free disk space to the leader", || {
        disk_reports(&raft).contains(&false)
    })
    .await;
    group.write("after").await;
    disks[others[1]].store(AMPLE_BYTES, Ordering::SeqCst);
    assert_eq!(group.converged().await, ["before", "after"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_manager_with_disk_space_leads_and_serves_reads() {
    let (mut group, disks) = start_with_small_disks().await;
    group.write("before").await;
    group.converged().await;
    let leader = group.leader().await;
    let last = (leader + 1) % 3;
    for n in (0..3).filter(|n| *n != last) {
        disks[n].store(ALMOST_NO_BYTES, Ordering::SeqCst);
    }
    eventually("the last manager with disk space is the leader", || {
        group.leadership(last).is_ready_leader()
    })
    .await;
    let raft = group.hosts[last].raft().clone();
    raft.read_barrier().await.unwrap();
    eventually("the new leader has both disk-full reports", || {
        disk_reports(&raft) == [true, true]
    })
    .await;
    assert_matches!(
        raft.propose(b"rejected".to_vec()).await,
        Err(RequestError::DisksFull { .. })
    );
    group.stop().await;
}
