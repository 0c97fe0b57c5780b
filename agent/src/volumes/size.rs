//! Measures the disk usage of directories within a time limit, because a volume may hold millions of files.
//!
//! The Engine's `system df` has no time limit, and older versions also scan all images.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Returns the disk usage of each directory in bytes, in order. An entry is `None` if no path was given, the
/// directory could not be read or the time ran out.
pub(super) async fn disk_usage(dirs: Vec<Option<PathBuf>>, timeout: Duration) -> Vec<Option<u64>> {
    let len = dirs.len();
    let deadline = Instant::now() + timeout;
    let measure = move || {
        let sizes = dirs.into_iter().map(|dir| dir_size(&dir?, deadline));
        sizes.collect::<Vec<_>>()
    };
    let sizes = tokio::task::spawn_blocking(measure).await;
    sizes.unwrap_or_else(|_| vec![None; len])
}

fn dir_size(dir: &Path, deadline: Instant) -> Option<u64> {
    let mut bytes = 0;
    // Count a file with several hard links only once.
    let mut seen_inodes = BTreeSet::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in std::fs::read_dir(dir).ok()? {
            if Instant::now() > deadline {
                return None;
            }
            let entry = entry.ok()?;
            // Skip a file that was deleted during the walk.
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.nlink() > 1 && !metadata.is_dir() && !seen_inodes.insert(metadata.ino()) {
                continue;
            }
            bytes += metadata.blocks() * BLOCK_BYTES;
            if metadata.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{dir_size, disk_usage};

    #[test]
    fn counts_hard_links_once_and_respects_the_deadline() {
        let temp_dir = tempfile::tempdir().unwrap();
        let deep = temp_dir.path().join("a/b");
        std::fs::create_dir_all(&deep).unwrap();
        std::fs::write(deep.join("file"), vec![7; 100_000]).unwrap();
        std::fs::hard_link(deep.join("file"), temp_dir.path().join("same")).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let bytes = dir_size(temp_dir.path(), deadline).unwrap();
        assert!((100_000..200_000).contains(&bytes), "{bytes}");
        assert_eq!(
            dir_size(temp_dir.path(), Instant::now() - Duration::from_secs(1)),
            None
        );
        assert_eq!(dir_size(&temp_dir.path().join("absent"), deadline), None);
    }

    #[tokio::test]
    async fn missing_path_has_no_size() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dirs = vec![None, Some(temp_dir.path().to_owned())];
        assert_eq!(disk_usage(dirs, Duration::from_secs(60)).await, [None, Some(0)]);
    }
}
