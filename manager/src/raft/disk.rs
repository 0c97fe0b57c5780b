//! Disk space monitoring. A preallocated reserve file is deleted when the disk fills up and recreated when
//! enough space is free again.
//!
//! While the reserve is released, new commands are rejected. The freed space is for the writes that Raft
//! cannot skip: votes, entries that were already accepted, and a snapshot that lets the log shrink.
//!
//! The manager also stops campaigning and transfers the leadership, unless it is the only voter.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use tokio::sync::watch;

use super::file::sync_parent_dir;

/// The size of the reserve file and the threshold at which the disk counts as full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskReserve {
    /// Size of the reserve file. Defaults to 64 MiB.
    pub reserve_bytes: u64,
    /// Minimum free space, not counting the reserve. Defaults to 16 MiB.
    pub floor_bytes: u64,
}

impl Default for DiskReserve {
    fn default() -> Self {
        DiskReserve {
            reserve_bytes: 64 * MIB,
            floor_bytes: 16 * MIB,
        }
    }
}

const MIB: u64 = 1024 * 1024;

/// Details of a full disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskFull {
    /// The data directory on the full disk.
    pub path: PathBuf,
    /// Bytes that must be freed before writes are accepted again.
    pub missing_bytes: u64,
}

/// Returns the free bytes on a directory's file system. Tests substitute their own.
pub(crate) type FreeSpaceProbe = Arc<dyn Fn(&Path) -> io::Result<u64> + Send + Sync>;

/// Monitors the free space of one data directory and manages its reserve file.
pub(crate) struct DiskMonitor {
    dir: PathBuf,
    limits: DiskReserve,
    probe: FreeSpaceProbe,
    full: watch::Sender<Option<DiskFull>>,
    // Serializes releasing and restoring the reserve.
    reserve_lock: Mutex<()>,
}

impl DiskMonitor {
    pub(crate) fn open(dir: &Path, limits: DiskReserve, probe: Option<FreeSpaceProbe>) -> Self {
        let probe = probe.unwrap_or_else(|| Arc::new(free_bytes));
        let disk = DiskMonitor {
            dir: dir.to_path_buf(),
            limits,
            probe,
            full: watch::Sender::new(None),
            reserve_lock: Mutex::new(()),
        };
        if !disk.has_reserve() && !disk.try_create_reserve() {
            // Start in the full state, as if the reserve had been released earlier.
            disk.full.send_replace(Some(disk.shortage(0)));
        }
        disk.adjust_reserve(0);
        disk
    }

    pub(crate) fn full(&self) -> Option<DiskFull> {
        self.full.borrow().clone()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<DiskFull>> {
        self.full.subscribe()
    }

    /// Checks the free space for an upcoming write of `need_bytes`, and releases or restores the reserve
    /// accordingly.
    pub(crate) fn adjust_reserve(&self, need_bytes: u64) {
        let _guard = self.reserve_lock.lock().expect("lock is not poisoned");
        let free = match (self.probe)(&self.dir) {
            Ok(free) => free,
            Err(error) => {
                tracing::warn!(path = %self.dir.display(), %error, "cannot read free disk space");
                return;
            }
        };
        if self.full.borrow().is_none() {
            if free < self.limits.floor_bytes + need_bytes {
                self.release_reserve(free);
            }
            return;
        }
        if free >= self.required_free_bytes() + need_bytes && self.restore_reserve() {
            tracing::info!(path = %self.dir.display(), free, "disk space is available again; accepting writes");
            self.full.send_replace(None);
            return;
        }
        self.full.send_replace(Some(self.shortage(free)));
    }

    /// Releases the reserve after a write failed for lack of space, regardless of the last check.
    pub(crate) fn handle_no_space(&self) {
        let _guard = self.reserve_lock.lock().expect("lock is not poisoned");
        let free = (self.probe)(&self.dir).unwrap_or(0);
        self.release_reserve(free);
    }

    // Returns the free space needed to leave the full state: the reserve, plus twice the floor to prevent
    // flapping.
    fn required_free_bytes(&self) -> u64 {
        self.limits.reserve_bytes + 2 * self.limits.floor_bytes
    }

    /// Describes the full disk, given its free bytes.
    fn shortage(&self, free: u64) -> DiskFull {
        DiskFull {
            path: self.dir.clone(),
            missing_bytes: self.required_free_bytes().saturating_sub(free).max(1),
        }
    }

    fn release_reserve(&self, free: u64) {
        let released_bytes = fs::metadata(self.reserve_path())
            .map(|metadata| metadata.len())
            .unwrap_or(0);
        if let Err(error) = fs::remove_file(self.reserve_path())
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(path = %self.reserve_path().display(), %error, "cannot release the disk reserve");
        }
        let full = self.shortage(free.saturating_add(released_bytes));
        tracing::error!(path = %full.path.display(), missing_bytes = full.missing_bytes,
            "the disk is full; released the reserve and rejecting writes");
        self.full.send_replace(Some(full));
    }

