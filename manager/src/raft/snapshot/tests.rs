//! Tests of snapshot files: round trips, retention, corruption and key rotation.

use std::assert_matches;

use super::*;
use crate::raft::types::log_id;

fn snapshots(dir: &Path) -> SnapshotStore {
    let sealer = Arc::new(crate::raft::Keyring::open(dir, None).unwrap().sealer());
    SnapshotStore::open(&dir.join("snapshots"), sealer).unwrap()
}

/// Returns the description of a snapshot that ends at the log index `index`.
fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(log_id(1, index)),
        ..SnapshotMeta::default()
    }
}

/// Writes and commits a snapshot that ends at the log index `index`.
fn put(snapshots: &SnapshotStore, index: u64, bytes: &[u8]) -> SnapshotFile {
    let mut writer = snapshots.create(meta(index)).unwrap();
    bytes.chunks(1000).for_each(|c| writer.write(c).unwrap());
    snapshots.commit(&writer.finish().unwrap()).unwrap()
}

#[test]
fn snapshots_of_any_size_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = snapshots(dir.path());
    for (index, len) in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES * 2 + 5]
        .into_iter()
        .enumerate()
    {
        let bytes: Vec<u8> = (0..len).map(|i| (i * 7) as u8).collect();
        put(&snapshots, index as u64, &bytes);
        let newest = snapshots.newest().unwrap().unwrap();
        assert_eq!(newest.meta, meta(index as u64));
        assert_eq!(newest.size_bytes, len as u64);
        assert_eq!(snapshots.read_all(&newest).unwrap(), bytes);
    }
}

#[test]
fn keeps_two_snapshots_and_deletes_partial_files() {
    let dir = tempfile::tempdir().unwrap();
    let first = snapshots(dir.path());
    (1..=4).for_each(|index| drop(put(&first, index, b"state")));
    // A crash before the commit leaves a `.part` file.
    first.write_all(&meta(9), b"half").unwrap();
    let file_count = |dir: &Path| fs::read_dir(dir.join("snapshots")).unwrap().count();
    // Snapshots 3 and 4, and the `.part` file, which opening the store deletes.
    assert_eq!(file_count(dir.path()), 3);
    let second = snapshots(dir.path());
    assert_eq!(file_count(dir.path()), 2);
    assert_eq!(second.newest().unwrap().unwrap().meta, meta(4));
}

#[test]
fn falls_back_from_a_damaged_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = snapshots(dir.path());
    put(&snapshots, 1, b"older");
    let newest = put(&snapshots, 2, &vec![3u8; CHUNK_BYTES + 10]);
    let original = fs::read(&newest.path).unwrap();
    // Truncate the newest file at several points from its magic bytes to its end marker. The older snapshot
    // must be returned.
    for len in [0, 8, 11, 40, 200, CHUNK_BYTES, original.len() - 1] {
        fs::write(&newest.path, &original[..len]).unwrap();
        assert_eq!(
            snapshots.newest().unwrap().unwrap().meta,
            meta(1),
            "truncated to {len} bytes"
        );
    }
    // Flip one bit at a time in a sample of its bytes.
    for offset in (0..original.len()).step_by(997).chain(8..12) {
        let mut changed = original.clone();
        changed[offset] ^= 0x20;
        fs::write(&newest.path, &changed).unwrap();
        // A corrupt format version looks like a newer format and is rejected as one.
        if (8..12).contains(&offset) {
            assert_matches!(snapshots.newest(), Err(OpenError::NewerFormat { .. }));
        } else {
            assert_eq!(
                snapshots.newest().unwrap().unwrap().meta,
                meta(1),
                "byte {offset}"
            );
        }
    }
}

#[test]
fn fails_if_all_snapshots_are_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = snapshots(dir.path());
    let snapshot = put(&snapshots, 1, b"state");
    fs::write(&snapshot.path, b"SHOALSNP").unwrap();
    assert_matches!(snapshots.newest(), Err(OpenError::Damaged { .. }));
}

#[test]
fn rejects_a_newer_format() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = snapshots(dir.path());
    let snapshot = put(&snapshots, 1, b"state");
    let mut bytes = fs::read(&snapshot.path).unwrap();
    // The format version follows the eight magic bytes.
    bytes[8] = 7;
    fs::write(&snapshot.path, bytes).unwrap();
    let message = snapshots.newest().unwrap_err().to_string();
    assert!(
        message.contains("format 7") && message.contains("up to 1"),
        "{message}"
    );
}

#[test]
fn reseals_a_snapshot_started_before_a_key_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let before = snapshots(dir.path());
    let part_file = before.write_all(&meta(1), b"the state").unwrap();
    before.sealer.rotate_to(&[9; 32]);
    before.commit(&part_file).unwrap();
    // A store that has only the new key can read the snapshot.
    let after = SnapshotStore::open(&before.dir, Arc::new(Sealer::new(&[9; 32]))).unwrap();
    assert_eq!(
        after.read_all(&after.newest().unwrap().unwrap()).unwrap(),
        b"the state"
    );
}

#[test]
fn deletes_the_partial_file_when_the_last_write_fails() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = snapshots(dir.path());
    let mut writer = snapshots.create(meta(1)).unwrap();
    writer.write(b"state").unwrap();
    // Every write to a read-only descriptor fails.
    writer.out = BufWriter::new(File::open(&writer.stored.path).unwrap());
    assert!(writer.finish().is_err());
    assert_eq!(fs::read_dir(&snapshots.dir).unwrap().count(), 0);
}
