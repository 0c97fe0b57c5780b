//! Tests that key rotation loses no data and leaves no record that an old key can open.
//!
//! `rekey(lock, locked_data)` encrypts the key file with the unlock key in `lock`, stores `locked_data` in
//! it, and re-encrypts the log and the snapshots with a new record key. It rotates only if `lock` has a newer
//! generation. `TestGroup` is an in-process Raft group, here with one manager.

use std::assert_matches;
use std::fs;

use shoal_proto::object::cluster::Autolock;
use shoal_proto::unlock_key::UnlockKey;

use crate::raft::tests::bed::TestGroup;
use crate::raft::{Keyring, OpenError, SealError};

/// Returns an enabled autolock setting, with a different unlock key for each generation.
fn autolock(generation: u8) -> Autolock {
    Autolock {
        generation: generation.into(),
        key: Some(UnlockKey([generation; 32])),
    }
}

/// Starts one manager and writes 70 entries. That creates snapshots, and leaves more entries in the log than
/// are re-encrypted in one batch.
async fn with_history() -> TestGroup {
    let group = TestGroup::start(1, |config| {
        config.snapshot.entries = 20;
        config.snapshot.kept = 40;
    })
    .await;
    for n in 0..70 {
        group.write(&format!("entry {n}")).await;
    }
    group
}

/// Restarts the manager with an unlock key, and returns the number of entries that it has applied.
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
                .rekey(&autolock(generation), b"private keys")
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
    // Only the last unlock key opens the directory, and all entries are still there.
    for wrong_key in [None, autolock(11).key] {
        let error = restart(&mut group, wrong_key).await.unwrap_err();
        assert_matches!(error, OpenError::Seal(SealError::Locked), "{error}");
    }
    assert_eq!(restart(&mut group, autolock(12).key).await.unwrap(), written);
    let keyring = Keyring::open(&group.hosts[0].config.dir, autolock(12).key).unwrap();
    assert_eq!(
        (keyring.locked_data(), keyring.is_rotating()),
        (b"private keys".as_slice(), false)
    );
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finishes_an_interrupted_rotation_and_invalidates_the_old_key() {
    let mut group = with_history().await;
    let path = group.hosts[0].config.dir.join("key");
    let old_file = fs::read(&path).unwrap();
    // Store a new key without resealing the log, as a crash during the rotation would.
    let inner = group.hosts[0].raft().inner.clone();
    inner
        .keyring
        .lock()
        .await
        .rotate(&autolock(1), b"", inner.log.sealer())
        .unwrap();
    group.write("under the new key").await;
    assert_eq!(restart(&mut group, autolock(1).key).await.unwrap(), 71);
    // The next rotation completes. The 70 old entries and the new one remain readable throughout.
    group.hosts[0].raft().rekey(&autolock(2), b"").await.unwrap();
    assert!(!group.hosts[0].raft().inner.keyring.lock().await.is_rotating());
    assert_eq!(restart(&mut group, autolock(2).key).await.unwrap(), 71);
    // The old key file no longer opens the log.
    fs::write(&path, old_file).unwrap();
    let error = restart(&mut group, None).await.unwrap_err();
    assert!(error.to_string().contains("another key"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_newer_generation_disables_autolock() {
    let mut group = TestGroup::start(1, |_| {}).await;
    let host = &group.hosts[0];
    host.raft().rekey(&autolock(2), b"").await.unwrap();
    // The file is locked at generation 2. A setting without a key is ignored at 1 and applied at 3.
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
