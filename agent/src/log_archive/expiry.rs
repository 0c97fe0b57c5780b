//! Keeps the archive within its limits of age, size and number of files. The oldest logs go first.

use std::cmp::Reverse;
use std::fs::{self, Metadata, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use shoal_proto::limits::SAVED_LOG_AGE_MS;
use shoal_proto::time::Timestamp;

use super::{list_files, modified_at};

const TOTAL_BYTES_MAX: u64 = 1 << 30;
/// The disk space that stays free.
pub(super) const FLOOR_BYTES: u64 = 1 << 30;
/// Bounds the inodes, and the time that a request needs to list the directory.
const FILES_MAX: usize = 20_000;
/// A file's size is rounded up to this.
const BLOCK_BYTES: u64 = 4_096;

pub(super) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(dir)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Runs one pass. A temporary file that a crash has left counts like a log.
pub(super) fn run(dir: &Path, now: Timestamp, floor_bytes: u64) -> io::Result<()> {
    let entries = list_files(dir)?.into_iter();
    let mut files: Vec<(PathBuf, Metadata)> = entries
        .filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
        .filter(|(_, metadata)| metadata.is_file())
        .collect();
    if files.is_empty() {
        return Ok(());
    }
    files.sort_by_key(|(_, metadata)| Reverse(modified_at(metadata)));
    let size = |metadata: &Metadata| metadata.len().next_multiple_of(BLOCK_BYTES);
    let used: u64 = files.iter().map(|(_, metadata)| size(metadata)).sum();
    let usable = free_bytes(dir)?.saturating_add(used).saturating_sub(floor_bytes);
    let budget = usable.min(TOTAL_BYTES_MAX);
    let (mut total, mut result) = (0, Ok(()));
    for (index, (path, metadata)) in files.iter().enumerate() {
        total += size(metadata);
        let is_expired = now.ms_since(modified_at(metadata)) > SAVED_LOG_AGE_MS;
        let done = if is_expired || index >= FILES_MAX {
            fs::remove_file(path)
        } else if total > budget && metadata.len() > 0 {
            mark_lost(path, metadata)
        } else {
            Ok(())
        };
        // One failure must not keep the other files.
        result = result.and(done);
    }
    result
}

/// Empties a file and keeps its time, so that readers report the loss until the log would have expired.
fn mark_lost(path: &Path, metadata: &Metadata) -> io::Result<()> {
    let file = OpenOptions::new().write(true).truncate(true).open(path)?;
    file.set_modified(metadata.modified()?)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

    /// Creates a sparse file for each name, day of removal and size.
    fn archive(files: &[(&str, u64, u64)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, day, bytes) in files {
            let file = fs::File::create(dir.path().join(name)).unwrap();
            file.set_len(*bytes).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_millis(day * DAY_MS))
                .unwrap();
        }
        dir
    }

    /// Runs a pass on `day`, and returns the sizes of the files `a`, `b` and `c`.
    fn sizes_on(dir: &Path, day: u64, floor_bytes: u64) -> [Option<u64>; 3] {
        run(dir, Timestamp::from_ms(day * DAY_MS), floor_bytes).unwrap();
        ["a", "b", "c"].map(|name| fs::metadata(dir.join(name)).ok().map(|metadata| metadata.len()))
    }

    #[test]
    fn oldest_logs_are_emptied_above_the_size_and_deleted_after_a_week() {
        let half = TOTAL_BYTES_MAX / 2;
        let dir = archive(&[("a", 1, 10), ("b", 2, half), ("c", 3, half)]);
        assert_eq!(sizes_on(dir.path(), 8, 0), [Some(0), Some(half), Some(half)]);
        assert_eq!(sizes_on(dir.path(), 10, 0), [None, None, Some(half)]);
    }

    #[test]
    fn full_disk_empties_recent_logs() {
        let dir = archive(&[("a", 1, 10)]);
        assert_eq!(sizes_on(dir.path(), 1, u64::MAX), [Some(0), None, None]);
    }
}
