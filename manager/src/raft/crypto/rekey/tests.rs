//! Tests that key rotation loses no data and leaves no record that an old key can open.

use std::fs;

use shoal_proto::object::cluster::Autolock;
use shoal_proto::unlock_key::UnlockKey;

use crate::raft::tests::bed::TestGroup;
use crate::raft::{Keyring, OpenError, SealError};

fn lock(generation: u8) -> Autolock {
    Autolock {
        generation: generation.into(),
        key: Some(UnlockKey([generation; 32])),
    }
}

/// Starts one manager with snapshots and more log entries than fit in one reseal batch.
async fn with_history() -> TestGroup {
    let group = TestGroup::start(1, |config| {
        (config.snapshot.entries, config.snapshot.kept) = (20, 40)
    })
    .await;
    for n in 0..70 {
        group.write(&format!("entry {n}")).await;
    }
    group
}

async fn restart(group: &mut TestGroup, unlock: Option<UnlockKey>) -> Result<usize, OpenError> {
    group.stop().await;
    group.hosts[0].config.unlock = unlock;
    group.hosts[0].start().await?;
    Ok(group.converged().await.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_during_writes_and_snapshots_loses_no_data() {
    let mut group = with_history().await;
    let rotating = async {
        for generation in 1..=12 {
            group.hosts[0]
                .raft()
                .rekey(&lock(generation), b"deposit")
                .await
                .unwrap();
        }
    };
    let writing = async {
        for n in 0..80 {
            group.write(&format!("meanwhile {n}")).await;
        }
    };
    tokio::join!(rotating, writing);
    let written = group.converged().await.len();
    for wrong in [None, lock(11).key] {
        let error = restart(&mut group, wrong).await.unwrap_err();
        assert!(matches!(error, OpenError::Seal(SealError::Locked)), "{error}");
    }
    assert_eq!(restart(&mut group, lock(12).key).await.unwrap(), written);
    let keyring = Keyring::open(&group.hosts[0].config.dir, lock(12).key).unwrap();
    assert_eq!(
        (keyring.locked_data(), keyring.is_rotating()),
        (b"deposit".as_slice(), false)
    );
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finishes_an_interrupted_rotation_and_invalidates_the_old_key() {
    let mut group = with_history().await;
    let path = group.hosts[0].config.dir.join("key");
    let old_file = fs::read(&path).unwrap();
    let inner = group.hosts[0].raft().inner.clone();
    inner
        .keyring
        .lock()
        .await
        .rotate(&lock(1), b"", inner.log.sealer())
        .unwrap();
    group.write("under the new key").await;
    assert_eq!(restart(&mut group, lock(1).key).await.unwrap(), 71);
    group.hosts[0].raft().rekey(&lock(2), b"").await.unwrap();
    assert!(!group.hosts[0].raft().inner.keyring.lock().await.is_rotating());
    assert_eq!(restart(&mut group, lock(2).key).await.unwrap(), 71);
    fs::write(&path, old_file).unwrap();
    let error = restart(&mut group, None).await.unwrap_err();
    assert!(error.to_string().contains("another key"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_newer_generation_disables_autolock() {
    let mut group = TestGroup::start(1, |_| {}).await;
    let host = &group.hosts[0];
    host.raft().rekey(&lock(2), b"").await.unwrap();
    for (generation, locked) in [(1, true), (3, false)] {
        host.raft()
            .rekey(
                &Autolock {
                    generation,
                    key: None,
                },
                b"",
            )
            .await
            .unwrap();
        assert_eq!(Keyring::is_locked(&host.config.dir), locked);
    }
    group.stop().await;
}
