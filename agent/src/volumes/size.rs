//! Measures the disk usage of directories within a time limit, because a volume may hold millions of files.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Returns the disk usage of each directory in bytes, in order. An entry is `None` if no path was given, the
/// directory could not be read or the time ran out.
pub(super) async fn on_disk(folders: Vec<Option<PathBuf>>, within: Duration) -> Vec<Option<u64>> {
    let known = folders.len();
    let until = Instant::now() + within;
    let count = move || {
        let each = folders.into_iter().map(|folder| bytes_in(&folder?, until));
        each.collect::<Vec<_>>()
    };
    let counted = tokio::task::spawn_blocking(count).await;
    counted.unwrap_or_else(|_| vec![None; known])
}

fn bytes_in(folder: &Path, until: Instant) -> Option<u64> {
    let mut bytes = 0;
    // Count a file with several hard links only once.
    let mut linked = BTreeSet::new();
    let mut open = vec![folder.to_owned()];
    while let Some(folder) = open.pop() {
        for entry in std::fs::read_dir(folder).ok()? {
            if Instant::now() > until {
                return None;
            }
            let entry = entry.ok()?;
            // Skip a file that was deleted during the walk.
            let Ok(about) = entry.metadata() else { continue };
            if about.nlink() > 1 && !about.is_dir() && !linked.insert(about.ino()) {
                continue;
            }
            bytes += about.blocks() * BLOCK_BYTES;
            if about.is_dir() {
                open.push(entry.path());
            }
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{bytes_in, on_disk};

    #[test]
    fn files_count_once_and_time_is_kept() {
        let place = tempfile::tempdir().unwrap();
        let deep = place.path().join("a/b");
        std::fs::create_dir_all(&deep).unwrap();
        std::fs::write(deep.join("file"), vec![7; 100_000]).unwrap();
        std::fs::hard_link(deep.join("file"), place.path().join("same")).unwrap();
        let soon = Instant::now() + Duration::from_secs(60);
        let bytes = bytes_in(place.path(), soon).unwrap();
        assert!((100_000..200_000).contains(&bytes), "{bytes}");
        assert_eq!(
            bytes_in(place.path(), Instant::now() - Duration::from_secs(1)),
            None
        );
        assert_eq!(bytes_in(&place.path().join("absent"), soon), None);
    }

    #[tokio::test]
    async fn what_has_no_folder_has_no_size() {
        let place = tempfile::tempdir().unwrap();
        let folders = vec![None, Some(place.path().to_owned())];
        assert_eq!(on_disk(folders, Duration::from_secs(60)).await, [None, Some(0)]);
    }
}
