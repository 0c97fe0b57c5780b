//! Tests of the log after a failed sync and on a full disk.
//!
//! The helpers are in `tests.rs`: `open` opens or creates the log in a directory, `entry(term, index, text)`
//! builds an entry, `append` waits until its entries are synced, and `texts` reads all entries back.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::write_ahead::{assert_holds, start_wal};
use super::*;

/// Injects sync failures and disk-full errors on demand.
#[derive(Debug, Default)]
struct FaultyDisk {
    next_sync_fails: AtomicBool,
    syncs: AtomicU64,
    /// The reserve file, and the length that the log cannot exceed while that file exists.
    limit: OnceLock<(PathBuf, u64)>,
}

impl FaultyDisk {
    /// Fails all writes beyond `capacity` until the reserve in `dir` is deleted.
    fn fill(&self, dir: &Path, capacity: u64) {
        self.limit.set((dir.join("reserve"), capacity)).unwrap();
    }
}

impl FaultInjector for FaultyDisk {
    fn before_write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.before_set_len(offset + data.len() as u64)
    }

    fn before_set_len(&self, len: u64) -> io::Result<()> {
        match self.limit.get() {
            Some((reserve, capacity)) if len > *capacity && reserve.exists() => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    fn before_sync(&self) -> io::Result<()> {
        self.syncs.fetch_add(1, Ordering::SeqCst);
        if self.next_sync_fails.swap(false, Ordering::SeqCst) {
            return Err(io::Error::other("simulated sync failure"));
        }
        Ok(())
    }
}

#[tokio::test]
async fn failed_sync_stops_writes_and_rewrites_the_log_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let faulty = Arc::new(FaultyDisk::default());
    let mut log = open_with(dir.path(), Some(faulty.clone())).unwrap();
    log.save_vote(&Vote::new(1, RAFT_ID)).await.unwrap();
    append(&mut log, vec![entry(1, 0, "kept")]).await.unwrap();
    let inode = |dir: &Path| std::os::unix::fs::MetadataExt::ino(&fs::metadata(log_path(dir)).unwrap());
    let old_inode = inode(dir.path());

    // One sync fails. Later writes must fail without another sync, although the disk works again.
    faulty.next_sync_fails.store(true, Ordering::SeqCst);
    assert!(
        append(&mut log, vec![entry(1, 1, "not acknowledged")])
            .await
            .is_err()
    );
    let syncs = faulty.syncs.load(Ordering::SeqCst);
    assert!(append(&mut log, vec![entry(1, 2, "too late")]).await.is_err());
    assert!(log.save_vote(&Vote::new(2, RAFT_ID)).await.is_err());
    log.close().await;
    assert_eq!(
        faulty.syncs.load(Ordering::SeqCst),
        syncs,
        "the file was synced again"
    );
    assert!(suspect_path(dir.path()).exists());

    // The next start finds the `log.suspect` marker and copies the records to a new file.
    let mut log = open(dir.path()).unwrap();
    assert_ne!(inode(dir.path()), old_inode, "the log file was not rewritten");
    assert!(!suspect_path(dir.path()).exists());
    assert_eq!(texts(&mut log).await[0], "kept");
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(1, RAFT_ID)));
    assert_eq!(log.raft_id(), RAFT_ID);
    log.close().await;
}

#[tokio::test]
async fn write_on_a_full_disk_uses_the_reserve() {
    let dir = tempfile::tempdir().unwrap();
    let faulty = Arc::new(FaultyDisk::default());
    let mut log = start_wal(dir.path(), Some(faulty.clone())).await;
    assert!(dir.path().join("reserve").exists());

    // Fill the disk: the log file cannot grow any more. The log then deletes its preallocated `reserve` file.
    let end = fs::metadata(log_path(dir.path())).unwrap().len();
    faulty.fill(dir.path(), end);
    let big = "x".repeat(200 * 1024);
    // Append until the reserve is gone. Every append must succeed. 60 only bounds the loop.
    let mut index = 1;
    while dir.path().join("reserve").exists() && index < 60 {
        // A small entry goes to the WAL, so the failing write is a checkpoint of two batches.
        append_each(&mut log, index..index + 1).await;
        index += 1;
        append(&mut log, vec![entry(1, index, &format!("{index} {big}"))])
            .await
            .unwrap();
        index += 1;
    }
    assert!(index < 60, "the log never ran out of disk space");

    // The entries 0 to `index` are all present, also after a restart.
    append(&mut log, vec![entry(1, index, "after")]).await.unwrap();
    assert_eq!(texts(&mut log).await.len() as u64, index + 1);
    log.close().await;
    let mut log = open(dir.path()).unwrap();
    assert_eq!(texts(&mut log).await.len() as u64, index + 1);
    log.close().await;
}

#[tokio::test]
async fn failed_wal_sync_moves_its_entries_to_the_database() {
    let dir = tempfile::tempdir().unwrap();
    let faulty = Arc::new(FaultyDisk::default());
    let mut log = start_wal(dir.path(), Some(faulty.clone())).await;
    append_each(&mut log, 1..3).await;
    faulty.next_sync_fails.store(true, Ordering::SeqCst);
    append_each(&mut log, 3..6).await;
    log.close().await;
    fs::remove_file(dir.path().join(wal::FILE_NAME)).unwrap();
    assert_holds(dir.path(), 6).await;
}

#[tokio::test]
async fn rewritten_log_keeps_the_entries_of_the_wal() {
    let dir = tempfile::tempdir().unwrap();
    let faulty = Arc::new(FaultyDisk::default());
    let mut log = start_wal(dir.path(), Some(faulty.clone())).await;
    append_each(&mut log, 1..3).await;
    let synced = fs::read(log_path(dir.path())).unwrap();
    faulty.next_sync_fails.store(true, Ordering::SeqCst);
    assert!(log.save_vote(&Vote::new(2, RAFT_ID)).await.is_err());
    log.close().await;
    fs::write(log_path(dir.path()), synced).unwrap();
    assert!(suspect_path(dir.path()).exists());
    assert_holds(dir.path(), 3).await;
}

#[tokio::test]
async fn wal_replay_on_a_full_disk_uses_the_reserve() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = start_wal(dir.path(), None).await;
    let text = "x".repeat(20 * 1024);
    for index in 1..20 {
        append(&mut log, vec![entry(1, index, &text)]).await.unwrap();
    }
    log.close().await;

    let faulty = Arc::new(FaultyDisk::default());
    // The file is sparse, so writes within its length need space too.
    faulty.fill(dir.path(), 256 * 1024);
    let mut log = open_with(dir.path(), Some(faulty)).unwrap();
    assert!(!dir.path().join("reserve").exists(), "the disk was not full");
    assert_eq!(texts(&mut log).await.len(), 20);
    log.close().await;
}
