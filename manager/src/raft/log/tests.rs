//! Tests of the durable log: openraft's storage suite, corruption, crashes and full disks.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use openraft::StorageError;
use openraft::storage::RaftLogStorageExt;
use openraft::testing::log::{StoreBuilder, Suite};

use super::*;
use crate::raft::disk::DiskReserve;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::store::MachineStore;
use crate::raft::types::{Payload, RaftCommand, log_id};

const RESERVE: DiskReserve = DiskReserve {
    reserve_bytes: 256 * 1024,
    floor_bytes: 16 * 1024,
};

fn open_with(dir: &Path, fault_injector: Option<Arc<dyn FaultInjector>>) -> Result<Log, OpenError> {
    let sealer = Arc::new(crate::raft::Keyring::open(dir, None)?.sealer());
    let disk = Arc::new(DiskMonitor::open(dir, RESERVE, None));
    let config = LogConfig {
        dir: dir.to_path_buf(),
        new_raft_id: 7,
        snapshot: None,
        fault_injector,
    };
    Log::open(config, sealer, disk)
}

fn open(dir: &Path) -> Result<Log, OpenError> {
    open_with(dir, None)
}

fn entry(term: u64, index: u64, text: &str) -> Entry {
    Entry {
        log_id: log_id(term, index),
        payload: Payload::Normal(RaftCommand(Arc::from(text.as_bytes()))),
    }
}

async fn append(log: &mut Log, entries: Vec<Entry>) -> io::Result<()> {
    log.blocking_append(entries).await.map_err(io::Error::other)
}

async fn texts(log: &mut Log) -> Vec<String> {
    let entries = log.try_get_log_entries(..).await.unwrap();
    let text = |e: Entry| match e.payload {
        Payload::Normal(command) => String::from_utf8(command.0.to_vec()).unwrap(),
        other => panic!("{other:?}"),
    };
    entries.into_iter().map(text).collect()
}

/// Builds stores that share one key, because the suite passes snapshots between stores.
struct Stores(tempfile::TempDir);

impl StoreBuilder<Types, Log, MachineStore, tempfile::TempDir> for Stores {
    async fn build(&self) -> Result<(tempfile::TempDir, Log, MachineStore), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        let sealer = Arc::new(crate::raft::Keyring::open(self.0.path(), None).unwrap().sealer());
        fs::copy(self.0.path().join("key"), key).unwrap();
        let disk = Arc::new(DiskMonitor::open(dir.path(), RESERVE, None));
        let snapshots = Arc::new(SnapshotStore::open(&dir.path().join("snapshots"), sealer).unwrap());
        let log = open(dir.path()).unwrap();
        let store = MachineStore::new(Arc::new(NoopMachine), snapshots, None, disk);
        Ok((dir, log, store))
    }
}

// A no-op state machine. The suite applies entries in orders that `Ledger` would reject.
struct NoopMachine;

impl crate::raft::Machine for NoopMachine {
    fn apply_batch(&self, entries: &[(u64, &[u8])]) -> Result<Vec<Vec<u8>>, crate::raft::MachineError> {
        Ok(vec![Vec::new(); entries.len()])
    }

    fn snapshot(&self) -> crate::raft::SnapshotEncoder {
        Box::new(|_| Ok(()))
    }

    fn restore(&self, _: &mut dyn std::io::Read) -> Result<(), crate::raft::MachineError> {
        Ok(())
    }

    fn level(&self) -> u32 {
        1
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passes_the_openraft_storage_suite() {
    Suite::test_all(Stores(tempfile::tempdir().unwrap()))
        .await
        .unwrap();
}

#[tokio::test]
async fn acknowledged_writes_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    assert_eq!((log.raft_id(), log.is_pristine()), (7, true));
    log.save_vote(&Vote::new_committed(3, 7)).await.unwrap();
    append(&mut log, vec![entry(3, 0, "a"), entry(3, 1, "b")])
        .await
        .unwrap();
    append(&mut log, vec![entry(3, 2, "c")]).await.unwrap();
    log.truncate_after(Some(log_id(3, 1))).await.unwrap();
    append(&mut log, vec![entry(4, 2, "C"), entry(4, 3, "d")])
        .await
        .unwrap();
    log.save_committed(Some(log_id(4, 3))).await.unwrap();
    log.purge(log_id(3, 0)).await.unwrap();
    log.close().await;

    let mut log = open(dir.path()).unwrap();
    assert_eq!(texts(&mut log).await, ["b", "C", "d"]);
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new_committed(3, 7)));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(4, 3)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(log_id(3, 0)), Some(log_id(4, 3)))
    );
    assert_eq!((log.raft_id(), log.is_pristine()), (7, false));
    log.close().await;
}

