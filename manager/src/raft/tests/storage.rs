//! Tests of a Raft group's files: snapshots, log compaction, damage and encryption at rest.
//!
//! `TestGroup::start(n, …)` in `bed.rs` starts `n` managers. Their state machine, the ledger, is a list of
//! the committed texts. `write` commits a text through the current leader, and `converged` waits until all
//! running managers have the same list and returns it. `snapshot_every(entries, kept)` builds a snapshot
//! every `entries` entries and leaves `kept` of them in the log.

use super::bed::{TestGroup, default_config, eventually, snapshot_every};
use crate::raft::{RaftConfig, SnapshotThresholds};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_follower_catches_up_by_snapshot() {
    let frequent_snapshots = snapshot_every(20, 0);
    let mut group = TestGroup::start(3, frequent_snapshots).await;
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
async fn starts_from_a_snapshot_ahead_of_the_log() {
    let mut group = TestGroup::start(1, snapshot_every(10, 0)).await;
    group.write("old").await;
    // The copy is from the snapshot's term, because a follower stores the leader's vote before its snapshot.
    let dir = group.hosts[0].config.dir.clone();
    let log = std::fs::read(dir.join("log.redb")).unwrap();

    // With the old log saved, write until there is a snapshot beyond its end.
    for n in 0..30 {
        group.write(&format!("entry {n}")).await;
    }
    eventually("there is a snapshot", || {
        group.hosts[0].raft().metrics().snapshot_index > Some(20)
    })
    .await;
    group.stop().await;

    // Simulate a crash after a snapshot was received and before the log was purged: put the old log back.
    // `log.witness` and `log.wal` prove later writes and would reject that log.
    std::fs::write(dir.join("log.redb"), log).unwrap();
    std::fs::remove_file(dir.join("log.witness")).unwrap();
    std::fs::remove_file(dir.join("log.wal")).unwrap();
    group.hosts[0].start().await.unwrap();
    group.write("after").await;
    let texts = group.converged().await;
    // The snapshot covers more than 20 entries, a few of which are Raft's own. Later entries went with the
    // log.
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
    let truncated = &original[..original.len() / 2];
    std::fs::write(&path, truncated).unwrap();
    let error = group.hosts[0].start().await.unwrap_err().to_string();
    assert!(
        error.contains("log.redb") && error.contains("To recover"),
        "{error}"
    );
    assert_eq!(std::fs::read(&path).unwrap(), truncated);
    // The manager starts once the file is restored.
    std::fs::write(&path, original).unwrap();
    group.hosts[0].start().await.unwrap();
    assert_eq!(group.converged().await, ["kept"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_or_missing_snapshot_and_key_file_are_named_with_the_remedy() {
    let mut group = TestGroup::start(1, snapshot_every(10, 0)).await;
    let dir = group.hosts[0].config.dir.clone();
    // Take exactly two snapshots. The log then starts after the newer one, so the older is no substitute for it.
    for _ in 0..2 {
        let before = group.hosts[0].raft().metrics().purged_index;
        for _ in 0..10 {
            group.write("entry").await;
        }
        eventually("the log starts after a new snapshot", || {
            let metrics = group.hosts[0].raft().metrics();
            metrics.purged_index > before && metrics.purged_index == metrics.snapshot_index
        })
        .await;
    }
    let written = group.converged().await;
    group.stop().await;
    let snapshots = files_below(&dir.join("snapshots")).into_iter();
    let snapshot = snapshots
        .filter(|path| path.extension().unwrap() == "snap")
        .max()
        .unwrap();
    let (key, aside) = (dir.join("key"), group.hosts[0].dir.path().join("aside"));
    let remedy = format!("move the contents of {} elsewhere", dir.display());
    for (file, is_removed, problem) in [
        (
            &snapshot,
            false,
            format!("{} is damaged: the file ends too early", snapshot.display()),
        ),
        (
            &snapshot,
            true,
            format!("{}/snapshots lacks the snapshot", dir.display()),
        ),
        (&key, false, format!("{} is damaged", key.display())),
        (&key, true, format!("{} is missing", key.display())),
    ] {
        std::fs::copy(file, &aside).unwrap();
        let content = std::fs::read(file).unwrap();
        let remains = (!is_removed).then(|| content[..content.len() / 2].to_vec());
        match &remains {
            Some(half) => std::fs::write(file, half).unwrap(),
            None => std::fs::remove_file(file).unwrap(),
        }
        let error = group.hosts[0].start().await.unwrap_err().to_string();
        assert!(error.contains(&problem) && error.contains(&remedy), "{error}");
        assert_eq!(std::fs::read(file).ok(), remains, "{problem}");
        std::fs::rename(&aside, file).unwrap();
    }
    group.hosts[0].start().await.unwrap();
    assert_eq!(group.converged().await, written);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacts_the_log_by_size() {
    let by_bytes = |config: &mut RaftConfig| {
        config.snapshot = SnapshotThresholds {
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
async fn data_directory_contains_no_plaintext() {
    let frequent_snapshots = snapshot_every(10, 5);
    let mut group = TestGroup::start(3, frequent_snapshots).await;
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
        // At least the key, the log, `log.witness` and the disk reserve.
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
