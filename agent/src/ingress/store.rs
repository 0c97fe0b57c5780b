//! JSON files on the secrets tmpfs, which outlive the agent but not the boot. The sweep of secret files skips them,
//! because they are not named after a task.

use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::atomic_file;

/// Returns `None` if the file is missing or unreadable.
pub(super) fn load<T: DeserializeOwned>(file: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

pub(super) fn save(file: &Path, value: &impl Serialize) -> Result<()> {
    atomic_file::replace(file, &serde_json::to_vec(value)?)
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Deletes the file, and the remains of an interrupted write.
pub(super) fn delete(file: &Path) {
    for path in [file, &file.with_added_extension("tmp")] {
        if let Err(error) = fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(%error, "cannot delete {}", path.display());
        }
    }
}