#[tokio::test]
async fn a_log_in_use_is_not_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path()).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert!(matches!(error, OpenError::InUse { .. }), "{error}");
    log.close().await;
}

#[tokio::test]
async fn reads_uncached_entries_in_bounded_pages() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    let big = "x".repeat(400 * 1024);
    for index in 0..30 {
        append(&mut log, vec![entry(1, index, &format!("{index} {big}"))])
            .await
            .unwrap();
    }
    let mut next = 0;
    while next < 30 {
        let entries = log.limited_get_log_entries(next, 30).await.unwrap();
        assert!(entries.iter().map(entry_size).sum::<usize>() <= READ_BYTES && !entries.is_empty());
        for e in entries {
            assert_eq!(e.log_id.index, next);
            next += 1;
        }
    }
    assert_eq!(texts(&mut log).await.len(), 30);
    log.close().await;
}

/// Creates and closes a log with a vote, entries and a commit index. Returns its directory and entries.
async fn populated_log() -> (tempfile::TempDir, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    log.save_vote(&Vote::new_committed(1, 7)).await.unwrap();
    for index in 0..20 {
        append(&mut log, vec![entry(1, index, &format!("entry {index}"))])
            .await
            .unwrap();
    }
    log.save_committed(Some(log_id(1, 19))).await.unwrap();
    log.close().await;
    let all = (0..20).map(|n| format!("entry {n}")).collect();
    (dir, all)
}

fn copy_of(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for item in fs::read_dir(dir).unwrap() {
        let path = item.unwrap().path();
        if path.is_file() && !path.ends_with("reserve") {
            fs::copy(&path, copy.path().join(path.file_name().unwrap())).unwrap();
        }
    }
    copy
}

/// Corrupts the log in `dir` one byte at a time. Each copy must either open intact or be rejected unmodified.
/// Returns the number of rejections.
async fn assert_intact_or_rejected(dir: &Path, all: &[String]) -> usize {
    let original = fs::read(log_path(dir)).unwrap();
    let mut rejected = 0;
    // Cover every used byte of the header, then a sample of the other nonzero bytes.
    let offsets = (0..320)
        .chain((512..original.len()).step_by(389))
        .filter(|offset| *offset < 320 || original[*offset] != 0);
    for offset in offsets {
        let copy = copy_of(dir);
        let mut changed = original.clone();
        changed[offset] ^= 0x55;
        fs::write(log_path(copy.path()), &changed).unwrap();
        let Ok(mut log) = open(copy.path()) else {
            rejected += 1;
            let after = fs::read(log_path(copy.path())).unwrap();
            assert!(after == changed, "byte {offset}: the rejected file was modified");
            continue;
        };
        assert_eq!(
            texts(&mut log).await,
            all,
            "corruption of byte {offset} changed the log without an error"
        );
        assert_eq!(
            log.read_vote().await.unwrap(),
            Some(Vote::new_committed(1, 7)),
            "byte {offset}"
        );
        log.close().await;
    }
    rejected
}

#[tokio::test]
async fn corruption_never_truncates_the_log() {
    let (dir, all) = populated_log().await;
    let rejected = assert_intact_or_rejected(dir.path(), &all).await;
    assert!(rejected > 50, "only {rejected} corruptions were detected");
}

#[tokio::test]
async fn corruption_after_a_crash_never_rolls_back_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    log.save_vote(&Vote::new_committed(1, 7)).await.unwrap();
    for index in 0..20 {
        append(&mut log, vec![entry(1, index, &format!("entry {index}"))])
            .await
            .unwrap();
    }
    // Copy the log while it is open, as `kill -9` would leave it.
    let crashed = copy_of(dir.path());
    log.close().await;
    let all: Vec<String> = (0..20).map(|n| format!("entry {n}")).collect();
    let rejected = assert_intact_or_rejected(crashed.path(), &all).await;
    assert!(rejected > 50, "only {rejected} corruptions were detected");
}

