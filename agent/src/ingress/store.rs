//! The ingress's JSON files. Those on the secrets tmpfs outlive the agent but not the boot. The sweep of secret files skips
//! them, because they are not named after a task.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_proto::ingress::IngressUpdate;

use crate::atomic_file;

/// The leader's latest update: whole on the tmpfs, and its settings on the disk.
pub(super) struct UpdateFiles {
    pub(super) update: PathBuf,
    pub(super) settings: PathBuf,
}

impl UpdateFiles {
    pub(super) fn load(&self) -> Option<IngressUpdate> {
        load(&self.update).or_else(|| {
            Some(IngressUpdate {
                settings: Some(load(&self.settings)?),
                lacks_keys: true,
                ..IngressUpdate::default()
            })
        })
    }

    pub(super) fn save(&self, update: &IngressUpdate) -> Result<()> {
        save(&self.update, update)?;
        if load(&self.settings) != update.settings {
            save(&self.settings, &update.settings)?;
        }
        Ok(())
    }

    pub(super) fn delete(&self) {
        delete(&self.settings);
        delete(&self.update);
    }
}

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