    fn restore_reserve(&self) -> bool {
        match create_reserve(&self.reserve_path(), self.limits.reserve_bytes) {
            Ok(()) => true,
            Err(error) => {
                tracing::warn!(path = %self.reserve_path().display(), %error, "cannot restore the disk reserve");
                let _ = fs::remove_file(self.reserve_path());
                false
            }
        }
    }

    fn try_create_reserve(&self) -> bool {
        (self.probe)(&self.dir).is_ok_and(|free| free >= self.required_free_bytes()) && self.restore_reserve()
    }

    fn has_reserve(&self) -> bool {
        fs::metadata(self.reserve_path()).is_ok_and(|metadata| metadata.len() == self.limits.reserve_bytes)
    }

    fn reserve_path(&self) -> PathBuf {
        self.dir.join("reserve")
    }
}

fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(dir)?;
    Ok(stat.f_bavail * stat.f_frsize)
}

fn create_reserve(path: &Path, len: u64) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, len) {
        Ok(()) => {}
        Err(rustix::io::Errno::OPNOTSUPP) => fill_with_zeros(&mut file, len)?,
        Err(e) => return Err(e.into()),
    }
    file.sync_all()?;
    sync_parent_dir(path)
}

// Writes zeros, for file systems without `fallocate`.
fn fill_with_zeros(file: &mut File, len: u64) -> io::Result<()> {
    let block = vec![0u8; MIB as usize];
    let mut remaining = len;
    while remaining > 0 {
        let chunk_len = remaining.min(MIB);
        file.write_all(&block[..chunk_len as usize])?;
        remaining -= chunk_len;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const RESERVE: DiskReserve = DiskReserve {
        reserve_bytes: MIB,
        floor_bytes: MIB / 4,
    };

    /// Returns a monitor that sees `free` bytes, and the counter through which the test changes that number.
    fn disk(dir: &Path, free: u64) -> (DiskMonitor, Arc<AtomicU64>) {
        let free_space = Arc::new(AtomicU64::new(free));
        let probed = free_space.clone();
        (
            DiskMonitor::open(
                dir,
                RESERVE,
                Some(Arc::new(move |_| Ok(probed.load(Ordering::SeqCst)))),
            ),
            free_space,
        )
    }

    #[test]
    fn releases_and_restores_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, free_space) = disk(dir.path(), 100 * MIB);
        assert_eq!(disk.full(), None);
        assert_eq!(fs::metadata(dir.path().join("reserve")).unwrap().len(), MIB);

        free_space.store(MIB / 8, Ordering::SeqCst);
        disk.adjust_reserve(0);
        let full = disk.full().unwrap();
        assert_eq!(full.path, dir.path());
        // Required: the reserve plus twice the floor. Available: the free space plus the released reserve.
        assert_eq!(full.missing_bytes, MIB + MIB / 2 - (MIB / 8 + MIB));
        assert!(!dir.path().join("reserve").exists());

        free_space.store(100 * MIB, Ordering::SeqCst);
        disk.adjust_reserve(0);
        assert_eq!(disk.full(), None);
        assert!(dir.path().join("reserve").exists());
    }

    #[test]
    fn detects_a_full_disk_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, _) = disk(dir.path(), MIB / 8);
        assert!(disk.full().is_some());
    }

    #[test]
    fn counts_the_upcoming_write() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, _) = disk(dir.path(), 2 * MIB);
        disk.adjust_reserve(MIB);
        assert_eq!(disk.full(), None);
        disk.adjust_reserve(2 * MIB);
        assert!(disk.full().is_some());
    }
}
