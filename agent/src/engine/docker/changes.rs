//! Finds out whether a container has changed any of its data.
//!
//! The kernel sets a file's `ctime` at every change, and that of a directory when an entry comes or goes. No program can
//! set it back. The data is therefore unchanged if every `ctime` precedes the container's start. Any doubt counts as a change.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use shoal_proto::object::data::Storage;
use shoal_proto::spec::container::is_data_path;

use super::baseline::{self, FileTime};
use super::{DockerEngine, host_path};
use crate::engine::{EngineResult, LOCAL_DRIVER};

/// The longest time for which a scan delays the report of a failure.
const SCAN_MAX: Duration = Duration::from_secs(10);

pub(super) async fn may_have_changed_data(engine: &DockerEngine, container: &str) -> EngineResult<bool> {
    let response = engine.check(engine.client()?.inspect_container(container, None).await)?;
    let mut roots = Vec::new();
    for mount in response
        .mounts
        .into_iter()
        .flatten()
        .filter(|mount| mount.rw != Some(false))
    {
        let source = PathBuf::from(mount.source.unwrap_or_default());
        match (mount.typ.as_deref(), mount.name) {
            (Some("volume"), Some(name)) => {
                let volume = engine.check(engine.client()?.inspect_volume(&name).await)?;
                // Only the Engine mounts such a volume.
                if volume.driver != LOCAL_DRIVER || volume.options.contains_key("device") {
                    return Ok(true);
                }
                roots.push(source);
            }
            (Some("bind"), _) if is_data_path(&source) => roots.push(source),
            _ => {}
        }
    }
    // The times on a network file system come from another clock.
    if host_path::storages(container, roots.clone())
        .await
        .contains(&Storage::Network)
    {
        return Ok(true);
    }
    let hostname_file = PathBuf::from(response.hostname_path.unwrap_or_default());
    let deadline = Instant::now() + SCAN_MAX;
    let scan = tokio::task::spawn_blocking(move || {
        let started = baseline::start_time(&hostname_file);
        (roots.iter()).all(|root| is_unchanged(root, started, deadline).unwrap_or(false))
    });
    Ok(!matches!(
        tokio::time::timeout(SCAN_MAX, scan).await,
        Ok(Ok(true))
    ))
}

/// Returns whether a file or a tree is found to be older than `started` before the `deadline`.
fn is_unchanged(root: &Path, started: FileTime, deadline: Instant) -> io::Result<bool> {
    let is_older = |file: &Metadata| (file.ctime(), file.ctime_nsec()) < (started.0, started.1.into());
    let mut pending = vec![(root.to_owned(), fs::metadata(root)?)];
    while let Some((path, file)) = pending.pop() {
        if !is_older(&file) {
            return Ok(false);
        }
        if !file.is_dir() {
            continue;
        }
        for entry in fs::read_dir(path)? {
            let (entry, file) = entry.and_then(|entry| entry.metadata().map(|file| (entry, file)))?;
            if !is_older(&file) || Instant::now() > deadline {
                return Ok(false);
            }
            pending.extend(file.is_dir().then(|| (entry.path(), file)));
        }
    }
    Ok(true)
}
