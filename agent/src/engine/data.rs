//! The rules about anonymous volumes and host paths that both Engines share.
//!
//! The Engine takes any volume that a mount names for a named one. The labels of a container therefore list those
//! that stand for an anonymous volume.

use std::path::Path;

use shoal_proto::object::data::{DataMount, KeptData, Storage};

/// Label of a container, with the anonymous volumes that the agent has named for it, separated by commas.
pub const LABEL_NEW_VOLUMES: &str = "io.shoal.volumes.new";
/// Label of a container, with the anonymous volumes of earlier tasks that it mounts, separated by commas.
pub const LABEL_KEPT_VOLUMES: &str = "io.shoal.volumes.kept";
/// Label of an anonymous volume that the agent has named, with its path in the container.
pub const LABEL_ANONYMOUS: &str = "io.shoal.anonymous";

/// The state of a path on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPath {
    Found(Storage),
    /// A directory on the node's own disk that has no files, and is no mount point.
    Empty,
    Missing,
    /// The path's file system hangs.
    Unresponsive,
}

/// Returns whether the value of [`LABEL_NEW_VOLUMES`] or [`LABEL_KEPT_VOLUMES`] has the volume.
pub fn is_listed(label: Option<&String>, volume: &str) -> bool {
    label.is_some_and(|names| names.split(',').any(|name| name == volume))
}

/// Returns the instructions for a task about which the agent has none: written volumes stay.
pub fn keep_written() -> KeptData {
    KeptData {
        outlives_task: true,
        ..KeptData::default()
    }
}

/// Returns whether two paths differ at most in their slashes.
pub fn is_same_path(first: &str, second: &str) -> bool {
    Path::new(first) == Path::new(second)
}

pub fn is_scratch(kept: &KeptData, destination: &str) -> bool {
    kept.scratch.iter().any(|path| is_same_path(path, destination))
}

/// Returns the anonymous volumes of earlier tasks.
pub fn kept_volumes(kept: &KeptData) -> impl Iterator<Item = &DataMount> {
    kept.mounts
        .iter()
        .filter(|mount| mount.storage == Storage::Written)
}

/// Returns the volume that takes the place of a new anonymous one.
pub fn kept_volume_at<'a>(kept: &'a KeptData, destination: &str) -> Option<&'a DataMount> {
    kept_volumes(kept).find(|mount| is_same_path(&mount.destination, destination))
}

/// Returns whether an anonymous volume stays when its container is removed.
pub fn outlives_container(kept: &KeptData, volume: &DataMount) -> bool {
    let has_data = volume.storage == Storage::Written && !is_scratch(kept, &volume.destination);
    (kept.outlives_task && has_data) || kept_volumes(kept).any(|mount| mount.source == volume.source)
}
