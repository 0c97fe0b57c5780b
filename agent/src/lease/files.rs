//! The directory through which the agent and a guard share one lease. They may be of different releases, so its
//! layout is frozen.
//!
//! | file | written by | meaning |
//! | --- | --- | --- |
//! | `lease` | the agent | a [`Lease`] as JSON; the guard exits once it is missing |
//! | `lock` | the guard | locked while the guard runs |
//! | `killed` | the guard | created before it kills the container |

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use shoal_proto::id::TaskId;

use crate::atomic_file;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lease {
    /// The container's full id.
    pub(super) container: String,
    pub(super) length_ms: u64,
    /// The host's uptime at which the lease runs out.
    pub(super) ends_at_ms: u64,
}

pub(super) struct LeaseDir(PathBuf);

impl LeaseDir {
    pub(super) const fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub(super) fn into_path(self) -> PathBuf {
        self.0
    }

    pub(super) fn read(&self) -> io::Result<Lease> {
        Ok(serde_json::from_slice(&fs::read(self.0.join("lease"))?)?)
    }

    pub(super) fn write(&self, lease: &Lease) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        atomic_file::replace(&self.0.join("lease"), &serde_json::to_vec(lease)?)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Waits until no other guard runs. The caller is the guard for as long as it keeps the file.
    pub(super) fn lock(&self) -> io::Result<File> {
        let file = File::create(self.0.join("lock"))?;
        file.lock()?;
        Ok(file)
    }

    pub(super) fn is_guarded(&self) -> bool {
        let file = File::open(self.0.join("lock"));
        file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    pub(super) fn mark_killed(&self) -> io::Result<()> {
        File::create(self.0.join("killed")).map(drop)
    }

    pub(super) fn has_killed(&self) -> bool {
        self.0.join("killed").exists()
    }
}

/// Returns the leases in the subdirectories of `root`.
pub(super) fn read_all(root: &Path) -> BTreeMap<TaskId, Lease> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    let leases = entries.filter_map(|entry| {
        let task = entry.file_name().to_str()?.parse().ok()?;
        Some((task, LeaseDir::new(entry.path()).read().ok()?))
    });
    leases.collect()
}