#[tokio::test]
async fn rejects_a_truncated_file() {
    let (dir, _) = populated_log().await;
    let original = fs::read(log_path(dir.path())).unwrap();
    for len in (0..original.len()).step_by(original.len() / 60) {
        let copy = copy_of(dir.path());
        fs::write(log_path(copy.path()), &original[..len]).unwrap();
        let error = open(copy.path())
            .err()
            .unwrap_or_else(|| panic!("a log truncated to {len} bytes was accepted"))
            .to_string();
        assert!(
            error.contains("To recover") || error.contains("log.redb"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn does_not_recreate_a_missing_log() {
    let (dir, _) = populated_log().await;
    fs::remove_file(log_path(dir.path())).unwrap();
    let error = open(dir.path()).err().unwrap().to_string();
    assert!(
        error.contains("missing") && error.contains("To recover"),
        "{error}"
    );
}

#[tokio::test]
async fn rejects_an_older_copy_of_the_log() {
    let (dir, _) = populated_log().await;
    let older = fs::read(log_path(dir.path())).unwrap();
    let mut log = open(dir.path()).unwrap();
    append(&mut log, vec![entry(1, 20, "acknowledged")])
        .await
        .unwrap();
    log.close().await;
    fs::write(log_path(dir.path()), older).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert!(
        matches!(error, OpenError::Truncated { found: recovered, acknowledged, .. } if acknowledged > recovered),
        "{error}"
    );
}

#[tokio::test]
async fn rejects_a_newer_format() {
    let (dir, _) = populated_log().await;
    let db = redb::Database::open(log_path(dir.path())).unwrap();
    let tx = db.begin_write().unwrap();
    tx.open_table(table::META)
        .unwrap()
        .insert(table::KEY_FORMAT, 5u32.to_le_bytes().as_slice())
        .unwrap();
    tx.commit().unwrap();
    drop(db);
    let error = open(dir.path()).err().unwrap().to_string();
    assert!(error.contains("format 5") && error.contains("up to 1"), "{error}");
}

#[tokio::test]
async fn rejects_a_gap_between_entries() {
    let (dir, _) = populated_log().await;
    let db = redb::Database::open(log_path(dir.path())).unwrap();
    let tx = db.begin_write().unwrap();
    tx.open_table(table::ENTRIES).unwrap().remove(5).unwrap();
    tx.commit().unwrap();
    drop(db);
    let error = open(dir.path()).err().unwrap().to_string();
    assert!(error.contains("entry 5 is missing"), "{error}");
}

#[tokio::test]
async fn rejects_a_log_sealed_with_another_key() {
    let (dir, _) = populated_log().await;
    fs::remove_file(dir.path().join("key")).unwrap();
    let error = open(dir.path()).err().unwrap().to_string();
    assert!(error.contains("another key"), "{error}");
}

/// Records all file operations, so that a test can simulate a crash at any point.
#[derive(Debug, Default)]
struct Recorder {
    steps: Mutex<Vec<FileOp>>,
}

#[derive(Debug, Clone)]
enum FileOp {
    Write(u64, Vec<u8>),
    Len(u64),
    Sync,
}

impl FaultInjector for Recorder {
    fn before_write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.steps
            .lock()
            .unwrap()
            .push(FileOp::Write(offset, data.to_vec()));
        Ok(())
    }

    fn before_set_len(&self, len: u64) -> io::Result<()> {
        self.steps.lock().unwrap().push(FileOp::Len(len));
        Ok(())
    }

    fn before_sync(&self) -> io::Result<()> {
        self.steps.lock().unwrap().push(FileOp::Sync);
        Ok(())
    }
}

/// The contents of the log file at a simulated crash.
#[derive(Clone)]
struct FileImage(Vec<u8>);

impl FileImage {
    fn apply(&mut self, step: &FileOp, part: usize) {
        match step {
            FileOp::Write(offset, data) => {
                let end = *offset as usize + part;
                if self.0.len() < end {
                    self.0.resize(end, 0);
                }
                self.0[*offset as usize..end].copy_from_slice(&data[..part]);
            }
            FileOp::Len(len) => self.0.resize(*len as usize, 0),
            FileOp::Sync => {}
        }
    }
}

fn write_len(step: &FileOp) -> usize {
    if let FileOp::Write(_, data) = step {
        data.len()
    } else {
        0
    }
}

/// Appends a few entries through a `Recorder`. Returns the initial file, the recorded steps, the data
/// directory, and the step count at which each entry was acknowledged.
async fn record_appends() -> (FileImage, Vec<FileOp>, tempfile::TempDir, Vec<usize>) {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).unwrap().close().await;
    let begin = FileImage(fs::read(log_path(dir.path())).unwrap());
    let recorder = Arc::new(Recorder::default());
    let mut log = open_with(dir.path(), Some(recorder.clone())).unwrap();
    let mut acknowledged = Vec::new();
    for index in 0..12 {
        append(&mut log, vec![entry(1, index, &format!("entry {index}"))])
            .await
            .unwrap();
        acknowledged.push(recorder.steps.lock().unwrap().len());
    }
    let steps = recorder.steps.lock().unwrap().clone();
    log.close().await;
    // The final high-water mark would correctly reject every earlier state of the log.
    fs::remove_file(dir.path().join("log.witness")).unwrap();
    (begin, steps, dir, acknowledged)
}

async fn assert_recovers(dir: &Path, file: &FileImage, at_least: usize, when: &str) {
    let copy = copy_of(dir);
    fs::write(log_path(copy.path()), &file.0).unwrap();
    let mut log = match open(copy.path()) {
        Ok(log) => log,
        Err(e) => panic!("{when}: {e}"),
    };
    let recovered = texts(&mut log).await;
    let expected: Vec<String> = (0..recovered.len()).map(|n| format!("entry {n}")).collect();
    assert_eq!(recovered, expected, "{when}");
    assert!(
        recovered.len() >= at_least,
        "{when}: {} of {at_least} acknowledged entries are left",
        recovered.len()
    );
    let next = recovered.len() as u64;
    append(&mut log, vec![entry(1, next, "goes on")]).await.unwrap();
    log.close().await;
}

#[tokio::test]
async fn recovers_from_a_crash_at_any_write() {
    let (mut file, steps, dir, acknowledged) = record_appends().await;
    for (n, step) in steps.iter().enumerate() {
        let at_least = acknowledged.iter().filter(|a| **a <= n).count();
        assert_recovers(dir.path(), &file, at_least, &format!("before step {n}")).await;
        for part in [1, write_len(step) / 2, write_len(step).saturating_sub(1)] {
            if part < write_len(step) {
                let mut torn = file.clone();
                torn.apply(step, part);
                assert_recovers(
                    dir.path(),
                    &torn,
                    at_least,
                    &format!("{part} bytes into step {n}"),
                )
                .await;
            }
        }
        file.apply(step, write_len(step));
    }
}

#[tokio::test]
async fn recovers_from_losing_any_unsynced_writes() {
    let (mut synced, steps, dir, acknowledged) = record_appends().await;
    let mut rng = 0x2545_f491_4f6c_dd1d_u64;
    let mut from = 0;
    for n in 0..steps.len() {
        if !matches!(steps[n], FileOp::Sync) {
            continue;
        }
        let at_least = acknowledged.iter().filter(|a| **a <= n).count();
        for round in 0..4 {
            let mut file = synced.clone();
            // File systems keep metadata such as the length in order. Any subset of the page writes may
            // survive.
            let mut kept = |step: &&FileOp| {
                rng = rng.rotate_left(13).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                rng & 1 == 1 || matches!(step, FileOp::Len(_))
            };
            steps[from..n]
                .iter()
                .filter(|s| kept(s))
                .for_each(|s| file.apply(s, write_len(s)));
            assert_recovers(
                dir.path(),
                &file,
                at_least,
                &format!("power cut before sync {n}, round {round}"),
            )
            .await;
        }
        steps[from..n].iter().for_each(|s| synced.apply(s, write_len(s)));
        from = n + 1;
    }
}

/// Injects sync failures and disk-full errors on demand.
#[derive(Debug, Default)]
struct FaultyDisk {
    sync_fails: AtomicBool,
    syncs: AtomicU64,
    /// Writes beyond this offset fail with a disk-full error.
    capacity: AtomicU64,
}

impl FaultyDisk {
    fn unlimited() -> Self {
        FaultyDisk {
            capacity: AtomicU64::new(u64::MAX),
            ..FaultyDisk::default()
        }
    }
}

impl FaultInjector for FaultyDisk {
    fn before_write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if offset + data.len() as u64 > self.capacity.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn before_set_len(&self, len: u64) -> io::Result<()> {
        if len > self.capacity.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn before_sync(&self) -> io::Result<()> {
        self.syncs.fetch_add(1, Ordering::SeqCst);
        if self.sync_fails.load(Ordering::SeqCst) {
            return Err(io::Error::other("simulated sync failure"));
        }
        Ok(())
    }
}

#[tokio::test]
async fn failed_sync_stops_writes_and_rewrites_the_log_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let faulty = Arc::new(FaultyDisk::unlimited());
    let mut log = open_with(dir.path(), Some(faulty.clone())).unwrap();
    log.save_vote(&Vote::new(1, 7)).await.unwrap();
    append(&mut log, vec![entry(1, 0, "kept")]).await.unwrap();
    let inode = |dir: &Path| std::os::unix::fs::MetadataExt::ino(&fs::metadata(log_path(dir)).unwrap());
    let before = inode(dir.path());

    faulty.sync_fails.store(true, Ordering::SeqCst);
    assert!(
        append(&mut log, vec![entry(1, 1, "not acknowledged")])
            .await
            .is_err()
    );
    let syncs = faulty.syncs.load(Ordering::SeqCst);
    faulty.sync_fails.store(false, Ordering::SeqCst);
    assert!(append(&mut log, vec![entry(1, 2, "too late")]).await.is_err());
    assert!(log.save_vote(&Vote::new(2, 7)).await.is_err());
    log.close().await;
    assert_eq!(
        faulty.syncs.load(Ordering::SeqCst),
        syncs,
        "the file was synced again"
    );
    assert!(suspect_path(dir.path()).exists());

    let mut log = open(dir.path()).unwrap();
    assert_ne!(inode(dir.path()), before, "the log file was not rewritten");
    assert!(!suspect_path(dir.path()).exists());
    assert_eq!(texts(&mut log).await[0], "kept");
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(1, 7)));
    assert_eq!(log.raft_id(), 7);
    log.close().await;
}

