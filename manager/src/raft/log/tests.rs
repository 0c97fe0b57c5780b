//! Tests of the durable log. This file holds the shared helpers and the tests of normal operation.

mod corruption;
mod crashes;
mod io_errors;
mod openraft_suite;
mod write_ahead;

use std::assert_matches;

use openraft::storage::RaftLogStorageExt;

use super::*;
use crate::raft::disk::DiskReserve;
use crate::raft::types::{Payload, RaftCommand, log_id};

const RAFT_ID: u64 = 7;
/// A small reserve file, which the log deletes to free space when the disk is full.
const RESERVE: DiskReserve = DiskReserve {
    reserve_bytes: 256 * 1024,
    floor_bytes: 16 * 1024,
};

/// Opens or creates the log in `dir`, with the encryption key in the same directory.
fn open_with(dir: &Path, fault_injector: Option<Arc<dyn FaultInjector>>) -> Result<Log, OpenError> {
    open_with_wal(dir, fault_injector, false)
}

fn open_with_wal(
    dir: &Path,
    fault_injector: Option<Arc<dyn FaultInjector>>,
    uses_wal: bool,
) -> Result<Log, OpenError> {
    let sealer = Arc::new(crate::raft::Keyring::open(dir, None)?.sealer());
    let disk = Arc::new(DiskMonitor::open(dir, RESERVE, None));
    let config = LogConfig {
        dir: dir.to_path_buf(),
        new_raft_id: RAFT_ID,
        snapshot: None,
        uses_wal,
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

/// Appends the entries and waits until they are synced.
async fn append(log: &mut Log, entries: Vec<Entry>) -> io::Result<()> {
    log.blocking_append(entries).await.map_err(io::Error::other)
}

/// Appends each entry as a batch of its own.
async fn append_each(log: &mut Log, indexes: Range<u64>) {
    for index in indexes {
        append(log, vec![entry(1, index, &format!("entry {index}"))])
            .await
            .unwrap();
    }
}

/// Returns the command of every entry in the log.
async fn texts(log: &mut Log) -> Vec<String> {
    let entries = log.try_get_log_entries(..).await.unwrap();
    let text = |e: Entry| match e.payload {
        Payload::Normal(command) => String::from_utf8(command.0.to_vec()).unwrap(),
        other => panic!("{other:?}"),
    };
    entries.into_iter().map(text).collect()
}

/// Copies the log's files to a new directory, without the large reserve file.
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

#[tokio::test]
async fn acknowledged_writes_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    assert_eq!((log.raft_id(), log.is_pristine()), (RAFT_ID, true));
    // Write a, b and c in term 3, replace c with two entries of term 4, and purge a.
    log.save_vote(&Vote::new_committed(3, RAFT_ID)).await.unwrap();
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
    assert_eq!(
        log.read_vote().await.unwrap(),
        Some(Vote::new_committed(3, RAFT_ID))
    );
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(4, 3)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(log_id(3, 0)), Some(log_id(4, 3)))
    );
    assert_eq!((log.raft_id(), log.is_pristine()), (RAFT_ID, false));
    log.close().await;
}

#[tokio::test]
async fn rejects_opening_a_log_that_is_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path()).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert_matches!(error, OpenError::InUse { .. }, "{error}");
    log.close().await;
}

#[tokio::test]
async fn reads_uncached_entries_in_bounded_pages() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    // The entries exceed the cache, so the older ones are read from the file. Every fifth one exceeds a page.
    for index in 0..30 {
        let big = "x".repeat(if index % 5 == 0 {
            4 * READ_BYTES
        } else {
            READ_BYTES / 3
        });
        append(&mut log, vec![entry(1, index, &format!("{index} {big}"))])
            .await
            .unwrap();
    }
    let mut next = 0;
    while next < 30 {
        let entries = log.limited_get_log_entries(next, 30).await.unwrap();
        let bytes: usize = entries.iter().map(entry_size).sum();
        assert!(entries.len() == 1 || (1..=READ_BYTES).contains(&bytes));
        for e in entries {
            assert_eq!(e.log_id.index, next);
            next += 1;
        }
    }
    assert_eq!(texts(&mut log).await.len(), 30);
    log.close().await;
}

#[tokio::test]
async fn idle_log_evicts_committed_entries_from_its_cache() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    let text = "x".repeat(view::IDLE_CACHE_BYTES);
    append(&mut log, (0..3).map(|index| entry(1, index, &text)).collect())
        .await
        .unwrap();
    let uncached = |log: &Log| log.shared.view().read(0..3, usize::MAX).0;
    assert_eq!(uncached(&log), 0..0);

    log.write_and_wait(vec![LogChange::Committed(Some(log_id(1, 1)))])
        .await
        .unwrap();
    assert_eq!(uncached(&log), 0..2);
    assert_eq!(texts(&mut log).await.len(), 3);
    log.close().await;
}
