//! Tests that a damaged log is rejected and left unmodified, and never opens with entries missing.
//!
//! The helpers are in `tests.rs`: `open` opens or creates the log in a directory, `entry(term, index, text)`
//! builds an entry, `append` waits until its entries are synced, and `texts` reads all entries back.
//! `copy_of` copies a log's directory.

use std::assert_matches;

use super::*;

/// The used part of redb's file header.
const HEADER_BYTES: usize = 320;

/// Creates and closes a log with a vote, entries and a commit index. Returns its directory and entries.
async fn populated_log() -> (tempfile::TempDir, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    log.save_vote(&Vote::new_committed(1, RAFT_ID)).await.unwrap();
    append_each(&mut log, 0..20).await;
    log.save_committed(Some(log_id(1, 19))).await.unwrap();
    log.close().await;
    let expected = (0..20).map(|n| format!("entry {n}")).collect();
    (dir, expected)
}

/// Corrupts the log in `dir` one byte at a time. Each copy must either open intact or be rejected unmodified.
/// Returns the number of rejections.
async fn assert_intact_or_rejected(dir: &Path, expected: &[String]) -> usize {
    let original = fs::read(log_path(dir)).unwrap();
    let mut rejected = 0;
    // Cover every used byte of the header, then a sample of the other nonzero bytes.
    let offsets = (0..HEADER_BYTES)
        .chain((512..original.len()).step_by(389))
        .filter(|offset| *offset < HEADER_BYTES || original[*offset] != 0);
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
            expected,
            "corruption of byte {offset} changed the log without an error"
        );
        assert_eq!(
            log.read_vote().await.unwrap(),
            Some(Vote::new_committed(1, RAFT_ID)),
            "byte {offset}"
        );
        log.close().await;
    }
    rejected
}

#[tokio::test]
async fn corruption_never_truncates_the_log() {
    let (dir, expected) = populated_log().await;
    let rejected = assert_intact_or_rejected(dir.path(), &expected).await;
    assert!(rejected > 50, "only {rejected} corruptions were detected");
}

#[tokio::test]
async fn corruption_after_a_crash_never_rolls_back_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path()).unwrap();
    log.save_vote(&Vote::new_committed(1, RAFT_ID)).await.unwrap();
    append_each(&mut log, 0..20).await;
    // Copy the log while it is open, as `kill -9` would leave it.
    let crashed = copy_of(dir.path());
    log.close().await;
    let expected: Vec<String> = (0..20).map(|n| format!("entry {n}")).collect();
    let rejected = assert_intact_or_rejected(crashed.path(), &expected).await;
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
    assert_matches!(error, OpenError::Truncated { found: recovered, acknowledged, .. } if acknowledged > recovered,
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
