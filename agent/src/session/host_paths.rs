//! The bulk request handler that looks for paths on the host, so that a deploy finds the node with a service's files.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::Result;
use futures::future::join_all;
use shoal_proto::object::data::Storage;
use shoal_proto::wire::{self, bulk_up::Message as Up};

use super::bulk::Responder;
use crate::engine::Engine;
use crate::engine::data::HostPath;

/// The time after which a search settles for the files that it has seen.
const SEARCH_TIME: Duration = Duration::from_millis(500);
/// The time after which a search counts as hanging, as on a network file system below the path.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Reports the paths that do not exist and, if requested, describes the others. A path whose file system hangs is in
/// neither list.
pub(super) async fn look(engine: &dyn Engine, out: &Responder, params: wire::LookForPaths) -> Result<()> {
    let mut report = wire::PathsSeen {
        request: out.request,
        ..wire::PathsSeen::default()
    };
    let states = join_all(params.paths.iter().map(|path| engine.host_path(path))).await;
    let mut descriptions = Vec::new();
    for (path, state) in params.paths.into_iter().zip(states) {
        match state {
            HostPath::Missing => report.missing.push(path),
            HostPath::Found(storage) if params.describe => descriptions.push(describe(path, storage)),
            HostPath::Empty if params.describe => descriptions.push(describe(path, Storage::Local)),
            HostPath::Found(_) | HostPath::Empty | HostPath::Unresponsive => {}
        }
    }
    report.found = join_all(descriptions).await.into_iter().flatten().collect();
    out.send(Up::Paths(report)).await
}

async fn describe(path: String, storage: Storage) -> Option<wire::HostPathSeen> {
    let mut modified_at_ms = None;
    if matches!(storage, Storage::Local | Storage::MountPoint) {
        let root = PathBuf::from(&path);
        let search = tokio::task::spawn_blocking(move || latest_change(&root));
        modified_at_ms = tokio::time::timeout(SEARCH_TIMEOUT, search).await.ok()?.ok()?;
    }
    Some(wire::HostPathSeen {
        path,
        is_network: storage == Storage::Network,
        modified_at_ms,
    })
}

/// Returns the time of the latest change to a file at or below `root`, or `None` if there are only directories. Follows no
/// symbolic link below `root`. A directory that was not read may have files, and counts as one.
fn latest_change(root: &Path) -> Option<u64> {
    let time = |metadata: std::io::Result<std::fs::Metadata>| {
        let since = metadata.ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        u64::try_from(since.as_millis()).ok()
    };
    if root.is_file() {
        return time(root.metadata())
            .or(Some(0))
            .filter(|_| root.metadata().is_ok_and(|file| file.len() > 0));
    }
    let deadline = Instant::now() + SEARCH_TIME;
    let (mut latest, mut unread) = (None, VecDeque::from([root.to_owned()]));
    while let Some(directory) = unread.pop_front() {
        let Ok(entries) = directory.read_dir() else {
            latest = latest.max(Some(0));
            continue;
        };
        for entry in entries
            .flatten()
            .filter(|entry| entry.file_name() != "lost+found")
        {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                unread.push_back(entry.path());
            } else {
                latest = latest.max(time(entry.metadata()).or(Some(0)));
            }
            if Instant::now() >= deadline {
                return latest.max(Some(0));
            }
        }
    }
    latest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_file_dates_a_path_and_directories_do_not() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let write = |name: &str, seconds| {
            std::fs::write(root.join(name), "x").unwrap();
            let file = std::fs::File::open(root.join(name)).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds))
                .unwrap();
        };
        for name in ["base/1", "lost+found"] {
            std::fs::create_dir_all(root.join(name)).unwrap();
        }
        write("lost+found/12", 9);
        assert_eq!(latest_change(root), None);
        write("version", 1);
        write("base/1/table", 2);
        assert_eq!(latest_change(root), Some(2_000));
        assert_eq!(latest_change(&root.join("version")), Some(1_000));
        std::fs::write(root.join("version"), "").unwrap();
        assert_eq!(latest_change(&root.join("version")), None);
    }
}
