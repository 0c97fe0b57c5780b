//! Tests of the write-ahead log (WAL). A copy of an open log's directory stands for a crash.

use super::super::wal::{BLOCK_BYTES, FILE_BYTES, FILE_NAME};
use super::*;

/// Returns a log with entry 0 in its database, and an empty, active WAL.
pub(super) async fn start_wal(dir: &Path, fault_injector: Option<Arc<dyn FaultInjector>>) -> Log {
    let mut log = open_with_wal(dir, fault_injector, true).unwrap();
    append_each(&mut log, 0..1).await;
    checkpoint(&log, 0).await;
    log
}

pub(super) async fn checkpoint(log: &Log, committed: u64) {
    let change = LogChange::Committed(Some(log_id(1, committed)));
    log.write_and_wait(vec![change]).await.unwrap();
}

/// Asserts that the log opens with exactly `count` entries, and keeps one more across a restart.
pub(super) async fn assert_holds(dir: &Path, count: u64) {
    for count in [count, count + 1] {
        let mut log = open(dir).unwrap();
        let expected: Vec<_> = (0..count).map(|index| format!("entry {index}")).collect();
        assert_eq!(texts(&mut log).await, expected);
        append_each(&mut log, count..count + 1).await;
        log.close().await;
    }
}

/// Returns a crashed log whose entries 1 to 3 are only in the WAL, after `damage` has changed that file.
async fn crashed_with(damage: impl FnOnce(&mut Vec<u8>)) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut log = start_wal(dir.path(), None).await;
    append_each(&mut log, 1..4).await;
    let crashed = copy_of(dir.path());
    log.close().await;
    let path = crashed.path().join(FILE_NAME);
    let mut content = fs::read(&path).unwrap();
    damage(&mut content);
    fs::write(path, content).unwrap();
    crashed
}

/// A power failure can lose the high-water mark's latest value.
fn lose_high_water_mark(dir: &Path) {
    fs::remove_file(dir.join("log.witness")).unwrap();
}

fn assert_rejected_unmodified(dir: &Path) {
    let files = || [log_path(dir), dir.join(FILE_NAME)].map(|path| fs::read(path).unwrap());
    let before = files();
    let error = open(dir).err().unwrap().to_string();
    assert!(error.contains("To recover"), "{error}");
    assert!(files() == before);
}

#[tokio::test]
async fn small_batch_is_durable_without_a_database_write() {
    let dir = tempfile::tempdir().unwrap();
    let log = start_wal(dir.path(), None).await;
    let database = fs::read(log_path(dir.path())).unwrap();
    let (long, committed) = ("x".repeat(3 * BLOCK_BYTES), Some(log_id(1, 1)));
    let batch = vec![
        LogChange::Put(entry(1, 1, &long)),
        LogChange::Put(entry(1, 2, "short")),
        LogChange::Committed(committed),
    ];
    log.write_and_wait(batch).await.unwrap();
    assert!(fs::read(log_path(dir.path())).unwrap() == database);
    let crashed = copy_of(dir.path());
    log.close().await;

    let mut log = open(crashed.path()).unwrap();
    assert_eq!(texts(&mut log).await, ["entry 0", &long, "short"]);
    assert_eq!(log.read_committed().await.unwrap(), committed);
    log.close().await;
}

#[tokio::test]
async fn recovers_around_the_reuse_of_a_full_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = start_wal(dir.path(), None).await;
    let records = (FILE_BYTES / BLOCK_BYTES) as u64;
    append_each(&mut log, 1..records).await;
    for index in records..records + 4 {
        append_each(&mut log, index..index + 1).await;
        assert_holds(copy_of(dir.path()).path(), index + 1).await;
    }
    assert_eq!(fs::read(dir.path().join(FILE_NAME)).unwrap().len(), FILE_BYTES);
    log.close().await;
}

#[tokio::test]
async fn truncated_entries_do_not_return() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = start_wal(dir.path(), None).await;
    append_each(&mut log, 1..6).await;
    log.truncate_after(Some(log_id(1, 1))).await.unwrap();
    assert_holds(copy_of(dir.path()).path(), 2).await;
    append_each(&mut log, 2..3).await;
    assert_holds(copy_of(dir.path()).path(), 3).await;
    log.close().await;
}

#[tokio::test]
async fn damaged_last_record_is_dropped_unless_known_to_be_acknowledged() {
    // The batch number, the length, the seal's header and the content.
    for offset in [0, 8, 12, 60] {
        let dir = crashed_with(|file| file[2 * BLOCK_BYTES + offset] ^= 0x55).await;
        assert_rejected_unmodified(dir.path());
        lose_high_water_mark(dir.path());
        assert_holds(dir.path(), 3).await;
    }
}

#[tokio::test]
async fn rejects_a_damaged_record_before_an_intact_one() {
    for record in [0, 1] {
        let dir = crashed_with(|file| file[record * BLOCK_BYTES + 60] ^= 0x55).await;
        lose_high_water_mark(dir.path());
        assert_rejected_unmodified(dir.path());
    }
}

#[tokio::test]
async fn rejects_an_emptied_file() {
    assert_rejected_unmodified(crashed_with(Vec::clear).await.path());
}
