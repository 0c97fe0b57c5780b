//! Checks that a backup of a volume's files has the data that its tasks see.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::VolumeError;
use crate::engine::{AnonymousMount, ContainerOwner, ContainerState, ObservedVolume, bind};

/// The Engine only logs a file that it cannot read, and completes the archive.
pub(super) const ENGINE_ARCHIVE_WARNING: &str = "the Docker Engine read the files, and omits unreadable ones without an error: compare the archive with the volume";

/// Returns a warning for each anonymous volume that a task has below its mount of this volume, usually because of an
/// image's `VOLUME`. Fails if they hold all of the files.
pub(super) async fn check_anonymous_volumes(
    volume: &ObservedVolume,
    directory: Option<&Path>,
) -> Result<Vec<String>, VolumeError> {
    let tasks = volume
        .users
        .iter()
        .filter(|user| matches!(user.owner, ContainerOwner::Task(_)));
    // The Engine lists the newest container first. Older ones may have the mounts of an earlier revision.
    let current = tasks
        .enumerate()
        .filter(|(index, user)| *index == 0 || user.state == ContainerState::Running);
    let below: Vec<AnonymousMount> = current
        .flat_map(|(_, user)| user.anonymous_below.clone())
        .collect();
    let mut warnings = Vec::new();
    for AnonymousMount {
        volume: name,
        destination,
        source,
    } in below
    {
        let problem = format!(
            "the files in {destination} are in an anonymous volume of their own, as for an image's VOLUME: back it up with \
             `shoal volume backup -o FILE {name}`, or copy them out and mount a named volume at that path"
        );
        let directory = directory.map(Path::to_owned);
        let has_all_files = move || directory.is_some_and(|root| !has_files(root)) && has_files(source);
        if tokio::task::spawn_blocking(has_all_files).await.unwrap_or(false) {
            return Err(VolumeError::DataElsewhere(volume.plan.name.clone(), problem));
        }
        if !warnings.contains(&problem) {
            warnings.push(problem);
        }
    }
    Ok(warnings)
}

/// Returns whether a tree has anything but directories.
fn has_files(root: PathBuf) -> bool {
    let mut pending = vec![root];
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                return true;
            }
            pending.push(entry.path());
        }
    }
    false
}

/// Returns a value that changes if a restore replaces the directory's content. The backup would take the
/// deletion of the old files for a task's work, and omit them.
pub(super) async fn fingerprint(volume: &ObservedVolume) -> Option<u64> {
    if volume.is_host_dir() {
        return Some(tokio::fs::metadata(&volume.mountpoint).await.ok()?.ino());
    }
    volume
        .bound_dir()
        .map(|_| bind::REPLACEMENTS.load(Ordering::SeqCst))
}
