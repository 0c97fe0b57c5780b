//! Scenario tests of a Raft group, with real files and gRPC over loopback.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use openraft::network::{RPCOption, RaftNetworkV2 as _};

use super::bed::disk_reports;
use super::bed::*;
use crate::raft::transport::pool::ChannelClass;
use crate::raft::*;

fn default_config(_: &mut RaftConfig) {}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_restart() {
    let mut group = TestGroup::start(1, default_config).await;
    let (first, response) = group.hosts[0].raft().propose(b"one".to_vec()).await.unwrap();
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
async fn replicates_entries_and_redirects_to_the_leader() {
    let mut group = TestGroup::start(3, default_config).await;
    for n in 0..50 {
        group.write(&format!("entry {n}")).await;
    }
    assert_eq!(group.converged().await.len(), 50);
    eventually("all managers have reported their level", || {
        let release = Some((shoal_proto::level::VERSION.to_owned(), 1));
        let knows_all = |raft: &crate::raft::RaftHandle| {
            group
                .hosts
                .iter()
                .all(|other| raft.release_of(other.raft().id()) == release)
        };
        group.hosts.iter().all(|h| knows_all(h.raft()))
    })
    .await;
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
async fn dropping_the_responses_closes_the_request_stream() {
    let mut group = TestGroup::start(2, default_config).await;
    let factory = &group.hosts[0].raft().inner.factory;
    let mut network = factory.network(&group.hosts[1].manager(), ChannelClass::Log);
    let (requests, source) = futures::channel::mpsc::channel(1);
    let responses = network
        .stream_append(source, RPCOption::new(TEST_TIMEOUT))
        .await
        .unwrap();
    assert!(!requests.is_closed());
    drop(responses);
    assert!(requests.is_closed());
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_follower_catches_up_by_snapshot() {
    let short = |c: &mut RaftConfig| {
        c.snapshot = SnapshotThresholds {
            entries: 20,
            kept: 0,
            bytes: u64::MAX,
        }
    };
    let mut group = TestGroup::start(3, short).await;
    group.write("before").await;
    let absent = (group.leader().await + 1) % 3;
    group.hosts[absent].stop().await;
    for n in 0..300 {
        group.write(&format!("entry {n}")).await;
    }
    let leader = group.leader().await;
    eventually("the log is compacted", || {
        group.hosts[leader].raft().metrics().purged_index > Some(200)
    })
    .await;
    group.hosts[absent].start().await.unwrap();
    assert_eq!(group.converged().await.len(), 301);
    assert!(group.hosts[absent].raft().metrics().snapshot_index > Some(200));

    // The installed snapshot survives a restart.
    group.hosts[absent].stop().await;
    group.hosts[absent].start().await.unwrap();
    group.write("last").await;
    assert_eq!(group.converged().await.len(), 302);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adds_a_voter_after_log_compaction() {
    let short = |c: &mut RaftConfig| {
        c.snapshot = SnapshotThresholds {
            entries: 20,
            kept: 0,
            bytes: u64::MAX,
        }
    };
    let mut group = TestGroup::start(1, short).await;
    for n in 0..200 {
        group.write(&format!("entry {n}")).await;
    }
    eventually("the log is compacted", || {
        group.hosts[0].raft().metrics().purged_index > Some(100)
    })
    .await;
    let new = TestManager::new("new", &group.faults, short).await;
    let manager = new.manager();
    assert!(!new.raft().is_initialized());
    group.hosts.push(new);
    group.hosts[0]
        .raft()
        .add_manager(manager.clone(), TEST_TIMEOUT)
        .await
        .unwrap();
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
async fn starts_from_a_snapshot_ahead_of_the_log() {
    let mut group = TestGroup::start(1, default_config).await;
    group.write("old").await;
    group.stop().await;
    let dir = group.hosts[0].config.dir.clone();
    let log = std::fs::read(dir.join("log.redb")).unwrap();
    group.hosts[0].config.snapshot = SnapshotThresholds {
        entries: 10,
        kept: 0,
        bytes: u64::MAX,
    };
    group.hosts[0].start().await.unwrap();
    for n in 0..30 {
        group.write(&format!("entry {n}")).await;
    }
    eventually("there is a snapshot", || {
        group.hosts[0].raft().metrics().snapshot_index > Some(20)
    })
    .await;
    group.stop().await;
    // Simulate a crash after a snapshot was received and before the log was purged.
    std::fs::write(dir.join("log.redb"), log).unwrap();
    std::fs::remove_file(dir.join("log.witness")).unwrap();
    group.hosts[0].start().await.unwrap();
    group.write("after").await;
    let texts = group.converged().await;
    assert!(
        texts.len() > 15 && texts[0] == "old" && texts.last().unwrap() == "after",
        "{texts:?}"
    );
    group.stop().await;
    group.hosts[0].start().await.unwrap();
    assert_eq!(group.converged().await, texts);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_log_fails_startup_and_is_not_modified() {
    let mut group = TestGroup::start(1, default_config).await;
    group.write("kept").await;
    group.stop().await;
    let path = group.hosts[0].config.dir.join("log.redb");
    let original = std::fs::read(&path).unwrap();
    let cut = &original[..original.len() / 2];
    std::fs::write(&path, cut).unwrap();
    let error = group.hosts[0].start().await.unwrap_err().to_string();
    assert!(
        error.contains("log.redb") && error.contains("To recover"),
        "{error}"
    );
    assert_eq!(std::fs::read(&path).unwrap(), cut);
    // The manager starts once the file is restored.
    std::fs::write(&path, original).unwrap();
    group.hosts[0].start().await.unwrap();
    assert_eq!(group.converged().await, ["kept"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacts_the_log_by_size() {
    let by_bytes = |c: &mut RaftConfig| {
        c.snapshot = SnapshotThresholds {
            bytes: 10 * 1024,
            ..SnapshotThresholds::default()
        }
    };
    let mut group = TestGroup::start(1, by_bytes).await;
    let large = "x".repeat(1024);
    for _ in 0..200 {
        group.write(&large).await;
    }
    eventually("the log is compacted", || {
        group.hosts[0].raft().metrics().purged_index > Some(100)
    })
    .await;
    group.stop().await;
    group.hosts[0].start().await.unwrap();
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
    assert!(
        matches!(&error, MembershipError::NotCaughtUp { manager, .. } if *manager == unreachable),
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
async fn the_leadership_is_transferred_on_request() {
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
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let ids: Vec<u64> = group.hosts.iter().map(|h| h.raft().id()).collect();
    group.hosts[dead].stop().await;
    let raft = group.hosts[leader].raft().clone();
    eventually("the stopped manager counts as unreachable", || {
        raft.voter_counts().0 == 2
    })
    .await;
    let error = raft.remove_manager(ids[other]).await.unwrap_err();
    assert!(matches!(&error, MembershipError::WouldLoseQuorum(_)), "{error}");
    assert!(
        error
            .to_string()
            .contains("would lose quorum (1 of 2 managers reachable)"),
        "{error}"
    );

    raft.remove_manager(ids[dead]).await.unwrap();
    raft.remove_manager(ids[other]).await.unwrap();
    assert_eq!(raft.members().voters.len(), 1);
    assert!(matches!(
        raft.remove_manager(ids[leader]).await,
        Err(MembershipError::WouldLoseQuorum(_))
    ));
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
async fn rejects_writes_and_reads_without_a_quorum() {
    let mut group = TestGroup::start(3, default_config).await;
    group.write("before").await;
    let leader = group.leader().await;
    for n in [1, 2] {
        group.hosts[(leader + n) % 3].stop().await;
    }
    let raft = group.hosts[leader].raft().clone();
    eventually("the leader's lease has expired", || raft.voter_counts().0 == 1).await;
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
    // The old leader must not serve linearizable reads.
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
    let stopped = raft.propose(b"from the future".to_vec()).await.unwrap_err();
    assert!(
        matches!(
            stopped,
            RequestError::Stopped { .. } | RequestError::OutcomeUnknown { .. }
        ),
        "{stopped}"
    );
    let reason = tokio::time::timeout(TEST_TIMEOUT, raft.wait_for_failure())
        .await
        .unwrap();
    assert!(reason.contains("level 9"), "{reason}");
    group.stop().await;
    let error = group.hosts[0].start().await.unwrap_err().to_string();
    assert!(error.contains("level 9"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directory_contains_no_plaintext() {
    let short = |c: &mut RaftConfig| {
        c.snapshot = SnapshotThresholds {
            entries: 10,
            kept: 5,
            bytes: u64::MAX,
        }
    };
    let mut group = TestGroup::start(3, short).await;
    for n in 0..40 {
        group.write(&format!("{n} the-known-secret-{n}")).await;
    }
    group.converged().await;
    eventually("there is a snapshot", || {
        group.hosts[0].raft().metrics().snapshot_index.is_some()
    })
    .await;
    group.stop().await;
    for host in &group.hosts {
        let files = files_below(host.dir.path());
        assert!(files.len() >= 4, "{files:?}");
        for path in files {
            let bytes = std::fs::read(&path).unwrap();
            let found = bytes.windows(16).any(|w| w == b"the-known-secret");
            assert!(!found, "{} contains the secret in plaintext", path.display());
        }
    }
}

fn files_below(dir: &std::path::Path) -> Vec<std::path::PathBuf> {
    let items = std::fs::read_dir(dir).unwrap().map(|item| item.unwrap().path());
    items
        .flat_map(|path| {
            if path.is_dir() {
                files_below(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

/// Simulates a disk with `free` bytes of space. Deleting the reserve file frees its space, as on a real disk.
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

const AMPLE_BYTES: u64 = 1 << 40;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_rejects_writes_until_space_is_freed() {
    let free = Arc::new(AtomicU64::new(AMPLE_BYTES));
    let mut group = TestGroup::start(1, small_disk(&free)).await;
    group.write("before").await;
    free.store(1000, Ordering::SeqCst);
    let raft = group.hosts[0].raft().clone();
    let mut disk = raft.disk();
    tokio::time::timeout(TEST_TIMEOUT, disk.wait_for(Option::is_some))
        .await
        .unwrap()
        .unwrap();
    let error = raft.propose(b"no room".to_vec()).await.unwrap_err();
    let RequestError::DiskFull {
        path, missing_bytes, ..
    } = &error
    else {
        panic!("{error}")
    };
    assert_eq!(path, &group.hosts[0].config.dir);
    let limits = group.hosts[0].config.disk_reserve;
    assert_eq!(
        *missing_bytes,
        limits.reserve_bytes + 2 * limits.floor_bytes - (1000 + limits.reserve_bytes)
    );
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
    let disks: Vec<Arc<AtomicU64>> = (0..3).map(|_| Arc::new(AtomicU64::new(AMPLE_BYTES))).collect();
    let next = AtomicU64::new(0);
    let each = |config: &mut RaftConfig| {
        small_disk(&disks[next.fetch_add(1, Ordering::SeqCst) as usize])(config);
    };
    let mut group = TestGroup::start(3, each).await;
    group.write("before").await;
    group.converged().await;
    let full = group.leader().await;
    disks[full].store(1000, Ordering::SeqCst);
    eventually("another manager is the leader", || {
        (0..3).any(|n| n != full && group.leadership(n).is_ready_leader())
            && !group.leadership(full).is_leader()
    })
    .await;
    group.write("while it is full").await;
    let error = group.hosts[full].raft().propose(b"x".to_vec()).await.unwrap_err();
    assert!(
        matches!(error, RequestError::NotLeader { leader: Some(_) }),
        "{error}"
    );
    // The full manager accepts no entries, and catches up once it has space.
    assert_eq!(group.hosts[full].ledger().texts(), ["before"]);
    disks[full].store(AMPLE_BYTES, Ordering::SeqCst);
    assert_eq!(group.converged().await, ["before", "while it is full"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_writes_when_most_disks_are_full() {
    let disks: Vec<Arc<AtomicU64>> = (0..3).map(|_| Arc::new(AtomicU64::new(AMPLE_BYTES))).collect();
    let next = AtomicU64::new(0);
    let each = |config: &mut RaftConfig| {
        small_disk(&disks[next.fetch_add(1, Ordering::SeqCst) as usize])(config);
    };
    let mut group = TestGroup::start(3, each).await;
    group.write("before").await;
    let leader = group.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for n in others {
        disks[n].store(1000, Ordering::SeqCst);
    }
    let raft = group.hosts[leader].raft().clone();
    eventually("the leader has both disk-full reports", || {
        disk_reports(&raft) == [true, true]
    })
    .await;
    let error = raft.propose(b"no room".to_vec()).await.unwrap_err();
    assert!(matches!(error, RequestError::DisksFull { .. }), "{error}");
    for n in others {
        let name = group.hosts[n].manager().to_string();
        assert!(
            error.to_string().contains(&name),
            "{error} does not mention {name}"
        );
    }
    raft.read_barrier().await.unwrap();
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
    let disks: Vec<Arc<AtomicU64>> = (0..3).map(|_| Arc::new(AtomicU64::new(AMPLE_BYTES))).collect();
    let next = AtomicU64::new(0);
    let each = |config: &mut RaftConfig| {
        small_disk(&disks[next.fetch_add(1, Ordering::SeqCst) as usize])(config);
    };
    let mut group = TestGroup::start(3, each).await;
    group.write("before").await;
    group.converged().await;
    let leader = group.leader().await;
    let last = (leader + 1) % 3;
    for n in (0..3).filter(|n| *n != last) {
        disks[n].store(1000, Ordering::SeqCst);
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
    assert!(matches!(
        raft.propose(b"no room".to_vec()).await,
        Err(RequestError::DisksFull { .. })
    ));
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_check_detects_a_just_stopped_manager() {
    let mut group = TestGroup::start(3, default_config).await;
    let leader = group.leader().await;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let leaving = group.hosts[other].raft().id();
    let raft = group.hosts[leader].raft().clone();
    group.hosts[dead].stop().await;
    // The stopped manager responded so recently that it still counts as reachable.
    assert_eq!(raft.voter_counts().0, 3);
    let error = raft.remove_manager(leaving).await.unwrap_err().to_string();
    assert!(
        error.contains("would lose quorum (1 of 2 managers reachable)"),
        "{error}"
    );
    group.write("writes go on").await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_as_sole_member_and_grows_again() {
    let mut group = TestGroup::start(3, |config| {
        (config.snapshot.entries, config.snapshot.kept) = (20, 0)
    })
    .await;
    for n in 0..50 {
        group.write(&format!("entry {n}")).await;
    }
    let before = group.converged().await;
    let survivor = group.hosts[1].manager();
    group.stop().await;
    group.hosts[1].config.sole_member = Some(survivor.clone());
    group.hosts[1].start().await.unwrap();
    assert_eq!(group.converged().await, before);
    assert_eq!(group.hosts[1].raft().members().voters, [survivor]);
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