#[tokio::test]
async fn write_on_a_full_disk_uses_the_reserve() {
    let dir = tempfile::tempdir().unwrap();
    let faulty = Arc::new(FaultyDisk::unlimited());
    let mut log = open_with(dir.path(), Some(faulty.clone())).unwrap();
    append(&mut log, vec![entry(1, 0, "before")]).await.unwrap();
    assert!(dir.path().join("reserve").exists());

    let end = fs::metadata(log_path(dir.path())).unwrap().len();
    faulty.capacity.store(end, Ordering::SeqCst);
    let big = "x".repeat(200 * 1024);
    let reserve = dir.path().join("reserve");
    let freed = faulty.clone();
    // Deleting the reserve frees space, as on a real disk.
    let freeing = std::thread::spawn(move || {
        let until = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while reserve.exists() && std::time::Instant::now() < until {
            std::thread::yield_now();
        }
        freed.capacity.store(u64::MAX, Ordering::SeqCst);
    });
    let mut index = 1;
    while dir.path().join("reserve").exists() && index < 60 {
        append(&mut log, vec![entry(1, index, &format!("{index} {big}"))])
            .await
            .unwrap();
        index += 1;
    }
    freeing.join().unwrap();
    assert!(index < 60, "the log never ran out of disk space");
    append(&mut log, vec![entry(1, index, "after")]).await.unwrap();
    assert_eq!(texts(&mut log).await.len() as u64, index + 1);
    log.close().await;
    let mut log = open(dir.path()).unwrap();
    assert_eq!(texts(&mut log).await.len() as u64, index + 1);
    log.close().await;
}
